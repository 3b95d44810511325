"""Tests finding Go's HTTP calls and mutex waits from goroutine stacks and timing."""

from __future__ import annotations

from collections.abc import Sequence
from math import inf

import pytest
from msgspec.structs import replace

from kvtop.analysis.requests.attribution import Attributor
from kvtop.analysis.requests.functions import FunctionFinder
from kvtop.analysis.requests.goroutines import go_processes, match_calls
from kvtop.analysis.requests.routes import measure_traffic
from kvtop.analysis.requests.stages import Phase
from kvtop.analysis.requests.table import Row
from kvtop.collectors.requests.records import Exchange
from kvtop.diagnosis.wording.rows import row_title
from kvtop.model.events import (
    TASKS,
    Hop,
    KernelState,
    ObservedExchange,
    PeerCalls,
    RequestObservations,
    RuntimeSampleBatch,
    StackSample,
    ThreadState,
)
from kvtop.model.profile.frames import make_frame
from kvtop.model.profile.ring import SampleFilter
from tests.collectors.requests.synthetic import SERVER, WORKER, call, observations_of, request
from tests.collectors.scheduler.synthetic import raw_slice, waiting
from tests.diagnosis.scenario import IN_EPOLL, PID, RUNNING, SLOW_CLIENTS, Scenario
from tests.diagnosis.served import serve
from tests.factories.observed import AwaitingTurn, Calling, InState

HANDLER = "runtime.goexit", "net/http.(*conn).serve", "main.refresh"
ROUND_TRIP = "net/http.(*Client).do", "net/http.(*persistConn).roundTrip", "runtime.gopark"
CALLING = *HANDLER, *ROUND_TRIP
POLLING = "runtime.goexit", "main.poll", *ROUND_TRIP
LOCKING = *HANDLER, "sync.(*Mutex).Lock", "runtime.gopark"
SLEEPING = *HANDLER, "time.Sleep", "runtime.gopark"
ELSEWHERE = {"first_thread": 150, "last_thread": 150}
"""A thread that has nothing else to do with the request."""


def with_goroutines(scenario: Scenario, *stacks: Sequence[str]) -> Scenario:
    """Add a snapshot of these goroutines, a tenth into each second."""
    table = scenario.state.table
    ids = [table.stack_id([table.intern(make_frame(name, "shop")) for name in s]) for s in stacks]
    for second in range(scenario.seconds):
        samples = (StackSample(second + 0.1, PID, PID, "task", TASKS, 1, stack) for stack in ids)
        scenario.event(RuntimeSampleBatch(tuple(samples)))
    return scenario


def call_names(served: Exchange, *others: Exchange) -> list[str] | None:
    report = observations_of(served, [waiting(SERVER, 1, 10, KernelState.EVENTS)], others)
    [explained] = Attributor(report, {SERVER: True}).requests()
    return (
        None
        if explained.calls is None
        else [made_call.hops[-1].request for made_call in explained.calls]
    )


def exchange(number: int, began: float, ended: float, is_call: bool = False) -> ObservedExchange:
    read = ended if is_call else began
    return ObservedExchange(number, is_call, PID, PID, PID, began, read, ended, ended, "", "GET /")


def taking_turns(count: int) -> list[ObservedExchange]:
    """Requests that arrive at once, and make their calls one after the other."""
    requests = [exchange(1 + turn, 0, turn + 1.0001) for turn in range(count)]
    return requests + [exchange(101 + turn, turn + 0.0002, turn + 1, True) for turn in range(count)]


def request_ids(exchanges: Sequence[ObservedExchange]) -> dict[int, int]:
    return {number: request.id for number, request in match_calls(exchanges)[0].items()}


def parked_row(*stacks: Sequence[str]) -> tuple[str, Row]:
    state = with_goroutines(serve(Scenario(), InState(KernelState.EVENTS, 0.3)), *stacks).state
    traffic = measure_traffic(state, 0.0, inf)
    assert traffic is not None
    table = FunctionFinder(state, SampleFilter()).named(traffic.routes[0].table)
    return row_title(table.rows[0]), table.rows[0]


@pytest.mark.parametrize(
    ("stacks", "expected"), [([CALLING], True), ([CALLING, POLLING], False), ([LOCKING], False)]
)
def test_calls_are_matched_only_if_it_is_handlers_that_wait_for_them(
    stacks: Sequence[Sequence[str]], expected: bool
) -> None:
    assert go_processes(with_goroutines(Scenario(), *stacks).state) == {PID: expected}


def test_a_process_with_coroutines_is_not_taken_for_go() -> None:
    assert go_processes(with_goroutines(Scenario(), ("handle", "sleep")).state) == {}


@pytest.mark.parametrize(
    ("served", "other"),
    [
        pytest.param(request(2, 5), request(1, 6, last_thread=WORKER), id="woken by its thread"),
        pytest.param(request(2, 5, first_thread=WORKER), request(1, 4), id="on the same thread"),
    ],
)
def test_a_sleeping_goroutine_does_not_wait_for_another_request(
    served: Exchange, other: Exchange
) -> None:
    slices = [
        waiting(SERVER, 1, 5, KernelState.FUTEX, WORKER),
        raw_slice(WORKER, (1, 1, 1, 5), KernelState.FUTEX, 150, pid=SERVER),
    ]

    [explained] = Attributor(observations_of(served, slices, [other]), {SERVER: False}).requests()

    [stage] = explained.stages
    assert (stage.phase, stage.work.state) == (Phase.WORKING, ThreadState.WAITING)
    assert not stage.work.behind


def test_a_call_belongs_to_the_only_request_in_progress() -> None:
    assert call_names(request(2, 5), call(3, 4, "own", **ELSEWHERE)) == ["own"]


def test_a_parent_that_has_been_answered_does_not_keep_a_call() -> None:
    earlier = request(1, 1.5)
    own = call(3, 4, "own", parent=earlier.id, **ELSEWHERE)

    assert call_names(request(2, 5), earlier, own) == ["own"]


def test_calls_are_not_counted_if_one_may_be_another_requests() -> None:
    assert call_names(request(2, 5), request(2, 6, **ELSEWHERE), call(3, 4, **ELSEWHERE)) is None


def test_a_call_belongs_to_the_request_that_responds_right_after_it() -> None:
    assert request_ids(taking_turns(3)) == {101: 1, 102: 2, 103: 3}


def test_a_call_of_a_helper_goroutine_belongs_to_the_request_that_responds_after_it() -> None:
    batch = RequestObservations(4.0, (1, 2, 3), tuple(taking_turns(3)), ())

    requests = Attributor(batch, {PID: False}).requests()

    assert [len(explained.calls or ()) for explained in requests] == [1, 1, 1]


def test_a_background_call_does_not_belong_to_the_only_request_in_progress() -> None:
    exchanges = [exchange(1, 0, 5), exchange(2, 1, 2, is_call=True)]

    assert match_calls(exchanges, handlers_call=False) == ({}, set())


def test_a_response_right_after_a_call_overrules_the_kernels_parent() -> None:
    exchanges = [
        exchange._replace(parent=3) if exchange.is_call else exchange
        for exchange in taking_turns(3)
    ]

    assert request_ids(exchanges) == {101: 1, 102: 2, 103: 3}


def test_a_parent_of_another_route_keeps_its_call() -> None:
    parent = exchange(9, 0, 9)._replace(name="GET /other")
    exchanges = [
        exchange._replace(parent=9) if exchange.is_call else exchange
        for exchange in taking_turns(3)
    ]

    assert request_ids([parent, *exchanges]) == {}


def test_a_call_that_two_responses_follow_has_no_request() -> None:
    assert 101 not in request_ids([*taking_turns(3), exchange(9, 0, 1.0002)])


def test_a_response_that_follows_a_call_by_chance_does_not_own_it() -> None:
    sleepers = [exchange(number, 0, number + 0.5) for number in range(4, 10)]

    assert request_ids([*taking_turns(3), *sleepers]) == {}


def test_parked_requests_wait_for_a_lock_if_all_handlers_outside_of_calls_do() -> None:
    title, row = parked_row(LOCKING, LOCKING, CALLING)

    assert row.function is not None
    assert (title, row.function.symbol) == ("waiting for a lock", "main.refresh")


def test_the_turn_for_a_call_is_part_of_the_wait_for_the_mutex_around_it() -> None:
    api = Hop("10.0.0.6:80", 0, "GET /v1/accounts")
    parts = AwaitingTurn(api, 0.2), Calling(api, seconds=0.1), InState(KernelState.EVENTS, 0.3)
    state = with_goroutines(serve(Scenario(), *parts), LOCKING).state
    traffic = measure_traffic(state, 0.0, inf)
    assert traffic is not None

    lock, _ = FunctionFinder(state, SampleFilter()).named(traffic.routes[0].table).rows

    assert (lock.state, lock.times.mean) == (ThreadState.LOCK, pytest.approx(0.5, rel=0.02))


def test_a_request_that_may_be_the_sleeping_one_does_not_wait_for_a_lock() -> None:
    assert parked_row(*[LOCKING] * 9, SLEEPING)[0] == "waiting (cause not seen)"


@pytest.mark.parametrize(
    ("stack", "phase"), [(POLLING, Phase.UNKNOWN), (("handle", "sleep"), Phase.WORKING)]
)
def test_only_a_goroutine_may_have_run_elsewhere_while_its_process_computed(
    stack: Sequence[str], phase: Phase
) -> None:
    scenario = serve(Scenario().process(RUNNING, cpu=1.0), InState(KernelState.EVENTS, 0.3))
    state = with_goroutines(scenario, stack).state
    traffic = measure_traffic(state, 0.0, inf)
    assert traffic is not None

    [row] = FunctionFinder(state, SampleFilter()).named(traffic.routes[0].table).rows

    assert (row.phase, row.times.mean) == (phase, pytest.approx(0.3, rel=0.02))
    assert row.is_of_goroutines is (phase is Phase.UNKNOWN)


@pytest.mark.parametrize(("answered_at", "expected"), [(3.001, True), (4.0, False)])
def test_a_call_that_times_out_is_awaited_only_if_the_request_then_goes_on(
    answered_at: float, expected: bool
) -> None:
    served = request(1, answered_at)
    timed_out = call(1, 3, "GET /never", parent=served.id, response_parts=0, is_abandoned=True)
    report = observations_of(served, [waiting(SERVER, 1, 10, KernelState.EVENTS)], [timed_out])

    [explained] = Attributor(report, {SERVER: False}).requests()

    assert any(stage.phase is Phase.CALLING for stage in explained.stages) is expected


def test_a_routes_table_names_the_sleep_of_its_handlers() -> None:
    scenario = Scenario().process(IN_EPOLL, cpu=0.001, **SLOW_CLIENTS)
    state = with_goroutines(serve(scenario, InState(KernelState.EVENTS, 0.3)), SLEEPING).state
    table = measure_traffic(state, 0.0, inf).routes[0].table

    [row] = FunctionFinder(state, SampleFilter()).named(table).rows

    assert (row_title(row), row.function.symbol) == ("sleeping", "main.refresh")


@pytest.mark.parametrize(
    ("stack", "phase"), [(HANDLER, Phase.WORKING), (POLLING[:2], Phase.UNKNOWN)]
)
def test_another_goroutines_cpu_time_is_not_each_waiting_requests_own(stack, phase) -> None:
    scenario = Scenario().process(IN_EPOLL, cpu=0.3)
    for _ in range(2):
        serve(scenario, InState(KernelState.RUNNING, 0.3))
    scenario.cpu_samples(900, *(f"{name} shop" for name in stack))
    state = with_goroutines(scenario, SLEEPING).state
    table = measure_traffic(state, 0.0, inf).routes[0].table

    assert FunctionFinder(state, SampleFilter()).named(table).rows[0].phase is phase


@pytest.mark.parametrize(("stack", "is_own"), [(HANDLER, True), (POLLING[:2], False)])
def test_what_a_thread_runs_while_its_only_request_waits_is_not_that_requests(
    stack: Sequence[str], is_own: bool
) -> None:
    parts = InState(KernelState.EVENTS, 0.1), InState(KernelState.RUNNING, 0.2)
    scenario = serve(Scenario().process(IN_EPOLL, cpu=0.3), *parts)
    scenario.cpu_samples(900, *(f"{name} shop" for name in stack))
    state = with_goroutines(scenario, SLEEPING).state
    table = measure_traffic(state, 0.0, inf).routes[0].table

    rows = FunctionFinder(state, SampleFilter()).named(table).rows

    assert any(row.state is ThreadState.ON_CPU for row in rows) is is_own


def test_the_only_sleeping_goroutine_is_not_blamed_for_a_timer_that_replies_wait_for() -> None:
    scenario = serve(Scenario().process(IN_EPOLL, cpu=0.001), InState(KernelState.EVENTS, 0.3))
    served = scenario.state.requests.served.items
    ticking = (PeerCalls(PID, ("a", "b"), 10, reply_period=0.3),)
    for number, interval in enumerate(list(served)):
        served[number] = replace(interval, peer_calls=ticking)
    janitor = "runtime.goexit", "main.janitor", "main.pause", "time.Sleep", "runtime.gopark"
    state = with_goroutines(scenario, janitor).state
    table = measure_traffic(state, 0.0, inf).routes[0].table

    [row] = FunctionFinder(state, SampleFilter()).named(table).rows

    [reason] = row.reasons
    assert (row.phase, reason.state, reason.function) == (Phase.APPLY, ThreadState.TIMER, None)
