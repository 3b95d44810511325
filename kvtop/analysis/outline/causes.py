"""Picks the parts of an outline that explain its time.

A `Part` is picked as a cause if it is one identifiable thing (`Part.stands_out`), such as one
function or one wait, and has at least 20% of the time outside the run queue:

    75%  on CPU           passed over, because one cause below it has most of its time
      60%  checkout       passed over for the same reason
        45%  render       the first cause
      15%  write_log      too small
    25%  sleep in poll    the second cause

If a cause on the CPU is only a helper of a caller that has most of the time outside the run queue,
that caller is picked instead, even if `Part.stands_out` is false for it.

The diagnosis and the comparison of two runs build their headlines from the first cause.

A part's ``chain`` has the functions that nearly all of its time passes through, and its ``end`` is
the innermost of them.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping

from msgspec.structs import replace

from kvtop.analysis.functions.app_frames import AppFunction
from kvtop.analysis.outline.call_paths import is_application, is_call
from kvtop.analysis.outline.model import (
    COMPUTING,
    IMPORTING,
    Outline,
    Part,
    TimeCategory,
    portions_of,
    shown,
    walk,
)
from kvtop.analysis.outline.tree import MIN_SHARE_OF_CAUSE, MIN_SHARE_OF_END, outline_of
from kvtop.model.events import ThreadState
from kvtop.model.profile.code_origin import is_anonymous
from kvtop.model.profile.frames import Frame
from kvtop.model.profile.stacks import StackTable


def causes(outline: Outline) -> list[Part]:
    """Return the parts of an outline to blame, largest first; [] if the time is spread thinly."""
    found = list(_causes(outline.parts, outline.working))
    responsible = [_responsible_for(cause, found, outline) for cause in found]
    distinct = {(part.category, part.chain, part.weight): part for part in responsible}.values()
    return sorted(distinct, key=lambda part: part.weight, reverse=True)


def main_path(outline: Outline) -> list[Frame]:
    """Return the functions along an outline's hot path, outermost first.

    The path starts at the largest part, and descends while a child has most of its parent's time.
    """
    path: list[Frame] = []
    part = max(outline.parts, key=lambda part: part.weight, default=None)
    while part is not None:
        path += (function.frame for function in part.chain)
        half = part.weight / 2
        part = next((child for child in part.children if child.weight > half), None)
    return path


def is_spread_out(outline: Outline) -> bool:
    """Return whether no single function or wait takes most of the time; False without stacks."""
    if not any(part.stacks for part in outline.parts):
        return False
    rows = list(shown(outline.parts))  # A function can be in several rows of a route.
    named = (part for part in rows if part.stands_out and not part.only_dispatches)
    for end in {part.end for part in named} - {None}:
        if sum(part.weight for part in rows if part.end == end) > outline.total / 2:
            return False
    large = (part for part in walk(outline.parts) if part.weight > outline.total / 2)
    return not any(part.stands_out for part in large)


def main_function(
    table: StackTable, counts: Mapping[int, int], category: TimeCategory = COMPUTING
) -> AppFunction | None:
    """Return the function most to blame for the samples in ``counts``, or None.

    ``counts`` is keyed by stack ID. The result includes the function's share of the samples.
    """
    outline = outline_of(table, portions_of(counts, category))
    return next((part.function for part in causes(outline)), None)


def _causes(parts: Iterable[Part], working: float) -> Iterator[Part]:
    """Yield the outline nodes to blame among ``parts`` and their descendants.

    ``working`` is the outline's total time minus run-queue delay.
    """
    for part in parts:
        if part.weight < MIN_SHARE_OF_CAUSE * working:
            continue
        is_wait = part.state not in (None, ThreadState.ON_CPU)
        # What the other side of a wait does is not a cause within this program.
        own = (child for child in part.children if not is_wait or child.category == part.category)
        deeper = list(_causes(own, working))
        if part.stands_out and deeper and _is_more_of_the_same(part, deeper[0]):
            deeper = []
        has_most = any(child.weight > part.weight / 2 for child in deeper)
        is_nameless = part.function is None and any(child.function for child in deeper)
        if has_most or is_nameless or not part.stands_out:
            yield from deeper
        else:
            yield part


def _responsible_for(cause: Part, all_causes: Iterable[Part], outline: Outline) -> Part:
    """Return ``cause``, or one of its callers if ``cause`` is only a helper function.

    The outermost caller is never chosen, because it only shows how the program starts. Neither is a
    caller that has most of its time in one of ``all_causes``, such as a wait for a lock.
    """
    if cause.function is None or cause.category != COMPUTING:
        return cause
    around = [part for part in walk(outline.parts) if part.chain and _contains(part, cause)]
    large = (step for step in reversed(around[1:]) if step.weight > outline.working / 2)
    step = next((step for step in large if _can_be_named(step)), None)
    if step is None:
        return cause
    min_share = 1 / 2 if is_application(cause.function.frame) else MIN_SHARE_OF_END
    if cause.function.total_share * outline.total > min_share * step.weight:
        return cause
    inside = (other for other in all_causes if other is not step and _contains(step, other))
    if any(other.weight > step.weight / 2 for other in inside):
        return cause
    return replace(step, function=step.chain[-1]._replace(total_share=step.weight / outline.total))


def _contains(part: Part, other: Part) -> bool:
    return any(descendant is other for descendant in walk([part]))


def _can_be_named(caller: Part) -> bool:
    frame = caller.chain[-1].frame
    return not (caller.calls_back or is_call(frame) or is_anonymous(frame))


def _is_more_of_the_same(part: Part, child: Part) -> bool:
    if part.category != child.category:
        return False
    if part.category == IMPORTING and not child.is_in_function:
        return True
    if part.function is None or child.function is None:
        return False
    return part.function.frame == child.function.frame
