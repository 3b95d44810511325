"""The callers and callees of a function, as in speedscope's sandwich view."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping
from itertools import pairwise
from typing import NamedTuple

from kvtop.model.profile.stacks import StackTable, pack


class Neighbors(NamedTuple):
    """Weights by frame ID. A stack counts once for each neighbor, even if it is recursive."""

    callers: Counter[int]
    callees: Counter[int]


def neighbors(table: StackTable, counts: Mapping[int, int], frame_id: int) -> Neighbors:
    """Find the neighbors of a frame in stack counts, skipping the interpreter's call machinery."""
    callers, callees = Counter[int](), Counter[int]()
    packed_frame = pack([frame_id])
    for stack, weight in counts.items():
        if packed_frame not in table.packed(stack):  # Rules out most stacks without unpacking them.
            continue
        frames = [frame for frame in table.frames(stack) if frame not in table.interpreter_frames]
        calls = list(pairwise(frames))
        for caller in {caller for caller, callee in calls if callee == frame_id}:
            callers[caller] += weight
        for callee in {callee for caller, callee in calls if caller == frame_id}:
            callees[callee] += weight
    return Neighbors(callers, callees)


def usual_callers(stacks: Iterable[tuple[Iterable[int], float]]) -> list[int]:
    """Return the functions that are above a function for most of its weight, outermost first.

    Each stack is given as the frame IDs of the function's callers, nearest first and each only
    once, together with its weight. The result is ordered by the callers' mean distance.
    """
    weights, distances = defaultdict[int, float](float), defaultdict[int, float](float)
    total = 0.0
    for callers, weight in stacks:
        total += weight
        for distance, caller in enumerate(callers):
            weights[caller] += weight
            distances[caller] += distance * weight
    usual = [caller for caller, weight in weights.items() if weight > total / 2]
    return sorted(usual, key=lambda caller: distances[caller] / weights[caller], reverse=True)
