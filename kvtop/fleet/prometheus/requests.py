"""Adds up the requests that the targets served, in a bounded number of histograms."""

from __future__ import annotations

from bisect import bisect_left
from collections import Counter, defaultdict
from itertools import accumulate
from math import inf

from kvtop.fleet.prometheus.snapshot import Latencies, Requests, RouteTotals
from kvtop.model.events import OTHER_ROUTES, Outcomes, RouteStats, ServedRequests
from kvtop.util.sanitize import safe_text

BUCKET_BOUNDS = (
    0.00001, 0.000025, 0.00005, 0.0001, 0.00025, 0.0005, 0.001, 0.0025, 0.005, 0.01,
    0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0, inf,
)  # fmt: skip
"""Upper bounds of the latency histogram buckets, in seconds. They range from a Redis command to a
proxy timeout, and include Prometheus's usual bounds."""
MAX_ROUTES = 100
"""Maximum number of routes with their own label value. Clients control route names, and each route
costs Prometheus 25 series."""
MAX_ROUTE_LENGTH = 120
MIN_INTERVALS_FOR_OWN_SERIES = 3
"""Number of intervals in which a route must have requests to get its own series. Otherwise a
scanner that tries each path once would exhaust `MAX_ROUTES` within seconds."""
MAX_CANDIDATES = 2000
"""Maximum number of tracked routes that do not have their own series yet. Even a URL scanner that
tries 30 new paths per interval needs over a minute to push a real route out of this list.
"""
MAX_UNUSED_SECONDS = 3600.0
"""Seconds without requests after which a route loses its own series."""


class RouteLabels:
    """Decides which routes get their own Prometheus series, and which share `OTHER_ROUTES`."""

    def __init__(self) -> None:
        self._admitted: dict[str, float] = {}
        """The time of the latest request for each route that has its own label value."""
        self._intervals = Counter[str]()
        """The number of intervals with requests, for each route that has its own label value."""
        self._intervals_by_candidate = Counter[str]()
        self._displaced: list[str] = []

    def label(self, route: str, now: float) -> str:
        """Return a route's Prometheus label value, or `OTHER_ROUTES` if it has no series.

        Each call also counts one more measurement interval in which the route had requests.
        """
        name = safe_text(route, MAX_ROUTE_LENGTH)
        if name in self._admitted:
            self._intervals[name] += 1
        elif not self._admit(name):
            return OTHER_ROUTES
        self._admitted[name] = now
        return name

    def _admit(self, name: str) -> bool:
        candidates = self._intervals_by_candidate
        intervals = candidates.pop(name, 0) + 1
        if intervals >= MIN_INTERVALS_FOR_OWN_SERIES and self._make_room(intervals):
            self._intervals[name] = intervals
            return True
        candidates[name] = intervals
        if len(candidates) > MAX_CANDIDATES:
            del candidates[next(iter(candidates))]
        return False

    def _make_room(self, intervals: int) -> bool:
        """Return whether a series is available for a new route, evicting another if necessary.

        ``intervals`` is the number of measurement intervals in which the new route had requests.
        The least active route is evicted only if it had requests in fewer intervals, so each
        additional series costs an attacker more.
        """
        if len(self._admitted) < MAX_ROUTES:
            return True
        rarest = min(self._intervals, key=self._intervals.__getitem__)
        if self._intervals[rarest] >= intervals:
            return False
        self._intervals_by_candidate[rarest] = self._intervals.pop(rarest)
        del self._admitted[rarest]
        self._displaced.append(rarest)
        return True

    def expire(self, now: float) -> list[str]:
        """Remove and return the route labels that were evicted or have long been unused."""
        unused = [name for name, used in self._admitted.items() if now - used > MAX_UNUSED_SECONDS]
        for name in unused:
            del self._admitted[name], self._intervals[name]
        displaced, self._displaced = self._displaced, []
        withdrawn = {*unused, *displaced} - {OTHER_ROUTES, *self._admitted}
        return sorted(withdrawn)


class _RouteCounter:
    """Counts the requests of one route label. Some counts are extrapolated, so all are floats."""

    def __init__(self) -> None:
        self._counts = [0.0] * len(BUCKET_BOUNDS)
        self._seconds = 0.0
        self._outcomes = Outcomes()
        self._abandoned = 0.0
        self._errors = 0.0

    def add(self, route: RouteStats, scale: float) -> None:
        histogram = route.histogram()
        for seconds, count in histogram.durations():
            estimate = count * scale
            self._counts[bisect_left(BUCKET_BOUNDS, seconds)] += estimate
            self._seconds += estimate * seconds
        self._outcomes += route.outcomes.scaled(scale)
        self._abandoned += route.abandoned * scale
        self._errors += route.errors * scale

    def totals(self) -> RouteTotals:
        cumulative = map(round, accumulate(self._counts))
        buckets = tuple(zip(BUCKET_BOUNDS, cumulative, strict=True))
        errors = round(self._errors) if self._errors or self._outcomes.succeeded else None
        return RouteTotals(
            Latencies(buckets, self._seconds), self._outcomes, round(self._abandoned), errors
        )


class RequestCounters:
    """Cumulative request counts and latencies by route, excluding long polls."""

    def __init__(self) -> None:
        self._labels = RouteLabels()
        self._counters = defaultdict[str, _RouteCounter](_RouteCounter)
        self._lost_records = 0
        self._latest: ServedRequests | None = None

    def add(self, served: ServedRequests) -> None:
        """Count the requests of one interval."""
        for route in _without_long_polls(served):
            label = self._labels.label(route.name, served.time)
            self._counters[label].add(route, served.scale_of(route))
        for label in self._labels.expire(served.time):
            del self._counters[label]
        self._lost_records += served.lost_records
        self._latest = served

    def totals(self) -> Requests | None:
        """Return the totals, or None if no request has been measured yet."""
        if self._latest is None or not self._counters:
            return None
        routes = _without_long_polls(self._latest)
        ages = (age for route in routes for age in route.unanswered_seconds)
        return Requests(
            routes={label: counter.totals() for label, counter in self._counters.items()},
            oldest_unanswered_seconds=max(ages, default=None),
            traced_share=self._latest.traced_share,
            lost_records=self._lost_records,
        )


def _without_long_polls(served: ServedRequests) -> list[RouteStats]:
    return [route for route in served.routes if not route.is_long_poll]
