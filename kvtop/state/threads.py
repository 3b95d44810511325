"""The observations of each thread of a run."""

from __future__ import annotations

from bisect import bisect_right, insort
from dataclasses import dataclass, field
from itertools import islice, takewhile
from math import inf
from operator import attrgetter

from kvtop.events import (
    LifeEvent,
    Precision,
    ThreadExit,
    ThreadInterval,
    ThreadObservations,
    ThreadRename,
    ThreadStart,
)

MAX_ENTRIES = 200_000
"""Threads and intervals together. An interval takes about 200 bytes."""
_SHARE_FORGOTTEN_AT_ONCE = 0.1
"""Forgetting visits every thread, so it is done in steps of this much of the history."""
_END = attrgetter("end")


@dataclass(slots=True)
class ObservedThread:
    """One thread, from when it was first seen until its exit."""

    pid: int
    tid: int
    start: float
    end: float = inf
    name: str = ""
    command: str = ""
    """The command line of its latest execve(2), if one was seen."""
    creator: int = 0
    wait_status: int | None = None
    intervals: dict[Precision, list[ThreadInterval]] = field(default_factory=dict)
    """Each list is in the order of the intervals' ends."""

    def overlapping(self, precision: Precision, start: float, end: float) -> list[ThreadInterval]:
        """Return the intervals that lie at least partly in a time range."""
        intervals = self.intervals.get(precision, [])
        later = islice(intervals, bisect_right(intervals, start, key=_END), None)
        return list(takewhile(lambda interval: interval.start < end, later))


class ThreadHistory:
    """The threads of the last ``seconds``, or of less time if there are too many observations."""

    def __init__(self, seconds: float, max_entries: int = MAX_ENTRIES) -> None:
        self.by_tid: dict[int, ObservedThread] = {}
        self.revision = 0
        self.complete_since = -inf
        """Observations that ended before this time have been dropped."""
        self._seconds = seconds
        self._max_entries = max_entries
        self._interval_count = 0

    def add(self, observations: ThreadObservations) -> None:
        """Store a collector's report. Several collectors may report the same start or exit."""
        for event in observations.life_events:
            self._add_life_event(event)
        for interval in observations.intervals:
            thread = self._thread(interval.pid, interval.tid, interval.start)
            insort(thread.intervals.setdefault(interval.precision, []), interval, key=_END)
        self._interval_count += len(observations.intervals)
        self.revision += 1

        oldest_wanted = observations.time - self._seconds
        if oldest_wanted > self.complete_since + _SHARE_FORGOTTEN_AT_ONCE * self._seconds:
            self._forget(oldest_wanted)
        if self._interval_count + len(self.by_tid) > self._max_entries:
            self._make_room()

    def _thread(self, pid: int, tid: int, seen_at: float) -> ObservedThread:
        thread = self.by_tid.get(tid)
        if thread is None:
            thread = self.by_tid[tid] = ObservedThread(pid, tid, seen_at)
        thread.start = min(thread.start, seen_at)
        return thread

    def _add_life_event(self, event: LifeEvent) -> None:
        thread = self._thread(event.pid, event.tid, event.time)
        match event:
            case ThreadStart():
                if event.creator and event.time > thread.end:  # The TID has been reused.
                    del self.by_tid[event.tid]
                    thread = self._thread(event.pid, event.tid, event.time)
                thread.name = thread.name or event.name
                thread.creator = thread.creator or event.creator
            case ThreadRename():
                thread.name = event.name
                thread.command = event.command or thread.command
            case ThreadExit():
                thread.end = min(thread.end, event.time)
                if event.wait_status is not None:
                    thread.wait_status = event.wait_status

    def _make_room(self) -> None:
        ends = []
        for thread in self.by_tid.values():
            ends.append(thread.end)
            for intervals in thread.intervals.values():
                ends += map(_END, intervals)
        kept = int((1 - _SHARE_FORGOTTEN_AT_ONCE) * self._max_entries)
        self._forget(max(sorted(ends, reverse=True)[kept:], default=self.complete_since))

    def _forget(self, before: float) -> None:
        self.complete_since = max(self.complete_since, before)
        self.by_tid = {tid: thread for tid, thread in self.by_tid.items() if thread.end > before}
        self._interval_count = 0
        for thread in self.by_tid.values():
            for intervals in thread.intervals.values():
                del intervals[: bisect_right(intervals, before, key=_END)]
                self._interval_count += len(intervals)
