"""Picks the one part of a program's time that the headline will be about.

The input is a `Subject` with its `Outline`. `choice` gets the chosen part as a `Cause`. For
example:

    10 s  a command's run
    ├ 4.5 s  waiting for input in read_job
    ├ 4.0 s  on CPU in render
    └ 1.5 s  other

A part is a candidate if its time is concentrated (`Part.stands_out`), and it has at least 20% of
the time outside of the run queue.

The candidates are tried in order of size, except that in the program's work, waits for another
thread go first. A wait for input may be by design, so it is skipped unless it has more than half of
the time. The cause is therefore ``render``.

If another part has nearly as much time as the cause, the headline names that part too.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator

from msgspec.structs import replace

from kvtop.analysis.outline.causes import causes
from kvtop.analysis.outline.model import Outline, Part, TimeCategory, walk
from kvtop.analysis.outline.tree import MIN_SHARE_OF_CAUSE, MIN_SHARE_OF_PART
from kvtop.analysis.wall_time.slices import microseconds_by_stack, total_seconds
from kvtop.diagnosis.causes.cause import Cause
from kvtop.diagnosis.places import Place
from kvtop.diagnosis.snapshot import Snapshot
from kvtop.diagnosis.subjects import Subject
from kvtop.model.events import ThreadState

MIN_WEIGHT_OF_RUNNER_UP = 0.75
"""The fraction of the main cause's time that a second cause needs to appear in the headline.

With a few hundred samples, two parts that are this close can swap places from run to run.
"""


def cause_of(snapshot: Snapshot, subject: Subject) -> Cause | None:
    """Return the part of the time to blame, or None if no time was measured.

    ``subject`` is the time to explain: slow requests, a command's run, or the program's overall
    work. If no part stands out, slow requests are blamed on their largest part, and the other two
    on the most common thread state.
    """
    outline = subject.outline
    candidates = subject.run.causes if subject.run is not None else causes(outline)
    if not subject.is_in_seconds:  # The outline is the program's work, summed over its threads.
        candidates = _without_idle_mixtures(snapshot, subject, candidates)
        candidates = [part for part in candidates if not _is_supervisors_wait(part, outline)]
        # A wait for another thread goes first, because it gives both sides: the wait shows who is
        # delayed, and `other_side` adds what the awaited thread does.
        candidates = sorted(candidates, key=lambda part: part.state is not ThreadState.THREAD)
    for part in candidates:
        cause = Cause(snapshot, subject, _widened(part, outline))
        # Skip a wait that may be by design, unless it has most of the time.
        if not cause.is_unexplained or part.weight > outline.total / 2:
            cause.runner_up = _runner_up(cause)
            return cause
    if not outline.total:
        return None
    if subject.is_of_requests and outline.parts:
        return Cause(snapshot, subject, max(outline.parts, key=lambda part: part.weight))
    return Cause(snapshot, subject, _all_in_main_state(snapshot, outline), is_part=False)


def _without_idle_mixtures(
    snapshot: Snapshot, subject: Subject, parts: Iterable[Part]
) -> list[Part]:
    """Replace each part that mixes several waits, and hardly computes, by its largest waits.

    A mixture is described by its share of the CPU time, which would say nothing about such a part.
    """
    on_cpu = total_seconds(piece for piece in snapshot.work if piece.state is ThreadState.ON_CPU)
    min_weight, kept = MIN_SHARE_OF_CAUSE * subject.outline.working, []
    for part in parts:
        cause = Cause(snapshot, subject, part)
        if part.category is None and total_seconds(cause.slices) < MIN_SHARE_OF_PART * on_cpu:
            waits = (child for child in walk(part.children) if child.category is not None)
            kept += [wait for wait in waits if wait.stands_out and wait.weight >= min_weight]
        else:
            kept.append(part)
    return sorted(kept, key=lambda part: part.weight, reverse=True)


def _runner_up(cause: Cause) -> Cause | None:
    """Return a second cause with nearly as much time as ``cause``, or None."""
    subject, named = cause.subject, _part_with_function(cause)
    # Every function waits for the GIL alike, so a second one would add nothing.
    if named is None or cause.place is None or cause.state is ThreadState.GIL:
        return None
    # A function that has several callers has more time than any one of its parts.
    weight = max(named.weight, cause.around_work.weight * cause.place.shares[0])
    rest = replace(subject.outline, parts=tuple(_parts_beside(named, subject.outline.parts)))
    for part in causes(rest):
        other = Cause(cause.snapshot, subject, part)
        # The program's work is summed over all threads, so its waits are not comparable with CPU
        # time.
        is_comparable = subject.is_in_seconds or other.state is cause.state
        is_close = is_comparable and part.weight >= MIN_WEIGHT_OF_RUNNER_UP * weight
        # One function may compute and wait for equally long, or wait for two different things.
        is_separate = other.state is not cause.state or _is_elsewhere(other.place, cause.place)
        if is_close and is_separate and other.place is not None and not other.is_unexplained:
            return other
    return None


def _part_with_function(cause: Cause) -> Part | None:
    function = cause.part.function
    for part in walk(cause.subject.outline.parts):
        frames = (caller.frame for caller in part.chain)
        if function and function.frame in frames and part.category == cause.part.category:
            return part
    return None


def _parts_beside(target: Part, parts: Iterable[Part]) -> Iterator[Part]:
    """Yield the siblings of ``target`` and of its ancestors. They share no time with it."""
    for part in parts:
        if not any(descendant is target for descendant in walk([part])):
            yield part
        elif part is not target:
            yield from _parts_beside(target, part.children)


def _is_elsewhere(place: Place | None, named: Place) -> bool:
    frames = (function.frame for function in named.functions)
    return place is not None and place.main.frame not in frames


def _all_in_main_state(snapshot: Snapshot, outline: Outline) -> Part:
    weights = defaultdict[ThreadState, float](float)
    for part in outline.parts:
        weights[part.state or ThreadState.ON_CPU] += part.weight
    weights[ThreadState.ON_CPU] += outline.total - sum(weights.values())
    state = max(weights, key=weights.__getitem__)
    stacks = microseconds_by_stack(piece for piece in snapshot.work if piece.state is state)
    return Part(weights[state], TimeCategory(state), (), stacks=stacks)


def _is_supervisors_wait(part: Part, outline: Outline) -> bool:
    """Return whether a part looks like supervisor threads waiting for their workers."""
    is_wait = part.state not in (None, ThreadState.ON_CPU, ThreadState.TRANSACTION)
    return is_wait and part.function is None and part.weight <= outline.total / 2


def _widened(cause: Part, outline: Outline) -> Part:
    """Move up the time breakdown from ``cause`` until a node has half of the working time.

    Working time excludes run-queue delay. The climb stops early if there is no suitable parent.
    """
    for part in walk(outline.parts):
        is_same_work = part.stands_out and len(part.chain) > 1 and part.category == cause.category
        if is_same_work and cause in part.children and cause.weight < outline.working / 2:
            return _widened(part, outline)
    return cause
