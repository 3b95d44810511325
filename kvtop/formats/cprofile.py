"""Reads the files of Python's cProfile and pstats modules.

They hold no stacks, only the time of each function and of each pair of caller and callee. Stacks
are reconstructed from the leaf: a function's self time is divided among its callers as measured,
and further up in proportion to the time that each caller spent in its callee. So self times are
exact. The rest assumes that a function does the same work for all of its callers, as gprof does.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any, NamedTuple

from kvtop.events import WALL_CLOCK
from kvtop.formats.detect import MALFORMED_DATA_ERRORS
from kvtop.formats.marshal_subset import parse_marshal
from kvtop.profile.frames import Frame, FrameKind, managed_frame
from kvtop.profile.model import Profile, ProfileMeta
from kvtop.profile.ring import Origin
from kvtop.profile.stacks import StackTable
from kvtop.profile.units import NANOSECONDS_PER_UNIT, integer_weights
from kvtop.util.bounded import MAX_COUNTER
from kvtop.util.sanitize import safe_text

RECONSTRUCTION_NOTE = (
    "cProfile records callers but no stacks, so these are reconstructed: self times are measured, "
    "deeper paths are estimates, and recursion is collapsed"
)
_MIN_SHARE_OF_BRANCH = 2e-4
"""A smaller part of the total time joins the heaviest caller. This bounds the number of stacks,
which would otherwise be exponential."""
_BUILTIN_FILE = "~"
_OBJECT_ADDRESS = re.compile(r" at 0x[0-9a-fA-F]+")
"""It differs from run to run, so that a function would not be recognized in a comparison."""
_NO_CALLER = -1
"""Stands for the code that started the profiler, which the file does not list."""


class _Edge(NamedTuple):
    """A function's call count and times under one of its callers."""

    calls: float
    self_seconds: float
    total_seconds: float


@dataclass(frozen=True, slots=True)
class _Function:
    frame: Frame
    self_seconds: float
    total_seconds: float
    callers: dict[int, _Edge]
    """By the caller's index in the list of functions, or `_NO_CALLER`."""


def read_cprofile(data: bytes, table: StackTable) -> Profile:
    """Read a profile, with weights in nanoseconds. Raises ValueError."""
    try:
        functions = _parse_functions(parse_marshal(data))
    except MALFORMED_DATA_ERRORS as error:
        raise ValueError("it is not a cProfile file of Python 3, or is damaged") from error
    _remove_cycles(functions)
    frame_ids = [table.intern(function.frame) for function in functions]
    nanoseconds: dict[int, float] = {}
    for leaf_first, seconds in _reconstruct_stacks(functions):
        stack = table.stack_id([frame_ids[index] for index in reversed(leaf_first)])
        nanoseconds[stack] = nanoseconds.get(stack, 0.0) + seconds * NANOSECONDS_PER_UNIT["s"]
    counts_by_thread, unit = integer_weights({Origin(): nanoseconds}, "ns")
    # cProfile's default timer keeps running while a function waits.
    meta = ProfileMeta("", event=WALL_CLOCK, unit=unit)
    duration = sum(function.self_seconds for function in functions)
    return Profile(
        table, meta, counts_by_thread, [RECONSTRUCTION_NOTE], duration=duration, is_whole_run=True
    )


def _parse_functions(stats: Any) -> list[_Function]:
    """Convert ``{(file, line, name): (primitive calls, calls, self, total, callers)}``."""
    indexes = {key: index for index, key in enumerate(stats)}
    functions = []
    for key, (_, calls, self_seconds, total_seconds, callers) in stats.items():
        whole = _edge(calls, self_seconds, total_seconds)
        edges = {
            indexes[caller]: _parse_edge(values, whole)
            for caller, values in callers.items()
            if caller in indexes
        }
        listed = _Edge(*map(sum, zip(_Edge(0, 0, 0), *edges.values(), strict=True)))
        if listed.calls < whole.calls:
            edges[_NO_CALLER] = _edge(*(a - b for a, b in zip(whole, listed, strict=True)))
        functions.append(_Function(_frame(*key), whole.self_seconds, whole.total_seconds, edges))
    return functions


def _parse_edge(values: Any, whole: _Edge) -> _Edge:
    if isinstance(values, tuple):
        calls, _, self_seconds, total_seconds = values
        return _edge(calls, self_seconds, total_seconds)
    # The profile module records only the number of calls.
    share = values / max(whole.calls, 1)
    return _edge(values, share * whole.self_seconds, share * whole.total_seconds)


def _edge(*values: float) -> _Edge:
    if not all(abs(value) <= MAX_COUNTER for value in values):
        raise ValueError("a value is out of range")
    # Calibration subtracts the profiler's overhead, which can leave a time slightly negative.
    return _Edge(*(max(0.0, value) for value in values))


def _frame(file: str, line: int, name: str) -> Frame:
    if file == _BUILTIN_FILE:
        return Frame(safe_text(_OBJECT_ADDRESS.sub("", name)), "python", FrameKind.NATIVE)
    return managed_frame(name, file, max(0, int(line)))


def _remove_cycles(functions: list[_Function]) -> None:
    """Delete the recursive calls, so that following the callers always ends at a root.

    They are the back edges of a depth-first search that follows the longest calls first.
    """
    callees: list[list[tuple[float, int]]] = [[] for _ in functions]
    for index, function in enumerate(functions):
        for caller, edge in function.callers.items():
            if caller != _NO_CALLER:
                callees[caller].append((edge.total_seconds, index))
    unvisited_callees = [[callee for _, callee in sorted(calls)] for calls in callees]

    def rank_as_root(index: int) -> tuple[bool, float]:
        return _NO_CALLER in functions[index].callers, functions[index].total_seconds

    visited: set[int] = set()
    for root in sorted(range(len(functions)), key=rank_as_root, reverse=True):
        path = {root: None}  # an ordered set
        visited.add(root)
        while path:
            caller = next(reversed(path))
            if not unvisited_callees[caller]:
                path.popitem()
                continue
            callee = unvisited_callees[caller].pop()
            if callee in path:
                del functions[callee].callers[caller]
            elif callee not in visited:
                visited.add(callee)
                path[callee] = None


def _reconstruct_stacks(functions: list[_Function]) -> Iterator[tuple[list[int], float]]:
    """Yield stacks of function indexes, leaf first, with their seconds."""
    total_seconds = sum(function.self_seconds for function in functions)
    min_seconds = max(_MIN_SHARE_OF_BRANCH * total_seconds, 1 / NANOSECONDS_PER_UNIT["s"])
    shares_of_total = [
        _shares({caller: edge.total_seconds for caller, edge in function.callers.items()})
        for function in functions
    ]
    for leaf, function in enumerate(functions):
        if not function.self_seconds:
            continue
        direct = _shares({caller: edge.self_seconds for caller, edge in function.callers.items()})
        pending = [([leaf], caller, share * function.self_seconds) for caller, share in direct]
        while pending:
            path, caller, seconds = pending.pop()
            if caller == _NO_CALLER:
                yield path, seconds
                continue
            path.append(caller)
            (heaviest, _), remaining = shares_of_total[caller][0], seconds
            for other, share in shares_of_total[caller]:
                if share * seconds < min_seconds:
                    break
                if other != heaviest:
                    pending.append((path.copy(), other, share * seconds))
                    remaining -= share * seconds
            pending.append((path, heaviest, remaining))


def _shares(seconds_by_caller: Mapping[int, float]) -> list[tuple[int, float]]:
    """Return each caller with its share of the seconds, the largest first. It is never empty."""
    total = sum(seconds_by_caller.values())
    if not total:
        return [(next(iter(seconds_by_caller), _NO_CALLER), 1.0)]
    shares = [(caller, seconds / total) for caller, seconds in seconds_by_caller.items()]
    return sorted(shares, key=lambda pair: pair[1], reverse=True)
