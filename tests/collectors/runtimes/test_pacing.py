"""Sampling starts fast, slows down with age, and stays within its CPU budget."""

from __future__ import annotations

import pytest

from kvtop.collectors.runtimes.pacing import CpuBudget, interval_at

STEADY_INTERVAL = 0.01
SHARE, BURST_SECONDS = 0.04, 0.5


def test_a_young_run_is_sampled_faster() -> None:
    intervals = [interval_at(age, STEADY_INTERVAL) for age in (0.5, 3.0, 60.0)]

    assert intervals[0] < intervals[1] < intervals[2] == STEADY_INTERVAL


@pytest.mark.parametrize("cost", [0.001, 0.03, 0.5])
def test_expensive_rounds_use_the_budget_and_no_more(cost: float) -> None:
    budget = CpuBudget(SHARE, BURST_SECONDS, now=0.0)
    now = cpu_seconds = 0.0

    while now < 3600:
        budget.charge(cost, now)
        cpu_seconds += cost
        now += max(STEADY_INTERVAL, cost, budget.min_interval)

    assert cpu_seconds / now == pytest.approx(SHARE, rel=0.05)


def test_a_refill_allows_another_burst() -> None:
    budget = CpuBudget(SHARE, BURST_SECONDS, now=0.0)
    budget.charge(2 * BURST_SECONDS, now=0.0)
    exhausted_interval = budget.min_interval

    budget.refill()

    assert budget.min_interval < exhausted_interval
