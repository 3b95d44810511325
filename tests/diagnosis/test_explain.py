"""The output of --explain, and the tables of rules that it lists."""

from __future__ import annotations

import re

import pytest

from kvtop.diagnosis.explain import explain
from kvtop.diagnosis.rules import (
    ALL_RULES,
    BOTTLENECK_RULES,
    MACHINE_RULES,
    SERVICE_RULES,
    SUMMARIES,
)
from kvtop.diagnosis.rules.base import (
    FallbackRule,
    Rule,
)
from kvtop.model.events import (
    KernelState,
    ThreadState,
)
from tests.diagnosis.scenario import (
    Scenario,
    blocked,
    with_share,
)


def explanation(scenario: Scenario) -> list[str]:
    return explain(scenario.diagnose(exhaustive=True))


def subclasses(base: type[Rule]) -> set[type[Rule]]:
    return {rule for child in base.__subclasses__() for rule in {child} | subclasses(child)}


def test_a_near_miss_shows_the_measured_value_and_the_threshold() -> None:
    lines = explanation(with_share(0.28, "gc_collect_main libpython3.13"))
    after_title = lines[lines.index("garbage-collection [main]: no match") + 1]
    assert after_title == "  no   MIN_CPU_SHARE: measured 28%, needs >= 30%"


def test_a_rule_that_lost_names_the_winner() -> None:
    lines = explanation(blocked(KernelState.SYNC))
    assert "fsync [sell]: REPORTED" in lines
    assert "disk-wait [sell]: matched, but not reported: superseded by fsync" in lines


def test_a_healthy_programs_rules_are_evaluated_but_not_reported() -> None:
    lines = explanation(with_share(0.9, "_int_malloc libc.so.6", cpu=0.1))
    assert lines[0] == "impact: nobody waits for this program"
    reason = "nobody waits for this program"
    assert f"memory-copying [main]: matched, but not reported: {reason}" in lines
    assert not any("REPORTED" in line for line in lines)


def test_every_rule_about_a_program_is_listed() -> None:
    listed = {re.split(r"[ :]", line)[0] for line in explanation(blocked(KernelState.SYNC))}
    others = (*SUMMARIES, *SERVICE_RULES, *MACHINE_RULES)
    assert listed >= {rule.id for rule in ALL_RULES if rule not in others}


def test_without_enough_data_the_reason_is_given() -> None:
    assert explanation(Scenario(0)) == ["No rule was evaluated: Collecting samples (3 s left)"]


def test_every_rule_class_is_registered_under_its_own_id() -> None:
    assert {rule for rule in subclasses(Rule) if "id" in vars(rule)} == set(ALL_RULES)
    assert len({rule.id for rule in ALL_RULES}) == len(ALL_RULES)


ONLY_IN_STEPS = ThreadState.KERNEL, ThreadState.INPUT


@pytest.mark.parametrize(
    "state",
    sorted(
        {state for state in ThreadState if state.is_active} - {ThreadState.RUNNABLE, *ONLY_IN_STEPS}
    ),
)
def test_every_thread_state_ends_with_a_rule_that_always_matches(state: ThreadState) -> None:
    assert issubclass(BOTTLENECK_RULES[state][-1], FallbackRule)
