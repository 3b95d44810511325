"""Routes whose requests fail."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from kvtop.model.events import KernelState, ServedRequests
from tests.diagnosis.scenario import Scenario
from tests.diagnosis.served import SLOW_ROUTE, light_server, route, serve
from tests.factories.observed import InState, observed

QUICK = InState(KernelState.RUNNING, 0.002)


@pytest.mark.parametrize(("errors", "expected"), [(5, ["failing-endpoint"]), (4, [])])
def test_a_fast_route_is_a_problem_if_5_percent_of_its_responses_are_errors(
    errors: int, expected: list[str]
) -> None:
    scenario = serve(light_server(), QUICK, fast=99, slow_per_second=90, errors_per_second=errors)
    assert scenario.rule_ids == expected


@pytest.mark.parametrize(("errors", "expected"), [(5, ["failing-endpoint"]), (4, [])])
def test_a_few_errors_are_no_problem(errors: int, expected: list[str]) -> None:
    seconds = range(10, 10 + errors)
    scenario = serve(light_server(), QUICK, fast=99, slow_in=seconds, errors_per_second=1)
    assert scenario.rule_ids == expected


@pytest.mark.parametrize(("lower_bounds", "takes"), [(0, "takes "), (1, "takes at least ")])
def test_a_warning_marks_a_latency_that_is_a_lower_bound(lower_bounds: int, takes: str) -> None:
    scenario, stats = light_server(), route(SLOW_ROUTE, 0.3, 1, lower_bounds=lower_bounds)
    for second in range(1, scenario.seconds + 1):
        parts = [InState(KernelState.SLEEP, 0.3)]
        scenario.event(observed(SLOW_ROUTE, parts, second - 1.0, time=second))
        scenario.event(ServedRequests(second, 1.0, 1.0, (stats,)))

    assert scenario.headline.removeprefix(f"{SLOW_ROUTE} {takes}")[0].isdigit()


def test_a_route_that_drops_its_requests_fails() -> None:
    scenario = light_server()
    for second in range(1, scenario.seconds + 1):
        dropped = route("GET /cart", 0.002, 50, abandoned=50)
        scenario.event(ServedRequests(second, 1.0, 1.0, (dropped,)))

    [finding] = scenario.diagnose().findings

    assert finding.headline.startswith("GET /cart fails: 100% of its ")
    assert finding.headline.endswith(" requests get an error or no response")


def failing_with(status: str) -> Scenario:
    scenario = serve(light_server(), QUICK, fast=99, errors_per_second=1)
    scenario.event(observed(SLOW_ROUTE, [QUICK], scenario.seconds - 0.5, status=status))
    return scenario


def test_a_failing_route_has_its_status_code() -> None:
    [finding] = failing_with("503").diagnose().findings
    assert finding.headline.endswith("are errors (503)")


def test_failed_commands_of_a_databases_clients_are_no_problem() -> None:
    assert failing_with("error").rule_ids == []


@pytest.mark.parametrize(
    ("failures", "expected"),
    [({"errors": 3}, ", 3% failed"), ({"abandoned": 2}, ", 2% failed"), ({}, "")],
)
def test_the_summary_has_the_share_of_requests_that_failed(
    failures: dict[str, int], expected: str
) -> None:
    scenario = light_server()
    for second in range(1, scenario.seconds + 1):
        scenario.event(ServedRequests(second, 1.0, 1.0, (route("GET /", 0.002, 100, **failures),)))

    assert scenario.summary.headline == f"Serving 100 req/s: p50 2 ms, p99 2 ms{expected}"


@pytest.mark.parametrize(("lower_bounds", "mark"), [(1, ""), (2, "≥")])
def test_latencies_that_were_timed_only_in_part_are_marked(lower_bounds: int, mark: str) -> None:
    scenario, stats = light_server(), replace(route("GET /", 0.002, 100), lower_bounds=lower_bounds)
    for second in range(1, scenario.seconds + 1):
        scenario.event(ServedRequests(second, 1.0, 1.0, (stats,)))

    assert scenario.summary.headline == f"Serving 100 req/s: p50 {mark}2 ms, p99 {mark}2 ms"
