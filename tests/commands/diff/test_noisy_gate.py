"""A ``--fail-on`` condition does not pass because the runs were noisy."""

from __future__ import annotations

import random

import pytest

from kvtop.cli.gate_status import GateStatus, hidden_change
from kvtop.commands.diff.text import verdict_text
from kvtop.model.profile.statistics import Estimate, Observation, estimate
from tests.commands.diff.runs import Service, compared

CONDITIONS = (
    "p50>5%",
    "p50>0.5ms",
    "ops/s<-5%",
    "cpu/op>5%",
    "self:parse>5%",
    "self:parse>1pp",
    "self:parse>0.1ms",
)


def runs(*factors: float) -> list[Service]:
    return [
        Service(100 / factor, 0.010 * factor, {"parse": 0.002 * factor, "render": 0.002})
        for factor in factors
    ]


@pytest.mark.parametrize("condition", CONDITIONS)
def test_a_small_change_between_noisy_runs_is_inconclusive(condition: str) -> None:
    comparison = compared(runs(0.7, 1.0, 1.3), runs(0.72, 1.02, 1.32), condition)

    assert comparison.status is GateStatus.INCONCLUSIVE


@pytest.mark.parametrize("condition", CONDITIONS)
def test_the_same_change_between_steady_runs_passes(condition: str) -> None:
    comparison = compared(runs(0.99, 1.0, 1.01), runs(1.01, 1.02, 1.03), condition)

    assert comparison.status is GateStatus.PASS


def test_the_verdict_says_what_noise_could_hide_and_how_much_to_record() -> None:
    uneven = Service(noise=(0.8, 1.2) * 5)

    [verdict] = compared(uneven, uneven, "p50>5%").verdicts

    assert verdict_text(verdict) == (
        "+0.0%, but noise could hide up to +17.8%; record about 127 s per side instead of 10 s"
    )


def test_a_clear_gain_passes_however_noisy_it_is() -> None:
    assert compared(runs(1.4, 2.0, 2.6), runs(0.7, 1.0, 1.3), "p50>5%").status is GateStatus.PASS


def test_failures_that_have_ended_pass() -> None:
    before = Service(failed=[0.0] * 9 + [0.01])

    assert compared(before, Service(), "failed/req>10%").status is GateStatus.PASS


def share_that_passes(change: float, deviation: float, count: int, limit: float) -> float:
    rng = random.Random(1)

    def side(mean: float) -> Estimate:
        values = (mean * rng.lognormvariate(0, deviation) for _ in range(count))
        return estimate([Observation(value, 1) for value in values], independent=True)

    pairs = [(side(1), side(1 + change)) for _ in range(100)]
    return sum(
        new.value / old.value - 1 <= limit and not hidden_change(old, new, limit)
        for old, new in pairs
    ) / len(pairs)


@pytest.mark.parametrize(("deviation", "count"), [(0.04, 3), (0.10, 10)])
def test_an_unchanged_program_passes_with_the_runs_that_the_manual_asks_for(
    deviation: float, count: int
) -> None:
    assert share_that_passes(0.0, deviation, count, limit=0.15) >= 0.99


def test_a_change_of_twice_the_limit_seldom_passes_on_a_noisy_machine() -> None:
    assert share_that_passes(0.1, 0.3, 3, limit=0.05) <= 0.08
