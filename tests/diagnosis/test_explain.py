"""The output of --explain, and the tables that it lists."""

from __future__ import annotations

import pytest

from kvtop.diagnosis.catalog import TABLES
from kvtop.diagnosis.explain import explain
from kvtop.diagnosis.label_rules import UNLABELED
from kvtop.model.events import KernelState, ThreadState
from tests.diagnosis.scenario import Scenario, blocked, with_share


def explanation(scenario: Scenario) -> list[str]:
    return explain(scenario.diagnose())


def test_a_near_miss_shows_the_measured_value_and_the_limit() -> None:
    lines = explanation(with_share(0.28, "gc_collect_main libpython3.13"))
    assert "  no   share_of_collector at least 0.3: measured 0.28" in lines


def test_the_rows_that_apply_come_first() -> None:
    titles = [line for line in explanation(blocked(KernelState.SYNC)) if line[0] != " "]
    assert titles[:2] == ["job-is-busy: APPLIES", "fsync [sell]: APPLIES"]


def test_a_healthy_program_shows_why_nobody_is_taken_to_wait() -> None:
    lines = explanation(with_share(0.9, "_int_malloc libc.so.6", cpu=0.1))
    assert "  no   busy_share_of_job at least 0.3: measured 0.1" in lines
    assert [line for line in lines if "APPLIES" in line] == ["memory-copying [main]: APPLIES"]


def test_without_enough_data_the_reason_is_given() -> None:
    assert explanation(Scenario(0)) == ["No row was tried: Collecting samples (3 s left)"]


def test_every_limit_of_a_row_has_a_reason() -> None:
    conditions = (condition for rows in TABLES.values() for row in rows for condition in row.when)
    numeric = (
        condition for condition in conditions if condition.comparison in ("at least", "at most")
    )
    assert [condition.text for condition in numeric if not condition.reason] == []


ONLY_STATED = (
    ThreadState.RUNNABLE,
    ThreadState.KERNEL,
    ThreadState.INPUT,
    ThreadState.TIMER,
    ThreadState.WAITING,
)


@pytest.mark.parametrize("state", [state for state in ThreadState if state.is_active])
def test_a_cause_in_any_state_has_an_id_without_a_sign(state: ThreadState) -> None:
    assert (state in UNLABELED) is (state not in ONLY_STATED)
