"""The calls of an event loop are matched with the requests that caused them."""

from __future__ import annotations

from collections.abc import Sequence
from unittest.mock import Mock

from kvtop.collectors.requests.own_calls import CallMatcher, OwnCalls
from kvtop.collectors.requests.records import Exchange
from kvtop.events import KernelState
from tests.collectors.requests.synthetic import SERVER, call, index_of, recent_of, request
from tests.collectors.scheduler.synthetic import waiting

IDLE = [waiting(SERVER, 1, 10, KernelState.EVENTS)]


def calls_of(served: Exchange, others: Sequence[Exchange]) -> OwnCalls:
    return CallMatcher(index_of([served, *others]), recent_of(IDLE)).calls_of(served)


def test_consecutive_calls_are_found_among_those_of_other_requests() -> None:
    first, second, foreign = call(2.0001, 3), call(3.0001, 3.9999), call(2.5, 3.5)

    assert calls_of(request(2, 4), [first, foreign, second]) == OwnCalls((first, second))


def test_a_call_after_which_the_server_idled_is_not_the_requests() -> None:
    assert calls_of(request(2, 4), [call(2.0001, 3)]) == OwnCalls()


def test_a_call_that_was_sent_before_the_request_is_not_its_own() -> None:
    assert calls_of(request(2, 4), [call(1.5, 3.9999)]) == OwnCalls()


def test_a_call_on_another_thread_is_not_the_requests() -> None:
    assert calls_of(request(2, 4), [call(2.0001, 3.9999, last_thread=SERVER + 1)]) == OwnCalls()


def test_a_proxy_is_matched_with_the_call_that_has_the_same_route() -> None:
    same, longer = call(3, 3.9998, "GET /a"), call(2.5, 3.9999, "GET /b")

    assert calls_of(request(2, 4, "GET /a"), [same, longer]).calls == (same,)


def test_a_call_that_had_to_wait_for_a_connection_reports_the_limit() -> None:
    previous = [request(1.9, 3.0001), call(2.1, 3)]
    own, queued = call(3.0002, 3.9999), [request(2.2, 5), request(2.3, 6)]

    assert calls_of(request(2, 4), [*previous, own, *queued]) == OwnCalls((own,), 1)


def test_an_unanswered_request_has_the_open_call_that_followed_it() -> None:
    later, own = call(3, 9, is_unanswered=True), call(2.0001, 9, is_unanswered=True)

    assert calls_of(request(2, 9, is_unanswered=True), [later, own]) == OwnCalls((own,))


def test_the_timeline_is_read_once_however_many_calls_are_open() -> None:
    recent = Mock(wraps=recent_of(IDLE))
    index = index_of(call(8 + number / 1000, 9, is_unanswered=True) for number in range(500))

    own = CallMatcher(index, recent).calls_of(request(2, 9, is_unanswered=True))

    assert own == OwnCalls()
    assert recent.intervals.call_count == 1
