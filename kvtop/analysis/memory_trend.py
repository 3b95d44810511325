"""Measures how the memory that a process keeps changes over time."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Sequence
from itertools import accumulate, pairwise
from statistics import median

from msgspec import Struct

PARTS = 4
"""The time range is cut into this many parts, so that growth that levels off is noticed."""


class MemoryTrend(Struct, frozen=True):
    """The growth of a process's private resident memory, without its temporary spikes."""

    bytes_per_second: float = 0.0
    """The median rate of the parts."""
    slowest_bytes_per_second: float = 0.0
    """The rate of the part that grew least."""
    largest_drop_share: float = 0.0
    """The most memory that was given back, as a share of the range from lowest to highest."""


def memory_trend(points: Sequence[tuple[float, int]]) -> MemoryTrend:
    """Return the trend of the memory's floor, which is the lowest value from each time on.

    ``points`` are times and sizes, at any spacing. Memory that is freed again never raises the
    floor.
    """
    times = [time for time, _ in points]
    sizes = [size for _, size in points]
    if len(set(sizes)) <= 1:
        return MemoryTrend()
    floors = list(accumulate(reversed(sizes), min))[::-1]
    seconds_per_part = (times[-1] - times[0]) / PARTS
    starts = [bisect_left(times, times[0] + part * seconds_per_part) for part in range(PARTS)]
    rates = []
    for start, end in pairwise([*starts, len(times) - 1]):
        if times[end] <= times[start]:
            return MemoryTrend()  # There are too few readings.
        rates.append((floors[end] - floors[start]) / (times[end] - times[start]))
    largest_drop = max(size - floor for size, floor in zip(sizes, floors, strict=True))
    return MemoryTrend(median(rates), min(rates), largest_drop / (max(sizes) - min(sizes)))
