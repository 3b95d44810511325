"""Keeps the recent running and waiting periods of each watched thread."""

from __future__ import annotations

from bisect import bisect_right
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from operator import itemgetter
from typing import NamedTuple

from kvtop.collectors.requests.records import Slice, decode_slice, slice_key
from kvtop.events import Activity

MAX_SLICES_PER_RANGE = 3000
"""Bounds the cost of one long request. A thread reports at most 1,000 slices a second."""


class Span(NamedTuple):
    """A period in which a thread was in one state."""

    began: float
    ended: float
    activity: Activity
    pid: int = 0
    tid: int = 0
    """The thread's ID as kvtop sees it. Both IDs are 0 if the activity is unknown."""
    waker: int = 0
    """The kernel TID of the thread that ended this wait, or 0."""

    @property
    def seconds(self) -> float:
        """The duration."""
        return self.ended - self.began


class Timelines:
    """The slices of all threads, by kernel TID."""

    def __init__(self, slice_in_progress: Callable[[int], bytes | None]) -> None:
        """``slice_in_progress`` returns what a thread has done since its last complete slice."""
        self._slice_in_progress = slice_in_progress
        self._slices = defaultdict[int, list[tuple[float, bytes]]](list)
        self._in_progress: dict[int, Slice | None] = {}
        self._now = 0.0

    def update(self, slices: Iterable[bytes], now: float, forget_before: float) -> None:
        """Add the slices that have been completed by ``now``, and drop old ones."""
        for data in slices:
            thread, ended = slice_key(data)
            self._slices[thread].append((ended, data))
        for thread, history in list(self._slices.items()):
            del history[: bisect_right(history, forget_before, key=itemgetter(0))]
            if not history:
                del self._slices[thread]
        self._in_progress.clear()
        self._now = now

    def spans(self, thread: int, began: float, ended: float) -> list[Span]:
        """Return consecutive spans that cover a time range.

        Gaps are `Activity.UNKNOWN`, and so is the beginning of a range with too many slices.
        """
        spans, position = [], began
        for record in self._slices_from(thread, began, ended):
            if record.began >= ended:
                break
            for span in _spans_of(record):
                first, last = max(span.began, position), min(span.ended, ended)
                if first >= last:
                    continue
                if first > position:
                    spans.append(Span(position, first, Activity.UNKNOWN))
                spans.append(Span(first, last, *span[2:]))
                position = last
            if position >= ended:
                break
        if position < ended:
            spans.append(Span(position, ended, Activity.UNKNOWN))
        return spans

    def _slices_from(self, thread: int, began: float, ended: float) -> Iterator[Slice]:
        history = self._slices.get(thread, [])
        first, last = (bisect_right(history, time, key=itemgetter(0)) for time in (began, ended))
        for index in range(max(first, last - MAX_SLICES_PER_RANGE), len(history)):
            yield decode_slice(history[index][1])
        if thread not in self._in_progress:
            data = self._slice_in_progress(thread)
            self._in_progress[thread] = None if data is None else decode_slice(data, self._now)
        if (record := self._in_progress[thread]) is not None:
            yield record


def _spans_of(record: Slice) -> Iterator[Span]:
    """Split a slice. Its short waits happened within a millisecond or so of its start."""
    pid, tid, position = record.pid, record.tid, record.began
    for activity, seconds in record.short_waits:
        yield Span(position, position + seconds, activity, pid, tid)
        position += seconds
    yield Span(position, record.slept, Activity.ON_CPU, pid, tid)
    yield Span(record.slept, record.woken, record.wait, pid, tid, record.waker)
    yield Span(record.woken, record.ended, Activity.RUNNABLE, pid, tid)
