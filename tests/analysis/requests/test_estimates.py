"""Routes that are estimated from polls."""

from __future__ import annotations

from math import inf
from typing import Any

import pytest

from kvtop.analysis.requests.estimates import estimate_routes
from kvtop.analysis.requests.functions import FunctionFinder
from kvtop.analysis.requests.routes import Route
from kvtop.analysis.requests.stages import Phase
from kvtop.events import KernelState, ThreadState
from kvtop.profile.ring import SampleFilter
from tests.diagnosis.scenario import IN_EPOLL, PEER, RUNNING, Scenario, polled_server
from tests.diagnosis.served import serve
from tests.diagnosis.stacks import app, asyncio_call
from tests.factories.observed import Doing

LISTENS: dict[str, Any] = {"polls": 2, "ports": (8080,)}


def routes(scenario: Scenario) -> list[Route]:
    return estimate_routes(scenario.state, -inf, inf)


def computing(**fields: Any) -> Scenario:
    """Return a server that is on a CPU for 0.3 s of each second."""
    return Scenario().process(RUNNING | IN_EPOLL, cpu=0.3, **LISTENS | fields)


def test_thread_time_is_divided_among_the_requests() -> None:
    [route] = routes(polled_server())

    calling, on_cpu = route.table.rows
    assert (route.name, route.rate, route.table.is_estimate) == ("port 8080", 20, True)
    assert (calling.hops[0].server, calling.calls) == (PEER, 15)
    assert on_cpu.state is ThreadState.ON_CPU
    assert (calling.times.mean, on_cpu.times.mean) == pytest.approx((0.04, 0.01))
    assert route.table.total.mean == pytest.approx(0.05)


def test_an_estimate_has_no_percentiles() -> None:
    [route] = routes(polled_server())

    assert (route.p50, route.p99, route.max, route.table.total.slowest) == (None, None, None, 0)


def test_a_row_has_the_line_that_calls() -> None:
    scenario = polled_server()
    [route] = routes(scenario)

    function = FunctionFinder(scenario.state, SampleFilter()).named(route.table).rows[0].function

    assert function is not None
    assert (function.symbol, function.line) == ("sell", 4)


def test_a_wait_of_clients_that_no_thread_explains_is_not_attributed() -> None:
    waits = {"slow_clients": 3, "slow_clients_served": 3, "slow_latency": 0.2}

    [route] = routes(polled_server(**waits))

    *_, rest = route.table.rows
    assert (rest.phase, rest.times.mean) == (Phase.UNKNOWN, pytest.approx(0.15))
    assert route.table.total.mean == pytest.approx(0.2)


def test_each_task_of_an_event_loop_waits_for_a_request_of_its_own() -> None:
    waits = {"slow_clients": 9, "slow_clients_served": 9, "slow_latency": 0.5}
    scenario = Scenario().process(IN_EPOLL, cpu=0.01, **LISTENS, **waits, packets_received=20)
    scenario.tasks(9.5, app("sell", 4), asyncio_call("sleep")).diagnose()

    [route] = routes(scenario)

    assert route.table.rows[0].times.mean == pytest.approx(9.5 / 20)
    assert Phase.UNKNOWN not in (row.phase for row in route.table.rows)


def test_servers_on_different_ports_have_their_own_tables() -> None:
    scenario = computing(packets_received=10)
    scenario.process(RUNNING, cpu=1.0, pid=90, polls=2, ports=(80, 443), packets_received=100)

    means = {route.name: route.table.total.mean for route in routes(scenario)}

    assert list(means) == ["port 80, 443", "port 8080"]
    assert list(means.values()) == pytest.approx([0.01, 0.03])


@pytest.mark.parametrize(("requests", "expected"), [(20, True), (19, False)])
def test_a_few_requests_are_too_little(requests: int, expected: bool) -> None:
    scenario = Scenario().process(
        RUNNING | IN_EPOLL, cpu=0.01, **LISTENS, packets_received=1, until=requests
    )
    assert bool(routes(scenario)) is expected


@pytest.mark.parametrize(("seconds", "expected"), [(5, True), (4, False)])
def test_a_few_polls_are_too_little(seconds: int, expected: bool) -> None:
    assert bool(routes(computing(packets_received=100, until=seconds))) is expected


@pytest.mark.parametrize(("closed", "expected"), [(1, True), (2, False)])
def test_requests_on_short_connections_cannot_be_counted(closed: int, expected: bool) -> None:
    assert bool(routes(computing(packets_received=15, closed_connections=closed))) is expected


@pytest.mark.parametrize(("requests", "expected"), [(5, True), (3, False)])
def test_work_that_no_client_waits_for_is_not_latency(requests: int, expected: bool) -> None:
    assert bool(routes(computing(packets_received=requests))) is expected


def test_traced_requests_are_not_estimated() -> None:
    assert not routes(serve(polled_server(), Doing(KernelState.RUNNING, 0.1)))
