"""Tests extrapolating request counts over the pauses in tracing."""

from __future__ import annotations

import pytest

from kvtop.analysis.requests.routes import Route, served_traffic
from kvtop.collectors.privacy import Privacy
from kvtop.collectors.requests.intervals import IntervalAnalyzer, Period
from kvtop.collectors.requests.reading import TracerReading
from kvtop.collectors.requests.records import Exchange
from tests.collectors.requests.synthetic import request
from tests.factories.run import START, filled


@pytest.mark.live
@pytest.mark.parametrize(("first_capture", "second_capture"), [(1.0, 0.25), (0.25, 0.5)])
def test_a_request_that_spans_a_pause_has_the_scale_of_its_first_capture(
    first_capture: float, second_capture: float
) -> None:
    analyzer, state = IntervalAnalyzer(Privacy(tuple)), filled(2, has_cluster=False)
    slow = request(START + 0.9, START + 1.9, "GET /slow", spans_pause=True)
    fast = request(START + 1.9, START + 1.91, "GET /fast")

    for end, capture, requests in (
        (START + 1, first_capture, []),
        (START + 2, second_capture, [slow, fast]),
    ):
        state.apply(
            analyzer.analyze(TracerReading(requests), Period(end - capture, end, 1.0)).stats
        )

    traffic = served_traffic(state)
    assert traffic is not None
    estimates = {route.name: route.rate * traffic.seconds for route in traffic.routes}
    assert estimates == {"GET /slow": 1 / first_capture, "GET /fast": 1 / second_capture}


@pytest.mark.live
def test_a_request_that_hangs_at_a_pause_is_examined() -> None:
    reading = TracerReading(unanswered=[request(START, START + 1, is_unanswered=True)])
    period = Period(START, START + 1, seconds=1.5, seconds_after_capture=0.5)
    result = IntervalAnalyzer(Privacy(tuple)).analyze(reading, period)
    state = filled(2, has_cluster=False)

    assert result.observations is not None
    state.apply(result.stats)
    state.apply(result.observations)

    traffic = served_traffic(state)
    assert traffic is not None and len(traffic.requests) == 1


@pytest.mark.parametrize("is_followed", [True, False])
def test_a_request_that_ends_in_a_pause_counts_once_for_the_rate(is_followed: bool) -> None:
    analyzer, state = IntervalAnalyzer(Privacy(tuple)), filled(2, has_cluster=False)
    begun = request(START + 0.4, START + 0.5, is_unanswered=True)
    ended = begun._replace(is_unanswered=False, spans_pause=True)
    readings = TracerReading(unanswered=[begun]), TracerReading([ended] if is_followed else [])

    for second, reading in enumerate(readings):
        period = Period(START + second + 0.25, START + second + 0.5, 1.0, seconds_after_capture=0.5)
        state.apply(analyzer.analyze(reading, period).stats)

    traffic = served_traffic(state)
    assert traffic is not None and traffic.total.rate * traffic.seconds == 4


def route_after_pause(ended: list[Exchange], ages: list[float]) -> Route:
    """Return the route of HTTP/2 requests, of which those of the given ages meet a pause."""
    analyzer, state = IntervalAnalyzer(Privacy(tuple)), filled(2, has_cluster=False)
    analyzer.limit_size(0)
    lost = [request(START + 0.5 - age, START + 0.5, is_unanswered=True) for age in ages]
    first = TracerReading(
        *([each._replace(is_lost_in_pause=True) for each in some] for some in (ended, lost))
    )
    for second, reading in enumerate((first, TracerReading())):
        period = Period(START + second, START + second + 0.5, 1.0, seconds_after_capture=0.5)
        state.apply(analyzer.analyze(reading, period).stats)
    traffic = served_traffic(state)
    assert traffic is not None
    return traffic.total


FAST = [request(START, START + 0.001) for _ in range(194)]


def test_requests_that_outlast_a_capture_make_the_latency_a_lower_bound() -> None:
    route = route_after_pause(FAST, [0.4] * 6)

    assert (route.count, route.has_lower_bounds) == (200, True)
    assert route.p99 == pytest.approx(0.4, rel=0.05)


def test_requests_that_a_pause_interrupts_count_like_those_that_lasted_longer() -> None:
    route = route_after_pause([*FAST, request(START, START + 0.3)], [0.1] * 5)

    assert (route.count, route.rate, route.has_lower_bounds) == (200, 200, False)
    assert route.p99 == pytest.approx(0.3, rel=0.05)
