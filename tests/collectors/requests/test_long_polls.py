"""Tests distinguishing long polls from requests that are delayed."""

from __future__ import annotations

from collections.abc import Sequence

import pytest

from kvtop.collectors.requests.long_polls import LongPollDetector
from kvtop.collectors.requests.protocols.base import UNKNOWN
from kvtop.collectors.requests.protocols.sql import database_label
from kvtop.collectors.requests.records import Exchange
from kvtop.model.events import KernelState
from tests.collectors.requests.synthetic import (
    DATABASE,
    SERVER,
    WORKER,
    call,
    index_of,
    recent_of,
    request,
)
from tests.collectors.scheduler.synthetic import raw_slice, running, waiting

POLL = request(10, 16, "GET /poll")
TIMED_OUT = request(10, 40, "GET /poll")
IDLE = waiting(SERVER, 10, 40, KernelState.EVENTS)
WOKEN_BY_WORKER = waiting(SERVER, 10, 40, KernelState.FUTEX, WORKER)


def after(slices: Sequence[bytes], *exchanges: Exchange) -> LongPollDetector:
    detector = LongPollDetector(index_of(exchanges), recent_of(slices))
    detector.observe(
        [exchange for exchange in exchanges if not exchange.is_call and not exchange.hop]
    )
    return detector


def after_idle(*exchanges: Exchange) -> LongPollDetector:
    return after([IDLE], *exchanges)


@pytest.mark.parametrize(
    ("judged", "others"),
    [
        pytest.param(TIMED_OUT, [request(11, 41, "GET /poll")], id="timeout"),
        pytest.param(request(10, 11, "GET /poll", is_unanswered=True), [], id="still waiting"),
    ],
)
def test_an_idle_request_that_ends_by_design_is_a_long_poll(
    judged: Exchange, others: list[Exchange]
) -> None:
    assert after_idle(judged, *others).is_long_poll(judged)


@pytest.mark.parametrize(
    "requests",
    [
        pytest.param([request(10 + n / 10, 11 + n / 10) for n in range(3)], id="rate limit"),
        pytest.param([request(10 + n / 10, 10.4) for n in range(3)], id="batch"),
        pytest.param([request(10, 14)], id="alone"),
        pytest.param([request(10, 10.3), request(10.299, 10.31, "POST /flush")], id="triggered"),
    ],
)
def test_a_request_that_is_answered_within_seconds_is_no_long_poll(
    requests: list[Exchange],
) -> None:
    assert not after_idle(*requests).is_long_poll(requests[0])


def test_a_prompt_answer_counts_on_a_route_of_long_polls() -> None:
    assert not after_idle(TIMED_OUT).is_long_poll(request(41, 44, TIMED_OUT.name))


def test_a_request_that_times_out_with_an_error_is_no_long_poll() -> None:
    assert not after_idle(TIMED_OUT).is_long_poll(TIMED_OUT._replace(is_error=True))


def test_an_open_request_of_a_route_that_answers_promptly_is_no_long_poll() -> None:
    hanging = request(10, 30, is_unanswered=True)

    assert not after_idle(request(9, 9.5), hanging).is_long_poll(hanging)


@pytest.mark.parametrize(
    ("slices", "others"),
    [
        pytest.param([running(SERVER, 10, 40)], [], id="computing"),
        pytest.param([IDLE], [call(10, 40, parent=TIMED_OUT.id)], id="calling"),
        pytest.param([], [], id="unobserved"),
        pytest.param([WOKEN_BY_WORKER, running(WORKER, 10, 40)], [], id="behind a busy thread"),
        pytest.param([WOKEN_BY_WORKER], [], id="behind an unobserved thread"),
        pytest.param(
            [WOKEN_BY_WORKER, waiting(WORKER, 10, 40, KernelState.SLEEP)],
            [request(9, 40, "GET /report", last_thread=WORKER)],
            id="behind another request",
        ),
    ],
)
def test_a_request_that_is_not_idle_is_not_a_long_poll(
    slices: list[bytes], others: list[Exchange]
) -> None:
    assert not after(slices, TIMED_OUT, *others).is_long_poll(TIMED_OUT)


COMPUTING = raw_slice(WORKER, (10, 10, 40, 40), KernelState.RUNNABLE, pid=SERVER)


def test_a_request_is_no_long_poll_while_another_thread_of_its_process_computes() -> None:
    assert not after([IDLE, COMPUTING], TIMED_OUT).is_long_poll(TIMED_OUT)


def test_a_long_poll_stays_one_while_its_process_computes_for_shorter_requests() -> None:
    others = [request(n / 20, (n + 1) / 20, "GET /", last_thread=WORKER) for n in range(700, 800)]

    assert after([IDLE, COMPUTING], TIMED_OUT, *others).is_long_poll(TIMED_OUT)


def test_a_long_poll_stays_one_while_another_process_computes() -> None:
    assert after([IDLE, running(DATABASE, 10, 40)], TIMED_OUT).is_long_poll(TIMED_OUT)


def test_a_long_poll_stays_one_beside_a_thread_that_only_wakes_often() -> None:
    naps = [(KernelState.SLEEP, 29.0)]
    monitor = raw_slice(WORKER, (10, 10, 40, 40), KernelState.SLEEP, short_waits=naps, pid=SERVER)

    assert after([IDLE, monitor], TIMED_OUT).is_long_poll(TIMED_OUT)


def test_a_request_that_was_not_read_is_not_a_long_poll() -> None:
    queued = TIMED_OUT._replace(read=39.9)

    assert not after_idle(queued).is_long_poll(queued)


def test_a_request_may_wait_for_an_idle_publisher() -> None:
    slices = [WOKEN_BY_WORKER, waiting(WORKER, 10, 40, KernelState.SLEEP)]

    assert after(slices, TIMED_OUT).is_long_poll(TIMED_OUT)


def through_proxy(name: str, **fields: object) -> LongPollDetector:
    """Judge `TIMED_OUT`, which waits for a call while the thread of the called server idles."""
    sent = call(10, 40, name, parent=TIMED_OUT.id, message_id=7, **fields)
    received = request(10, 40, name, pid=DATABASE, hop=1, message_id=7, **fields)
    return after([IDLE, waiting(DATABASE, 10, 40, KernelState.EVENTS)], TIMED_OUT, sent, received)


def test_a_long_poll_is_recognized_through_a_proxy() -> None:
    assert through_proxy("GET /poll").is_long_poll(TIMED_OUT)


UPDATE = database_label("UPDATE stock SET n = ?")


def test_an_update_that_waits_for_seconds_is_not_a_long_poll() -> None:
    update = request(10, 40, label=UPDATE)

    assert not after_idle(update).is_long_poll(update)


def test_a_request_whose_update_waits_for_seconds_is_not_a_long_poll() -> None:
    assert not through_proxy(UPDATE.name, label=UPDATE).is_long_poll(TIMED_OUT)


def test_a_long_poll_may_outlast_the_history_of_its_thread() -> None:
    assert after([waiting(SERVER, 25, 40, KernelState.EVENTS)], TIMED_OUT).is_long_poll(TIMED_OUT)


def test_one_idle_client_does_not_hide_the_fast_requests_of_its_route() -> None:
    assert not after_idle(TIMED_OUT).is_long_poll(request(41, 41.01, TIMED_OUT.name))


def test_a_route_stops_being_a_long_poll_when_its_requests_do_work() -> None:
    working = request(40, 70, TIMED_OUT.name)
    slices = [IDLE, running(SERVER, 40, 70)]
    detector = after(slices, TIMED_OUT)
    assert detector.is_long_poll(TIMED_OUT)

    detector.observe([working])
    detector.observe([working])

    assert not detector.is_long_poll(TIMED_OUT)


def test_a_request_that_waits_until_calls_like_its_own_have_ended_is_no_long_poll() -> None:
    ahead = [call(10 + 0.4 * turn, 10.4 + 0.4 * turn) for turn in range(14)]

    assert not after_idle(POLL, call(15.6, 16, parent=POLL.id), *ahead).is_long_poll(POLL)


def test_unanswered_requests_of_earlier_intervals_do_not_hide_an_answered_one() -> None:
    detector = after([waiting(SERVER, 10, 13, KernelState.EVENTS), running(SERVER, 13, 20)])
    for now in (11, 12, 13):
        detector.observe([request(10, now, POLL.name, is_unanswered=True)])
    answered = request(13, 20, POLL.name)

    detector.observe([answered])

    assert not detector.is_long_poll(answered)


def test_a_long_poll_stays_one_when_its_client_leaves() -> None:
    assert after_idle(TIMED_OUT).is_long_poll(request(40, 50, POLL.name, is_abandoned=True))


@pytest.mark.parametrize("ended", [12, 40])
def test_a_request_that_its_client_gives_up_counts_if_its_route_has_never_answered(
    ended: float,
) -> None:
    detector = after_idle(request(10, 11, POLL.name, is_unanswered=True))
    abandoned = request(10, ended, POLL.name, is_abandoned=True)

    detector.observe([abandoned])

    assert not detector.is_long_poll(abandoned)


def queued(connections: Sequence[int]) -> list[Exchange]:
    """Return slow requests that were read only at their end."""
    return [request(10, 17, POLL.name, read=16.9, connection=each) for each in connections]


def idle(connections: Sequence[int]) -> list[Exchange]:
    return [request(10, 20, POLL.name, connection=each) for each in connections]


@pytest.mark.parametrize(
    ("honest", "strangers"),
    [
        pytest.param([1] * 5, [2, 3], id="a minority of requests"),
        pytest.param([1] * 5, [2] * 100, id="one connection"),
    ],
)
def test_a_stranger_cannot_make_a_slow_route_a_long_poll(
    honest: list[int], strangers: list[int]
) -> None:
    slow = queued(honest)

    assert not after_idle(*slow, *idle(strangers)).is_long_poll(slow[0])


def test_one_odd_request_does_not_end_a_long_poll() -> None:
    polls = idle(range(1, 6))

    assert after_idle(*polls, *queued([9])).is_long_poll(polls[0])


def test_the_fast_requests_of_one_stranger_do_not_make_a_long_poll_a_stall() -> None:
    fast = [request(9, 9.001, POLL.name, connection=9) for _ in range(200)]
    polls = idle([1, 2])

    assert after_idle(*fast, *polls).is_long_poll(polls[0])


@pytest.mark.parametrize(
    ("thread", "counts"), [(IDLE, False), (running(SERVER, 10, 40), True)], ids=["idle", "busy"]
)
def test_an_encrypted_request_whose_client_left_counts_only_if_the_server_was_busy(
    thread: bytes, counts: bool
) -> None:
    abandoned = request(10, 10.4, label=UNKNOWN, is_abandoned=True)

    assert after([thread], abandoned).is_long_poll(abandoned) != counts
