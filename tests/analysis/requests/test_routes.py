"""Measured requests are added up by route."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from kvtop.analysis.requests.measured import renamed_routes
from kvtop.analysis.requests.routes import (
    CPU,
    FOR_WORKER,
    Traffic,
    measure_traffic,
    served_traffic,
    traffic_in,
)
from kvtop.model.events import (
    Hop,
    KernelState,
    Outcomes,
    RouteStats,
    ServedRequests,
    TargetsChanged,
)
from kvtop.model.events.requests import MIN_LONG_POLL_SECONDS
from kvtop.model.profile.scope import WHOLE_RUN
from tests.diagnosis.scenario import Scenario
from tests.diagnosis.served import SLOW_ROUTE, route, serve
from tests.factories.observed import Calling, InState, Queued, observed


def traffic_of(scenario: Scenario) -> Traffic:
    traffic = measure_traffic(scenario.state, 0.0, 100.0)
    assert traffic is not None
    return traffic


def test_a_run_that_was_not_traced_has_no_traffic() -> None:
    assert measure_traffic(Scenario().state, 0.0, 100.0) is None


def test_the_rate_of_a_partly_traced_interval_is_extrapolated() -> None:
    scenario = Scenario().event(ServedRequests(1.0, 1.0, 0.25, (route("GET", 0.001, 100),)))

    traffic = traffic_of(scenario)

    assert (traffic.total.rate, traffic.total.count, traffic.traced_share) == (400, 100, 0.25)
    assert scenario.state.throughput.last is not None and scenario.state.throughput.last.rate == 400


def test_outcomes_are_counted_as_measured_and_estimated_for_untraced_time() -> None:
    healthy = route("GET /", 0.001, 100)
    failing = route("GET /", 0.001, 10, errors=3, abandoned=2, unseen=1)
    scenario = Scenario().event(ServedRequests(1.0, 1.0, 1.0, (healthy,)))

    total = traffic_of(scenario.event(ServedRequests(2.0, 1.0, 0.1, (failing,)))).total

    assert total.outcomes == Outcomes(succeeded=104, failed=5, unseen=1)
    assert total.estimated_outcomes.failed_share == pytest.approx(50 / 200)


@pytest.mark.parametrize(
    ("waited", "then", "failed"),
    [(1.0, (), 0), (10.0, (), 4), (1.0, (route("GET /", 1.0, 4),), 4)],
    ids=["the load stops", "its clients time out", "the load goes on"],
)
def test_the_requests_that_a_load_gives_up_when_it_stops_have_not_failed(
    waited: float, then: tuple[RouteStats, ...], failed: int
) -> None:
    scenario = Scenario().event(ServedRequests(1.0, 1.0, 1.0, (route("GET /", 1.0, 4),)))
    scenario.event(ServedRequests(2.0, 1.0, 1.0, (route("GET /", waited, 4, abandoned=4),)))

    total = traffic_of(scenario.event(ServedRequests(3.0, 1.0, 1.0, then))).total

    assert (total.abandoned, total.outcomes.failed) == (4, failed)
    assert total.estimated_outcomes.failed == failed


def test_a_recording_without_counts_of_unseen_statuses_has_no_successes_inside_tls() -> None:
    encrypted = route("port 443 (TLS)", 0.001, 10, abandoned=1)

    total = traffic_of(Scenario().event(ServedRequests(1.0, 1.0, 1.0, (encrypted,)))).total

    assert total.outcomes == Outcomes(failed=1, unseen=9)


def test_the_rate_of_a_server_does_not_fall_after_its_exit() -> None:
    scenario = serve(Scenario().process(), InState(KernelState.RUNNING, 0.01))
    rate, exited_at = traffic_of(scenario).total.rate, scenario.state.newest

    scenario.event(TargetsChanged(exited_at, ())).event(ServedRequests(exited_at + 1, 1.0, 1.0))

    assert traffic_of(scenario).total.rate == rate


def test_an_unanswered_request_counts_once_with_its_latest_age() -> None:
    scenario = Scenario()
    for second in (1.0, 2.0, 3.0):
        waiting = RouteStats("GET /", (), 0.0, unanswered_seconds=(second,))
        scenario.event(ServedRequests(second, 1.0, 1.0, (waiting,)))

    total = traffic_of(scenario).total

    assert (total.unanswered, total.count, total.max) == (1, 0, 3.0)


def test_waiting_for_a_cpu_is_told_from_waiting_for_a_worker() -> None:
    queued = Queued("GET /", InState(KernelState.RUNNING, 0.06))

    [orders] = traffic_of(serve(Scenario(), queued, InState(KernelState.RUNNABLE, 0.04))).routes

    assert dict(orders.time_shares) == pytest.approx(
        {"waiting for a worker": 0.6, "waiting for a CPU": 0.4}
    )


def test_the_time_of_a_route_is_divided_among_servers_cpu_and_queues() -> None:
    scenario = serve(
        Scenario(),
        Queued("GET /", InState(KernelState.RUNNING, 0.01)),
        InState(KernelState.RUNNING, 0.03),
        Calling(Hop("postgres", 9), InState(KernelState.DISK, 0.06)),
    )

    [orders] = traffic_of(scenario).routes

    assert dict(orders.time_shares) == pytest.approx({"postgres": 0.6, CPU: 0.3, FOR_WORKER: 0.1})


def test_a_route_stays_a_long_poll_if_one_interval_disagrees() -> None:
    scenario = Scenario()
    for second, verdict in enumerate((True, True, False), 1):
        polls = route("GET /poll", 30.0, 5, is_long_poll=verdict)
        scenario.event(ServedRequests(second, 1.0, 1.0, (polls,)))

    assert traffic_of(scenario).total.count == 0


@pytest.mark.parametrize(("factor", "ordinary"), [(0.9, 5), (1.1, 0)])
def test_only_requests_that_the_collector_examines_count_as_long_polls(
    factor: float, ordinary: int
) -> None:
    polls = route("GET /poll", 30.0, 5, is_long_poll=True)
    brief = route("GET /poll", factor * MIN_LONG_POLL_SECONDS, 5)
    scenario = Scenario().event(ServedRequests(1, 1.0, 1.0, (polls,)))
    scenario.event(ServedRequests(2, 1.0, 1.0, (brief,)))

    assert traffic_of(scenario).total.count == ordinary


@pytest.mark.live
def test_a_fast_route_does_not_change_the_calls_per_request_of_another() -> None:
    query = Calling(Hop("10.0.0.5:5432", 0, "SELECT ?"), seconds=0.001)
    scenario = serve(Scenario(), *[query] * 150, fast=1000)
    scenario.event(observed("GET /", [query, InState(KernelState.RUNNING, 0.001)], began=29.5))

    traffic = traffic_of(scenario)

    calls = {
        route.name: sum(row.calls or 0 for row in route.table.rows) for route in traffic.routes
    }
    assert calls == pytest.approx({SLOW_ROUTE: 150, "GET /": 1})


def test_a_request_that_was_observed_while_it_was_unanswered_is_explained_once() -> None:
    scenario = Scenario()
    for second in (1.0, 2.0, 3.0):
        sleeping = [InState(KernelState.SLEEP, second)]
        scenario.event(observed("GET /", sleeping, began=0.0, is_unanswered=second < 3))
        scenario.event(ServedRequests(second, 1.0, 1.0))

    assert [request.seconds for request in traffic_of(scenario).requests] == [3.0]


def test_requests_from_before_a_template_was_learned_count_for_it() -> None:
    first, partial, template = (
        "GET /users/ann/lists/old",
        "GET /users/{id}/lists/old",
        "GET /users/{id}/lists/{id}",
    )
    scenario = Scenario().event(observed(first, [InState(KernelState.RUNNING, 0.01)], began=0.5))
    scenario.event(ServedRequests(1.0, 1.0, 1.0, (route(first, 0.01, 1),)))
    for second, (old, new) in enumerate([(first, partial), (partial, template)], 2):
        routes = (route(new, 0.01, 1),)
        scenario.event(ServedRequests(second, 1.0, 1.0, routes, renamed_routes=((old, new),)))

    [merged] = traffic_of(scenario).routes

    assert (merged.name, merged.count, merged.table.observed_requests) == (template, 3, 1)


def test_a_flood_of_renamed_routes_is_resolved() -> None:
    intervals = [
        ServedRequests(n, 1.0, 1.0, renamed_routes=((f"GET /{n}", f"GET /{n + 1}"),))
        for n in range(50_000)
    ]

    assert set(renamed_routes(intervals).values()) == {"GET /50000"}


QUERY = Calling(Hop("10.0.0.5:5432", 0, "SELECT ?"), seconds=0.02)


def queries_per_request(scenario: Scenario) -> float | None:
    [orders] = traffic_of(scenario).routes
    [row] = (row for row in orders.table.rows if row.hops and row.hops[-1].request == "SELECT ?")
    return row.calls


def test_a_request_from_before_the_next_server_was_traced_does_not_lower_its_calls() -> None:
    scenario = serve(Scenario(), Calling(Hop("gunicorn", 41, SLOW_ROUTE), QUERY, QUERY, QUERY))
    untraced = Calling(Hop("127.0.0.1:8000", 0, SLOW_ROUTE), seconds=0.06)
    scenario.event(observed(SLOW_ROUTE, [untraced], began=29.5))

    assert queries_per_request(scenario) == pytest.approx(3)


def test_an_unanswered_request_does_not_lower_the_calls_per_request() -> None:
    scenario = serve(Scenario(), QUERY, QUERY, QUERY)
    parts = [QUERY, InState(KernelState.RUNNING, 0.04)]
    scenario.event(observed(SLOW_ROUTE, parts, began=29.95, is_unanswered=True))

    assert queries_per_request(scenario) == pytest.approx(3)


def test_the_traffic_of_a_whole_run_is_shared_until_the_run_goes_on() -> None:
    scenario = Scenario()
    served = ServedRequests(scenario.state.newest + 1, 1.0, 1.0, (route("GET /", 0.01, 5),))
    scenario.state.apply(served)

    first = served_traffic(scenario.state)
    assert traffic_in(scenario.state, WHOLE_RUN) is first

    scenario.state.apply(replace(served, time=served.time + 1))
    assert served_traffic(scenario.state).total.count == 10
