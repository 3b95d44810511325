"""Choose the functions that a flamegraph of a few rows draws.

A function is kept in all stacks or in none. So it is as wide as its total share in perf top, and
what it calls is below it, never beside it. The time of the others counts for their callers.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Set
from itertools import pairwise

from kvtop.analysis.trim_stacks import trimmer_for
from kvtop.model.profile.categories import category
from kvtop.model.profile.code_origin import CodeOrigin, code_origin, is_placeholder
from kvtop.model.profile.stacks import StackTable, pack

_ADVANTAGE_OF_DRAWN = 1.15
"""A function needs this many times the weight to take a place as to keep it, so that sampling noise
does not flip a live view between layouts."""

_Paths = Counter[tuple[int, ...]]
"""The weight of each sequence of frame IDs, outermost first."""


def named_functions(table: StackTable, counts: Mapping[int, int]) -> set[int]:
    """Return the frame IDs in some stacks, except placeholders and an interpreter's calls."""
    return {
        function
        for function in set[int]().union(*map(table.frames, counts))
        if function not in table.interpreter_frames and not is_placeholder(table.frame(function))
    }


def drawable_functions(
    table: StackTable, counts: Mapping[int, int], all_frames: bool, min_weight: float
) -> set[int]:
    """Return the functions that have at least ``min_weight`` in a complete flamegraph.

    The runtime's functions are left out where they mostly lead up to the application, and
    placeholders where their stacks have names.
    """
    trimmed = trimmer_for(table).trim(counts, all_frames)
    named, functions_on = named_functions(table, trimmed), table.cached(_distinct_functions)
    stacks = ((functions_on(stack), weight) for stack, weight in trimmed.items())
    drawn = _totals((named.intersection(frames) or frames, weight) for frames, weight in stacks)
    functions = {
        each for each in drawn.keys() - table.interpreter_frames if drawn[each] >= min_weight
    }
    totals = _totals(_paths_through(table, counts, functions).items())
    return {
        function
        for function in functions
        if drawn[function] > totals[function] / 2
        or code_origin(table.frame(function)) in (CodeOrigin.LIBRARY, CodeOrigin.APPLICATION)
    }


def fit_to_rows(
    table: StackTable,
    counts: Mapping[int, int],
    functions: Set[int],
    rows: int,
    min_weight: float,
    drawn: Set[int] = frozenset(),
) -> set[int]:
    """Return those of the functions that say most about the time, and fit into ``rows``.

    First come the functions in which the time is spent or divides, then those that pass it on.
    Less than ``min_weight`` is not visible: it makes no function important, and may overflow.
    ``drawn`` is the last choice of a live view.
    """
    paths = _paths_through(table, counts, functions)
    totals, passed_on = _totals(paths.items()), _passed_on(table, paths)

    def rank(function: int) -> tuple[int, bool, float, int]:
        kept = handicapped(totals[function] - passed_on[function], function in drawn)
        if kept >= min_weight:
            return -1, False, -kept, function
        return category(table.frame(function)), function not in drawn, -kept, function

    chosen = set[int]()
    too_deep = [(set(path), weight) for path, weight in paths.items() if len(path) > rows]
    for function in sorted(functions, key=rank):
        overflow = sum(
            weight for path, weight in too_deep if function in path and len(chosen & path) >= rows
        )
        if overflow < min(min_weight, totals[function] / 2):
            chosen.add(function)
    return chosen


def with_only(table: StackTable, counts: Mapping[int, int], functions: Set[int]) -> dict[int, int]:
    """Return the same weights on stacks of only these functions. A recursion is one frame."""
    paths = _paths_through(table, counts, functions)
    return {table.packed_id(pack(path)): weight for path, weight in paths.items()}


def handicapped(weight: float, is_drawn: bool) -> float:
    """Return the weight with which a frame competes for a place in a live view."""
    return weight if is_drawn else weight / _ADVANTAGE_OF_DRAWN


def _paths_through(table: StackTable, counts: Mapping[int, int], functions: Set[int]) -> _Paths:
    paths: _Paths = Counter()
    functions_on = table.cached(_distinct_functions)
    for stack, weight in counts.items():
        paths[tuple(filter(functions.__contains__, functions_on(stack)))] += weight
    return paths


def _distinct_functions(table: StackTable, stack: int) -> tuple[int, ...]:
    """Return the IDs of a stack's frames without their lines, each at its outermost call."""
    return tuple(dict.fromkeys(map(table.cached(_function_id), table.frames(stack))))


def _function_id(table: StackTable, frame_id: int) -> int:
    return table.intern(table.frame(frame_id).function)


def _totals(paths: Iterable[tuple[Iterable[int], int]]) -> defaultdict[int, int]:
    """Return the weight of each function. No path has one twice."""
    totals = defaultdict[int, int](int)
    for path, weight in paths:
        for function in path:
            totals[function] += weight
    return totals


def _passed_on(table: StackTable, paths: _Paths) -> Counter[int]:
    """Return the weight of each function's heaviest callee.

    A call from the application to a library, or on to the kernel, is the caller's own work.
    """
    calls = Counter[tuple[int, int]]()
    for path, weight in paths.items():
        for call in pairwise(path):
            calls[call] += weight
    heaviest = Counter[int]()
    for (caller, callee), weight in calls.items():
        if category(table.frame(callee)) <= category(table.frame(caller)):
            heaviest[caller] = max(heaviest[caller], weight)
    return heaviest
