"""Tests that a response which the kernel reports in parts is emitted once, when it ends."""

from __future__ import annotations

from kvtop.collectors.privacy import Privacy
from kvtop.collectors.requests.intervals import IntervalAnalyzer, Period
from kvtop.collectors.requests.reading import TracerReading
from kvtop.collectors.requests.responses import MIN_PAUSE_SECONDS, Responses
from tests.collectors.requests.synthetic import SERVER, request

OPEN = request(1, 2, is_open=True)
INCOMPLETE = OPEN._replace(is_response_complete=False)


def test_a_complete_response_is_passed_on_at_once_and_only_once() -> None:
    responses, complete = Responses(), OPEN._replace(is_response_complete=True)

    assert responses.settle([complete], 2, is_last=False) == [complete]
    assert responses.settle([complete._replace(is_open=False)], 3, is_last=False) == []


def test_a_response_of_an_unknown_protocol_is_over_after_a_pause() -> None:
    responses = Responses()

    assert responses.settle([OPEN], 2, is_last=False) == []
    assert responses.settle([], 2 + MIN_PAUSE_SECONDS, is_last=False) == [OPEN]


def after_a_response_resumed() -> Responses:
    responses = Responses()
    responses.settle([OPEN], 3, is_last=False)
    for now in 4, 5:
        assert responses.settle([OPEN._replace(ended=4)], now, is_last=False) == []
    return responses


def test_a_response_that_resumes_after_it_was_counted_makes_that_latency_a_lower_bound() -> None:
    analyzer = IntervalAnalyzer(Privacy(lambda: [SERVER], lambda pid: None))
    analyzer.limit_size(0)  # An example request would need its thread's name from /proc.
    analyzer.analyze(TracerReading([OPEN], responses=1), Period(0, 3, 3))
    later = TracerReading(cut_short=after_a_response_resumed().take_cut_short())

    [route] = analyzer.analyze(later, Period(3, 5, 2)).stats.routes

    assert (route.name, route.count, route.lower_bounds) == (OPEN.name, 0, 1)


def test_a_pause_in_tracing_gives_only_a_lower_bound_on_a_route_where_one_has_resumed() -> None:
    responses, paused = after_a_response_resumed(), OPEN._replace(id=OPEN.id + 1, ended=6)
    responses.forget_exchanges()

    assert responses.settle([paused], 7, is_last=True) == [paused._replace(is_lower_bound=True)]


def test_a_pause_no_longer_ends_a_response_on_a_route_where_one_has_resumed() -> None:
    responses, paused = after_a_response_resumed(), OPEN._replace(id=OPEN.id + 1, ended=5)

    assert responses.settle([paused], 7, is_last=False) == []
    assert [exchange.ended for exchange in responses.settle([], 10, is_last=False)] == [5]


def test_an_incomplete_response_is_not_cut_short_when_tracing_pauses() -> None:
    assert Responses().settle([INCOMPLETE], 3, is_last=True) == []


def test_an_endless_response_of_an_unknown_protocol_ends_at_its_first_byte() -> None:
    [stream] = Responses().settle([OPEN._replace(ended=60)], 60, is_last=False)

    assert (stream.ended, stream.is_lower_bound) == (OPEN.responded, True)
