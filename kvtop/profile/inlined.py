"""Functions that the compiler put into others: perf's samples name the outer one alone.

For some samples of an outer function, `collectors/perf/annotate/source_lines.py` finds the inlined
functions that they were in. Here all samples of it are divided in the same proportions. If 30 of 40
were in ``tax``, 6 of 8 samples with the stack ``main, serve`` get the stack ``main, serve, tax``.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Hashable, Mapping, Sequence
from typing import TypeVar

from kvtop.events import InlinedPath
from kvtop.profile.frames import Frame, FrameKind
from kvtop.profile.stacks import StackTable

K = TypeVar("K", bound=Hashable)
_PathTotals = defaultdict[tuple[int, str], Counter[InlinedPath]]
"""(function, what it called) -> the weight that each path has got so far."""


def with_inlined(table: StackTable, folds: Mapping[K, dict[int, int]]) -> dict[K, dict[int, int]]:
    """Put inlined functions on the stacks of folds, below the function that contains them."""
    paths_of = {table.intern(function): paths for function, paths in table.inlined.items()}
    if not paths_of:
        return dict(folds)
    totals: _PathTotals = defaultdict(Counter)
    named: dict[K, dict[int, int]] = {}
    for key, counts in folds.items():
        fold = named[key] = dict[int, int]()
        for stack, weight in counts.items():
            frames = table.frames(stack)
            for version, part in _spread(table, frames, weight, paths_of, totals):
                stack_id = stack if version is frames else table.stack_id(version)
                fold[stack_id] = fold.get(stack_id, 0) + part
    return named


def _spread(
    table: StackTable,
    frames: Sequence[int],
    weight: int,
    paths_of: Mapping[int, Sequence[InlinedPath]],
    totals: _PathTotals,
) -> list[tuple[Sequence[int], int]]:
    """Divide a stack into versions with different inlined functions, each with its weight.

    Where several functions on it contain others, each divides the versions further.
    """
    versions = [(frames, weight)]
    if paths_of.keys().isdisjoint(frames):
        return versions
    # From the leaf up, so that what is put in moves no frame that is yet to be looked at.
    for depth in reversed([index for index, frame in enumerate(frames) if frame in paths_of]):
        callee = table.frame(frames[depth + 1]).symbol if depth + 1 < len(frames) else ""
        paths = [path for path in paths_of[frames[depth]] if path.callee == callee]
        if not paths:  # It waits there and hardly runs: functions that call all else call it, too.
            names = zip(*(path.functions for path in paths_of[frames[depth]]), strict=False)
            shared = tuple(same[0] for same in names if len({*same}) == 1)
            paths = [InlinedPath(callee, shared, 1)]
        versions = [
            (_with_path(table, version, depth, path), part)
            for version, amount in versions
            for path, part in _divided(amount, paths, totals[frames[depth], callee]).items()
        ]
    return versions


def _with_path(
    table: StackTable, frames: Sequence[int], depth: int, path: InlinedPath
) -> Sequence[int]:
    if not path.functions:
        return frames
    outer = table.frame(frames[depth])
    inner = [table.intern(Frame(name, outer.object, FrameKind.NATIVE)) for name in path.functions]
    return *frames[: depth + 1], *inner, *frames[depth + 1 :]


def _divided(
    weight: int, paths: Sequence[InlinedPath], totals: Counter[InlinedPath]
) -> dict[InlinedPath, int]:
    """Divide a weight among the paths, in whole numbers.

    ``totals`` has what the paths got of earlier weights, and is updated. So the paths get their
    proportions over many weights, even where each weight is 1.
    """
    samples = sum(path.samples for path in paths)
    total = totals.total() + weight
    owed = {path: total * path.samples / samples - totals[path] for path in paths}
    parts = {path: max(0, int(amount)) for path, amount in owed.items()}
    left = weight - sum(parts.values())
    # Rounding down leaves less than 1 for each path. The path that is owed most gets 1 more; if too
    # much was given, the one that got most too much gives 1 back.
    step = 1 if left > 0 else -1
    for _ in range(abs(left)):
        able = [path for path in paths if parts[path] + step >= 0]
        parts[max(able, key=lambda path: step * (owed[path] - parts[path]))] += step
    totals.update(parts)
    return {path: n for path, n in parts.items() if n > 0}
