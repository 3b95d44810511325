"""Tests naming the rows of a route's table from the samples taken during each row's stages."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from math import inf

import pytest
from msgspec import structs

from kvtop.analysis.functions.app_frames import AppFunction
from kvtop.analysis.requests.functions import FunctionFinder
from kvtop.analysis.requests.measured import measured_requests
from kvtop.analysis.requests.routes import measure_traffic
from kvtop.analysis.requests.table import RouteTable
from kvtop.model.events import (
    WALL_CLOCK,
    Hop,
    KernelState,
    OnSocket,
    RuntimeSampleBatch,
    ServedRequests,
    StackSample,
    ThreadState,
)
from kvtop.model.profile.frames import managed_frame
from kvtop.model.profile.ring import SampleFilter
from kvtop.model.state.run_state import RunState
from kvtop.report.tables.route_table import TableLine, shown_table
from tests.diagnosis.scenario import Scenario
from tests.diagnosis.served import SLOW_ROUTE, route, serve
from tests.diagnosis.stacks import FLASK, SOCKET_READ, app
from tests.factories.observed import OTHER_THREAD, PID, Calling, InState, WaitingFor, observed

QUERY, TAX = Hop("10.0.0.5:5432", 0, "SELECT ?"), Hop("10.0.0.6:80", 0, "GET /v1/tax")


def named_table(scenario: Scenario) -> RouteTable:
    traffic = measure_traffic(scenario.state, 0.0, inf)
    assert traffic is not None
    return FunctionFinder(scenario.state, SampleFilter()).named(traffic.routes[0].table)


def shown_row(state: RunState, named: RouteTable) -> TableLine:
    [line] = shown_table(named, FunctionFinder(state, SampleFilter())).rows
    return line


def place(function: AppFunction | None) -> tuple[str, int] | None:
    return None if function is None else (function.symbol, function.line)


def with_two_calls() -> Scenario:
    """Each request queries for 0.3 s and then calls for 0.1 s."""
    scenario = serve(Scenario(), Calling(QUERY, seconds=0.3), Calling(TAX, seconds=0.1))
    scenario.waits(0.29, KernelState.PEER, FLASK, app("checkout", 3), app("load", 12), SOCKET_READ)
    return scenario.waits(
        0.1, KernelState.PEER, FLASK, app("checkout", 4), app("add_tax", 20), SOCKET_READ
    )


def test_each_call_has_its_own_calling_line() -> None:
    rows = named_table(with_two_calls()).rows

    assert [place(row.function) for row in rows] == [("load", 12), ("add_tax", 20)]


@pytest.mark.parametrize(("seconds", "expected"), [(0.3, ("report", 8)), (0.01, None)])
def test_a_call_without_samples_gets_the_line_of_its_threads_waits_only_if_it_is_most_of_them(
    seconds: float, expected: tuple[str, int] | None
) -> None:
    """The sampler's rounds all fall after the examined requests."""
    scenario = serve(Scenario().process({}), Calling(QUERY, seconds=seconds))
    to_database = OnSocket(QUERY.server)
    scenario.waits(0.45, KernelState.PEER, FLASK, app("report", 8), SOCKET_READ, on=to_database)
    scenario.waits(0.5, KernelState.EVENTS, FLASK)

    [row] = named_table(scenario).rows

    assert place(row.function) == expected


def test_functions_get_no_time_in_slowest_requests_that_lack_samples() -> None:
    scenario = serve(Scenario(), InState(KernelState.RUNNING, 0.4), slow_in=range(2, 12))
    scenario = serve(scenario, InState(KernelState.RUNNING, 0.6), slow_in=[1])
    for name in "render", "parse":
        scenario.cpu_samples(5 * scenario.seconds, app(name))

    line = shown_row(scenario.state, named_table(scenario)).with_rests()

    assert line.known_times[1] == pytest.approx(0.6, rel=0.1)
    assert [part.known_times[1] for part in line.parts] == [None, None]


def add_samples(scenario: Scenario, function: str, seconds: float, starts: range) -> None:
    """Add a sample of a wait at the beginning of each of these seconds of the scenario."""
    table = scenario.state.table
    stack = table.stack_id([table.intern(app(function))])
    samples = (
        StackSample(start - 1 + seconds, PID, PID, "shop", WALL_CLOCK, round(1e9 * seconds), stack)
        for start in starts
    )
    scenario.event(RuntimeSampleBatch(tuple(samples)))


def test_what_an_event_loop_runs_between_its_calls_is_not_taken_for_their_caller() -> None:
    scenario = Scenario()
    series = [InState(KernelState.RUNNING, 0.002), Calling(QUERY, seconds=0.05)] * 5
    for second in range(1, scenario.seconds + 1):
        batch = observed(SLOW_ROUTE, series, second - 1.0, time=second)
        in_epoll = (
            structs.replace(wait, state=KernelState.EVENTS) if wait.is_reading else wait
            for wait in batch.intervals
        )
        scenario.event(structs.replace(batch, intervals=tuple(in_epoll)))
        scenario.event(ServedRequests(second, 1.0, 1.0, (route(SLOW_ROUTE, 0.26, 1),)))
    add_samples(scenario, "draw_banner", 0.053, range(1, scenario.seconds + 1))

    calls = named_table(scenario).rows[0]

    assert (calls.calls, calls.function) == (5, None)


@pytest.mark.parametrize(
    "wait",
    [partial(InState, KernelState.SLEEP), lambda seconds: Calling(QUERY, seconds=seconds)],
    ids=["sleep", "call"],
)
@pytest.mark.parametrize("has_typical_samples", [True, False])
def test_the_function_of_the_slowest_requests_does_not_get_the_mean_of_the_others(
    wait: Callable[[float], InState | Calling], has_typical_samples: bool
) -> None:
    scenario, slow, typical = Scenario(seconds=20), range(1, 2), range(2, 21)
    for function, seconds, starts in ("retry", 0.9, slow), ("pace", 0.1, typical):
        serve(scenario, wait(seconds), slow_in=starts)
        if starts is slow or has_typical_samples:
            add_samples(scenario, function, 0.99 * seconds, starts)

    line = shown_row(scenario.state, named_table(scenario))

    means = {part.function.symbol: part.times.mean for part in line.parts if part.function}
    expected = {"retry": 0.9 / 20} | ({"pace": 0.1 * 19 / 20} if has_typical_samples else {})
    assert means == pytest.approx(expected, rel=0.05)


def test_the_handler_is_where_the_framework_enters_the_application() -> None:
    handler = named_table(with_two_calls()).handler

    assert handler is not None and handler.symbol == "checkout"


def test_a_wait_and_its_holders_work_have_their_own_functions() -> None:
    scenario = serve(Scenario(), WaitingFor("worker", InState(KernelState.SLEEP, 0.3)))
    scenario.waits(0.29, KernelState.FUTEX, app("sell", 4))
    scenario.waits(0.29, KernelState.SLEEP, app("refresh", 8), tid=OTHER_THREAD)

    [row] = named_table(scenario).rows

    assert (place(row.function), place(row.reasons[0].function)) == (("sell", 4), ("refresh", 8))


RUBY_SLEEP = managed_frame("nap", "/srv/shop.rb", 3), managed_frame("Kernel#sleep", "", 0, "ruby")


def test_a_timed_wait_in_a_languages_sleep_is_a_sleep() -> None:
    scenario = serve(Scenario(), InState(KernelState.FUTEX_TIMED, 0.3))
    scenario.waits(0.29, KernelState.FUTEX_TIMED, *RUBY_SLEEP)

    [row] = named_table(scenario).rows

    assert (row.state, place(row.function)) == (ThreadState.SLEEP, ("nap", 3))


def test_a_holder_that_is_in_a_languages_sleep_is_not_idle() -> None:
    scenario = serve(Scenario(), WaitingFor("worker", InState(KernelState.FUTEX_TIMED, 0.3)))
    scenario.waits(0.29, KernelState.FUTEX_TIMED, *RUBY_SLEEP, tid=OTHER_THREAD)

    [row] = named_table(scenario).rows

    assert row.reasons[0].state is ThreadState.SLEEP


def test_cpu_time_is_divided_among_functions() -> None:
    scenario = serve(Scenario(), InState(KernelState.RUNNING, 1.0))
    scenario.wall_samples(300, app("render", 4)).wall_samples(100, app("parse", 9))

    row = shown_row(scenario.state, named_table(scenario))

    shares = {place(part.function): part.times.mean / row.times.mean for part in row.parts}
    assert shares == pytest.approx({("render", 4): 0.75, ("parse", 9): 0.25}, abs=0.01)


@pytest.mark.parametrize(("count", "expected"), [(10, ("render", 4)), (9, None)])
def test_a_few_samples_name_no_function(count: int, expected: tuple[str, int] | None) -> None:
    scenario = serve(Scenario(seconds=count), InState(KernelState.RUNNING, 0.5))

    [row] = named_table(scenario.waits(0.25, KernelState.RUNNING, app("render", 4))).rows

    assert place(row.function) == expected


def with_three_functions(samples_of_each: int) -> Scenario:
    scenario = serve(Scenario(seconds=samples_of_each), InState(KernelState.RUNNING, 0.9))
    for name in ("parse", "check", "render"):
        scenario.waits(0.25, KernelState.RUNNING, app(name, 4))
    return scenario


@pytest.mark.parametrize(("count", "is_named"), [(10, True), (9, False)])
def test_a_smaller_part_of_the_cpu_time_needs_enough_samples_of_its_own(
    count: int, is_named: bool
) -> None:
    scenario = with_three_functions(count)
    table = named_table(scenario)

    assert bool(shown_row(scenario.state, table).parts) is is_named
    assert (table.rows[0].function is not None) is is_named


@pytest.mark.parametrize(("other", "expected"), [("render", ("render", 4)), ("parse", None)])
def test_a_few_cpu_samples_of_one_request_name_a_function_only_if_they_agree(
    other: str, expected: tuple[str, int] | None
) -> None:
    scenario = serve(Scenario(seconds=1), InState(KernelState.RUNNING, 0.9))
    for name in ("render", "render", other):
        scenario.waits(0.25, KernelState.RUNNING, app(name, 4))
    [request] = measured_requests(scenario.state, 0.0, inf)

    function = FunctionFinder(scenario.state, SampleFilter()).function_during(request.stages)

    assert place(function) == expected


def test_a_line_of_the_table_does_not_give_all_cpu_time_to_a_function_with_a_part_of_it() -> None:
    scenario = with_three_functions(10)

    line = shown_row(scenario.state, named_table(scenario))

    assert (line.texts, line.function) == (("on CPU",), None)


def test_an_idle_thread_does_not_give_its_function_to_the_waits_of_another() -> None:
    of_other = WaitingFor("postmaster", InState(KernelState.EVENTS, 0.001))
    scenario = serve(Scenario(), of_other, InState(KernelState.EVENTS, 0.003))
    scenario.waits(0.9, KernelState.EVENTS, app("accept_clients", 3), tid=OTHER_THREAD)
    scenario.waits(0.1, KernelState.EVENTS, app("await_workers", 8))
    table = named_table(scenario)
    own, other = sorted(table.rows, key=lambda row: -row.times.mean)
    of_both = replace(own.reasons[0], thread_name="postmaster", stages=[*other.stages, *own.stages])
    table = replace(table, rows=(replace(own, reasons=(of_both,)),))

    [row] = FunctionFinder(scenario.state, SampleFilter()).named(table).rows

    assert row.function is None
