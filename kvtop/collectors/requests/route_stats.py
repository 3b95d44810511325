"""Counts the requests of one interval by route."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from statistics import fmean

from msgspec.structs import replace

from kvtop.collectors.requests.records import Exchange
from kvtop.model.events import OTHER_ROUTES, RouteStats
from kvtop.util.histogram import Histogram

MAX_ROUTES = 30
"""How many routes are counted separately per interval. A scanner can create any number."""
MIN_UNANSWERED_SECONDS = 0.5
"""Seconds after which an unanswered request is reported. Younger ones are normal on a busy
server."""


def calibrate_weights(
    requests: Sequence[Exchange], responses: int, has_lost: bool = False
) -> list[Exchange]:
    """Scale the weights of sampled requests so that all weights add up to ``responses``.

    ``responses`` is the kernel's exact count. If records were lost (``has_lost``), even requests of
    weight 1 are treated as samples.
    """

    def is_sampled(request: Exchange) -> bool:
        return (request.weight > 1 or has_lost) and not request.is_abandoned

    answered = [request for request in requests if not request.is_abandoned]
    sampled = sum(request.weight for request in answered if is_sampled(request))
    if not sampled:
        return list(requests)
    factor = max(0.0, responses - sum(not is_sampled(request) for request in answered)) / sampled
    return [
        request._replace(weight=request.weight * factor) if is_sampled(request) else request
        for request in requests
    ]


def count_routes(
    requests: Sequence[Exchange], is_long_poll: Callable[[Exchange], bool]
) -> tuple[RouteStats, ...]:
    """Return the statistics of the routes that took the most time, and one entry for the rest."""
    routes = defaultdict[tuple[str, bool], list[Exchange]](list)
    for request in requests:
        if not request.is_unanswered or request.seconds >= MIN_UNANSWERED_SECONDS:
            routes[request.name, is_long_poll(request)].append(request)

    def total_seconds(key: tuple[str, bool]) -> float:
        return sum(request.weight * request.seconds for request in routes[key])

    if len(routes) > MAX_ROUTES:
        for name, waits in sorted(routes, key=total_seconds, reverse=True)[MAX_ROUTES:]:
            routes[OTHER_ROUTES, waits] += routes.pop((name, waits))
    return tuple(_route_stats(name, waits, group) for (name, waits), group in routes.items())


def with_handshakes(
    routes: Iterable[RouteStats], served: Iterable[Exchange]
) -> tuple[RouteStats, ...]:
    """Return the routes, with each TLS port's total handshake time computed from ``served``."""
    seconds = defaultdict[str, float](float)
    for exchange in served:
        is_answered = not exchange.is_unanswered and not exchange.is_abandoned
        # A database's login has a name, and is a route of its own.
        is_tls = exchange.label.suffix and not exchange.label.name
        if exchange.label.is_handshake and is_tls and is_answered:
            seconds[exchange.name] += exchange.weight * exchange.seconds
    return tuple(replace(route, handshake_seconds=seconds[route.name]) for route in routes)


def with_scales(
    routes: Iterable[RouteStats], requests: Sequence[Exchange], scale_at: Callable[[float], float]
) -> tuple[RouteStats, ...]:
    """Set `RouteStats.scale` for each route with a request that spans a pause in tracing.

    ``scale_at`` returns the factor by which counts at a given time are multiplied to make up for
    pauses. A route's scale is the weighted mean of that factor over the times at which its requests
    were read.
    """
    answered = [request for request in requests if not request.is_unanswered and request.weight]
    names = {request.name for request in answered if request.spans_pause}

    def mean_scale(name: str) -> float:
        own = [request for request in answered if request.name == name]
        return fmean(
            [scale_at(request.read) for request in own], [request.weight for request in own]
        )

    return tuple(
        replace(route, scale=mean_scale(route.name)) if route.name in names else route
        for route in routes
    )


def with_untimed(
    routes: Iterable[RouteStats], untimed: Iterable[Exchange], scale_at: Callable[[float], float]
) -> tuple[RouteStats, ...]:
    """Add to the routes the estimated number of requests that ended while tracing was paused.

    This matters when tracing periods are so short that hardly any request ends within one.
    """
    by_key = {(route.name, route.is_long_poll): route for route in routes}
    for request in untimed:
        route = _route_of(request, by_key)
        estimate = request.weight * scale_at(request.read)
        by_key[route.name, False] = replace(route, untimed=route.untimed + estimate)
    return tuple(by_key.values())


def with_unknown_ends(
    routes: Iterable[RouteStats], cut_short: Iterable[Exchange], open_ended: Iterable[Exchange]
) -> tuple[RouteStats, ...]:
    """Add to the routes how many requests, also of earlier intervals, have no known end."""
    by_key = {(route.name, route.is_long_poll): route for route in routes}
    for request in cut_short:
        route = _route_of(request, by_key)
        count = route.lower_bounds + max(1, round(request.weight))
        by_key[route.name, False] = replace(route, lower_bounds=count)
    for request in open_ended:
        route = _route_of(request, by_key)
        count = route.open_ended + max(1, round(request.weight))
        by_key[route.name, False] = replace(route, open_ended=count)
    return tuple(by_key.values())


def redistribute(
    ended: Iterable[Exchange], lost: Iterable[Exchange]
) -> tuple[list[Exchange], list[Exchange]]:
    """Make up for the requests that a pause in tracing interrupts, which are mostly slow ones.

    Each ``lost`` request passes its weight on to the requests of its route that have lasted longer,
    as in the Kaplan-Meier estimator. Return the ``ended`` requests with their new weights, and the
    lost requests that have outlasted all of those.
    """
    routes = defaultdict[str, list[Exchange]](list)
    for request in sorted([*ended, *lost], key=lambda request: request.seconds):
        routes[request.name].append(request)
    weighted = []
    for requests in routes.values():
        longest = max((each.seconds for each in requests if not each.is_unanswered), default=0.0)
        factor, longer_weight = 1.0, sum(request.weight for request in requests)
        for request in requests:
            longer_weight -= request.weight
            if request.is_unanswered and request.seconds < longest and longer_weight > 0:
                factor *= 1 + request.weight / longer_weight
            else:
                weighted.append(request._replace(weight=factor * request.weight))
    return (
        [request for request in weighted if not request.is_unanswered],
        [request for request in weighted if request.is_unanswered],
    )


def _route_of(request: Exchange, by_key: Mapping[tuple[str, bool], RouteStats]) -> RouteStats:
    has_room = (request.name, False) in by_key or len(by_key) < MAX_ROUTES
    name = request.name if has_room else OTHER_ROUTES
    return by_key.get((name, False), RouteStats(name, (), 0.0))


def _route_stats(name: str, is_long_poll: bool, requests: Sequence[Exchange]) -> RouteStats:
    histogram, total_weight = Histogram(), 0.0
    # Rounding the running total loses nothing, and leaves the slowest requests exact.
    for request in sorted(requests, key=lambda request: request.seconds, reverse=True):
        if not request.is_unanswered:
            total_weight += request.weight
            if count := round(total_weight) - histogram.count:
                histogram.add(request.seconds, count)
    ended = [request for request in requests if not request.is_unanswered]
    answered = [request for request in ended if not request.is_abandoned]

    def count_of(some: Iterable[Exchange]) -> int:
        return min(histogram.count, round(sum(request.weight for request in some)))

    return RouteStats(
        name,
        latencies=tuple(sorted(histogram.buckets.items())),
        min_seconds=histogram.minimum,
        max_seconds=histogram.maximum,
        abandoned=count_of(request for request in ended if request.is_abandoned),
        unanswered_seconds=tuple(request.seconds for request in requests if request.is_unanswered),
        is_long_poll=is_long_poll,
        errors=count_of(request for request in answered if request.is_error),
        unseen=count_of(
            request for request in answered if not (request.is_error or request.has_succeeded)
        ),
        lower_bounds=count_of(request for request in ended if request.is_lower_bound),
    )
