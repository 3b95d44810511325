"""Requests that are meant to wait are told from those that are delayed."""

from __future__ import annotations

from dataclasses import replace

import pytest

from kvtop.collectors.requests.long_polls import LongPollDetector
from kvtop.collectors.requests.records import Exchange
from kvtop.events import STEP_NAMES, Step, StepState, ThreadState
from tests.collectors.requests.synthetic import request

POLL = request(10, 10.3, "GET /poll")
TIMED_OUT = request(10, 40, "GET /poll")


def step(activity: StepState, began: float, ended: float) -> Step:
    return Step(STEP_NAMES[activity], began, ended, activity=activity)


def after_idle(judged: Exchange, *others: Exchange) -> LongPollDetector:
    detector = LongPollDetector()
    steps = [step(ThreadState.IDLE, judged.began, judged.ended)]
    detector.observe([(judged, steps)], [judged, *others])
    return detector


@pytest.mark.parametrize(
    ("judged", "others"),
    [
        pytest.param(TIMED_OUT, [request(11, 41, "GET /poll")], id="timeout"),
        pytest.param(POLL._replace(is_unanswered=True), [], id="still waiting"),
        pytest.param(POLL, [request(10.1, 10.301, "GET /poll")], id="broadcast"),
        pytest.param(POLL, [request(10.299, 10.31, "POST /publish")], id="published"),
        pytest.param(request(10, 11, "GET /poll"), [], id="alone"),
    ],
)
def test_an_idle_request_that_ends_by_design_is_a_long_poll(
    judged: Exchange, others: list[Exchange]
) -> None:
    assert after_idle(judged, *others).is_long_poll(judged)


def test_requests_that_a_rate_limit_releases_one_by_one_are_not_long_polls() -> None:
    first, *others = (request(10 + delay, 11 + delay) for delay in (0, 0.1, 0.2))

    assert not after_idle(first, *others).is_long_poll(first)


@pytest.mark.parametrize(
    "whole",
    [
        step(ThreadState.ON_CPU, 10, 40),
        step(ThreadState.UPSTREAM, 10, 40),
        step(ThreadState.UNOBSERVED, 10, 40),
        replace(step(ThreadState.IDLE, 10, 40), queued_at="server"),
        replace(step(ThreadState.SLEEP, 10, 40), other_thread="worker", behind="GET /report"),
    ],
)
def test_a_request_that_is_not_idle_is_not_a_long_poll(whole: Step) -> None:
    detector = LongPollDetector()

    detector.observe([(TIMED_OUT, [whole])], [TIMED_OUT])

    assert not detector.is_long_poll(TIMED_OUT)


def test_a_long_poll_may_outlast_the_history_of_its_thread() -> None:
    detector = LongPollDetector()
    steps = [step(ThreadState.UNOBSERVED, 10, 25), step(ThreadState.IDLE, 25, 40)]

    detector.observe([(TIMED_OUT, steps)], [TIMED_OUT])

    assert detector.is_long_poll(TIMED_OUT)


def test_one_idle_client_does_not_hide_the_fast_requests_of_its_route() -> None:
    assert not after_idle(TIMED_OUT).is_long_poll(request(41, 41.01, TIMED_OUT.name))


def test_a_route_stops_being_a_long_poll_when_its_requests_do_work() -> None:
    detector = after_idle(TIMED_OUT)

    detector.observe([(TIMED_OUT, [step(ThreadState.ON_CPU, 10, 40)])] * 2, [TIMED_OUT])

    assert not detector.is_long_poll(TIMED_OUT)


def test_requests_that_end_together_on_a_usually_fast_route_are_a_stall() -> None:
    fast = [request(9 + index / 10, 9.001 + index / 10, "GET /poll") for index in range(5)]

    assert not after_idle(POLL, request(10.1, 10.301, "GET /poll"), *fast).is_long_poll(POLL)
