"""Recognizes the routes whose requests are meant to wait: long polls.

No thread works on a long poll while it waits. That is also true of a request that a rate limit
delays, so the way in which the wait ends decides.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import deque
from collections.abc import Iterable, Sequence
from statistics import fmean
from typing import NamedTuple

from kvtop.collectors.requests.records import Exchange
from kvtop.events import Step, ThreadState

MIN_SECONDS = 0.1
"""Shorter requests are not examined: they do not distort the percentiles much."""
MIN_IDLE_SHARE = 0.9
SECONDS_OF_TIMEOUT = 5.0
"""Long polls time out after 10 to 60 s, while rate limits reject requests long before that."""
MIN_SECONDS_OF_LONE_POLL = 0.5
"""No limit throttles a single client with a single request in flight for this long."""
MAX_SECONDS_AFTER_EVENT = 0.003
"""A server passes an event on, and answers all of its subscribers, within this time."""
_VERDICTS_PER_ROUTE = 10
_MAX_ROUTES = 1000
_IDLE_OTHER_THREAD = ThreadState.IDLE, ThreadState.SLEEP, ThreadState.INPUT


class _Moment(NamedTuple):
    time: float
    exchange: Exchange


class LongPollDetector:
    """Judges each route by its most recent slow requests."""

    def __init__(self) -> None:
        self._verdicts: dict[str, deque[bool]] = {}

    def is_long_poll(self, request: Exchange) -> bool:
        """Return whether a request is slow, and most slow ones of its route were long polls.

        Fast requests always count. Otherwise one idle client would hide a route, or a TLS port.
        """
        if request.seconds < MIN_SECONDS:
            return False
        verdicts = self._verdicts.get(request.name)
        return bool(verdicts) and fmean(verdicts or ()) >= 1 / 2

    def observe(
        self, explained: Iterable[tuple[Exchange, Sequence[Step]]], requests: Sequence[Exchange]
    ) -> None:
        """Judge some explained requests, given all ``requests`` of their interval."""
        slow = [pair for pair in explained if pair[0].seconds >= MIN_SECONDS]
        if not slow:
            return
        if len(self._verdicts) > _MAX_ROUTES:
            self._verdicts.clear()
        answered = [request for request in requests if not request.is_unanswered]
        ends = sorted((_Moment(other.ended, other) for other in answered), key=_time)
        reads = sorted((_Moment(other.read, other) for other in requests), key=_time)
        for request, steps in slow:
            verdict = _is_idle(steps) and _waited_by_design(request, requests, ends, reads)
            verdict = verdict and not _is_stall(request, answered)
            verdicts = self._verdicts.setdefault(request.name, deque(maxlen=_VERDICTS_PER_ROUTE))
            verdicts.append(verdict)


def _time(moment: _Moment) -> float:
    return moment.time


def _is_idle(steps: Sequence[Step]) -> bool:
    def is_idle(step: Step) -> bool:
        if step.queued_at:
            return False
        if step.other_thread:  # It may be the publisher, which waits for the next event.
            return step.activity in _IDLE_OTHER_THREAD and not step.behind
        return step.activity is ThreadState.IDLE

    # A long poll outlasts the history of its thread, so its beginning may be unknown.
    known = [step for step in steps if step.activity is not ThreadState.UNOBSERVED]
    idle_seconds = sum(step.seconds for step in known if is_idle(step))
    return idle_seconds >= MIN_IDLE_SHARE * max(MIN_SECONDS, sum(step.seconds for step in known))


def _is_stall(request: Exchange, answered: Sequence[Exchange]) -> bool:
    """Return whether a route is usually fast. A lock also releases its waiters all at once."""
    if not request.label.name or request.seconds >= SECONDS_OF_TIMEOUT:
        return False  # A port carries all kinds of routes.
    same_route = [other for other in answered if other.name == request.name]
    fast = sum(other.weight for other in same_route if other.seconds < MIN_SECONDS)
    return fast > sum(other.weight for other in same_route) / 2


def _waited_by_design(
    request: Exchange,
    requests: Sequence[Exchange],
    ends: Sequence[_Moment],
    reads: Sequence[_Moment],
) -> bool:
    if request.is_unanswered or request.seconds >= SECONDS_OF_TIMEOUT:
        return True
    earliest = request.ended - MAX_SECONDS_AFTER_EVENT
    latest = request.ended + MAX_SECONDS_AFTER_EVENT
    for other in _between(ends, earliest, latest):
        if other is not request and other.name == request.name and other.seconds >= MIN_SECONDS:
            return True  # A broadcast.
    if any(other.name != request.name for other in _between(reads, earliest, request.ended)):
        return True  # Another request has published an event.
    is_alone = not any(
        other is not request
        and other.name == request.name
        and other.began < request.ended
        and other.ended > request.began
        for other in requests
    )
    return is_alone and request.seconds >= MIN_SECONDS_OF_LONE_POLL


def _between(moments: Sequence[_Moment], earliest: float, latest: float) -> list[Exchange]:
    first, last = (bisect_left(moments, time, key=_time) for time in (earliest, latest))
    return [moment.exchange for moment in moments[first:last]]
