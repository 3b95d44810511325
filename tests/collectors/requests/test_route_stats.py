"""Weighted requests are counted by route."""

from __future__ import annotations

import pytest

from kvtop.collectors.requests.records import Exchange
from kvtop.collectors.requests.route_stats import MAX_ROUTES, calibrate_weights, count_routes
from kvtop.model.events import OTHER_ROUTES, Outcomes, RouteStats
from tests.collectors.requests.synthetic import request


def routes_of(*requests: Exchange) -> dict[str, RouteStats]:
    return {route.name: route for route in count_routes(requests, lambda request: False)}


def test_sampled_weights_are_scaled_to_the_exact_count() -> None:
    requests = [request(1, 2), request(1, 1.2, weight=5), request(1, 1.1, weight=10)]

    weights = [request.weight for request in calibrate_weights(requests, responses=31)]

    assert weights == pytest.approx([1, 10, 20])


def test_after_lost_records_the_rest_stand_for_the_exact_count() -> None:
    requests = calibrate_weights([request(1, 2), request(1, 3)], responses=10, has_lost=True)

    assert [request.weight for request in requests] == pytest.approx([5, 5])


def test_an_abandoned_request_is_not_one_of_the_responses() -> None:
    requests = [request(1, 2, is_abandoned=True), request(1, 1.1, weight=10)]

    assert calibrate_weights(requests, responses=20)[1].weight == pytest.approx(20)


def test_fractional_weights_add_up() -> None:
    assert routes_of(*[request(1, 1.1, weight=1.4)] * 10)["GET /"].count == 14


def test_the_median_of_a_route_is_not_below_its_fastest_request() -> None:
    route = routes_of(request(0, 0.2), request(0, 0.2), request(0, 1))["GET /"]

    assert route.histogram().quantile(0.5) == 0.2


def test_each_route_has_its_own_count_and_maximum() -> None:
    routes = routes_of(
        request(1, 2, "a"), request(1, 4, "a", is_abandoned=True), request(1, 3, "b")
    )

    assert (routes["a"].count, routes["a"].max_seconds, routes["a"].abandoned) == (2, 3, 1)
    assert (routes["b"].count, routes["b"].max_seconds, routes["b"].abandoned) == (1, 2, 0)


def test_each_ended_request_has_one_outcome_and_one_in_progress_has_none() -> None:
    route = routes_of(
        request(1, 2, status="200", weight=4),
        request(1, 2, status="500", is_error=True, weight=2),
        request(1, 2, is_abandoned=True),
        request(1, 2, weight=5),
        request(1, 2, status="500", is_error=True, is_unanswered=True),
    )["GET /"]

    assert route.outcomes == Outcomes(succeeded=4, failed=3, unseen=5)


def test_only_old_unanswered_requests_are_listed_and_none_is_counted() -> None:
    route = routes_of(request(1, 3, is_unanswered=True), request(2.9, 3, is_unanswered=True))[
        "GET /"
    ]

    assert (route.count, route.unanswered_seconds) == (0, (2,))


def test_the_routes_that_took_the_least_time_are_merged() -> None:
    routes = routes_of(*(request(0, seconds, f"{seconds}") for seconds in range(1, MAX_ROUTES + 6)))

    assert len(routes) == MAX_ROUTES + 1
    assert (routes[OTHER_ROUTES].count, routes[OTHER_ROUTES].max_seconds) == (5, 5)


def test_long_polls_are_kept_apart_from_the_other_requests_of_their_route() -> None:
    routes = count_routes([request(1, 2), request(1, 31)], lambda request: request.seconds > 10)

    assert {route.is_long_poll: route.max_seconds for route in routes} == {False: 1, True: 30}


def test_errors_are_counted_with_their_weights() -> None:
    route = routes_of(request(1, 2), request(1, 1.1, weight=4, is_error=True))["GET /"]

    assert (route.count, route.errors) == (5, 4)
