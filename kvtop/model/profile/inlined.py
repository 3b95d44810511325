"""Adds inlined functions to stacks. perf's samples name only the function that contains them.

`kvtop.collectors.perf.annotate.source_lines` resolves a subset of a function's samples to their
inlined functions. This module splits all of its samples in the same proportions. If 30 of 40
resolved samples were in ``tax``, then 6 of 8 samples of ``main;serve`` become ``main;serve;tax``.
"""

from __future__ import annotations

from collections.abc import Hashable, Mapping, Sequence
from functools import cache, lru_cache
from itertools import compress
from operator import add, sub
from typing import TypeVar

from kvtop.model.events import InlinedPath
from kvtop.model.profile.frames import KERNEL_OBJECT, Frame, FrameKind
from kvtop.model.profile.stacks import StackTable

_Key = TypeVar("_Key", bound=Hashable)


def with_inlined(
    table: StackTable, groups: Mapping[_Key, dict[int, int]], sample_weight: float = 1.0
) -> dict[_Key, dict[int, int]]:
    """Return each group's stack counts with inlined functions inserted. Totals are unchanged.

    Only whole samples of about ``sample_weight`` are moved. Split by nanoseconds, one sample of a
    recursive function would become millions of stacks.
    """
    if not table.inlined:
        return dict(groups)
    expander = _Expander(table)
    expanded_groups: dict[_Key, dict[int, int]] = {}
    for key, counts in groups.items():
        expanded = expanded_groups[key] = dict[int, int]()
        for stack, weight in counts.items():
            weight_left, samples_left = weight, max(1, round(weight / sample_weight))
            for variant, samples in expander.expand(stack, samples_left):
                part = weight_left * samples // samples_left
                expanded[variant] = expanded.get(variant, 0) + part
                weight_left, samples_left = weight_left - part, samples_left - samples
    return expanded_groups


class _Expander:
    """Expands the stacks of one profile."""

    def __init__(self, table: StackTable) -> None:
        self._table = table
        self._paths = {table.intern(function): paths for function, paths in table.inlined.items()}
        self._calls: dict[tuple[int, str], _Call] = {}
        """By the outer frame and the name of its callee."""
        # Many threads have the same stacks.
        self._calls_in = cache(self._find_calls)
        self._variant = cache(self._build_variant)

    def expand(self, stack: int, weight: int) -> list[tuple[int, int]]:
        """Split a stack into variants with different inlined functions, each with its weight.

        Every frame that contains inlined functions splits the variants further.
        """
        calls = self._calls_in(stack)
        if not calls:
            return [(stack, weight)]
        variants: list[tuple[tuple[int, ...], int]] = [((), weight)]
        for _, call in calls:
            variants = [
                ((*paths, path), part)
                for paths, variant_weight in variants
                for path, part in enumerate(call.apportion(variant_weight))
                if part > 0
            ]
        return [(self._variant(stack, paths), part) for paths, part in variants]

    def _find_calls(self, stack: int) -> list[tuple[int, _Call]]:
        """Return where inlined functions have to be inserted, the position nearest the leaf first.

        In that order, an insertion does not shift the positions that come next.
        """
        frames, calls = self._table.frames(stack), []
        if self._paths.keys().isdisjoint(frames):
            return []
        for end, frame in enumerate(frames, start=1):
            if frame in self._paths:
                callee = self._table.frame(frames[end]) if end < len(frames) else None
                calls.append((end, self._call(frame, callee)))
        return calls[::-1]

    def _build_variant(self, stack: int, paths: tuple[int, ...]) -> int:
        """Return the stack in which each call takes the path with the given index."""
        frames = list(self._table.frames(stack))
        for (end, call), path in zip(self._calls_in(stack), paths, strict=True):
            frames[end:end] = call.inlined[path]
        return self._table.stack_id(frames)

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
    name = KERNEL_OBJECT if is_kernel else callee
    sampled = [path for path in paths if path.callee == name]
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
        self._all_samples = sum(samples)
        self._assigned = [0] * len(samples)
        self._total = 0

    def apportion(self, weight: int) -> list[int]:
        """Split a weight into integers, in proportion to the paths' samples.

        Rounding errors carry over to the next call, so the proportions come out right even if
        every weight is 1.
        """
        if len(self._samples) == 1:
            return [weight]
        self._total += weight
        owed = [
            self._total * samples / self._all_samples - assigned
            for samples, assigned in zip(self._samples, self._assigned, strict=True)
        ]
        parts = [max(0, int(amount)) for amount in owed]
        # Largest remainder method. If too much was handed out, it runs in reverse.
        remainders, missing = list(map(sub, owed, parts)), weight - sum(parts)
        for _ in range(missing):
            path = remainders.index(max(remainders))
            parts[path] += 1
            remainders[path] -= 1
        for _ in range(-missing):
            path = min(compress(range(len(parts)), parts), key=remainders.__getitem__)
            parts[path] -= 1
            remainders[path] += 1
        self._assigned = list(map(add, self._assigned, parts))
        return parts
