"""Finds the times at which a request is put aside, or passes from one thread to another.

A request is *parked* while it has been put aside and occupies no thread, as during an ``await``.
`attribution` cuts a request at these times, and explains each part by the thread that had it.
"""

from __future__ import annotations

from collections.abc import Sequence
from math import inf

from msgspec.structs import replace

from kvtop.analysis.requests.observed import (
    MAX_REACTION_SECONDS,
    BatchIndex,
)
from kvtop.model.events import (
    KernelState,
    ObservedExchange,
    OnFile,
    OnTimer,
    ThreadInterval,
)
from kvtop.model.events.exchanges import MIN_SECONDS_TO_FOLLOW
from kvtop.model.events.threads import with_range

MIN_IDLE_SHARE_OF_PARKED = 0.2
"""The minimum share of a request's wait for which the event loop must be idle. The request then
counts as suspended, as in an ``await``. If the loop is busier, the request is waiting for the loop
itself.
"""


def parked_range(index: BatchIndex, request: ObservedExchange) -> tuple[float, float] | None:
    """Return the (start, end) of the time that a request spent suspended, on no thread.

    Return None if the process never suspends requests, or the answering worker was busy
    throughout.
    """
    if not index.parks_requests(request.pid):
        return None
    span = request.read, request.responded
    first, last = (
        [wait for wait in index.intervals(thread, *span) if _may_await_job(wait)]
        for thread in (request.first_thread, request.last_thread)
    )
    if not any(wait.is_on_futex for wait in last):
        return None
    resumed = free_since(index, request, request.last_thread, last[-1].end, request.responded)
    left = min(first[0].start, resumed) if first else request.read
    return left, request.ended if request.is_unanswered else resumed


def free_since(
    index: BatchIndex, request: ObservedExchange, thread: int, began: float, ended: float
) -> float:
    """Return when a pool thread last served another client, or else ``began``.

    Waiting to read from a client's connection also counts as serving another client. It cannot
    be the client of ``request``, because a different thread read that request.
    """
    others = index.on_thread(thread, began, ended, is_call=False)
    times = [other.ended for other in others if other is not request and other.ended < ended]
    waits = index.intervals(thread, began, ended)
    times += (wait.end for wait in waits if waits_for_client(wait))
    return max(times, default=began)


def split_at_hand_overs(
    index: BatchIndex, intervals: list[ThreadInterval]
) -> list[list[ThreadInterval]]:
    """Split an event loop's intervals wherever it submitted a pool job that it awaited.

    The intervals are scanned backward, from a wait that a pool worker ended to the point where
    the loop handed the job to that worker. Other waits in between cause no split.
    """
    parts, end, submitted = [], len(intervals), None
    for position, interval in reversed(list(enumerate(intervals))):
        if submitted is not None and interval.end <= submitted:
            parts.append(intervals[position + 1 : end])
            end, submitted = position + 1, None
        is_woken = interval.waker and interval.awaits_events
        if submitted is None and is_woken:
            woken = index.last_hand_over(
                interval.waker, interval.tid, intervals[0].start, interval.end
            )
            submitted = -inf if woken is None else min(woken, interval.start)
    return [intervals[:end], *reversed(parts)]


def previous_job_end(index: BatchIndex, request: ObservedExchange, wait: ThreadInterval) -> float:
    """Return when the worker that ended an event loop's ``wait`` finished its previous job.

    A job counts as finished when the worker woke the loop, and the loop at once answered
    another request. If that never happened during ``wait``, return the start of the wait.
    """
    for earlier in reversed(index.intervals(wait.tid, wait.start, wait.end)[:-1]):
        if earlier.waker != wait.waker or not earlier.awaits_events:
            continue
        soon = earlier.end + MAX_REACTION_SECONDS
        others = index.on_thread(wait.tid, earlier.end, soon, is_call=False)
        if any(other is not request and earlier.end <= other.responded <= soon for other in others):
            return earlier.end
    return wait.start


def waits_for_client(wait: ThreadInterval) -> bool:
    """Return whether a wait is a read from a socket that is presumably a client's connection.

    That is assumed for any socket that the process did not connect itself.
    """
    return wait.is_reading and wait.waits_on == OnFile("socket")


def _may_await_job(wait: ThreadInterval) -> bool:
    """Return whether an interval may be a worker's idle wait for its next request."""
    is_parked = wait.is_on_futex and wait.seconds >= MIN_SECONDS_TO_FOLLOW
    return is_parked or waits_for_client(wait)


def fold_parked(intervals: Sequence[ThreadInterval]) -> Sequence[ThreadInterval]:
    """Join an event loop's idle intervals, and the work between them, into one wait.

    While a request is suspended, the loop wakes up for other requests, which does not delay this
    one:

        before   | CPU | epoll | CPU | epoll | CPU | epoll | CPU |
        after    | CPU | epoll                             | CPU |

    The joined wait has the waker of its last part, since that resumed the request. Nothing is
    joined if the loop was hardly idle (`MIN_IDLE_SHARE_OF_PARKED`).
    """
    idle = [index for index, interval in enumerate(intervals) if interval.awaits_events]
    if len(idle) > 1 and _only_trails_timer(intervals[idle[-1]], intervals[idle[-2]]):
        idle.pop()
    if len(idle) <= 1:
        return intervals
    first, last = idle[0], idle[-1]
    parked = with_range(intervals[last], intervals[first].start, intervals[last].end)
    if sum(intervals[index].seconds for index in idle) < MIN_IDLE_SHARE_OF_PARKED * parked.seconds:
        return intervals
    if isinstance(parked.waits_on, OnTimer) and any(intervals[index].waker for index in idle):
        # The request may have waited for a worker, and the timer be another task's.
        parked = replace(parked, state=KernelState.UNOBSERVED, waits_on=None)
    return [*intervals[:first], parked, *intervals[last + 1 :]]


def _only_trails_timer(wait: ThreadInterval, previous: ThreadInterval) -> bool:
    """Return whether ``wait`` is a brief wait with no waker that follows a wait for a timer.

    Such a wait would hide the timer that resumed the request. It may really have come after the
    response, because the tracer adds up brief waits and reports their sum before the surrounding
    work.
    """
    is_brief = wait.seconds < MIN_SECONDS_TO_FOLLOW
    return is_brief and not wait.waker and isinstance(previous.waits_on, OnTimer)
