"""Turns the kernel's records of one interval into events."""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from kvtop.collectors.bpf.pacing import is_front_request
from kvtop.collectors.bpf.tracer import Reading
from kvtop.collectors.privacy import Privacy
from kvtop.collectors.requests.attribution import Attributor
from kvtop.collectors.requests.exchange_index import ExchangeIndex
from kvtop.collectors.requests.labels import Traffic
from kvtop.collectors.requests.long_polls import LongPollDetector
from kvtop.collectors.requests.multiplexing import MultiplexingDetector
from kvtop.collectors.requests.records import Exchange
from kvtop.collectors.requests.route_stats import (
    MIN_UNANSWERED_SECONDS,
    calibrate_weights,
    count_routes,
)
from kvtop.collectors.scheduler.recent import RecentIntervals
from kvtop.collectors.thread_names import ThreadNames
from kvtop.events import RequestTrace, ServedRequests, Step, TimedRequest

HISTORY_SECONDS = 15.0
"""The beginning of a longer request is explained only if it was one long wait."""
MAX_SLOWEST = 10
MAX_OLDEST_UNANSWERED = 3
MAX_ROUTES_EXPLAINED = 8
MAX_CPU_SECONDS_TO_EXPLAIN = 0.015
"""Per interval. A request with hundreds of calls takes several milliseconds."""
MIN_SECONDS_TO_PROFILE_UPSTREAM = 0.01
"""A server is profiled once a single request has spent this long in it."""


class Period(NamedTuple):
    """An interval, of which only the first part may have been traced."""

    began: float
    traced_until: float
    seconds: float


class IntervalResult(NamedTuple):
    """The events of one interval, and the local servers that slow requests waited for."""

    stats: ServedRequests
    trace: RequestTrace | None
    upstream_pids: tuple[int, ...]


class IntervalAnalyzer:
    """Keeps the recent history that explaining a request needs."""

    def __init__(self, privacy: Privacy) -> None:
        self._privacy = privacy
        self._thread_names = ThreadNames()
        self._index = ExchangeIndex()
        self._recent = RecentIntervals()
        self._attributor = Attributor(self._index, self._recent, self._thread_name)
        self._multiplexing = MultiplexingDetector()
        self._long_polls = LongPollDetector()

    def analyze(
        self, reading: Reading, unanswered: Sequence[Exchange], period: Period
    ) -> IntervalResult:
        """Count and explain the requests that were answered in a period, or are still open."""
        front = [exchange for exchange in reading.exchanges if is_front_request(exchange)]
        others = [exchange for exchange in reading.exchanges if not is_front_request(exchange)]
        if not reading.lost_records:
            front = calibrate_weights(front, reading.responses)
        everything = [*front, *others, *unanswered]
        self._multiplexing.observe(everything)
        measurable = list(filter(self._multiplexing.is_measurable, everything))
        measurable = self._privacy.exchanges(measurable)
        forget_before = period.traced_until - HISTORY_SECONDS
        self._index.update(measurable, forget_before)
        self._recent.update(reading.slices, reading.slices_in_progress, forget_before)

        requests = list(filter(is_front_request, measurable))
        explained = list(self._explain(requests))
        self._long_polls.observe(explained, requests)
        stats = ServedRequests(
            time=period.traced_until,
            interval=period.seconds,
            traced_seconds=period.traced_until - period.began,
            routes=count_routes(requests, self._is_long_poll),
            multiplexed=self._multiplexing.describe(filter(is_front_request, everything)),
            lost_records=reading.lost_records,
        )
        reported = [pair for pair in explained if not self._is_long_poll(pair[0])]
        return IntervalResult(stats, self._trace(reported, period), _upstream_pids(reported))

    def counts(self, request: Exchange) -> bool:
        """Return whether a request's duration is a latency that somebody waits for."""
        return self._multiplexing.is_measurable(request) and not self._is_long_poll(request)

    def _thread_name(self, pid: int, tid: int) -> str:
        return self._privacy.thread_name(pid, tid, self._thread_names.name(pid, tid))

    def _is_long_poll(self, request: Exchange) -> bool:
        if request.label.traffic is Traffic.LONG_POLL:
            return True
        return self._long_polls.is_long_poll(request)

    def _explain(self, requests: Sequence[Exchange]) -> Iterator[tuple[Exchange, tuple[Step, ...]]]:
        deadline = time.thread_time() + MAX_CPU_SECONDS_TO_EXPLAIN
        for request in self._select(requests):
            yield request, self._attributor.steps(request)
            if time.thread_time() > deadline:
                return

    def _select(self, requests: Sequence[Exchange]) -> list[Exchange]:
        """Return the requests to explain, the most important first."""
        ordered = sorted(requests, key=lambda request: request.seconds, reverse=True)
        ordered = [request for request in ordered if request.label.traffic is not Traffic.LONG_POLL]
        answered = [request for request in ordered if not request.is_unanswered]
        stuck = [
            request
            for request in ordered
            if request.is_unanswered and request.seconds >= MIN_UNANSWERED_SECONDS
        ]
        # Long polls are examined too, but only one per route: a route may stop being one.
        slowest_by_route: dict[str, Exchange] = {}
        for request in (*answered, *stuck):
            slowest_by_route.setdefault(request.name, request)
        slowest = [request for request in answered if not self._is_long_poll(request)]
        oldest = [request for request in stuck if not self._is_long_poll(request)]
        chosen = [
            *slowest[:1],
            *oldest[:MAX_OLDEST_UNANSWERED],
            *list(slowest_by_route.values())[:MAX_ROUTES_EXPLAINED],
            *slowest[:MAX_SLOWEST],
        ]
        return list(dict.fromkeys(chosen))

    def _trace(
        self, explained: Sequence[tuple[Exchange, tuple[Step, ...]]], period: Period
    ) -> RequestTrace | None:
        if not explained:
            return None
        timed = tuple(
            TimedRequest(
                request.name,
                request.began,
                request.ended,
                steps,
                is_unanswered=request.is_unanswered,
            )
            for request, steps in explained
        )
        slowest, _ = explained[0]
        server = self._attributor.process_name(slowest.pid)
        return RequestTrace(period.traced_until, server, timed=timed, is_measured=True)


def _upstream_pids(explained: Sequence[tuple[Exchange, Sequence[Step]]]) -> tuple[int, ...]:
    pids: dict[int, None] = {}
    for _, steps in explained:
        seconds = defaultdict[int, float](float)
        for step in steps:
            if step.hops and step.hops[-1].pid:
                seconds[step.hops[-1].pid] += step.seconds
        slow = (pid for pid, total in seconds.items() if total >= MIN_SECONDS_TO_PROFILE_UPSTREAM)
        pids |= dict.fromkeys(slow)
    return tuple(pids)
