"""Stores the intervals of one thread in 48 bytes each. As objects, they take five times as much."""

from __future__ import annotations

from array import array
from bisect import bisect_right
from collections import defaultdict
from collections.abc import Iterator, Sequence
from functools import lru_cache
from itertools import groupby
from math import inf

from msgspec import Struct, field

from kvtop.model.events import KernelState, Precision, ThreadInterval, WaitObject

_MAX_PARTS_OF_WAIT = 10
"""How many earlier parts of a long wait get a copy of its waker. A long wait is reported in parts
of about a second, and only the last part names the waker. The number is limited because updating
old parts invalidates cached results.
"""
_NUMBERS_PER_INTERVAL = 5
"""Each interval is stored as start, end, seconds, waker and longest delay."""
_END, _WAKER = 1, 3
_ROUNDING_SECONDS = 0.5e-6
"""The tolerance for comparing times, because recordings round to microseconds."""
_MAX_CAUSES_PER_SUM = 8
"""How many combinations of state, awaited object and waker `IntervalList.sum_up` keeps apart in one
step. Of the others, it keeps only the state."""

_Wait = tuple[KernelState, WaitObject | None]


class IntervalList(Struct):
    """One thread's state intervals, either all traced or all sampled, sorted by end time."""

    pid: int
    tid: int
    precision: Precision
    _numbers: array[float] = field(default_factory=lambda: array("d"))
    _waits: list[_Wait] = field(default_factory=list)
    _longest_range: float = 0.0

    def __len__(self) -> int:
        return len(self._waits)

    @property
    def ends(self) -> Sequence[float]:
        """The end of each interval."""
        return self._numbers[_END::_NUMBERS_PER_INTERVAL]

    def overlapping(self, start: float, end: float) -> list[ThreadInterval]:
        """Return the intervals that lie at least partly in a time range."""
        low = self._count_ended_by(start)
        if low == len(self._waits):
            return []
        high = self._count_ended_by(end + self._longest_range)
        numbers = iter(self._numbers[_NUMBERS_PER_INTERVAL * low : _NUMBERS_PER_INTERVAL * high])
        rows = zip(self._waits[low:high], numbers, numbers, numbers, numbers, numbers, strict=False)
        pid, tid, precision = self.pid, self.tid, self.precision
        return [
            ThreadInterval(pid, tid, since, until, seconds, state, precision, on, int(waker), delay)
            for (state, on), since, until, seconds, waker, delay in rows
            if since < end
        ]

    def insert(self, new: ThreadInterval) -> float:
        """Insert an interval, and return the earliest time whose data has changed."""
        index = self._count_ended_by(new.end)
        numbers = [new.start, new.end, new.seconds, new.waker, new.longest_delay]
        if index == len(self._waits):
            self._numbers.fromlist(numbers)
        else:
            offset = _NUMBERS_PER_INTERVAL * index
            self._numbers[offset:offset] = array("d", numbers)
        self._waits.insert(index, _shared_wait(new.state, new.waits_on))
        self._longest_range = max(self._longest_range, new.end - new.start)
        if new.waker and _is_one_wait(new.start, new.end, new.seconds):
            return self._pass_waker_back(new, index)
        return new.start

    def forget(self, ended_by: float) -> None:
        """Drop the intervals that ended at or before ``ended_by``."""
        count = self._count_ended_by(ended_by)
        del self._numbers[: _NUMBERS_PER_INTERVAL * count]
        del self._waits[:count]

    def sum_up(self, step: float) -> None:
        """Replace the intervals that end within the same ``step`` seconds by their sums."""
        intervals = self.overlapping(-inf, inf)
        self.forget(inf)
        for _, same in groupby(intervals, key=lambda interval: interval.end // step):
            for interval in self._sums(list(same)):
                self.insert(interval)

    def _sums(self, intervals: Sequence[ThreadInterval]) -> Iterator[ThreadInterval]:
        causes = defaultdict[tuple[KernelState, WaitObject | None, int], list[ThreadInterval]](list)
        for interval in intervals:
            causes[interval.state, interval.waits_on, interval.waker].append(interval)
        longest_first = sorted(causes, key=lambda cause: -sum(i.seconds for i in causes[cause]))
        for state, waits_on, waker in longest_first[_MAX_CAUSES_PER_SUM:]:
            parts = causes.pop((state, waits_on, waker))
            causes[state, None, 0] += parts
        span = min(interval.start for interval in intervals), intervals[-1].end
        for (state, waits_on, waker), parts in causes.items():
            seconds = sum(part.seconds for part in parts)
            delay = max(part.longest_delay for part in parts)
            yield ThreadInterval(
                self.pid, self.tid, *span, seconds, state, self.precision, waits_on, waker, delay
            )

    def _count_ended_by(self, time: float) -> int:
        numbers = self._numbers
        if not numbers or numbers[_END - _NUMBERS_PER_INTERVAL] <= time:
            return len(self._waits)
        return bisect_right(memoryview(numbers)[_END::_NUMBERS_PER_INTERVAL], time)

    def _pass_waker_back(self, last_part: ThreadInterval, position: int) -> float:
        """Copy the waker from a long wait's last part to its earlier parts, which lack it.

        Return the start of the earliest updated part.
        """
        since = last_part.start
        for index in reversed(range(max(0, position - _MAX_PARTS_OF_WAIT), position)):
            offset = _NUMBERS_PER_INTERVAL * index
            start, end, seconds, waker, _ = self._numbers[offset : offset + _NUMBERS_PER_INTERVAL]
            is_same = end == since and self._waits[index] == self._waits[position]
            if not is_same or waker or not _is_one_wait(start, end, seconds):
                break
            self._numbers[offset + _WAKER], since = last_part.waker, start
        return since


@lru_cache(maxsize=1024)
def _shared_wait(state: KernelState, waits_on: WaitObject | None) -> _Wait:
    """Intern a (state, object) pair. Most threads wait for the same few things."""
    return state, waits_on


def _is_one_wait(start: float, end: float, seconds: float) -> bool:
    return abs(end - start - seconds) <= _ROUNDING_SECONDS
