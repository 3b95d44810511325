"""Adds inlined functions to stacks. perf's samples name only the function that contains them.

`kvtop.collectors.perf.annotate.source_lines` resolves a subset of a function's samples to their
inlined functions. This module splits all of its samples in the same proportions. If 30 of 40
resolved samples were in ``tax``, then 6 of 8 samples of ``main;serve`` become ``main;serve;tax``.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Hashable, Mapping, Sequence
from typing import TypeVar

from kvtop.events import InlinedPath
from kvtop.profile.frames import KERNEL_OBJECT, Frame, FrameKind
from kvtop.profile.stacks import StackTable

_Key = TypeVar("_Key", bound=Hashable)
_AssignedWeights = defaultdict[tuple[int, str], Counter[InlinedPath]]
"""The weight that each inlined path has received so far, by (outer frame, name of its callee)."""


def with_inlined(
    table: StackTable, groups: Mapping[_Key, dict[int, int]]
) -> dict[_Key, dict[int, int]]:
    """Return each group's stack counts with inlined functions inserted. Totals are unchanged."""
    paths_by_frame = {table.intern(function): paths for function, paths in table.inlined.items()}
    if not paths_by_frame:
        return dict(groups)
    assigned: _AssignedWeights = defaultdict(Counter)
    expanded_groups: dict[_Key, dict[int, int]] = {}
    for key, counts in groups.items():
        expanded = expanded_groups[key] = dict[int, int]()
        for stack, weight in counts.items():
            frames = table.frames(stack)
            for variant, part in _expand_stack(table, frames, weight, paths_by_frame, assigned):
                variant_id = stack if variant is frames else table.stack_id(variant)
                expanded[variant_id] = expanded.get(variant_id, 0) + part
    return expanded_groups


def _expand_stack(
    table: StackTable,
    frames: Sequence[int],
    weight: int,
    paths_by_frame: Mapping[int, Sequence[InlinedPath]],
    assigned: _AssignedWeights,
) -> list[tuple[Sequence[int], int]]:
    """Split a stack into variants with different inlined functions, each with its weight.

    Every frame that contains inlined functions splits the variants further.
    """
    variants = [(frames, weight)]
    if paths_by_frame.keys().isdisjoint(frames):
        return variants
    outer_depths = [depth for depth, frame in enumerate(frames) if frame in paths_by_frame]
    # Start at the leaf, so that an insertion does not shift the frames that are still to be done.
    for depth in reversed(outer_depths):
        outer = frames[depth]
        called = table.frame(frames[depth + 1]) if depth + 1 < len(frames) else None
        callee = "" if called is None else called.symbol
        is_kernel = called is not None and called.object == KERNEL_OBJECT
        paths = _paths_to(callee, is_kernel, paths_by_frame[outer])
        variants = [
            (_insert_path(table, variant, depth, path), part)
            for variant, variant_weight in variants
            for path, part in _apportion(variant_weight, paths, assigned[outer, callee]).items()
        ]
    return variants


def _paths_to(callee: str, is_kernel: bool, paths: Sequence[InlinedPath]) -> list[InlinedPath]:
    """Return the inlined paths through which a function reaches a callee."""
    names = (callee, KERNEL_OBJECT) if is_kernel else (callee,)  # Old recordings have the symbol.
    sampled = [path for path in paths if path.callee in names]
    if sampled:
        return sampled
    # A callee that mostly blocks has no CPU samples. Assume that it is reached through the inlined
    # functions that all other paths have in common.
    names_by_depth = zip(*(path.functions for path in paths), strict=False)
    common = tuple(names[0] for names in names_by_depth if len(set(names)) == 1)
    return [InlinedPath(callee, common, 1)]


def _insert_path(
    table: StackTable, frames: Sequence[int], depth: int, path: InlinedPath
) -> Sequence[int]:
    if not path.functions:
        return frames
    outer = table.frame(frames[depth])
    inlined = [table.intern(Frame(name, outer.object, FrameKind.NATIVE)) for name in path.functions]
    return *frames[: depth + 1], *inlined, *frames[depth + 1 :]


def _apportion(
    weight: int, paths: Sequence[InlinedPath], assigned: Counter[InlinedPath]
) -> dict[InlinedPath, int]:
    """Split a weight into integers, in proportion to the paths' samples.

    ``assigned`` holds what the paths received in earlier calls, and is updated. Rounding errors
    carry over, so the proportions come out right even if every weight is 1.
    """
    samples = sum(path.samples for path in paths)
    total = assigned.total() + weight
    owed = {path: total * path.samples / samples - assigned[path] for path in paths}
    parts = {path: max(0, int(amount)) for path, amount in owed.items()}
    # Largest remainder method. If too much was handed out, it runs in reverse.
    remainder = weight - sum(parts.values())
    step = 1 if remainder > 0 else -1
    for _ in range(abs(remainder)):
        candidates = [path for path in paths if parts[path] + step >= 0]
        parts[max(candidates, key=lambda path: step * (owed[path] - parts[path]))] += step
    assigned.update(parts)
    return {path: part for path, part in parts.items() if part > 0}
