"""On an event loop, a route is not charged with a call that only coincides with its request."""

from __future__ import annotations

from collections import Counter

from kvtop.analysis.requests.attribution import Attributor
from kvtop.model.events import (
    KernelState,
    ObservedExchange,
    Precision,
    RequestObservations,
    ThreadInterval,
)

PID = 7
ORDERS, STATUS = "GET /orders", "GET /status"


class Loop:
    """An event loop that is always idle. Times are in seconds."""

    def __init__(self):
        self._exchanges = []

    @property
    def next_id(self):
        return len(self._exchanges) + 1

    def serves(self, name, began, ended, read=None, **fields):
        return self._add(False, began, read or began, ended, "port 80", name, **fields)

    def calls(self, began, ended, **fields):
        return self._add(True, began, ended, ended, "10.0.0.5:80", "GET /stock", **fields)

    def _add(self, is_call, began, read, ended, *names, **fields):
        number, times = self.next_id, (began, read, ended, ended)
        exchange = ObservedExchange(number, is_call, PID, PID, PID, *times, *names, **fields)
        self._exchanges.append(exchange)
        return number

    def requests_with_a_call(self):
        idle = ThreadInterval(PID, PID, 0, 100, 100, KernelState.EVENTS, Precision.TRACED)
        ids = tuple(exchange.id for exchange in self._exchanges if not exchange.is_call)
        batch = RequestObservations(100, ids, tuple(self._exchanges), (idle,), ())
        requests = Attributor(batch).requests()
        return Counter(each.name for each in requests if any(stage.hops for stage in each.stages))


def with_status_requests():
    loop = Loop()
    for second in range(10, 15):
        loop.serves(STATUS, second, second + 0.06)
    return loop


def test_a_call_that_follows_the_read_of_another_route_goes_to_the_request_that_it_ends():
    loop = with_status_requests()
    call = loop.calls(1.01, 1.05, parent=loop.serves(STATUS, 1.01, 1.07))
    loop.serves(ORDERS, 1.0, 1.05, previous=call)

    assert loop.requests_with_a_call() == {ORDERS: 1}


def test_a_response_just_after_a_background_call_does_not_get_that_call():
    loop = with_status_requests()
    calls = [loop.calls(second + 0.02, second + 0.06) for second in range(3)]
    loop.serves(STATUS, 0.0, 0.06, previous=calls[0])

    assert loop.requests_with_a_call() == {}


def test_a_request_that_arrives_during_another_routes_call_does_not_get_that_call():
    loop = Loop()
    loop.serves(ORDERS, 1.0, 1.05, previous=loop.calls(1.01, 1.05))
    loop.serves(STATUS, 1.02, 1.08, read=1.0201)

    assert loop.requests_with_a_call() == {ORDERS: 1}


def test_a_route_that_always_calls_and_then_waits_keeps_its_calls():
    loop = with_status_requests()
    for second in range(3):
        loop.calls(second, second + 0.04, parent=loop.serves(ORDERS, second, second + 0.06))

    assert loop.requests_with_a_call() == {ORDERS: 3}


def test_a_rare_call_that_both_hints_agree_on_is_kept():
    loop = with_status_requests()
    calls = [loop.calls(second + 0.02, second + 0.06) for second in range(3)]
    request = loop.serves(STATUS, 5.0, 5.04, previous=calls[-1] + 2)
    loop.calls(5.0, 5.04, parent=request)

    assert loop.requests_with_a_call() == {STATUS: 1}


def test_a_late_loop_that_answers_several_requests_gives_the_call_to_the_first():
    loop = with_status_requests()
    for second in range(2, 5):
        loop.serves(
            ORDERS, second, second + 0.05, previous=loop.calls(second + 0.01, second + 0.05)
        )
    call = loop.calls(1.01, 1.08, parent=loop.next_id + 1)
    loop.serves(STATUS, 1.001, 1.08002, previous=call)
    loop.serves(ORDERS, 1.0, 1.08001, previous=call)

    assert loop.requests_with_a_call() == {ORDERS: 4}


def test_a_call_is_left_unattributed_if_another_route_is_answered_first_and_has_no_hint():
    loop = with_status_requests()
    loop.serves(ORDERS, 1.0, 1.08001)
    loop.calls(1.01, 1.08, parent=loop.serves(STATUS, 1.001, 1.08002))

    assert loop.requests_with_a_call() == {}


def test_a_call_is_not_passed_on_to_each_request_that_a_late_loop_answers():
    loop = with_status_requests()
    for second in range(2, 7):
        loop.serves(
            ORDERS, second, second + 0.05, previous=loop.calls(second + 0.01, second + 0.05)
        )
    call = loop.calls(1.01, 1.08, parent=loop.next_id + 1)
    loop.serves(STATUS, 1.009, 1.08004, previous=call)
    loop.serves(STATUS, 1.0, 1.08001, previous=call)
    loop.serves(STATUS, 1.002, 1.08002, previous=call)
    loop.serves(ORDERS, 1.004, 1.08003, previous=call)

    assert loop.requests_with_a_call() == {ORDERS: 6}
