"""The order of findings, and how it stays steady between refreshes."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from kvtop.analysis.app_frames import AppFunction
from kvtop.diagnosis.context import Context, Wait
from kvtop.diagnosis.detection import Detection, SlowClients
from kvtop.diagnosis.diagnoser import Diagnoser
from kvtop.diagnosis.hysteresis import stabilize
from kvtop.diagnosis.model import Kind, View
from kvtop.diagnosis.ranking import rank
from kvtop.diagnosis.rules.base import (
    Rule,
)
from kvtop.diagnosis.rules.cpu import (
    CpuHotspot,
)
from kvtop.diagnosis.rules.host import HostCpuSaturated
from kvtop.diagnosis.rules.locks import (
    LockContention,
    PoolExhausted,
)
from kvtop.model.events import ThreadState
from kvtop.model.profile.scope import Scope
from tests.diagnosis.scenario import (
    IN_EPOLL,
    RUNNING,
    SLOW_CLIENTS,
    Scenario,
)
from tests.diagnosis.stacks import (
    EVENT_LOOP,
    app,
)

CPU, LOCK, DISK, GC, SLEEP = Kind.CPU, Kind.LOCK, Kind.DISK, Kind.GC, Kind.SLEEP
SELL = AppFunction(app("sell", 0), "/srv/shop.py", 4)


def detection(kind: Kind, cost: float, **fields: Any) -> Detection:
    return replace(Detection(LockContention(), kind, View.WALL_CLOCK, cost), **fields)


def order(shown: dict[Kind, float], current: dict[Kind, float]) -> list[Kind]:
    before, now = ([detection(*item) for item in costs.items()] for costs in (shown, current))
    return [item.kind for item in stabilize(before, now)]


def test_a_more_specific_finding_replaces_the_cpu_finding_of_its_function() -> None:
    ranked = rank([detection(CPU, 0.9, function=SELL), detection(GC, 0.5, function=SELL)])
    assert [item.kind for item in ranked] == [GC]


def test_the_same_problem_twice_is_one_finding() -> None:
    [merged] = rank([detection(CPU, 0.5), detection(CPU, 0.9)])
    assert merged.cost == 0.9


@pytest.mark.parametrize(
    ("cpu", "first", "second"),
    [(0.4, CpuHotspot, HostCpuSaturated), (0.1, HostCpuSaturated, CpuHotspot)],
)
def test_host_saturation_and_the_hot_function_are_one_finding(
    cpu: float, first: type[Rule], second: type[Rule]
) -> None:
    scenario = Scenario(busy_cores=2.0).process(RUNNING, cpu=cpu, runnable=1 - cpu)
    [finding] = scenario.cpu_samples(900, app("build_csv", 11)).diagnose().findings
    reported, companion = (item.id for item in (first, second))
    assert finding.rule_id == reported
    assert finding.function is not None and finding.function.line == 11
    assert scenario.matches(second) and companion not in scenario.rule_ids
    assert "build_csv" in finding.text and "saturated" in finding.text


def test_a_starved_program_is_not_blocked_where_it_happens_to_stand() -> None:
    scenario = Scenario(busy_cores=2.0).process(RUNNING, cpu=0.04, runnable=0.96, **SLOW_CLIENTS)
    assert (
        scenario.wall_samples(900, *EVENT_LOOP, app("valid_token", 4)).first.kind is Kind.CPU_WAIT
    )


@pytest.mark.parametrize(("cost", "expected"), [(0.51, True), (0.49, False)])
def test_a_finding_moves_up_only_if_it_costs_a_quarter_more(cost: float, expected: bool) -> None:
    assert order({CPU: 0.5, LOCK: 0.3}, {LOCK: cost, CPU: 0.4}) == (
        [LOCK, CPU] if expected else [CPU, LOCK]
    )


def test_a_new_finding_passes_only_those_that_it_clearly_exceeds() -> None:
    assert order({CPU: 0.5, LOCK: 0.45}, {LOCK: 0.8, CPU: 0.45, DISK: 0.9}) == [LOCK, DISK, CPU]


def test_a_new_finding_can_pass_all_others() -> None:
    shown = {CPU: 0.5, LOCK: 0.45, DISK: 0.2, GC: 0.1}
    assert order(shown, shown | {SLEEP: 0.7})[0] is SLEEP


SHOWN = detection(
    LOCK,
    0.5,
    function=SELL,
    context=Context(Wait(ThreadState.LOCK), SELL),
    slow_clients=SlowClients(0.412),
)


def with_context(**fields: Any) -> dict[str, Any]:
    assert SHOWN.context is not None
    return {"context": replace(SHOWN.context, **fields)}


@pytest.mark.parametrize(
    ("change", "is_kept"),
    [
        pytest.param({"slow_clients": SlowClients(0.45)}, True, id="a slightly different number"),
        pytest.param({"slow_clients": SlowClients(0.47)}, False, id="a clearly different number"),
        pytest.param({"function": SELL._replace(line=5)}, True, id="a neighboring line"),
        pytest.param(with_context(wait=Wait(ThreadState.SLEEP)), False, id="another state"),
        pytest.param({"evidence": PoolExhausted()}, False, id="another rule"),
    ],
)
def test_what_is_shown_is_kept_until_the_evidence_really_changes(
    change: dict[str, Any], is_kept: bool
) -> None:
    current = replace(SHOWN, cost=0.6, **change)
    [result] = stabilize([SHOWN], [current])
    assert (result, result.cost) == (SHOWN if is_kept else current, 0.6)


@pytest.mark.parametrize(("cpu", "expected"), [(0.16, True), (0.14, False)])
def test_a_problem_stays_until_the_load_falls_to_half_of_its_threshold(
    cpu: float, expected: bool
) -> None:
    scope, scenario = Scope(9.5), Scenario().process(IN_EPOLL, cpu=0.9).cpu_samples(90, app("scan"))
    diagnoser = Diagnoser(scenario.state)
    assert diagnoser.diagnosis(scope).findings

    scenario.extend(20, IN_EPOLL, cpu=cpu).cpu_samples(900, app("scan"))
    assert bool(diagnoser.diagnosis(scope).findings) is expected
    assert not scenario.diagnose(scope).findings


def test_the_latency_stays_in_a_finding_while_a_few_slow_requests_remain() -> None:
    overloaded: dict[str, Any] = {"cpu": 0.1, "runnable": 0.9, "polls": 5, "polls_with_backlog": 5}
    scope, scenario = Scope(22.0), Scenario(12).process(RUNNING, slow_latency=0.5, **overloaded)
    diagnoser = Diagnoser(scenario.cpu_samples(900, app("scan", 3)).state)
    assert "500 ms" in diagnoser.diagnosis(scope).findings[0].detail

    scenario.extend(18, RUNNING, **overloaded)
    assert "500 ms" in diagnoser.diagnosis(scope).findings[0].detail
    assert "500 ms" not in scenario.diagnose(scope).findings[0].detail
