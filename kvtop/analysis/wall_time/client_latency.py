"""Measures for how long the clients of each process waited, from its traced requests.

The module `false_idle` uses the result to find servers that look idle while clients wait. The
latency histograms count all requests, but say neither which process served them nor how they
overlapped. The few requests that were observed in detail show both:

    s           0     0.5     1     1.5
    request A   |-------------|
    request B         |-------------|

These 2 s of latency cover 1.5 s of wall time. If 10 s of tracing found slow requests with a total
latency of 4 s, clients are estimated to have waited for 3 s, which is a share of 0.3.

A request is slow if it takes at least `SLOW_SECONDS` (50 ms).
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from itertools import islice
from math import inf
from operator import attrgetter

from msgspec import Struct

from kvtop.analysis.requests.long_polls import are_long_polls, long_poll_routes
from kvtop.model.events import ObservedExchange, ServedRequests
from kvtop.model.state.run_state import RunState
from kvtop.util.latency import SLOW_SECONDS

_MAX_CANDIDATES_OF_CALL = 64
"""How many slow requests of a batch are compared with a call that has no parent. This bounds the
work for a hostile recording."""


class ClientWaits(Struct, frozen=True):
    """The fractions of one process's wall time in which its clients were kept waiting."""

    slow_request_share: float = 0.0
    """The share of time in which at least one slow request was in progress in the process."""
    upstream_share: float = 0.0
    """The share of time in which at least one slow request waited for a call to another server."""


def traced_client_waits(state: RunState, start: float, end: float) -> dict[int, ClientWaits] | None:
    """Return how much of the time each process kept its clients waiting, by PID.

    The total waiting time comes from the latency histograms, excluding long polls. The individually
    traced slow requests show how that total is divided among the processes, and how much the
    requests overlap.

    The result is None if nothing was traced, or if the requests on some port could not be timed. It
    is empty if none of the individually traced requests was slow.
    """
    intervals = [
        interval
        for interval in state.requests.served.items
        if interval.time > start and interval.time - interval.interval < end
    ]
    traced_seconds = sum(interval.traced_seconds for interval in intervals)
    if not state.requests.are_seen_by_kernel or traced_seconds <= 0:
        return None
    # These ports have multiplexed connections whose requests could not be timed.
    if any(interval.multiplexed for interval in intervals):
        return None

    requests, calls = _observed_in_detail(state, intervals[0].time, intervals[-1].time)
    # A request that one process passes on to another is counted only once.
    observed_seconds = sum(request.seconds for request in requests if not request.parent)
    if not observed_seconds:
        return {}
    share_per_observed_second = (
        _seconds_of_slow_requests(intervals) / observed_seconds / traced_seconds
    )
    calling = _covered_seconds(calls)
    return {
        pid: ClientWaits(
            min(1.0, share_per_observed_second * seconds),
            min(1.0, share_per_observed_second * calling.get(pid, 0.0)),
        )
        for pid, seconds in _covered_seconds(requests).items()
    }


def _seconds_of_slow_requests(intervals: Sequence[ServedRequests]) -> float:
    """Return the total latency of the slow and the unanswered requests, without long polls."""
    long_polls, seconds = long_poll_routes(intervals), 0.0
    for interval in intervals:
        for stats in interval.routes:
            if are_long_polls(stats, long_polls):
                continue
            if stats.max_seconds >= SLOW_SECONDS:
                seconds += stats.histogram().total_seconds(SLOW_SECONDS)
            # Requests that were unanswered in earlier intervals have since been answered, or are
            # listed again.
            if interval is intervals[-1]:
                seconds += sum(stats.unanswered_seconds)
    return seconds


def _observed_in_detail(
    state: RunState, first: float, last: float
) -> tuple[list[ObservedExchange], list[ObservedExchange]]:
    """Return two lists: the individually traced slow requests, and the calls during them."""
    batches = [
        batch
        for batch in state.requests.observed.items
        if first <= batch.time <= last and batch.longest >= SLOW_SECONDS
    ]
    requests: list[ObservedExchange] = []
    calls: list[ObservedExchange] = []
    for batch in batches:
        slow = {
            request.id: request
            for request in batch.exchanges
            if not request.is_call and request.seconds >= SLOW_SECONDS
            if not request.is_unanswered or batch is batches[-1]
        }
        requests += slow.values()
        calls += (call for call in batch.exchanges if call.is_call and _may_delay(call, slow))
    return requests, calls


def _may_delay(call: ObservedExchange, slow: Mapping[int, ObservedExchange]) -> bool:
    """Return whether a call may be one of a slow request's. The tracer cannot link every call."""
    if call.parent:
        return call.parent in slow
    return any(
        request.pid == call.pid and request.read <= call.began and call.responded <= request.ended
        for request in islice(slow.values(), _MAX_CANDIDATES_OF_CALL)
    )


def _covered_seconds(exchanges: Iterable[ObservedExchange]) -> dict[int, float]:
    """Return the time in which at least one request or call was in progress, by PID."""
    seconds = defaultdict[int, float](float)
    covered_until: dict[int, float] = {}
    for exchange in sorted(exchanges, key=attrgetter("began")):
        since = max(exchange.began, covered_until.get(exchange.pid, -inf))
        if exchange.ended > since:
            seconds[exchange.pid] += exchange.ended - since
            covered_until[exchange.pid] = exchange.ended
    return seconds
