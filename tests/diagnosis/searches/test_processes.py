"""Processes that are stopped or have crashed."""

from __future__ import annotations

from kvtop.diagnosis.model import Kind, Severity
from kvtop.model.events import Marker, MarkerKind, ProcessUsage, Role, Target, TargetsChanged
from kvtop.model.profile.scope import Scope, WindowStart
from tests.diagnosis.scenario import PID, SECONDS, SLEEPING, Scenario
from tests.diagnosis.stacks import EVENT_LOOP, app


def test_a_stopped_program_is_neither_accused_nor_called_healthy() -> None:
    scenario = Scenario().process(SLEEPING, polls=5, polls_with_backlog=5)
    scenario.wall_samples(900, *EVENT_LOOP, app("handle", 8), app("charge_card", 4))
    scenario.event(ProcessUsage(float(SECONDS), "shop", PID, 0.0, 10 << 20, 1, "stopped"))

    diagnosis = scenario.diagnose()

    [finding] = diagnosis.findings
    assert finding.headline == "shop is stopped"
    assert finding.recommendation.endswith(f"kill -CONT {PID}")
    assert finding.severity is Severity.CRITICAL
    assert diagnosis.summary is None


def test_one_stopped_process_of_several_is_only_a_warning() -> None:
    scenario = Scenario().process(SLEEPING).process(SLEEPING, pid=PID + 1, label="worker")
    targets = Target("shop", PID, Role.OTHER), Target("worker", PID + 1, Role.OTHER)
    scenario.event(TargetsChanged(0.0, targets))
    scenario.event(ProcessUsage(float(SECONDS), "worker", PID + 1, 0.0, 10 << 20, 1, "stopped"))

    assert scenario.first.headline == "worker is stopped"
    assert scenario.first.recommendation.endswith(f"kill -CONT {PID + 1}")
    assert scenario.first.severity is Severity.WARNING


def test_a_crash_stays_in_the_diagnosis_after_the_change_that_it_caused() -> None:
    scenario = Scenario().process(SLEEPING)
    scenario.event(Marker(20.0, MarkerKind.EXIT, "worker crashed", "worker", "SIGSEGV"))

    findings = scenario.diagnose(Scope(since=WindowStart(22.0, "CPU use fell"))).findings

    assert [finding.kind for finding in findings] == [Kind.CRASH]
