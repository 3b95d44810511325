"""Limits the number of intervals by summing the short ones. No time is dropped."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import groupby
from operator import attrgetter

from kvtop.events import ThreadInterval

_RANGE = attrgetter("start", "end")
_CAUSE = attrgetter("state", "waits_on", "waker")
_SECONDS = attrgetter("seconds")
_MIN_CAUSES_KEPT = 4
"""However many threads there are, each keeps its main locks and peers."""


@dataclass
class Allowance:
    """A token bucket that starts with a burst, so that a short command is seen in full."""

    per_second: float
    burst: float
    _used: float = 0.0

    @property
    def left(self) -> int:
        """How much may be used now."""
        return int(self.burst - self._used)

    def refill(self, seconds: float) -> None:
        """Add what has been earned in some time."""
        self._used = max(0.0, self._used - seconds * self.per_second)

    def use(self, amount: int) -> None:
        """Take an amount, or all that is left."""
        self._used = min(self.burst, self._used + amount)


def fit(threads: Iterable[Sequence[ThreadInterval]], limit: int) -> list[ThreadInterval]:
    """Return about ``limit`` intervals at most, but at least one for each thread and state.

    Each thread gets an equal share, and passes on what it does not need.
    """
    result: list[ThreadInterval] = []
    ordered = sorted(threads, key=len)
    for index, intervals in enumerate(ordered):
        share = max(1, (limit - len(result)) // (len(ordered) - index))
        result += intervals if len(intervals) <= share else _summarize(intervals, share)
    return result


def _summarize(intervals: Sequence[ThreadInterval], limit: int) -> Iterator[ThreadInterval]:
    ranges = max(1, limit // len(set(map(_CAUSE, intervals))))
    groups = list(_groups(intervals, min_seconds=sum(map(_SECONDS, intervals)) / ranges))
    causes = max(_MIN_CAUSES_KEPT, limit // ranges)
    for group in groups:
        sums = _sum_by_cause(group)
        if len(sums) > causes:
            sums = _forget_details(sums, causes)
        yield from sums


def _groups(
    intervals: Sequence[ThreadInterval], min_seconds: float
) -> Iterator[list[ThreadInterval]]:
    """Group consecutive intervals until they are long enough. A long one stays alone."""
    group: list[ThreadInterval] = []
    for (start, end), same_range in groupby(intervals, _RANGE):
        if group:
            is_long = max(end - start, start - group[0].start) >= min_seconds
            if is_long or start != group[-1].end:
                yield group
                group = []
        group += same_range
    yield group


def _sum_by_cause(group: Sequence[ThreadInterval]) -> list[ThreadInterval]:
    by_cause = defaultdict[object, list[ThreadInterval]](list)
    for interval in group:
        by_cause[_CAUSE(interval)].append(interval)
    return [
        replace(
            same[0],
            start=group[0].start,
            end=group[-1].end,
            seconds=round(sum(map(_SECONDS, same)), 6),
            timeslices=sum(interval.timeslices for interval in same),
            longest_delay=max(interval.longest_delay for interval in same),
        )
        for same in by_cause.values()
    ]


def _forget_details(sums: list[ThreadInterval], limit: int) -> list[ThreadInterval]:
    """Drop the wakers of the smaller sums, and then what the smallest ones wait on."""
    sums = sorted(sums, key=_SECONDS, reverse=True)
    sums[limit // 2 :] = [replace(small, waker=0) for small in sums[limit // 2 :]]
    sums = sorted(_sum_by_cause(sums), key=_SECONDS, reverse=True)
    sums[limit:] = [replace(small, waits_on=None, waker=0) for small in sums[limit:]]
    return _sum_by_cause(sums)
