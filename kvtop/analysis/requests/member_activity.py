"""Finds the work that a request waits for in a member of a replicated store.

Following wake-ups finds that work in C++, but not in Go, where a goroutine waits without a thread.
Timing can still show it. A *run* is a period in which one thread computes or waits for a disk. The
request's work is a chain of runs that begins when the member reads a message of the request, and
that goes on without a gap until the member sends one:

    ms          0             4        6
    messages    read                   sent
    thread 1    | fsync       |
    thread 2                  | on CPU |
    thread 3  | on CPU                        |
    result      | fsync       | on CPU |

Thread 3 was running before the request arrived, so it may be doing anything. Work that is not in
such a chain leaves the request's time unexplained, even if the request did queue behind it.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import groupby, pairwise
from operator import attrgetter
from typing import NamedTuple

from kvtop.analysis.requests.goroutines import MAX_SECONDS_TO_RESUME
from kvtop.analysis.requests.observed import BatchIndex
from kvtop.model.events import KernelState, ObservedExchange, ThreadInterval
from kvtop.model.events.exchanges import MIN_SECONDS_TO_FOLLOW, SECONDS_AROUND_REQUEST
from kvtop.model.events.threads import with_range

_PRECEDENCE = KernelState.SYNC, KernelState.DISK, KernelState.RUNNING, KernelState.RUNNABLE
"""The kernel states of an active thread, in order of precedence for when several threads are active
at once. A store syncs under a lock, or in the loop that handles all entries."""


class _Run(NamedTuple):
    thread: int
    start: float
    end: float
    intervals: tuple[ThreadInterval, ...]


_START, _END = attrgetter("start"), attrgetter("end")


def awaited_work(
    index: BatchIndex, request: ObservedExchange, calls: Sequence[ObservedExchange] = ()
) -> list[ThreadInterval]:
    """Return the work of a process that leads from one message of a request to a later one.

    The messages are the request, its response, and those of the ``calls`` that it waits for.
    """
    runs = _runs(index, request.pid, request.began, request.responded)
    received = [request.began, request.read]
    received += (time for call in calls for time in (call.responded, call.read))
    sent = [(request.last_thread, request.responded)]
    sent += ((call.first_thread, call.connecting or call.began) for call in calls)
    # A thread that has sent a message may go straight on to other work.
    sending = [
        run
        for run in runs
        if any(run.thread == thread and run.start <= time <= run.end for thread, time in sent)
    ]
    ends = [*(time for _, time in sent), *map(_START, sending)]
    leading = {*sending, *_chained(runs, ends, _END, _START)}
    caused = _chained(runs, received, _START, _END)
    return [interval for run in caused if run in leading for interval in run.intervals]


def _runs(index: BatchIndex, pid: int, began: float, ended: float) -> list[_Run]:
    # With this margin, a run that was cut off is too far from the range to be chained to it.
    times = began - SECONDS_AROUND_REQUEST, ended + SECONDS_AROUND_REQUEST
    runs = []
    for thread in index.threads_of(pid):
        for is_at_work, group in groupby(index.intervals(thread, *times), attrgetter("is_at_work")):
            if is_at_work:
                intervals = tuple(group)
                runs.append(_Run(thread, intervals[0].start, intervals[-1].end, intervals))
    return runs


def _chained(
    runs: Iterable[_Run],
    times: Iterable[float],
    near_end: Callable[[_Run], float],
    far_end: Callable[[_Run], float],
) -> list[_Run]:
    """Return the runs whose ``near_end`` is at one of ``times``, or at such a run's ``far_end``."""
    remaining, pending, chained = sorted(runs, key=near_end), list(times), list[_Run]()
    while pending:
        time = pending.pop()
        first = bisect_left(remaining, time - MAX_SECONDS_TO_RESUME, key=near_end)
        last = bisect_right(remaining, time + MAX_SECONDS_TO_RESUME, key=near_end)
        chained += remaining[first:last]
        pending += map(far_end, remaining[first:last])
        del remaining[first:last]
    return chained


def all_work(index: BatchIndex, pid: int, began: float, ended: float) -> list[ThreadInterval]:
    """Return the intervals of a time range in which any thread of a process is at work."""
    return [
        interval
        for thread in index.threads_of(pid)
        for interval in index.intervals(thread, began, ended)
        if interval.is_at_work
    ]


def split_by_work(
    work: Iterable[ThreadInterval], began: float, ended: float
) -> Iterator[tuple[float, float, ThreadInterval | None]]:
    """Split a time range by which interval of ``work`` is in progress.

    Yield (start, end, interval) for each period. If several are in progress, disk waits take
    precedence over CPU time. The interval is None if there is none.
    """
    at_work = [each for each in work if each.start < ended and each.end > began]
    at_work.sort(key=_START, reverse=True)
    bounds = (time for each in at_work for time in (each.start, each.end))
    times = {began, ended, *(time for time in bounds if began < time < ended)}
    current: list[ThreadInterval] = []
    for start, end in pairwise(sorted(times)):
        while at_work and at_work[-1].start <= start:
            current.append(at_work.pop())
        current = [interval for interval in current if interval.end > start]
        # Among intervals in the same state, the later one is more likely to have been caused by the
        # request.
        first = min(reversed(current), key=_rank, default=None)
        yield start, end, first and with_range(first, start, end)


def _rank(interval: ThreadInterval) -> int:
    return _PRECEDENCE.index(interval.state)


def resumes_by_timer(index: BatchIndex, pid: int, began: float, ended: float) -> bool:
    """Return whether a timeout has started the work that leads to the end of a time range."""
    runs = _chained(_runs(index, pid, began, ended), [ended], _END, _START)
    resumed = min(map(_START, runs), default=ended)
    # Short waits are reported as sums, so the two times may differ slightly.
    return resumed - began >= MIN_SECONDS_TO_FOLLOW and any(
        interval.ends_with_timeout and abs(interval.end - resumed) < MAX_SECONDS_TO_RESUME
        for thread in index.threads_of(pid)
        for interval in index.intervals(thread, began, ended + SECONDS_AROUND_REQUEST)
    )
