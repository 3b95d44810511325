"""When a program counts as stuck. The corpus's group `hangs` has what is said about each kind."""

from __future__ import annotations

import pytest

from corpus.case import RECORDINGS
from kvtop.diagnosis.diagnoser import Diagnoser
from kvtop.diagnosis.model import Kind
from kvtop.model.events import KernelState, OnSocket
from kvtop.model.profile.scope import Scope
from kvtop.report.source import open_input
from tests.diagnosis.scenario import Scenario
from tests.diagnosis.stacks import app

IN_CALL = {KernelState.PEER: 50}


def calling(scenario: Scenario) -> Scenario:
    stack = app("<module>"), app("fetch", 3)
    return scenario.waits(1.0, KernelState.PEER, *stack, on=OnSocket("10.0.0.5:80"))


@pytest.mark.parametrize(("window", "is_stuck"), [(5.5, True), (4.5, False)])
def test_a_hang_needs_five_seconds(window: float, is_stuck: bool) -> None:
    recorded = open_input(str(RECORDINGS / "silent-peer.kvtop")).recorded
    assert recorded is not None
    findings = Diagnoser(recorded.state, is_final=True).diagnosis(Scope(window)).findings
    assert any(finding.kind is Kind.HANG for finding in findings) is is_stuck


def test_a_thread_that_makes_one_slow_call_after_another_is_not_stuck() -> None:
    assert "stuck" not in calling(Scenario().process(IN_CALL, cpu=0.001)).rule_ids


def test_a_hang_that_began_during_the_window_is_found() -> None:
    scenario = Scenario(seconds=8).process(IN_CALL, cpu=0.2).extend(20, IN_CALL)
    assert calling(scenario).rule_ids == ["stuck"]
