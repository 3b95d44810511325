"""Measures how the memory that a process keeps changes over time."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Sequence
from itertools import accumulate, pairwise
from statistics import median

from msgspec import Struct

PARTS = 4
"""The time range is cut into this many parts, so that growth that levels off is noticed."""
MIN_SECONDS_BETWEEN_STEPS = 5.0
"""A program that allocates all the time does not pause for this long."""
MIN_SECONDS_OF_STEPS = 20.0
"""In less time, a pause is as likely one between two phases of a start."""
MIN_SHARE_OF_STEP = 0.25
"""Of the mean growth between two readings. Less is noise on level memory."""


class MemoryTrend(Struct, frozen=True):
    """The growth of a process's private resident memory, without its temporary spikes."""

    bytes_per_second: float = 0.0
    """The median rate of the parts, or the mean rate if it grows in steps."""
    slowest_bytes_per_second: float = 0.0
    """The rate of the part that grew least. One part may lie between two steps, and is left out."""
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
    drop_share = largest_drop / (max(sizes) - min(sizes))
    if _grows_in_steps(times, floors):
        mean_rate = (floors[-1] - floors[0]) / (times[-1] - times[0])
        return MemoryTrend(mean_rate, sorted(rates)[1], drop_share)
    return MemoryTrend(median(rates), min(rates), drop_share)


def _grows_in_steps(times: Sequence[float], floors: Sequence[int]) -> bool:
    """Return whether growth has resumed after a long pause, and has not paused for longer since.

    That is how a runtime's heap grows, and a program that keeps something of each large job.
    """
    seconds = times[-1] - times[0]
    if seconds < MIN_SECONDS_OF_STEPS:
        return False
    least = MIN_SHARE_OF_STEP * (floors[-1] - floors[0]) / len(floors)
    changes = zip(times[1:], pairwise(floors), strict=True)
    rises = [time for time, (before, after) in changes if after - before > least]
    pause = max((later - earlier for earlier, later in pairwise(rises)), default=0.0)
    if pause < max(MIN_SECONDS_BETWEEN_STEPS, seconds / PARTS / 2):
        return False
    return pause >= max(rises[0] - times[0], times[-1] - rises[-1])
