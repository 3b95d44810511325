"""Tests that an unknown cause in a slow cluster does not hide what kvtop has measured."""

from __future__ import annotations

from kvtop.model.events import KernelState, NodeState, NodeStatus, Role
from tests.diagnosis.scenario import PID, SERVER, Scenario, async_server
from tests.diagnosis.served import serve
from tests.diagnosis.stacks import AIOHTTP, app, asyncio_call
from tests.factories.observed import InState


def slow_store(scenario: Scenario) -> Scenario:
    """Make a server the member of a cluster, with requests that are parked for 300 ms."""
    serve(scenario, InState(KernelState.EVENTS, 0.3), slow_per_second=20)
    for second in range(1, scenario.seconds + 1):
        scenario.event(NodeStatus(second, "shop", PID, NodeState.UP, Role.MEMBER))
    return scenario


def test_a_function_in_which_requests_wait_is_the_headline() -> None:
    applier = AIOHTTP, app("apply_entry", 8), asyncio_call("sleep")

    headline = slow_store(async_server().tasks(14, *applier)).first.headline

    assert "apply_entry" in headline and "unknown" not in headline


def test_the_cause_is_unknown_if_no_function_was_seen() -> None:
    finding = slow_store(async_server()).first

    assert finding.headline.endswith("the cause is unknown")


def test_an_unknown_cause_keeps_the_rows_of_the_requests() -> None:
    assert slow_store(async_server()).first.outline


def computing_store(slow_per_second: int, fast: int) -> Scenario:
    """Return a leader whose CPU time goes to its watchers, while some requests take 130 ms."""
    scenario = Scenario().process({KernelState.EVENTS: 20}, cpu=0.39, **SERVER)
    scenario.cpu_samples(900, "main shop", "send_events shop")
    parts = InState(KernelState.RUNNABLE, 0.13)
    serve(scenario, parts, fast=fast, slow_per_second=slow_per_second)
    for second in range(1, scenario.seconds + 1):
        scenario.event(NodeStatus(second, "shop", PID, NodeState.UP, Role.LEADER))
        scenario.event(
            NodeStatus(second, "far", None, NodeState.UP, Role.FOLLOWER, cpu_seconds=0.3 * second)
        )
    return scenario


def test_a_slow_p99_is_not_healthy_and_the_cpu_time_is_shown() -> None:
    summary = computing_store(slow_per_second=1, fast=80).summary

    assert "Healthy" not in summary.headline and summary.rule_id != "cluster-healthy"
    assert "p99 is 130 ms. send_events uses" in summary.headline
