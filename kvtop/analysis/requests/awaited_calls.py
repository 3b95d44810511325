"""Recognizes the calls that go on during a request, but that the request does not wait for.

A request may hand a message to a background thread, and then go on by itself:

    ms                    0                    25     30
    the request's thread  | sleep                     |
    the sending thread    | call to a follower |

The tracer links the call to the request, because the request's thread woke the sender. But a
timeout ends the request's wait, so a quicker response would not have shortened it. Polling is the
exception: a request that sleeps again and again until the response has come does wait for it.
"""

from __future__ import annotations

from collections.abc import Iterator

from kvtop.analysis.requests.member_activity import resumes_by_timer
from kvtop.analysis.requests.observed import MAX_REACTION_SECONDS, BatchIndex
from kvtop.model.events import KernelState, ObservedExchange, ThreadInterval
from kvtop.model.events.exchanges import MAX_WAKERS, MIN_SECONDS_TO_FOLLOW

MIN_TIMEOUTS_OF_POLLING = 2
"""How many timeouts must expire during one call for a request to count as polling for its result.
One may just separate two sleeps of the request."""


def sleeps_through(index: BatchIndex, request: ObservedExchange, call: ObservedExchange) -> bool:
    """Return whether a request's thread sleeps for most of a call, and until after its response.

    Waiting for a lock counts too, while another request sleeps with that lock.
    """
    if not _is_beside(index, request, call):
        return False
    sleeps = list(_sleeps(index, request.last_thread, call.began, call.responded))
    return (
        0 < len(sleeps) <= MIN_TIMEOUTS_OF_POLLING
        and sleeps[-1].end == call.responded
        and _cover_most(sleeps, call)
    )


def works_through(index: BatchIndex, request: ObservedExchange, call: ObservedExchange) -> bool:
    """Return whether a request's thread computes or does its own I/O for most of a call.

    A short call does not count, because it may end before the thread has begun to wait for it.
    """
    if call.seconds < MAX_REACTION_SECONDS or not _is_beside(index, request, call):
        return False
    thread, times = request.last_thread, (call.began, call.responded)
    if any(other is not request for other in index.on_thread(thread, *times, is_call=False)):
        return False  # An event loop may be working for other requests.
    work = [
        interval
        for interval in index.intervals(thread, *times)
        if interval.is_at_work or interval.is_reading
        if interval.state is not KernelState.RUNNABLE
    ]
    return _cover_most(work, call)


def task_outsleeps(index: BatchIndex, request: ObservedExchange, call: ObservedExchange) -> bool:
    """Return whether a timeout resumes a task or goroutine after a call that spans most of it.

    The kernel does not show when the task began to sleep. So nothing shows that the request waited
    for the call, unless its process polled meanwhile.
    """
    if call.seconds <= request.seconds / 2:
        return False
    times = call.began, call.responded
    is_on_loop = any(wait.awaits_events for wait in index.intervals(request.last_thread, *times))
    if not (is_on_loop or index.has_goroutines(request.pid)):
        return False
    if not resumes_by_timer(index, request.pid, call.responded, request.responded):
        return False
    threads = index.threads_of(request.pid)
    timeouts = sum(
        wait.ends_with_timeout and wait.seconds >= MIN_SECONDS_TO_FOLLOW
        for thread in threads
        for wait in index.intervals(thread, *times)
        if wait.end < call.responded
    )
    # Each of the other requests may have had a timeout of its own.
    others = sum(
        other.ended < call.responded
        for thread in threads
        for other in index.on_thread(thread, *times, is_call=False)
    )
    return timeouts - others < MIN_TIMEOUTS_OF_POLLING


def _is_beside(index: BatchIndex, request: ObservedExchange, call: ObservedExchange) -> bool:
    """Return whether one thread serves a request, while another thread makes the call."""
    thread = request.last_thread
    is_other_thread = thread not in (call.first_thread, call.last_thread)
    return index.has_one_thread(request) and is_other_thread


def _sleeps(
    index: BatchIndex, thread: int, began: float, ended: float, wakers: int = 0
) -> Iterator[ThreadInterval]:
    """Yield the sleeps of a thread, and those of the other requests that it waits behind."""
    for wait in index.intervals(thread, began, ended):
        # Short waits are added up, and such a sum may have lost its waker.
        has_no_waker = not wait.waker and wait.seconds >= MIN_SECONDS_TO_FOLLOW
        has_timed_out = wait.state is KernelState.FUTEX_TIMED and has_no_waker
        if wait.state is KernelState.SLEEP or (has_timed_out and not index.is_on_gil(wait)):
            yield wait
        elif wait.is_on_futex and index.serves_clients(wait.waker) and wakers < MAX_WAKERS:
            yield from _sleeps(index, wait.waker, wait.start, wait.end, wakers + 1)


def _cover_most(intervals: list[ThreadInterval], call: ObservedExchange) -> bool:
    return sum(interval.seconds for interval in intervals) > (call.responded - call.began) / 2
