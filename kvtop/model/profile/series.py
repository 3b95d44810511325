"""Time series in which a missing value is a gap, never a zero.

`Series` holds values at points in time, `Cumulative` holds amounts per interval, and `spikes` finds
peaks. Points are stored in arrays, because a hundred counters have 200,000 of them after an hour.
"""

from __future__ import annotations

from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Sequence
from itertools import compress, pairwise
from math import inf, isnan, nan

from msgspec import Struct

_DEFAULT_MAX_POINTS = 2400
_MAX_JITTER_SHARE = 0.25
"""The largest gap at which two intervals still count as adjacent, as a fraction of the later
interval's length.
"""

Points = Sequence[tuple[float, float | None]]
"""Pairs of (end of the interval, value), oldest first. The value is None if it was not measured."""


class Series:
    """The last ``maxlen`` values of a metric, in time order."""

    __slots__ = ("_maxlen", "_times", "_values")

    def __init__(self, maxlen: int = _DEFAULT_MAX_POINTS) -> None:
        self._maxlen = maxlen
        self._times = array("d")
        self._values = array("d")  # NaN stands for a missing value.

    def __len__(self) -> int:
        return len(self._times)

    def append(self, time: float, value: float | None) -> None:
        """Add a point. A point that is older than the newest one is ignored."""
        if self._times and time < self._times[-1]:
            return
        self._times.append(time)
        self._values.append(nan if value is None else value)
        if len(self._times) > self._maxlen:
            del self._times[0], self._values[0]

    @property
    def last(self) -> float | None:
        """The newest value, or None if it is missing."""
        return _none_if_nan(self._values[-1]) if self._values else None

    @property
    def last_time(self) -> float | None:
        """The time of the newest point, or None if the series is empty."""
        return self._times[-1] if self._times else None

    @property
    def highest(self) -> float | None:
        """The maximum value, or None if there are no values."""
        return max((value for value in self._values if not isnan(value)), default=None)

    def value_at(self, time: float) -> float | None:
        """Return the newest value at or before ``time``."""
        index = bisect_right(self._times, time)
        return _none_if_nan(self._values[index - 1]) if index else None

    def since(self, start: float, with_previous: bool = False) -> list[tuple[float, float | None]]:
        """Return the (time, value) pairs at or after ``start``, and optionally the one before."""
        first = max(0, bisect_left(self._times, start) - int(with_previous))
        values = [None if isnan(value) else value for value in self._values[first:]]
        return list(zip(self._times[first:], values, strict=True))

    def coarsen(self, step: float) -> None:
        """Keep only the highest point, and the last point of every ``step`` seconds."""
        kept = _ends_of_steps(self._times, step)
        if (highest := self.highest) is not None:
            kept[self._values.index(highest)] = True
        self._times = array("d", compress(self._times, kept))
        self._values = array("d", compress(self._values, kept))


def _ends_of_steps(times: Sequence[float], step: float) -> list[bool]:
    """Return for each time whether it is the last one within its ``step`` seconds."""
    return [time // step != following // step for time, following in pairwise((*times, inf))]


def _none_if_nan(value: float) -> float | None:
    return None if isnan(value) else value


class Cumulative:
    """Amounts per interval, stored as a running total with at most ``maxlen`` points.

    5 operations from second 0 to 1, 3 from 1 to 2, a gap, and 4 from 6 to 7 are stored as::

        time      0  1  2  6  7
        total     0  5  8  8  12
        segment   0  0  0  1  1

    A gap or a counter reset starts a new segment: the amount between two segments is unknown, not
    zero. Within an interval, the amount is assumed to be spread evenly.
    """

    __slots__ = ("_maxlen", "_segments", "_times", "_totals", "amount")

    def __init__(self, maxlen: int = _DEFAULT_MAX_POINTS) -> None:
        self._maxlen = maxlen
        self._times = array("d")
        self._totals = array("d")
        self._segments = array("i")
        self.amount = 0.0

    def add(self, start: float, end: float, amount: float) -> None:
        """Add the amount of one interval. An empty or out-of-order interval is ignored."""
        if end <= start or self._is_out_of_order(end):
            return
        if not self._times:
            self._append(start, self.amount, segment=0)
        elif abs(start - self._times[-1]) > _MAX_JITTER_SHARE * (end - start):
            self._append(max(start, self._times[-1]), self.amount, self._segments[-1] + 1)
        self.amount += amount
        self._append(end, self.amount, self._segments[-1])

    def add_total(self, time: float, total: float) -> None:
        """Add a reading of a counter. A reading below the previous one means that it was reset."""
        if self._is_out_of_order(time):
            return
        segment = self._segments[-1] if self._segments else 0
        if self._totals and total < self._totals[-1]:
            segment += 1
        self.amount = total
        self._append(time, total, segment)

    def between(self, start: float, end: float) -> float | None:
        """Return the amount between two times, or None if any part of it is unknown."""
        first, last = self._interpolate(start, is_start=True), self._interpolate(end)
        if first is None or last is None or end <= start:
            return None
        (first_total, first_segment), (last_total, last_segment) = first, last
        return last_total - first_total if first_segment == last_segment else None

    def known(self, start: float = -inf, end: float = inf) -> tuple[float, float]:
        """Return the (amount, seconds) that were measured between two times, skipping any gaps."""
        spans = self.spans(start, end)
        amount = sum(self.between(first, last) or 0.0 for first, last in spans)
        return amount, sum(last - first for first, last in spans)

    def spans(self, start: float, end: float) -> list[tuple[float, float]]:
        """Return the (start, end) of each span with data between two times, oldest first."""
        spans = []
        index = max(0, bisect_right(self._times, start) - 1)
        while index < len(self._times) and self._times[index] < end:
            following = bisect_right(self._segments, self._segments[index])
            first, last = max(start, self._times[index]), min(end, self._times[following - 1])
            if first < last:
                spans.append((first, last))
            index = following
        return spans

    @property
    def last_interval(self) -> tuple[float, float] | None:
        """The start and end of the newest interval, or None if there is none."""
        return (self._times[-2], self._times[-1]) if len(self._times) > 1 else None

    def since(self, start: float) -> float:
        """Return the sum of the amounts that were measured after ``start``."""
        if (point := self._interpolate(start)) is not None:
            total_at_start, _ = point
            return self.amount - total_at_start
        if not self._totals:
            return self.amount
        previous = max(0, bisect_left(self._times, start) - 1)
        return self.amount - self._totals[previous]

    def ends(self, start: float, end: float) -> list[float]:
        """Return the times of the first and last point in a range, or [] if it has no points."""
        first, last = bisect_left(self._times, start), bisect_right(self._times, end) - 1
        return [self._times[first], self._times[last]] if first <= last else []

    def coarsen(self, step: float) -> None:
        """Merge the intervals of every ``step`` seconds. The total and the gaps stay the same."""
        kept = _ends_of_steps(self._times, step)
        for index, (previous, segment) in enumerate(pairwise((-1, *self._segments))):
            if previous != segment:
                kept[index - 1] = kept[index] = True
        self._times = array("d", compress(self._times, kept))
        self._totals = array("d", compress(self._totals, kept))
        self._segments = array("i", compress(self._segments, kept))

    def _is_out_of_order(self, time: float) -> bool:
        return bool(self._times) and time <= self._times[-1]

    def _append(self, time: float, total: float, segment: int) -> None:
        self._times.append(time)
        self._totals.append(total)
        self._segments.append(segment)
        if len(self._times) > self._maxlen:
            del self._times[0], self._totals[0], self._segments[0]

    def _interpolate(self, time: float, is_start: bool = False) -> tuple[float, int] | None:
        """Return the running total and the segment at a time, or None outside of all segments.

        Where two segments meet, ``is_start`` selects the later one.
        """
        index = bisect_left(self._times, time)
        if index == len(self._times):
            return None
        if is_start and self._times[index + 1 : index + 2].count(time):
            index += 1
        segment = self._segments[index]
        if self._times[index] == time:
            return self._totals[index], segment
        if index == 0 or self._segments[index - 1] != segment:
            return None
        start, end = self._times[index - 1], self._times[index]
        low, high = self._totals[index - 1], self._totals[index]
        return low + (high - low) * (time - start) / (end - start), segment


class Spike(Struct, frozen=True):
    """A time span in which a metric was high, and its peak value."""

    start: float
    end: float
    peak: float


def spikes(points: Points, interval: float) -> list[Spike]:
    """Return the spikes of a series, highest first. A constant series has none.

    A spike extends from a peak in both directions, for as long as the values stay at least halfway
    between the median and the peak. Each point covers the ``interval`` seconds before its time.
    """
    values = {index: value for index, (_, value) in enumerate(points) if value is not None}
    if not values:
        return []
    median = sorted(values.values())[len(values) // 2]
    found: list[Spike] = []
    covered: set[int] = set()
    for index, peak in sorted(values.items(), key=lambda item: -item[1]):
        if peak <= median or index in covered:
            continue
        threshold = (median + peak) / 2
        first = last = index
        while values.get(first - 1, -inf) >= threshold:
            first -= 1
        while values.get(last + 1, -inf) >= threshold:
            last += 1
        if not covered.isdisjoint(range(first, last + 1)):
            continue  # This is the flank of a higher spike.
        covered.update(range(first, last + 1))
        found.append(Spike(points[first][0] - interval, points[last][0], peak))
    return found
