"""Figures over time, in which a missing value is a gap and never 0.

`Series` has values at moments, `Cumulative` amounts of intervals, `spikes` finds the high values.
Points are machine numbers: a hundred counters have 200,000 of them after an hour.
"""

from __future__ import annotations

from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Sequence
from dataclasses import dataclass
from math import inf, isnan, nan

_MAX_GAP_SHARE = 0.25  # of an interval
Points = Sequence[tuple[float, float | None]]
"""(end of the interval, its figure), oldest first; None where nothing was measured."""


class Series:
    __slots__ = ("_maxlen", "_times", "_values")

    def __init__(self, maxlen: int = 2400) -> None:
        self._maxlen = maxlen
        self._times = array("d")
        self._values = array("d")  # NaN where there is no value

    def __len__(self) -> int:
        return len(self._times)

    def append(self, time: float, value: float | None) -> None:
        """Add a point; one that is older than the newest is ignored."""
        if self._times and time < self._times[-1]:
            return
        self._times.append(time)
        self._values.append(nan if value is None else value)
        if len(self._times) > self._maxlen:
            del self._times[0], self._values[0]

    @property
    def last(self) -> float | None:
        return _known(self._values[-1]) if self._values else None

    @property
    def last_time(self) -> float | None:
        return self._times[-1] if self._times else None

    @property
    def highest(self) -> float | None:
        return max((value for value in self._values if not isnan(value)), default=None)

    def value_at(self, time: float) -> float | None:
        """Return the newest value at or before ``time``."""
        index = bisect_right(self._times, time)
        return _known(self._values[index - 1]) if index else None

    def since(self, start: float) -> list[tuple[float, float | None]]:
        first = bisect_left(self._times, start)
        return list(zip(self._times[first:], map(_known, self._values[first:]), strict=True))


def _known(value: float) -> float | None:
    return None if isnan(value) else value


class Cumulative:
    """Amounts of at most ``maxlen`` intervals in time order, kept as a running total.

    5 operations from second 0 to 1, 3 from 1 to 2, then a gap, and 4 from 6 to 7 are::

        time      0  1  2  6  7
        total     0  5  8  8  12
        segment   0  0  0  1  1

    What came in a gap, or before a counter was reset, is unknown and not 0: a new segment begins.
    Within an interval the amount is spread evenly.
    """

    __slots__ = ("_maxlen", "_segments", "_times", "_totals", "amount")

    def __init__(self, maxlen: int = 2400) -> None:
        self._maxlen = maxlen
        self._times = array("d")
        self._totals = array("d")
        self._segments = array("i")
        self.amount = 0.0

    def add(self, start: float, end: float, amount: float) -> None:
        """``amount`` came from ``start`` to ``end``; intervals out of order are ignored."""
        if end <= start or (self._times and end <= self._times[-1]):
            return
        touches = self._times and abs(start - self._times[-1]) <= _MAX_GAP_SHARE * (end - start)
        if not touches:
            segment = self._segments[-1] + 1 if self._segments else 0
            first = max(start, self._times[-1]) if self._times else start
            self._append(first, self.amount, segment)
        self.amount += amount
        self._append(end, self.amount, self._segments[-1])

    def add_total(self, time: float, total: float) -> None:
        """Take the reading of a counter; one that is lower than before was reset."""
        if self._times and time <= self._times[-1]:
            return
        segment = self._segments[-1] if self._segments else 0
        if self._totals and total < self._totals[-1]:
            segment += 1
        self.amount = total
        self._append(time, total, segment)

    def between(self, start: float, end: float) -> float | None:
        """The amount of this time; None where part of it is unknown."""
        first, last = self._total_at(start), self._total_at(end)
        if first is None or last is None or end <= start:
            return None
        (first_total, first_segment), (last_total, last_segment) = first, last
        return last_total - first_total if first_segment == last_segment else None

    def known(self, start: float = -inf, end: float = inf) -> tuple[float, float]:
        """The known amount of this time, and for how many seconds of it there is one."""
        amount = seconds = 0.0
        for n in range(max(1, bisect_left(self._times, start)), len(self._times)):
            before, after = self._times[n - 1], self._times[n]
            if before >= end:
                break
            if self._segments[n - 1] == self._segments[n]:
                overlap = min(after, end) - max(before, start)
                seconds += overlap
                amount += (self._totals[n] - self._totals[n - 1]) * overlap / (after - before)
        return amount, seconds

    def since(self, start: float) -> float:
        """The known amount after ``start``."""
        if (total_at_start := self._total_at(start)) is not None:
            return self.amount - total_at_start[0]
        after = bisect_left(self._times, start)
        return self.amount - (self._totals[max(0, after - 1)] if self._totals else 0.0)

    def ends(self, start: float, end: float) -> list[float]:
        """The first and the last time in a stretch; [] without any."""
        first, last = bisect_left(self._times, start), bisect_right(self._times, end) - 1
        return [self._times[first], self._times[last]] if first <= last else []

    def _append(self, time: float, total: float, segment: int) -> None:
        self._times.append(time)
        self._totals.append(total)
        self._segments.append(segment)
        if len(self._times) > self._maxlen:
            del self._times[0], self._totals[0], self._segments[0]

    def _total_at(self, time: float) -> tuple[float, int] | None:
        after = bisect_left(self._times, time)
        if after == len(self._times):
            return None
        if self._times[after] == time:
            return self._totals[after], self._segments[after]
        if not after or self._segments[after] != self._segments[after - 1]:
            return None
        t0, t1 = self._times[after - 1], self._times[after]
        low, high = self._totals[after - 1], self._totals[after]
        return low + (high - low) * (time - t0) / (t1 - t0), self._segments[after]


@dataclass(frozen=True, slots=True)
class Spike:
    """The time from ``start`` to ``end`` in which the figure was high, and its peak."""

    start: float
    end: float
    peak: float


def spikes(points: Points, interval: float) -> list[Spike]:
    """The spikes of a series, the highest first; none where all values are equal.

    A spike is a run of neighbouring intervals of which none is below the middle between the
    series' median and the peak. Each point is the figure of the ``interval`` seconds before it.
    """
    measured = [(index, value) for index, (_, value) in enumerate(points) if value is not None]
    if not measured:
        return []
    ordered = sorted(value for _, value in measured)
    median = ordered[len(ordered) // 2]
    spikes: list[Spike] = []
    used: set[int] = set()
    for index, peak in sorted(measured, key=lambda pair: (-pair[1], pair[0])):
        if peak <= median or index in used:
            continue
        threshold = (median + peak) / 2
        first = last = index
        while first > 0 and _reaches(points[first - 1][1], threshold):
            first -= 1
        while last + 1 < len(points) and _reaches(points[last + 1][1], threshold):
            last += 1
        if not used.isdisjoint(range(first, last + 1)):
            continue  # a part of a higher spike
        used.update(range(first, last + 1))
        spikes.append(Spike(points[first][0] - interval, points[last][0], peak))
    return spikes


def _reaches(value: float | None, threshold: float) -> bool:
    return value is not None and value >= threshold
