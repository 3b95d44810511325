"""Weight per function: the figures of ``perf report`` (self) and ``perf report --children``."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from functools import cached_property
from typing import NamedTuple

from kvtop.profile.frames import Frame
from kvtop.profile.ring import SampleFilter, SampleRing
from kvtop.profile.stacks import StackTable


class Hotspot(NamedTuple):
    """One function: ``self_weight`` is where it was the leaf, ``total`` where it was on the stack.

    Both are in the unit of the fold. A function that is on one stack twice counts once.
    """

    frame_id: int
    frame: Frame
    self_weight: int
    total: int


def hotspots(
    table: StackTable, counts: Mapping[int, int], skip_interpreter_frames: bool = False
) -> list[Hotspot]:
    """Functions of a fold (stack id -> weight), the one with the greatest own weight first.

    With ``skip_interpreter_frames`` the interpreter's calling machinery counts for its caller.
    """
    own: dict[int, int] = {}
    total: dict[int, int] = {}
    for stack, weight in counts.items():
        frames: Sequence[int] = table.frames(stack)
        if skip_interpreter_frames:
            frames = [f for f in frames if f not in table.interpreter_frames] or frames
        if not frames:
            continue
        own[frames[-1]] = own.get(frames[-1], 0) + weight
        for frame in set(frames):
            total[frame] = total.get(frame, 0) + weight
    return sorted(
        (Hotspot(f, table.frame(f), own.get(f, 0), weight) for f, weight in total.items()),
        key=lambda h: (-h.self_weight, -h.total, h.frame.symbol, h.frame.object),
    )


def pids_with_function(
    rings: Iterable[SampleRing], frame: Frame, start: float, end: float, label: str | None = None
) -> frozenset[int]:
    """The processes that had the function on their stack in this time."""
    labels = None if label is None else frozenset((label,))
    rings = tuple(rings)
    # The last minute mostly has some, and is quickly searched.
    for since in (max(start, end - 60.0), start):
        chosen = SampleFilter(since, end, labels)
        pids = frozenset(pid for ring in rings for pid in _processes(ring, frame, chosen))
        if pids:
            return pids
    return frozenset()


def _processes(ring: SampleRing, frame: Frame, chosen: SampleFilter) -> frozenset[int]:
    table = ring.table
    stacks_with_frame: dict[int, bool] = {}
    pids: set[int] = set()
    for sample, _, _ in ring.iter_samples(chosen):
        if sample.pid in pids:
            continue
        has_frame = stacks_with_frame.get(sample.stack)
        if has_frame is None:
            has_frame = stacks_with_frame[sample.stack] = any(
                table.frame(f).function == frame.function for f in table.frames(sample.stack)
            )
        if has_frame:
            pids.add(sample.pid)
    return frozenset(pids)


_SYSTEM_CALL = re.compile(r"(__(x64|arm64|se|do)_|k)sys_(?P<name>\w+)")


class CpuSamples:
    """perf's samples of a program: a share of them (0..1) tells what its CPU time is for."""

    def __init__(self, table: StackTable, counts: Mapping[int, int]) -> None:
        self._table, self._counts = table, counts
        self._paths = {stack: table.frames(stack) for stack in counts}
        self._frames = {frame for path in self._paths.values() for frame in path}

    def share(self, functions: str) -> float:
        """Of those in which a function is on the stack whose whole name fits this regex."""
        fits = re.compile(functions).fullmatch
        found = {one for one in self._frames if fits(self._table.frame(one).symbol)}
        seen = sum(n for one, n in self._counts.items() if not found.isdisjoint(self._paths[one]))
        return seen / max(1, sum(self._counts.values()))

    def system_calls(self) -> list[str]:
        """Those that have 3 % of the samples or more, by the alphabet."""
        calls = (_SYSTEM_CALL.fullmatch(self._table.frame(one).symbol) for one in self._frames)
        return sorted({call["name"] for call in calls if call and self.share(call[0]) >= 0.03})

    @cached_property
    def objects(self) -> frozenset[str]:
        return frozenset(
            self._table.display_frame(self._table.frame(one)).object for one in self._frames
        )

    def leaves(self) -> Counter[Frame]:
        counts = Counter[Frame]()
        for stack, path in self._paths.items():
            for leaf in path[-1:]:
                counts[self._table.display_frame(self._table.frame(leaf))] += self._counts[stack]
        return counts
