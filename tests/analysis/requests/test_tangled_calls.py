"""An event loop reads several requests before it sends their calls, and each gets its own."""

from __future__ import annotations

import pytest

from kvtop.analysis.requests.attribution import Attributor
from kvtop.analysis.requests.stages import Phase, Request, total_duration
from kvtop.model.events import (
    KernelState,
    ObservedExchange,
    Precision,
    RequestObservations,
    ThreadInterval,
)

PID = 7
STEP_SECONDS, IDLE_SECONDS = 0.0002, 0.02


def play(script: str, incomplete=()) -> dict[str, Request]:
    """Play an event loop's steps with the tracer's hints, and return the requests by name.

    A step is "idle", or read, answer, send or receive with a name. A name's letters are its route
    or its callee, so a1 and a2 are two requests of one route. The calls of the ``incomplete``
    requests were not sampled.
    """
    now, request, previous = 1.0, 0, 0
    exchanges, intervals = dict[str, ObservedExchange](), []
    for step in script.split(","):
        verb, _, name = step.strip().partition(" ")
        is_idle = verb == "idle"
        start, now = now, now + (IDLE_SECONDS if is_idle else STEP_SECONDS)
        state = KernelState.EVENTS if is_idle else KernelState.RUNNING
        intervals.append(ThreadInterval(PID, PID, start, now, now - start, state, Precision.TRACED))
        number, times = len(exchanges) + 1, (now,) * 4
        fields = PID, PID, PID, *times, "10.0.0.5:80", name.rstrip("0123456789")
        match verb:
            case "read":
                exchanges[name] = ObservedExchange(
                    number, False, *fields, has_all_calls=name not in incomplete
                )
                request, previous = number, 0
            case "send":
                exchanges[name] = ObservedExchange(number, True, *fields, request, previous)
            case "receive":
                call = exchanges[name] = exchanges[name]._replace(
                    read=now, responded=now, ended=now
                )
                request, previous = call.parent, call.id
            case "answer":
                ended = {"responded": now, "ended": now, "previous": previous}
                exchanges[name] = exchanges[name]._replace(**ended)
    ids = {name: one.id for name, one in exchanges.items() if not one.is_call}
    batch = RequestObservations(
        now, tuple(ids.values()), tuple(exchanges.values()), tuple(intervals), ()
    )
    return dict(zip(ids, Attributor(batch).requests(), strict=True))


def calls_by_request(script: str, incomplete=()) -> dict[str, list[str] | None]:
    """Return the calls of each request that `play` finds. None stands for unknown calls."""
    return {
        name: None if one.calls is None else [call.hops[0].request for call in one.calls]
        for name, one in play(script, incomplete).items()
    }


def test_a_queued_call_waits_for_its_turn_although_a_request_is_read_just_before_it_is_sent():
    found = play(
        "read a1, send x1, idle, read a2, idle, receive x1, answer a1, read a3, send x2, idle,"
        "receive x2, answer a2, send x3, idle, receive x3, answer a3"
    )

    turn = [stage for stage in found["a2"].stages if stage.phase is Phase.AWAITING_TURN]
    assert total_duration(turn) == pytest.approx(IDLE_SECONDS, rel=0.1)


def test_a_request_that_a_later_one_has_overtaken_did_not_queue_for_a_connection():
    found = play(
        "read nap, idle, read a, send x1, idle, receive x1, answer a, send x2, idle, receive x2,"
        "answer nap"
    )

    assert len(found["nap"].calls) == 1
    assert Phase.AWAITING_TURN not in {stage.phase for stage in found["nap"].stages}


def test_a_queued_call_goes_to_the_request_that_it_completes_and_not_to_the_next_callers():
    found = calls_by_request(
        "read a1, read a2, send x1, send x2, idle, read a3, read a4, idle,"
        "receive x1, answer a1, receive x2, answer a2, read a5, send x3, send x4, idle,"
        "receive x3, answer a3, receive x4, send x5, answer a4, idle, receive x5, answer a5"
    )

    assert list(found.values()) == [["x"]] * 5


def test_the_call_of_a_new_request_does_not_use_up_the_response_of_an_earlier_one():
    found = calls_by_request(
        "read a1, read b, read nap, send x1, send y, idle, answer nap, idle, read a2, receive x1,"
        "receive y, send x2, answer a1, answer b, idle, receive x2, answer a2"
    )

    assert found == {"a1": ["x"], "b": ["y"], "nap": [], "a2": ["x"]}


def test_a_request_whose_call_was_not_sampled_does_not_take_that_of_another():
    found = calls_by_request(
        "read a1, read a2, send x, idle, receive x, answer a1, answer a2", incomplete={"a1"}
    )

    assert found == {"a1": None, "a2": ["x"]}


def test_calls_that_have_queued_for_a_connection_go_to_one_request_each():
    found = calls_by_request(
        "read a1, send x1, idle, read a2, send x2, idle, read a3, idle, read a4, idle,"
        "read a5, idle, receive x1, receive x2, answer a1, answer a2, send x3, send x4, idle,"
        "receive x3, receive x4, answer a3, answer a4, send x5, idle, receive x5, answer a5"
    )

    assert list(found.values()) == [["x"]] * 5


def test_a_call_belongs_to_the_request_that_is_answered_after_its_response():
    assert calls_by_request(
        "read a, read b, send x, send y, idle, receive x, answer a, idle, receive y, answer b"
    ) == {"a": ["x"], "b": ["y"]}


def test_a_request_that_only_sleeps_gets_no_call_although_it_was_read_last():
    assert calls_by_request(
        "read a, read nap, send x, idle, receive x, answer a, idle, answer nap"
    ) == {"a": ["x"], "nap": []}


def test_responses_that_are_read_together_resume_their_tasks_in_order():
    assert calls_by_request(
        "read a, read b, read c, send x, send y, send z, idle, "
        "receive x, receive y, receive z, answer a, answer b, answer c"
    ) == {"a": ["x"], "b": ["y"], "c": ["z"]}


def test_each_request_gets_its_whole_series_of_calls():
    assert calls_by_request(
        "read a, read b, send x, send y, idle, receive x, receive y, send v, send w, idle, "
        "receive v, receive w, answer a, answer b"
    ) == {"a": ["x", "v"], "b": ["y", "w"]}


def test_requests_of_one_route_share_the_calls_that_no_answer_follows():
    assert calls_by_request(
        "read a1, read a2, send x1, send x2, idle, receive x1, receive x2, idle, "
        "answer a1, answer a2"
    ) == {"a1": ["x"], "a2": ["x"]}


def test_a_call_that_either_of_two_routes_may_have_made_is_unknown():
    assert calls_by_request(
        "read a, read b, send x, idle, receive x, idle, answer a, answer b"
    ) == {"a": None, "b": None}


def test_a_loop_that_acts_on_each_read_at_once_keeps_the_links_of_the_tracer():
    assert calls_by_request(
        "read nap, read a, send x, idle, receive x, send y, answer nap, idle, receive y, answer a"
    ) == {"nap": [], "a": ["x", "y"]}


def test_calls_that_block_the_loop_belong_to_the_request_that_is_answered_next():
    assert calls_by_request(
        "idle, read a, read b, read quick, send x, receive x, send y, receive y, answer a, "
        "send v, receive v, send w, receive w, answer b, answer quick"
    ) == {"a": ["x", "y"], "b": ["v", "w"], "quick": []}


def test_a_loop_that_is_never_idle_does_not_give_a_call_to_whichever_route_answers_next():
    assert calls_by_request(
        "idle, read nap, read a, read b, send x, answer b, receive x, answer nap, answer a"
    ) == {"nap": None, "a": None, "b": []}
