"""Finds the calls that an event loop made on behalf of one request.

A thread that blocks on a socket waits for its own call. An event loop has many requests and calls
in flight, and the kernel does not know which belong together. But a server acts on a response at
once: it answers its client, or makes the next call. So the calls are found backwards, starting at
the request's response.
"""

from __future__ import annotations

from itertools import islice, takewhile
from typing import NamedTuple

from kvtop.collectors.requests.activities import activity_of
from kvtop.collectors.requests.exchange_index import ExchangeIndex
from kvtop.collectors.requests.records import Exchange
from kvtop.collectors.scheduler.recent import RecentIntervals
from kvtop.events import ThreadState

MAX_REACTION_SECONDS = 0.002
"""A server that idles for longer after a response was not waiting for it."""
MAX_CALLS = 500
MAX_BATCH = 64
"""How many responses an event loop may read before it acts on the first."""
MIN_CALLS_PER_REQUEST_IN_FLIGHT = 0.5
"""With fewer, most requests are waiting for their turn and not for a response."""
_IDLE = ThreadState.IDLE, ThreadState.LOCK, ThreadState.SLEEP


class OwnCalls(NamedTuple):
    """The calls of one request, in order. They do not overlap."""

    calls: tuple[Exchange, ...] = ()
    connection_limit: int = 0
    """If the first call had to wait until another request's was answered: the calls in flight."""


class CallMatcher:
    """Matches calls with the requests that caused them."""

    def __init__(self, index: ExchangeIndex, recent: RecentIntervals) -> None:
        self._index = index
        self._recent = recent

    def calls_of(self, request: Exchange) -> OwnCalls:
        """Return the calls that a request waited for."""
        if request.is_unanswered:
            return self._unanswered_call(request)
        calls: list[Exchange] = []
        cursor, limit = request.ended, 0
        while len(calls) < MAX_CALLS:
            call = self._call_that_led_to(request, cursor)
            if call is None:
                break
            limit = self._connection_limit(request, call) if calls else 0
            if limit:
                break
            calls.append(call)
            cursor = call.began
        return OwnCalls(tuple(reversed(calls)), limit)

    def _unanswered_call(self, request: Exchange) -> OwnCalls:
        """Return the call that was sent right after the request was read, if it is still open."""
        thread = request.first_thread
        in_flight = self._index.in_flight(request.pid, request.ended, is_call=True)
        later = (
            call for call in in_flight if call.first_thread == thread and call.began >= request.read
        )
        # If the thread idled before the first of them, it did so before all the others.
        first = min(later, key=lambda call: call.began, default=None)
        if first is None or not self._is_busy(thread, request.read, first.began):
            return OwnCalls()
        return OwnCalls((first,))

    def _call_that_led_to(self, request: Exchange, action_at: float) -> Exchange | None:
        """Return the call whose response the server read just before it acted for the request."""
        earlier = islice(self._index.calls_before(request.pid, action_at), MAX_BATCH)
        during = takewhile(lambda call: call.ended > request.read, earlier)
        stays_on_thread = request.first_thread == request.last_thread
        candidates = [
            call
            for call in during
            if request.read <= call.began
            and call.read <= action_at
            and (call.last_thread == request.last_thread or not stays_on_thread)
        ]
        if not candidates:
            return None
        last_read = max(call.read for call in candidates)
        batch = [call for call in candidates if call.read >= last_read - MAX_REACTION_SECONDS]
        # A proxy passes the request on unchanged. Otherwise the longest call explains the most.
        best = max(batch, key=lambda call: (call.label == request.label, call.seconds))
        return best if self._is_busy(best.last_thread, best.read, action_at) else None

    def _is_busy(self, thread: int, began: float, ended: float) -> bool:
        if ended - began <= MAX_REACTION_SECONDS:
            return True
        intervals = self._recent.intervals(thread, began, ended)
        return (
            sum(interval.seconds for interval in intervals if activity_of(interval) in _IDLE)
            <= MAX_REACTION_SECONDS
        )

    def _connection_limit(self, request: Exchange, call: Exchange) -> int:
        """Return the calls in flight if ``call`` was another request's and made room; else 0."""
        answered = self._index.ending_from(request.pid, call.read, is_call=False)
        soon = takewhile(lambda other: other.ended <= call.read + MAX_REACTION_SECONDS, answered)
        if not any(other is not request and other.read <= call.began for other in soon):
            return 0
        middle = (call.began + call.ended) / 2
        calls = self._index.in_flight(request.pid, middle, is_call=True)
        requests = self._index.in_flight(request.pid, middle, is_call=False)
        if len(calls) >= MIN_CALLS_PER_REQUEST_IN_FLIGHT * len(requests):
            return 0
        return sum(other.endpoint == call.endpoint for other in calls)
