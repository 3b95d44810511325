"""Finds the function that best explains a change, and the calls that lead to it.

If ``parse`` became slower, so did the total time of all its callers. The culprit is the end of the
path along which the time was added. Time that only moved, because a function was renamed or split,
cancels out in the callers and is not followed.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Sequence

from msgspec import Struct

from kvtop.compare.functions import Basis, FunctionChange, Normalizer
from kvtop.model.profile.code_origin import is_placeholder
from kvtop.model.profile.neighbors import usual_callers

_MIN_LOSS_TO_GAIN_RATIO = 1.5
"""A gain lowers all other shares, so a loss must be this much larger to be the culprit."""
_MIN_TOTAL_CHANGE = 0.1
"""If the total changed by this fraction, the culprit must have changed in the same direction."""
_NEARLY_LARGEST = 0.7
"""Functions with this fraction of the largest change are on the path."""
_MIN_UNTESTED_CHANGE = 0.05
"""Where noise is unknown, a change by a smaller fraction of the total is not worth naming."""
_MAX_CALLERS = 3
"""The function to fix is rarely further above the one that uses the time."""
_MIN_SHARE_OF_CALLEE = 0.25
"""A callee with this share of the culprit's change is worth naming beside it."""
_MAX_CALLEES = 2

_Changes = Mapping[tuple[int, ...], float]
"""The size of the change on each stack, which is given as frame IDs."""


class Culprit(Struct, frozen=True):
    """The end of the path along which time was added or saved."""

    function: FunctionChange
    callers: tuple[FunctionChange, ...]
    """The last calls that lead to it, outermost first."""
    callees: tuple[FunctionChange, ...]
    """The functions below it that share its change, largest first."""
    is_established: bool
    """False if it is only the largest difference, which noise could explain."""


def find_culprit(
    normalizer: Normalizer,
    functions: Sequence[FunctionChange],
    alpha: float,
    tested_alone: Sequence[FunctionChange] = (),
) -> Culprit | None:
    """Return the culprit, or None if no named function changed in the direction of the total.

    ``tested_alone`` are functions that failed a condition, which detects smaller changes.
    """
    named = [function for function in functions if not is_placeholder(function.frame)]
    if not named:
        return None
    changed = [function for function in named if _has_changed(normalizer, function, alpha)]
    changed = changed or list(tested_alone)
    direction = _direction(normalizer, changed or named)
    changes = _net_changes(normalizer, functions, direction)
    by_id = {function.frame_id: function for function in named}
    for candidates in changed, named:
        ids = {
            function.frame_id
            for function in candidates
            if direction * function.total_time.delta > 0
        }
        end = _end_of_path(changes, ids)
        if end is not None:
            through_end = {stack: size for stack, size in changes.items() if end in stack}
            callers = [by_id[frame] for frame in _callers(through_end, end) if frame in by_id]
            callees = [by_id[frame] for frame in _callees(through_end, end) if frame in by_id]
            return Culprit(
                by_id[end],
                tuple(callers[-_MAX_CALLERS:]),
                tuple(callees[:_MAX_CALLEES]),
                is_established=candidates is changed,
            )
    return None


def _has_changed(normalizer: Normalizer, function: FunctionChange, alpha: float) -> bool:
    if function.total_time.p is not None:
        return function.self_time.significant(alpha) or function.total_time.significant(alpha)
    total = max(side.rate for side in normalizer.sides)
    # What a uniformly slower or faster machine explains is no evidence against a function.
    expected = function.total_time.before_rate * normalizer.drift
    return abs(function.total_time.after_rate - expected) >= _MIN_UNTESTED_CHANGE * total


def _direction(normalizer: Normalizer, functions: Sequence[FunctionChange]) -> int:
    """Return 1 to look for added time, and -1 to look for saved time."""
    before, after = normalizer.before.rate, normalizer.after.rate
    if abs(after - before) > _MIN_TOTAL_CHANGE * min(before, after):
        is_beyond_noise = normalizer.drift == 1
        if is_beyond_noise or normalizer.basis is Basis.RUN:
            return 1 if after > before else -1
    deltas = [function.total_time.delta for function in functions]
    gain, loss = max(deltas, default=0.0), -min(deltas, default=0.0)
    return 1 if gain * _MIN_LOSS_TO_GAIN_RATIO >= loss else -1


def _net_changes(
    normalizer: Normalizer, functions: Sequence[FunctionChange], direction: int
) -> _Changes:
    """Return the stacks that changed in one direction, less what their functions lost elsewhere."""
    table = normalizer.pair.table
    before, after = (side.rates_by_stack for side in normalizer.sides)
    gross: dict[tuple[int, ...], float] = {}
    for stack in before.keys() | after.keys():
        size = direction * (after.get(stack, 0.0) - before.get(stack, 0.0))
        if size > 0 and table.frames(stack):
            gross[table.frames(stack)] = size
    gross_totals = _totals(gross)
    net_share = {
        function.frame_id: direction * function.total_time.delta / gross_totals[function.frame_id]
        for function in functions
        if function.frame_id in gross_totals
    }
    # If the total hardly changed, one function's gain is another's loss in every common caller.
    total_change = direction * (normalizer.after.rate - normalizer.before.rate)
    callers_count = total_change > _MIN_TOTAL_CHANGE * normalizer.before.rate
    net = {}
    for frames, size in gross.items():
        share = min(net_share[frame] for frame in (frames if callers_count else frames[-1:]))
        if share > 0:
            net[frames] = size * share
    return net


def _totals(changes: _Changes) -> dict[int, float]:
    totals = defaultdict[int, float](float)
    for frames, size in changes.items():
        for frame in set(frames):
            totals[frame] += size
    return totals


def _end_of_path(changes: _Changes, candidates: set[int]) -> int | None:
    """Return the innermost of the candidates that have most of the largest change."""
    totals = {frame: size for frame, size in _totals(changes).items() if frame in candidates}
    if not totals:
        return None
    threshold = _NEARLY_LARGEST * max(totals.values())
    on_path = {frame for frame, size in totals.items() if size >= threshold}
    as_innermost = defaultdict[int, float](float)
    for frames, size in changes.items():
        innermost = next((frame for frame in reversed(frames) if frame in on_path), None)
        if innermost is not None:
            as_innermost[innermost] += size
    return max(sorted(as_innermost), key=as_innermost.__getitem__)


def _callers(through_end: _Changes, end: int) -> list[int]:
    """Return the functions above the end for most of its change, outermost first."""
    return usual_callers(
        (dict.fromkeys(reversed(frames[: frames.index(end)])), size)
        for frames, size in through_end.items()
    )


def _callees(through_end: _Changes, end: int) -> list[int]:
    """Return the innermost functions below the end that have much of its change, largest first."""
    min_size = _MIN_SHARE_OF_CALLEE * sum(through_end.values())
    below = defaultdict[tuple[int, ...], float](float)
    for frames, size in through_end.items():
        below[tuple(frame for frame in frames[frames.index(end) :] if frame != end)] += size
    large = {frame for frame, size in _totals(below).items() if size >= min_size}
    sizes = defaultdict[int, float](float)
    for frames, size in below.items():
        innermost = next((frame for frame in reversed(frames) if frame in large), None)
        if innermost is not None:
            sizes[innermost] += size
    notable = [frame for frame, size in sizes.items() if size >= min_size]
    return sorted(notable, key=sizes.__getitem__, reverse=True)
