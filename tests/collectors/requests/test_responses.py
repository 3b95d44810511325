"""Tests that a response which the kernel reports in parts is emitted once, when it ends."""

from __future__ import annotations

from typing import Any

import pytest

from kvtop.analysis.requests.routes import served_traffic
from kvtop.collectors.privacy import Privacy
from kvtop.collectors.requests.intervals import IntervalAnalyzer, Period
from kvtop.collectors.requests.protocols.base import UNKNOWN
from kvtop.collectors.requests.reading import TracerReading
from kvtop.collectors.requests.records import Exchange
from kvtop.collectors.requests.responses import MAX_QUIET_SECONDS, MIN_PAUSE_SECONDS, Responses
from tests.collectors.requests.synthetic import SERVER, request
from tests.factories.run import START, filled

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


def after_counting(exchange: Exchange = OPEN) -> Responses:
    responses = Responses()
    assert responses.settle([exchange], 3, is_last=False) == [exchange]
    return responses


def test_a_response_of_unknown_length_is_open_ended_until_the_next_request() -> None:
    responses = after_counting()
    assert responses.open_ended(3) == [OPEN]

    responses.settle([OPEN._replace(is_open=False)], 10, is_last=False)

    assert responses.open_ended(10) == responses.take_cut_short() == []


@pytest.mark.parametrize("fields", [{"has_next_request": True}, {"label": UNKNOWN}])
def test_a_reply_whose_latency_cannot_grow_is_not_open_ended(fields: dict[str, Any]) -> None:
    assert after_counting(OPEN._replace(**fields)).open_ended(3) == []


def test_a_response_that_the_kernel_has_forgotten_is_cut_short() -> None:
    responses = after_counting()

    responses.settle([], 3 + MAX_QUIET_SECONDS, is_last=False)

    assert (responses.open_ended(30), responses.take_cut_short()) == ([], [OPEN])


@pytest.mark.parametrize("exchange", [OPEN, INCOMPLETE, INCOMPLETE._replace(stalled_seconds=2.0)])
def test_a_pause_in_tracing_cuts_a_response_short(exchange: Exchange) -> None:
    responses = Responses()
    responses.settle([exchange], 2, is_last=True)

    responses.forget_exchanges()

    assert responses.take_cut_short() == [exchange]


def test_an_incomplete_response_that_stays_silent_has_only_a_lower_bound() -> None:
    responses = Responses()
    assert responses.settle([INCOMPLETE], 3, is_last=False) == []
    assert responses.open_ended(3) == [INCOMPLETE]

    [counted] = responses.settle([], 3 + MAX_QUIET_SECONDS, is_last=False)

    assert counted.is_lower_bound


def test_a_pause_no_longer_ends_a_response_on_a_route_where_one_has_resumed() -> None:
    responses, paused = after_a_response_resumed(), OPEN._replace(id=OPEN.id + 1, ended=5)
    assert responses.settle([paused], 15, is_last=False) == []

    ended = paused._replace(ended=6, is_open=False)

    assert responses.settle([ended], 17, is_last=False) == [ended]


@pytest.mark.parametrize("is_confirmed", [False, True])
def test_a_latency_is_a_lower_bound_while_its_response_may_go_on(is_confirmed: bool) -> None:
    analyzer, state = IntervalAnalyzer(Privacy(tuple)), filled(2, has_cluster=False)
    analyzer.limit_size(0)
    readings = (
        TracerReading([OPEN], responses=1, open_ended=[OPEN]),
        TracerReading(open_ended=[] if is_confirmed else [OPEN]),
    )
    for second, reading in enumerate(readings):
        state.apply(analyzer.analyze(reading, Period(START + second, START + second + 1, 1)).stats)

    traffic = served_traffic(state)

    assert traffic is not None and traffic.total.has_lower_bounds is not is_confirmed


def test_an_incomplete_response_is_not_counted_when_tracing_pauses() -> None:
    assert Responses().settle([INCOMPLETE], 3, is_last=True) == []


def test_an_endless_response_of_an_unknown_protocol_ends_at_its_first_byte() -> None:
    [stream] = Responses().settle([OPEN._replace(ended=60)], 60, is_last=False)

    assert (stream.ended, stream.is_lower_bound) == (OPEN.responded, True)
