"""Many runs are compared by their ranks."""

from __future__ import annotations

import pytest

from kvtop.cli.gate_status import GateStatus
from kvtop.commands.diff.headline import headline
from kvtop.commands.diff.metrics import Judgment
from kvtop.commands.diff.ranks import can_rank, difference_of_medians
from tests.commands.diff.runs import Service, compared, judgments


def runs(factor: float, outliers: int) -> list[Service]:
    """Return ten runs within 1% of each other, of which some are then made 50% slower."""
    latencies = [0.1 * factor * (1 + index / 1000) for index in range(10)]
    return [
        Service(latency=latency * (1.5 if index < outliers else 1))
        for index, latency in enumerate(latencies)
    ]


@pytest.mark.parametrize(("u", "orders"), [(0, 1), (1, 2), (4, 12), (7, 45)])
def test_the_p_value_is_exact(u: int, orders: int) -> None:
    """Of the 12,870 orders of 8 and 8 runs, so many have at most ``u`` inversions."""
    after = [8.5 - u, *range(10, 17)]

    assert difference_of_medians(range(1, 9), after).p == pytest.approx(2 * orders / 12_870)


@pytest.mark.parametrize(("count", "alpha"), [(7, 0.01), (8, 0.0001)])
def test_too_few_runs_are_not_ranked(count: int, alpha: float) -> None:
    assert not can_rank(count, count, alpha)


def test_an_outlier_on_each_side_hides_no_change() -> None:
    comparison = compared(runs(1, outliers=1), runs(1.05, outliers=1), "p50>2%")

    assert comparison.status is GateStatus.FAIL
    assert headline(comparison).startswith("Worse: p50 106 ms instead of 101 ms")


def test_an_outlier_does_not_take_a_small_change_past_the_limit() -> None:
    comparison = compared(runs(1, outliers=0), runs(1.012, outliers=1), "p50>5%")

    assert comparison.status is GateStatus.INCONCLUSIVE


def test_a_regression_in_a_minority_of_the_runs_does_not_pass() -> None:
    comparison = compared(runs(1, outliers=0), runs(1, outliers=4), "p50>5%")

    assert comparison.status is not GateStatus.PASS


def test_a_run_that_fails_is_no_outlier() -> None:
    after = [*runs(1, outliers=0), Service(latency=0.1, failed=[1.0] * 10)]

    assert judgments(compared(runs(1, outliers=0), after))["failed/req"] is Judgment.UNCLEAR
