"""Adds up the requests that the targets served, in a bounded number of histograms."""

from __future__ import annotations

from bisect import bisect_left
from collections import Counter, defaultdict
from itertools import accumulate
from math import inf

from kvtop.fleet.prometheus.snapshot import Latencies, Requests, RouteTotals
from kvtop.model.events import OTHER_ROUTES, RouteStats, ServedRequests
from kvtop.util.sanitize import safe_text

BUCKET_BOUNDS = (
    0.00001, 0.000025, 0.00005, 0.0001, 0.00025, 0.0005, 0.001, 0.0025, 0.005, 0.01,
    0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0, inf,
)  # fmt: skip
"""Seconds: from a Redis command to a proxy's timeout. They include Prometheus's usual bounds."""
MAX_ROUTES = 100
"""Clients choose the names of routes, and each costs Prometheus 25 series."""
MAX_ROUTE_LENGTH = 120
MIN_INTERVALS_FOR_OWN_SERIES = 3
"""A scanner tries each path once, and would otherwise use up `MAX_ROUTES` within seconds."""
MAX_CANDIDATES = 2000
"""A scanner needs over a minute to push a real route out, at 30 routes per interval."""
MAX_UNUSED_SECONDS = 3600.0
"""Then a route gives up its series, however often it was used before."""


class RouteLabels:
    """Decides which routes get a label value of their own."""

    def __init__(self) -> None:
        self._admitted: dict[str, float] = {}
        """When each last had requests."""
        self._intervals = Counter[str]()
        """In how many each of them had requests."""
        self._intervals_by_candidate = Counter[str]()
        self._displaced: list[str] = []

    def label(self, route: str, now: float) -> str:
        """Note that a route had requests in one more interval, and return its label value."""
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
        """Displace a route that was used less. So each new series costs a stranger ever more."""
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
        """Withdraw the label values that were displaced or are long unused, and return them."""
        unused = [name for name, used in self._admitted.items() if now - used > MAX_UNUSED_SECONDS]
        for name in unused:
            del self._admitted[name], self._intervals[name]
        displaced, self._displaced = self._displaced, []
        withdrawn = {*unused, *displaced} - {OTHER_ROUTES, *self._admitted}
        return sorted(withdrawn)


class _RouteCounter:
    """The requests of one label value. Counts are fractional, because some are extrapolated."""

    def __init__(self) -> None:
        self._counts = [0.0] * len(BUCKET_BOUNDS)
        self._seconds = 0.0
        self._abandoned = 0.0
        self._errors = 0.0

    def add(self, route: RouteStats, scale: float) -> None:
        histogram = route.histogram()
        for seconds, count in histogram.durations():
            estimate = count * scale
            self._counts[bisect_left(BUCKET_BOUNDS, seconds)] += estimate
            self._seconds += estimate * seconds
        self._abandoned += route.abandoned * scale
        self._errors += route.errors * scale

    def totals(self) -> RouteTotals:
        cumulative = map(round, accumulate(self._counts))
        buckets = tuple(zip(BUCKET_BOUNDS, cumulative, strict=True))
        return RouteTotals(
            Latencies(buckets, self._seconds), round(self._abandoned), round(self._errors)
        )


class RequestCounters:
    """The totals of all intervals so far. Long polls are left out, as on the dashboard."""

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
