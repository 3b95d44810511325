"""Finds the metrics of a run that are only lower bounds, and how high their true values may be.

A request whose status was not seen may have failed. A request whose end was not seen may have taken
any time. No ``--fail-on`` condition passes unless it would pass with the highest possible value.
"""

from __future__ import annotations

from math import inf

from kvtop.analysis.requests.routes import Route, Traffic
from kvtop.commands.diff.model import FAILED, LATENCIES, QUANTILES
from kvtop.diagnosis.wording.phrases import MIN_SHARE_OF_FULL_TRACING

UNSEEN_STATUS = "the status of some requests was not seen, so more of them may have failed"
_MAX_SHARE_UNSEEN_IN_PAUSES = 0.05
"""If tracing pauses, the traced requests are a sample, and a pause cuts off a few of them before
their status. Up to this fraction of a route's requests are simply left out of that sample."""


def possible_excess(traffic: Traffic) -> dict[str, float]:
    """Return by how much each metric may exceed its measured value. Exact ones are left out."""
    excess = {FAILED: 0.0 if traffic.is_from_clients else _unseen_share(traffic)}
    for name, share in zip(LATENCIES, QUANTILES, strict=True):
        excess[name] = _latency_excess(traffic.total, share)
    return {name: amount for name, amount in excess.items() if amount > 0}


def _unseen_share(traffic: Traffic) -> float:
    if traffic.multiplexed:  # Nothing is known about the requests on these ports.
        return 1.0
    is_sample = traffic.traced_share < MIN_SHARE_OF_FULL_TRACING
    tolerance = _MAX_SHARE_UNSEEN_IN_PAUSES if is_sample else 0.0
    outcomes = (route.estimated_outcomes for route in traffic.routes if not route.is_long_poll)
    unseen = sum(route.unseen for route in outcomes if route.unseen_share > tolerance)
    return unseen / (traffic.total.estimated_outcomes.total or 1)


def _latency_excess(route: Route, share: float) -> float:
    """Return how much a percentile would rise if all requests without a known end took forever.

    A request that is in progress counts only if it is already slower than the percentile. Some
    are in progress whenever a recording ends.
    """
    value, ended = route.histogram.quantile(share), route.ended
    if value is None:
        return 0.0
    typical = ended.quantile(share) or 0.0
    overdue = sum(age > typical for age in route.unanswered_seconds)
    if not overdue and not route.lower_bounds:
        return 0.0
    if not route.count:
        return inf
    worst_share = share * (1 + overdue / ended.count) + route.lower_bounds / route.count
    return inf if worst_share > 1 else (ended.quantile(worst_share) or value) - value
