"""Turns measured traffic into the rows that the dashboard, ``--once`` and reports show."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from kvtop.analysis.requests.routes import Route, Traffic
from kvtop.util.formatting import duration_text, percent_text

NOT_MEASURABLE = "not measurable: multiplexed"
_LONG_POLL = "long poll: waits by design"
_MIN_SHARE_OF_FULL_TRACING = 0.95
"""Even continuous tracing misses the moment in which it starts."""
_MIN_SHARE_TO_NAME = 0.05


@dataclass(frozen=True, slots=True)
class RouteRow:
    """One line of a table of routes. The fields are those of `Route`, and keys of ``--json``.

    A value is None where it would mislead: the duration of a long poll is not a latency, and
    neither is the age of a request that has no response.
    """

    name: str
    rate: float | None = None
    count: int | None = None
    p50: float | None = None
    p99: float | None = None
    max: float | None = None
    unanswered: int = 0
    abandoned: int = 0
    is_long_poll: bool = False
    time_shares: tuple[tuple[str, float], ...] = ()
    remark: str = ""
    """Why values are missing, or which requests have no response."""


def route_row(route: Route) -> RouteRow:
    """Return what may be shown of a route."""
    if route.is_long_poll:
        return RouteRow(route.name, route.rate, route.count, is_long_poll=True, remark=_LONG_POLL)
    p50, p99, longest = (route.p50, route.p99, route.max) if route.count else (None, None, None)
    return RouteRow(
        route.name,
        route.rate,
        route.count,
        p50,
        p99,
        longest,
        route.unanswered,
        route.abandoned,
        time_shares=route.time_shares,
        remark=_missing_responses(route),
    )


def _missing_responses(route: Route) -> str:
    parts = []
    if route.unanswered:
        oldest = "" if route.count else f" for up to {duration_text(route.max)}"
        parts.append(f"{route.unanswered:,} unanswered{oldest}")
    if route.abandoned:
        parts.append(f"{route.abandoned:,} abandoned")
    return ", ".join(parts)


def traffic_rows(traffic: Traffic) -> list[RouteRow]:
    """Return a row for each route, and then one for each port that cannot be measured."""
    ports = [RouteRow(port, remark=NOT_MEASURABLE) for port in traffic.multiplexed]
    return [*map(route_row, traffic.routes), *ports]


def total_row(traffic: Traffic) -> RouteRow:
    """Return the row of all requests. A rate of 0 beside a multiplexed port would be false."""
    if traffic.multiplexed and traffic.total.max is None:
        return RouteRow(traffic.total.name, remark=NOT_MEASURABLE)
    return route_row(traffic.total)


def method_text(traced_share: float) -> str:
    """Say how requests were measured, given the share (0..1) of the time that was traced."""
    if traced_share >= _MIN_SHARE_OF_FULL_TRACING:
        return "measured in the kernel"
    places = 1 if traced_share < 0.01 else 0
    return f"traced {percent_text(traced_share, places)} of the time"


def shares_text(time_shares: Sequence[tuple[str, float]]) -> str:
    """Format where the time went, such as ``91% postgres, 6% CPU``."""
    return ", ".join(
        f"{percent_text(share, 0)} {category}"
        for category, share in time_shares
        if share >= _MIN_SHARE_TO_NAME
    )
