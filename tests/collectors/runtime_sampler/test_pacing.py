"""Sampling starts fast, slows down with age, and stays within its CPU budget."""

from __future__ import annotations

import pytest

from kvtop.collectors.runtime_sampler.pacing import CpuRoundsBudget, SamplingBudget, interval_at

STEADY_INTERVAL = 0.01
SHARE, BURST_SECONDS = 0.04, 0.5


def test_a_young_run_is_sampled_faster() -> None:
    intervals = [interval_at(age, STEADY_INTERVAL) for age in (0.5, 3.0, 60.0)]

    assert intervals[0] < intervals[1] < intervals[2] == STEADY_INTERVAL


@pytest.mark.parametrize("cost", [0.001, 0.03, 0.5])
def test_expensive_rounds_use_the_budget_and_no_more(cost: float) -> None:
    budget = SamplingBudget(SHARE, BURST_SECONDS, now=0.0)
    now = cpu_seconds = 0.0

    while now < 3600:
        budget.charge(cost, now)
        cpu_seconds += cost
        now += max(STEADY_INTERVAL, cost, budget.min_interval)

    assert cpu_seconds / now == pytest.approx(SHARE, rel=0.05)


def test_a_lower_share_does_not_wait_for_the_rest_of_the_burst() -> None:
    budget = SamplingBudget(SHARE, BURST_SECONDS, now=0.0)

    budget.limit(SHARE / 10)
    budget.charge(BURST_SECONDS / 5, now=0.0)
    interval = budget.min_interval
    budget.refill()

    assert interval > budget.min_interval


def test_a_refill_allows_another_burst() -> None:
    budget = SamplingBudget(SHARE, BURST_SECONDS, now=0.0)
    budget.charge(2 * BURST_SECONDS, now=0.0)
    exhausted_interval = budget.min_interval

    budget.refill()

    assert budget.min_interval < exhausted_interval


def test_the_budget_holds_soon_after_rare_rounds_have_become_expensive() -> None:
    budget = SamplingBudget(SHARE, burst_seconds=0.0, now=0.0)
    now, cost = 0.0, 0.1

    for _ in range(8):
        budget.charge(cost, now)
        now += budget.min_interval

    assert cost / budget.min_interval == pytest.approx(SHARE, rel=0.05)


def shares_of_cpu_rounds(idle_cores: float) -> tuple[float, float]:
    """Return how much of a core they use in a minute, and how much of it is borrowed."""
    now, cost, rounds = 0.0, 0.001, 0
    budget = CpuRoundsBudget(SamplingBudget(SHARE, 0.0, now), lambda: idle_cores * now, now)
    while now < 60:
        budget.charge(cost, now)
        now, rounds = now + budget.min_interval, rounds + 1
    return rounds * cost / now, budget.take_borrowed_seconds() / now


def test_cpu_rounds_get_more_time_while_a_cpu_is_idle() -> None:
    assert shares_of_cpu_rounds(idle_cores=0.5) == pytest.approx((3 * SHARE, 0), abs=0.002)


def test_cpu_rounds_add_no_load_to_a_saturated_machine() -> None:
    used, borrowed = shares_of_cpu_rounds(idle_cores=0.0)

    assert used == pytest.approx(borrowed)
    assert used < SHARE
