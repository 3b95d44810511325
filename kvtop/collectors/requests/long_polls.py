"""Recognizes the routes whose requests are meant to wait: long polls.

No thread works on a long poll while it waits. That is also true of a request that waits for a batch
or a rate limit. So a request that ends within `MIN_LONG_POLL_SECONDS` is never a long poll, and
neither is one that fails.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Sequence
from statistics import fmean

from msgspec import Struct

from kvtop.collectors.requests.exchange_index import ExchangeIndex
from kvtop.collectors.requests.protocols.base import MessageKind
from kvtop.collectors.requests.records import Exchange
from kvtop.collectors.requests.route_stats import MIN_UNANSWERED_SECONDS
from kvtop.collectors.scheduler.recent import RecentIntervals
from kvtop.model.events import KernelState, ThreadInterval
from kvtop.model.events.exchanges import MAX_HOPS
from kvtop.model.events.requests import MIN_LONG_POLL_SECONDS
from kvtop.util.bounded_dict import BoundedDict

MIN_IDLE_SHARE = 0.9
MIN_SECONDS_OBSERVED = 0.1
"""A thread must have been observed for this many seconds of a request to count as idle."""
MAX_SECONDS_AFTER_EVENT = 0.003
"""The time within which a server delivers an event to all of its long polls."""
MIN_IDLE_SHARE_OF_EVENT_LOOP = 0.2
"""An event loop must be idle for this fraction of a request's time for the request to be a long
poll. A busier loop is itself the cause of the delay.
"""
SECONDS_OF_WORK_EXAMINED = 1.0
"""How many seconds before a response are checked for busy threads. The limit bounds the
overhead.
"""
MAX_ROUTES_JUDGED = 8
"""How many routes are checked for long polls per interval, slowest first."""
REQUESTS_JUDGED = 3
"""How many slow requests per route and interval are checked for being long polls. They are spread
from fastest to slowest."""
_VERDICTS_PER_ROUTE = 30  # About ten intervals' worth.
_MAX_ROUTES = 1000


class _Verdict(Struct, frozen=True):
    is_long_poll: bool
    is_of_answered: bool
    connection: int


class LongPollDetector:
    """Decides from each route's recent slow requests whether they are long polls."""

    def __init__(self, index: ExchangeIndex, recent: RecentIntervals) -> None:
        self._index = index
        self._recent = recent
        self._verdicts = BoundedDict[str, deque[_Verdict]](_MAX_ROUTES)
        self._answered_promptly = BoundedDict[str, bool](_MAX_ROUTES)
        """The named routes that have answered a request within `MIN_LONG_POLL_SECONDS`."""

    def is_long_poll(self, request: Exchange) -> bool:
        """Return whether a request is slow, and most slow requests of its route were long polls.

        The evidence is the route's answered requests. Until there are any, an idle request that is
        still open is taken for a long poll, unless its route is known to answer promptly.
        """
        if not _may_be_long_poll(request):
            return False
        verdicts: Sequence[_Verdict] = self._verdicts.get(request.name, ())
        if of_answered := [verdict for verdict in verdicts if verdict.is_of_answered]:
            verdicts = of_answered if request.label.name or _is_answered(request) else verdicts
        elif request.name in self._answered_promptly or _lacks_response(request):
            return False
        return bool(verdicts) and _has_majority(verdicts)

    def observe(self, requests: Sequence[Exchange]) -> None:
        """Check one interval's slow requests for long polls."""
        for request in requests:
            is_prompt = _is_answered(request) and request.seconds < MIN_LONG_POLL_SECONDS
            # A request without a name is known only by its port, which mixes many routes.
            if is_prompt and request.label.name:
                self._answered_promptly[request.name] = True
        for request in _to_judge(requests):
            verdicts = self._verdicts.use(request.name, lambda: deque(maxlen=_VERDICTS_PER_ROUTE))
            is_idle = self._is_idle(request)
            verdicts.append(_Verdict(is_idle, _is_answered(request), request.connection))

    def _is_idle(self, request: Exchange, hops: int = 0) -> bool:
        """Return whether a request mostly sat idle, in its server or in one that it called."""
        min_seconds = MIN_IDLE_SHARE * request.seconds
        if request.responded - request.read < min_seconds or not request.label.may_be_long_poll:
            return False
        calls = list(self._index.calls_for(request))
        calls += filter(None, [self._index.get(request.previous)])
        calls = [call for call in calls if call.began >= request.read]
        if sum(call.seconds for call in calls) > request.seconds - min_seconds:
            longest = max(calls, key=lambda call: call.seconds)
            served = self._index.other_end(longest) if longest.seconds >= min_seconds else None
            return served is not None and hops < MAX_HOPS and self._is_idle(served, hops + 1)
        if any(self._awaited_its_turn(request, call) for call in calls):
            return False

        # A long poll outlasts the history of its thread, so its beginning may be unknown.
        intervals = self._recent.overlapping(request.last_thread, request.read, request.responded)
        known = max(MIN_SECONDS_OBSERVED, _seconds(intervals, request))
        idle = [interval for interval in intervals if self._awaits_event(interval, request)]
        has_event_loop = sum(interval.awaits_events for interval in idle) > 1
        min_share = MIN_IDLE_SHARE_OF_EVENT_LOOP if has_event_loop else MIN_IDLE_SHARE
        return _seconds(idle, request) >= min_share * known and not self._process_worked(request)

    def _process_worked(self, request: Exchange) -> bool:
        """Return whether the process was too busy during a request for it to be a long poll.

        The busy time of all threads is summed, because the responding thread need not be the one
        that worked, as in Go. Time spent on much shorter requests is excluded.
        """
        end = request.responded
        start = max(request.read, end - SECONDS_OF_WORK_EXAMINED)
        busy = self._recent.busy_threads(request.pid, start, end)
        for_others = sum(
            other.weight * max(0.0, min(other.ended, end) - max(other.read, start))
            for thread in busy
            for other in self._index.on_thread(thread, start, end)
            if not other.is_call and other.seconds < request.seconds / 2
        )
        return sum(busy.values()) - for_others > (1 - MIN_IDLE_SHARE_OF_EVENT_LOOP) * (end - start)

    def _awaited_its_turn(self, request: Exchange, call: Exchange) -> bool:
        """Return whether a request had to wait for other, similar calls before making ``call``."""
        others = self._index.on_thread(call.last_thread, request.read, call.began)
        seconds = sum(
            min(other.ended, call.began) - max(other.began, request.read)
            for other in others
            if other.is_call and (other.endpoint, other.label) == (call.endpoint, call.label)
        )
        return seconds >= MIN_IDLE_SHARE * max(MIN_SECONDS_OBSERVED, call.began - request.read)

    def _awaits_event(self, wait: ThreadInterval, request: Exchange) -> bool:
        """Return whether a thread seems to wait for an event, rather than for work to finish.

        If another thread ended the wait, that thread must have been mostly idle too.
        """
        if not (wait.awaits_events or wait.is_on_futex):
            return False
        start, end = max(wait.start, request.read), min(wait.end, request.responded)
        if not wait.waker or end - start < MAX_SECONDS_AFTER_EVENT:
            return True
        served = (
            exchange
            for exchange in self._index.on_thread(wait.waker, start, end)
            if exchange != request
        )
        if any(exchange.seconds > (end - start) / 2 for exchange in served):
            return False
        intervals = self._recent.overlapping(wait.waker, start, end)
        idle = list(filter(_is_at_rest, intervals))
        return _seconds(idle, request) > MIN_IDLE_SHARE * _seconds(intervals, request)


def _is_at_rest(interval: ThreadInterval) -> bool:
    return interval.awaits_events or interval.is_reading or interval.state is KernelState.SLEEP


def _is_answered(request: Exchange) -> bool:
    return not request.is_unanswered and not request.is_abandoned


def _lacks_response(request: Exchange) -> bool:
    """Return whether a request was abandoned, and is known to have been sent in full."""
    return request.is_abandoned and request.label.kind is not MessageKind.OPAQUE


def _may_be_long_poll(request: Exchange) -> bool:
    if request.is_error or not request.label.may_be_long_poll:
        return False
    has_ended = _is_answered(request) or _lacks_response(request)
    return not has_ended or request.seconds >= MIN_LONG_POLL_SECONDS


def _to_judge(requests: Sequence[Exchange]) -> list[Exchange]:
    slow = [
        request
        for request in requests
        if _may_be_long_poll(request) and not _lacks_response(request)
        if not request.is_unanswered or request.seconds >= MIN_UNANSWERED_SECONDS
    ]
    routes: dict[str, list[Exchange]] = {}
    for request in sorted(slow, key=lambda request: (not _is_answered(request), -request.seconds)):
        route = routes.setdefault(request.name, [])
        if not route or _is_answered(route[0]) == _is_answered(request):
            route.append(request)
    chosen = []
    for route in list(routes.values())[:MAX_ROUTES_JUDGED]:
        typical = _spread_evenly(route, REQUESTS_JUDGED)
        # One connection may have nearly all of the requests, so include a second connection.
        connections = {request.connection for request in typical}
        others = [request for request in route if request.connection not in connections]
        chosen += typical + _spread_evenly(others, 1 if len(connections) == 1 else 0)
    return chosen


def _spread_evenly(requests: Sequence[Exchange], limit: int) -> list[Exchange]:
    parts = min(limit, len(requests))
    return [requests[int((part + 1 / 2) * len(requests) / parts)] for part in range(parts)]


def _has_majority(verdicts: Sequence[_Verdict]) -> bool:
    """Return whether long polls are the majority, counted both by request and by connection.

    Both are needed because a client can reuse one connection, or open one per request.
    """
    by_connection = defaultdict[int, list[bool]](list)
    for verdict in verdicts:
        by_connection[verdict.connection].append(verdict.is_long_poll)
    share_of_requests = fmean(verdict.is_long_poll for verdict in verdicts)
    share_of_connections = fmean(map(fmean, by_connection.values()))
    return min(share_of_requests, share_of_connections) > 1 / 2


def _seconds(intervals: Sequence[ThreadInterval], request: Exchange) -> float:
    return sum(
        min(interval.end, request.responded) - max(interval.start, request.read)
        for interval in intervals
    )
