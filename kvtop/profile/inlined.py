"""Adds inlined functions to stacks. perf's samples name only the function that contains them.

`kvtop.collectors.perf.annotate.source_lines` resolves a subset of a function's samples to their
inlined functions. This module splits all of its samples in the same proportions. If 30 of 40
resolved samples were in ``tax``, then 6 of 8 samples of ``main;serve`` become ``main;serve;tax``.
"""

from __future__ import annotations

from collections.abc import Hashable, Mapping, Sequence
from functools import lru_cache
from operator import add
from typing import TypeVar

from kvtop.events import InlinedPath
from kvtop.profile.frames import KERNEL_OBJECT, Frame, FrameKind
from kvtop.profile.stacks import StackTable

_Key = TypeVar("_Key", bound=Hashable)


def with_inlined(
    table: StackTable, groups: Mapping[_Key, dict[int, int]]
) -> dict[_Key, dict[int, int]]:
    """Return each group's stack counts with inlined functions inserted. Totals are unchanged."""
    if not table.inlined:
        return dict(groups)
    expander = _Expander(table)
    expanded_groups: dict[_Key, dict[int, int]] = {}
    for key, counts in groups.items():
        expanded = expanded_groups[key] = dict[int, int]()
        for stack, weight in counts.items():
            frames = table.frames(stack)
            for variant, part in expander.expand(frames, weight):
                variant_id = stack if variant is frames else table.stack_id(variant)
                expanded[variant_id] = expanded.get(variant_id, 0) + part
    return expanded_groups


class _Expander:
    """Expands the stacks of one profile."""

    def __init__(self, table: StackTable) -> None:
        self._table = table
        self._paths = {table.intern(function): paths for function, paths in table.inlined.items()}
        self._calls: dict[tuple[int, str], _Call] = {}
        """By the outer frame and the name of its callee."""

    def expand(self, frames: tuple[int, ...], weight: int) -> list[tuple[tuple[int, ...], int]]:
        """Split a stack into variants with different inlined functions, each with its weight.

        Every frame that contains inlined functions splits the variants further.
        """
        variants = [(frames, weight)]
        if self._paths.keys().isdisjoint(frames):
            return variants
        ends = [depth + 1 for depth, frame in enumerate(frames) if frame in self._paths]
        # Start at the leaf, so that an insertion does not shift the frames that come next.
        for end in reversed(ends):
            callee = self._table.frame(frames[end]) if end < len(frames) else None
            call = self._call(frames[end - 1], callee)
            variants = [
                (variant[:end] + inlined + variant[end:] if inlined else variant, part)
                for variant, variant_weight in variants
                for inlined, part in zip(call.inlined, call.apportion(variant_weight), strict=True)
                if part > 0
            ]
        return variants

    def _call(self, outer: int, called: Frame | None) -> _Call:
        callee = "" if called is None else called.symbol
        if (outer, callee) not in self._calls:
            is_kernel = called is not None and called.object == KERNEL_OBJECT
            table, paths = self._table, _paths_to(callee, is_kernel, self._paths[outer])
            file = table.frame(outer).object
            inlined = [
                tuple(table.intern(_inlined_frame(name, file)) for name in path.functions)
                for path in paths
            ]
            self._calls[outer, callee] = _Call(inlined, [path.samples for path in paths])
        return self._calls[outer, callee]


@lru_cache(maxsize=4096)
def _inlined_frame(name: str, file: str) -> Frame:
    return Frame(name, file, FrameKind.NATIVE)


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


class _Call:
    """The paths through which one function reaches one callee, as the IDs of inlined frames."""

    def __init__(self, inlined: Sequence[tuple[int, ...]], samples: Sequence[int]) -> None:
        self.inlined = inlined
        self._samples = samples
        self._assigned = [0] * len(samples)

    def apportion(self, weight: int) -> list[int]:
        """Split a weight into integers, in proportion to the paths' samples.

        Rounding errors carry over to the next call, so the proportions come out right even if
        every weight is 1.
        """
        if len(self._samples) == 1:
            return [weight]
        total, all_samples = sum(self._assigned) + weight, sum(self._samples)
        owed = [
            total * samples / all_samples - assigned
            for samples, assigned in zip(self._samples, self._assigned, strict=True)
        ]
        parts = [max(0, int(amount)) for amount in owed]
        # Largest remainder method. If too much was handed out, it runs in reverse.
        remainder = weight - sum(parts)
        step = 1 if remainder > 0 else -1
        for _ in range(abs(remainder)):
            candidates = [path for path, part in enumerate(parts) if part + step >= 0]
            parts[max(candidates, key=lambda path: step * (owed[path] - parts[path]))] += step
        self._assigned = list(map(add, self._assigned, parts))
        return parts
