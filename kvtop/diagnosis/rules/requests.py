"""The rules for requests that the kernel has timed."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterable
from typing import Self

from msgspec.structs import replace

from kvtop.analysis.outline.causes import is_spread_out
from kvtop.analysis.outline.model import Outline
from kvtop.analysis.requests.routes import SLOW_SECONDS, Route, Traffic
from kvtop.analysis.requests.slow_route import SlowRoute
from kvtop.analysis.requests.stages import Request
from kvtop.diagnosis.messages import endpoints
from kvtop.diagnosis.messages.base import Message, first_that_fits
from kvtop.diagnosis.model import Kind, View
from kvtop.diagnosis.rules.base import StandaloneRule
from kvtop.diagnosis.thresholds import AtLeast, Evaluation, ratio
from kvtop.diagnosis.units import Unit, percent
from kvtop.model.events.exchanges import DATABASE_ERROR


class SlowEndpoint(StandaloneRule, frozen=True):
    """A server's requests are slow, all of them or the tail, and this is where their time goes.

    It needs the request tracer, and so root. Requests of 20 ms and five times the median are the
    tail, and a median of 50 ms is examined in itself. Neither is a problem unless one part of the
    route's outline has most of the time, the requests mostly wait for others, or they take a
    second. If another rule explains the largest row of the route's table, the finding has that
    rule's ID.
    """

    id = "slow-endpoint"
    kind = Kind.REQUESTS
    view = View.SLOW_REQUESTS
    only_says_where = True

    route: SlowRoute

    MIN_SLOW_REQUESTS = AtLeast(
        4, Unit.COUNT, "Fewer may be the first requests after a start, with cold caches."
    )
    MIN_SECONDS_OF_SINGLE_STALL = AtLeast(
        1.0, Unit.SECONDS, "A user notices a wait of this length, even if it happens once."
    )
    MIN_EPISODES = AtLeast(2, Unit.COUNT, "Any machine has a hiccup now and then.")
    MIN_SLOW_SHARE = AtLeast(0.005, Unit.SHARE, "From here on, slow requests shape the p99.")
    MIN_TIMES_MEDIAN_OF_RARE_STALL = AtLeast(
        100, Unit.RATIO, "At high rates, even a long stall catches only a few of the requests."
    )
    MIN_SLOW_SHARE_WITHOUT_CPU = AtLeast(
        0.03, Unit.SHARE, "Any short burst of work on a small machine delays a few requests."
    )

    @classmethod
    def detect(cls, route: SlowRoute, checks: Evaluation) -> Self | None:
        """Check that the slow requests are more than an isolated hiccup."""
        if checks.passes(cls.MIN_SECONDS_OF_SINGLE_STALL, route.latency.seconds):
            return cls(route)
        if not checks.passes(cls.MIN_SLOW_REQUESTS, route.slow_requests):
            return None
        if checks.holds("the median is slow", route.median_seconds >= SLOW_SECONDS):
            return cls(route)
        if not checks.passes(cls.MIN_EPISODES, route.episodes):
            return None
        slow_share = ratio(route.slow_requests, route.all_requests)
        if route.waits_for_cpu:
            # kvtop's own start takes a CPU for a moment.
            if not checks.holds("the wait for a CPU goes on", route.is_recent):
                return None
            return cls(route) if checks.passes(cls.MIN_SLOW_SHARE_WITHOUT_CPU, slow_share) else None
        if checks.passes(cls.MIN_SLOW_SHARE, slow_share):
            return cls(route)
        times_median = ratio(route.latency.seconds, route.median_seconds)
        if checks.passes(cls.MIN_TIMES_MEDIAN_OF_RARE_STALL, times_median):
            return cls(route)
        return None

    @classmethod
    def is_ordinary(cls, route: SlowRoute, outline: Outline, checks: Evaluation) -> bool:
        """Return whether the latency is merely that of a large application."""
        if checks.passes(cls.MIN_SECONDS_OF_SINGLE_STALL, route.latency.seconds):
            return False
        if checks.holds("most of the time is an avoidable wait", route.mostly_waits_avoidably):
            return False
        return checks.holds("no one part has most of the time", is_spread_out(outline))

    def message(self) -> Message:
        return endpoints.describe(self.route)

    def message_beside_route(self) -> Message:
        """Add nothing: its message is that description."""
        return Message()

    @property
    def cost(self) -> float:
        """Clients are known to wait, which outranks any share of time that may not matter."""
        return 1.0


class FailingEndpoint(StandaloneRule, frozen=True):
    """Most responses of a route are errors, so its latency is not that of its real work.

    It needs the request tracer. HTTP's 5xx count, and the server errors of gRPC. Those of SQL and
    Redis do not, because any client can cause them with a bad command. If the route is also slow,
    this is a part of that finding.
    """

    id = "failing-endpoint"
    kind = Kind.ERRORS
    view = View.SLOW_REQUESTS
    incidental = ("responses", "status")

    route: str
    error_share: float
    responses: int
    status: str = ""
    """The most common of HTTP's 5xx among the requests that were examined, if any."""

    MIN_ERROR_SHARE = AtLeast(
        0.5, Unit.SHARE, "From here on, the route's median is the latency of a failure."
    )
    MIN_ERRORS = AtLeast(5, Unit.COUNT, "Fewer may be one client's bad request, and its retries.")

    @classmethod
    def detect(cls, route: Route, examined: Iterable[Request], checks: Evaluation) -> Self | None:
        """Check that a route fails often, and more than a few times."""
        if not checks.passes(cls.MIN_ERROR_SHARE, route.error_share):
            return None
        if not checks.passes(cls.MIN_ERRORS, route.errors):
            return None
        statuses = Counter(request.status for request in examined if request.name == route.name)
        if not checks.holds(
            "the errors are not those of a database", DATABASE_ERROR not in statuses
        ):
            return None
        codes = (status for status, _ in statuses.most_common() if re.fullmatch(r"5\d\d", status))
        return cls(route.name, route.error_share, route.count, next(codes, ""))

    def with_traffic(self, traffic: Traffic) -> Self:
        route = traffic.route(self.route)
        return (
            replace(self, error_share=route.error_share, responses=route.count) if route else self
        )

    def message(self) -> Message:
        """Say that most responses of a route are errors."""
        fails = f"fails: {percent(self.error_share)} of its {self.responses:,} responses are errors"
        fails += f" ({self.status})" if self.status else ""
        return Message(
            first_that_fits(
                f"{self.route} {fails}", f"{endpoints.short_route(self.route)} {fails}"
            ),
            "The route's latency includes these responses.",
            "look for the error in the server's log",
        )

    @property
    def cost(self) -> float:
        """At most that of slow requests. Among failing routes, the worst comes first."""
        return self.error_share

    @property
    def route_name(self) -> str:
        return self.route
