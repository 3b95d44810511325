"""Adds up the measured requests of a time range, by route."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field

from kvtop.events import (
    OTHER_ROUTES,
    RouteStats,
    ServedRequests,
    Step,
    ThreadState,
    TimedRequest,
)
from kvtop.state.run_state import RunState
from kvtop.util.histogram import Histogram

ALL_ROUTES = "all requests"
CPU, QUEUED, DISK, WAITING = "CPU", "queued", "disk", "waiting"
"""The categories of `Route.time_shares`. Any other category is the name of an upstream server."""
_MIN_LONG_POLL_SECONDS = 0.1
"""The collector counts faster requests as ordinary ones, whatever their route."""


@dataclass(frozen=True)
class Route:
    """The requests with one route, command or query. Latencies are in seconds.

    They run from a request's arrival at the socket to the first byte of its response, and are None
    without requests. A request that is still unanswered counts with its age.
    """

    name: str
    rate: float = 0.0
    """Responses per second."""
    count: int = 0
    """The responses that were measured. At high rates, only part of the time is traced."""
    p50: float | None = None
    p99: float | None = None
    max: float | None = None
    unanswered: int = 0
    """Requests that had waited for half a second or more at the end of the range."""
    abandoned: int = 0
    """Requests whose connection was closed without a response. They are part of ``count``."""
    is_long_poll: bool = False
    time_shares: tuple[tuple[str, float], ...] = ()
    """Where its slowest requests spent their time: categories and shares, the largest first."""
    histogram: Histogram = field(default_factory=Histogram, compare=False, repr=False)


@dataclass(frozen=True)
class Traffic:
    """All measured requests of a time range."""

    total: Route
    """Without long polls."""
    routes: tuple[Route, ...]
    """The route that takes the most time in total comes first, and long polls come last."""
    multiplexed: tuple[str, ...]
    """The ports whose requests cannot be measured, such as "port 8080 (HTTP/2)"."""
    traced_seconds: float
    traced_share: float

    @property
    def has_long_polls(self) -> bool:
        """Whether some requests are left out of `total` because they are meant to wait."""
        return any(route.is_long_poll for route in self.routes)

    def route(self, name: str) -> Route | None:
        """Return the route with this name, unless it has only long polls."""
        matches = (route for route in self.routes if route.name == name and not route.is_long_poll)
        return next(matches, None)


def measure_traffic(state: RunState, start: float, end: float) -> Traffic | None:
    """Return the requests of the intervals that ended in a range; None if none was traced."""
    intervals = [stats for stats in state.served.items if start <= stats.time <= end]
    if not intervals:
        return None
    grouped = defaultdict[tuple[str, bool], list[tuple[ServedRequests, RouteStats]]](list)
    long_polls = _long_poll_routes(intervals)
    for interval in intervals:
        for stats in interval.routes:
            is_long_poll = stats.is_long_poll or (stats.name in long_polls and _has_waits(stats))
            grouped[stats.name, is_long_poll].append((interval, stats))
    explained = defaultdict[str, list[TimedRequest]](list)
    for trace in state.requests.items:
        if start <= trace.time <= end:
            for request in trace.timed:
                explained[request.name].append(request)

    routes = [
        _add_up(name, parts, intervals, () if is_long_poll else explained[name], is_long_poll)
        for (name, is_long_poll), parts in grouped.items()
    ]
    routes = [route for route in routes if route.max is not None]
    routes.sort(key=lambda route: (route.is_long_poll, -route.histogram.total_seconds()))
    ordinary = [part for (_, waits), parts in grouped.items() if not waits for part in parts]
    traced_seconds = sum(interval.traced_seconds for interval in intervals)
    seconds = sum(interval.interval for interval in intervals)
    return Traffic(
        _add_up(ALL_ROUTES, ordinary, intervals, (), is_long_poll=False),
        tuple(routes),
        tuple(sorted({port for interval in intervals for port in interval.multiplexed})),
        traced_seconds,
        traced_share=min(1.0, traced_seconds / seconds) if seconds > 0 else 0.0,
    )


def _long_poll_routes(intervals: Iterable[ServedRequests]) -> set[str]:
    """Return the routes that most intervals took for long polls. One interval may be mistaken."""
    verdicts = defaultdict[str, list[bool]](list)
    for interval in intervals:
        for stats in interval.routes:
            if stats.name != OTHER_ROUTES and _has_waits(stats):
                verdicts[stats.name].append(stats.is_long_poll)
    return {name for name, votes in verdicts.items() if votes.count(True) >= votes.count(False)}


def _has_waits(stats: RouteStats) -> bool:
    return stats.max_seconds >= _MIN_LONG_POLL_SECONDS or bool(stats.unanswered_seconds)


def _add_up(
    name: str,
    parts: Iterable[tuple[ServedRequests, RouteStats]],
    intervals: Sequence[ServedRequests],
    explained: Iterable[TimedRequest],
    is_long_poll: bool,
) -> Route:
    histogram, responses, abandoned, unanswered = Histogram(), 0.0, 0, list[float]()
    for interval, stats in parts:
        histogram.merge(Histogram.from_buckets(stats.latencies, stats.max_seconds))
        responses += stats.count * interval.scale
        abandoned += stats.abandoned
        if interval is intervals[-1]:  # Earlier ones have been answered since, or are listed again.
            unanswered += stats.unanswered_seconds
    count = histogram.count
    for age in unanswered:
        histogram.add(age)
    seconds = sum(interval.interval for interval in intervals)
    return Route(
        name,
        rate=responses / seconds if seconds > 0 else 0.0,
        count=count,
        p50=histogram.quantile(0.5),
        p99=histogram.quantile(0.99),
        max=histogram.maximum if histogram.count else None,
        unanswered=len(unanswered),
        abandoned=abandoned,
        is_long_poll=is_long_poll,
        time_shares=_time_shares(explained),
        histogram=histogram,
    )


def _time_shares(requests: Iterable[TimedRequest]) -> tuple[tuple[str, float], ...]:
    seconds = defaultdict[str, float](float)
    for request in requests:
        for step in request.steps:
            if step.activity is not None and step.seconds > 0:
                seconds[_category(step)] += step.seconds
    total = sum(seconds.values())
    ordered = sorted(seconds, key=seconds.__getitem__, reverse=True)
    return tuple((category, seconds[category] / total) for category in ordered)


def _category(step: Step) -> str:
    if step.hops:
        return step.hops[-1].server
    if step.queued_at or step.activity in (ThreadState.RUNNABLE, ThreadState.CONNECTION):
        return QUEUED
    if step.activity is ThreadState.ON_CPU:
        return CPU
    return DISK if step.activity is ThreadState.DISK else WAITING
