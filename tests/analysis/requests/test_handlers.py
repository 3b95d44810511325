"""The requests of an encrypted port are divided by the handler that their stacks show."""

from __future__ import annotations

from collections.abc import Sequence
from math import inf
from typing import NamedTuple

import pytest
from msgspec.structs import replace

from kvtop.analysis.requests.functions import FunctionFinder
from kvtop.analysis.requests.routes import Traffic, measure_traffic, part_of_route
from kvtop.analysis.requests.slow_route import find_slow_route
from kvtop.analysis.requests.stages import Phase, Request
from kvtop.model.events import (
    TASKS,
    WALL_CLOCK,
    Hop,
    KernelState,
    RuntimeSampleBatch,
    ServedRequests,
    StackSample,
    ThreadState,
)
from kvtop.model.profile.frames import Frame, make_frame
from kvtop.model.profile.ring import SampleFilter
from kvtop.model.state.run_state import RunState
from kvtop.report.tables.routes import main_routes, traffic_rows
from tests.diagnosis.scenario import PID, Scenario
from tests.diagnosis.served import route
from tests.diagnosis.stacks import FLASK, app
from tests.factories.observed import Calling, Doing, Part, observed

PORT = "port 8443"
GET = Calling(Hop("10.0.0.5:6379", 0, "GET"), seconds=0.005)


class Kind(NamedTuple):
    """Requests of which one is observed each second, with evenly spread samples."""

    per_second: int
    parts: Sequence[Part]
    stacks: Sequence[Sequence[Frame]] = ()


def samples(count: int, *functions: str) -> list[list[Frame]]:
    return [[FLASK, *map(app, functions)]] * count


BOOKS = Kind(6, [GET] * 20, samples(10, "books"))
AUTHOR = Kind(4, [GET] * 2, samples(1, "author"))
HEALTH = Kind(50, [Doing(KernelState.RUNNING, 0.001)])


def serving(*kinds: Kind, name: str = PORT) -> RunState:
    scenario = Scenario(seconds=10)
    table = scenario.state.table
    for second in range(1, scenario.seconds + 1):
        stats = []
        for index, kind in enumerate(kinds):
            began, seconds = second - 1 + index / 4, sum(part.seconds for part in kind.parts)
            stats.append(route(name, seconds, kind.per_second))
            scenario.event(observed(name, kind.parts, began, time=second))
            for number, frames in enumerate(kind.stacks):
                time = began + seconds * (number + 0.4) / len(kind.stacks)
                stack = table.stack_id([table.intern(frame) for frame in frames])
                sample = StackSample(time, PID, PID, "shop", WALL_CLOCK, 1_000_000, stack)
                scenario.event(RuntimeSampleBatch((sample,)))
        scenario.event(ServedRequests(second, 1.0, 1.0, tuple(stats)))
    return scenario.state


def traffic_of(state: RunState) -> Traffic:
    traffic = measure_traffic(state, 0.0, inf)
    assert traffic is not None
    return traffic


def handlers(*kinds: Kind) -> list[str]:
    [port] = traffic_of(serving(*kinds)).routes
    return [part.name.removeprefix(f"{PORT}, handler ") for part in port.parts]


def test_each_handler_has_its_own_calls_and_mean() -> None:
    [port] = traffic_of(serving(BOOKS, AUTHOR)).routes

    books, author = (part.table for part in port.parts)

    assert (books.rows[0].calls, books.total.mean) == pytest.approx((20, 0.1), rel=0.02)
    assert (author.rows[0].calls, author.total.mean) == pytest.approx((2, 0.01), rel=0.02)


def test_requests_without_samples_are_not_given_to_a_handler() -> None:
    [port] = traffic_of(serving(BOOKS, HEALTH)).routes

    counts = {part.name: part.histogram.count for part in port.parts}

    assert counts == {f"{PORT}, handler books": 60, f"{PORT}, handler not seen": 500}


def test_a_port_with_one_handler_is_not_divided() -> None:
    assert handlers(BOOKS) == []


def test_requests_that_the_sampler_missed_do_not_divide_a_port_with_one_handler() -> None:
    assert handlers(BOOKS, BOOKS._replace(stacks=())) == []


def test_a_route_with_a_name_is_not_divided() -> None:
    [named] = traffic_of(serving(BOOKS, AUTHOR, name="GET /")).routes

    assert named.parts == ()


def test_the_applications_own_dispatcher_is_looked_through() -> None:
    books = BOOKS._replace(stacks=samples(10, "do_GET", "books", "load"))
    author = Kind(4, [GET] * 6, samples(3, "do_GET", "author"))

    assert handlers(books, author) == ["books", "author"]


def test_the_steps_of_one_short_handler_are_not_taken_for_handlers() -> None:
    steps = (AUTHOR._replace(stacks=samples(1, "author", step)) for step in ("load", "render"))

    assert handlers(*steps) == []


def test_a_step_that_the_samples_of_some_requests_miss_is_not_taken_for_a_handler() -> None:
    with_step = BOOKS._replace(stacks=samples(7, "books") + samples(3, "books", "get"))

    assert handlers(BOOKS, with_step) == []


def test_a_parked_request_does_not_get_the_handler_that_runs_meanwhile() -> None:
    parked = Kind(5, [Doing(KernelState.EVENTS, 0.02)], samples(2, "author"))

    assert handlers(BOOKS, parked) == ["books", "not seen"]


def test_the_work_that_a_request_is_queued_behind_is_not_its_handler() -> None:
    state = serving(BOOKS, AUTHOR)
    finder, requests = FunctionFinder(state, SampleFilter()), traffic_of(state).requests

    def held_up(request: Request) -> Request:
        first = request.stages[0]
        queued = replace(first, ended=first.began, phase=Phase.QUEUED)
        runnable = first.work._replace(state=ThreadState.RUNNABLE)
        preempted = replace(first, ended=request.ended, phase=Phase.WORKING, work=runnable)
        return replace(request, stages=(queued, preempted))

    assert finder.by_handler(requests)
    assert not finder.by_handler(map(held_up, requests))


def test_one_sample_of_a_background_goroutine_does_not_make_it_a_handler() -> None:
    def in_go(*symbols: str) -> list[Frame]:
        return [make_frame(symbol, "/srv/shop") for symbol in ("runtime.goexit", *symbols)]

    handler = in_go("net/http.(*conn).serve", "main.books")
    computing = Kind(5, [Doing(KernelState.RUNNING, 0.02)], [handler])
    state = serving(computing, HEALTH._replace(stacks=[in_go("main.heartbeat")]))
    stack = state.table.stack_id([state.table.intern(frame) for frame in handler])
    state.apply(RuntimeSampleBatch((StackSample(10.0, PID, PID, "task", TASKS, 1, stack),)))

    [port] = traffic_of(state).routes

    assert [part_of_route(part.name) for part in port.parts] == [
        "handler main.books",
        "handler not seen",
    ]


def test_a_port_whose_time_is_mostly_in_no_handler_keeps_its_own_table() -> None:
    traffic = traffic_of(serving(BOOKS, HEALTH._replace(per_second=1000)))

    shown = main_routes(traffic, [], limit=3)

    assert [each.name for each in shown] == [PORT, f"{PORT}, handler books"]


def test_a_handler_is_listed_without_a_rate_or_percentiles() -> None:
    port, books, _ = traffic_rows(traffic_of(serving(BOOKS, AUTHOR)))

    assert port.rate == 10
    assert (books.rate, books.count, books.p50, books.p99, books.error_share) == (None,) * 5
    assert books.remark.startswith("estimated mean ")


def test_the_slow_handlers_table_is_shown_in_place_of_the_ports() -> None:
    traffic = traffic_of(serving(BOOKS, HEALTH))

    [shown] = main_routes(traffic, [], limit=3)

    assert shown is traffic.route(f"{PORT}, handler books")


def test_a_finding_counts_the_calls_of_the_slow_handler_only() -> None:
    state = serving(BOOKS, AUTHOR)

    slow = find_slow_route(traffic_of(state), FunctionFinder(state, SampleFilter()))

    assert slow is not None and slow.table.handler is not None
    assert (slow.table.handler.symbol, slow.row.calls) == ("books", pytest.approx(20))
