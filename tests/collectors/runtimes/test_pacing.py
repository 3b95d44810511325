"""Sampling starts fast, slows down with age, and stays within its CPU budget."""

from __future__ import annotations

import pytest

from kvtop.collectors.runtimes.pacing import CpuBudget, FullRounds, interval_at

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


def test_a_lower_share_does_not_wait_for_the_rest_of_the_burst() -> None:
    budget = CpuBudget(SHARE, BURST_SECONDS, now=0.0)

    budget.limit(SHARE / 10)
    budget.charge(BURST_SECONDS / 5, now=0.0)
    interval = budget.min_interval
    budget.refill()

    assert interval > budget.min_interval


def test_a_refill_allows_another_burst() -> None:
    budget = CpuBudget(SHARE, BURST_SECONDS, now=0.0)
    budget.charge(2 * BURST_SECONDS, now=0.0)
    exhausted_interval = budget.min_interval

    budget.refill()

    assert budget.min_interval < exhausted_interval


@pytest.mark.parametrize(
    ("busy_cores", "quiet_cores", "quiet_part"), [(1.0, 0.0, 0.25), (0.4, 0.6, 0.6), (0, 0, 1.0)]
)
def test_quiet_threads_get_their_part_of_the_budget(
    busy_cores: float, quiet_cores: float, quiet_part: float
) -> None:
    busy_cost, quiet_cost = 0.0001, 0.01
    rounds, quiet_seconds, count = FullRounds(), 0.0, 100_000

    for _ in range(count):
        cost = quiet_cost if rounds.is_due else 0.0
        if cost:
            rounds.start(cost, busy_cores, quiet_cores)
        rounds.charge(busy_cost + cost)
        quiet_seconds += cost

    assert quiet_seconds / (quiet_seconds + count * busy_cost) == pytest.approx(quiet_part, 0.02)


def test_the_budget_holds_soon_after_rare_rounds_have_become_expensive() -> None:
    budget = CpuBudget(SHARE, burst_seconds=0.0, now=0.0)
    now, cost = 0.0, 0.1

    for _ in range(8):
        budget.charge(cost, now)
        now += budget.min_interval

    assert cost / budget.min_interval == pytest.approx(SHARE, rel=0.05)
