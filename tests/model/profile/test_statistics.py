"""The statistics, checked against published tables, invariants and simulations."""

from __future__ import annotations

import json
import random
import subprocess
from importlib.resources import files
from itertools import product
from statistics import fmean, stdev

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec import to_builtins

from kvtop.model.profile.statistics import (
    Estimate,
    Observation,
    compare_counts,
    critical_t,
    difference,
    estimate,
    q_values,
    two_sided_p,
    variance_inflation,
)
from tests.environment import needs_tool

pytestmark = pytest.mark.live


@pytest.mark.parametrize(
    ("confidence", "df", "t"),
    [
        (0.95, 1, 12.706),
        (0.95, 10, 2.228),
        (0.99, 4, 4.604),
        (0.99, 30, 2.750),
        (0.999, 2, 31.599),
        (0.95, 1e9, 1.960),
    ],
)
def test_critical_values_match_published_tables(confidence: float, df: float, t: float) -> None:
    assert critical_t(confidence, df) == pytest.approx(t, abs=6e-4)
    assert two_sided_p(critical_t(confidence, df), df) == pytest.approx(1 - confidence, rel=1e-6)


@given(st.lists(st.floats(0, 1), max_size=50))
def test_q_values_keep_the_order_and_are_at_least_p(ps: list[float]) -> None:
    qs = q_values(ps)
    assert all(p <= q <= 1 for p, q in zip(ps, qs, strict=True))
    by_p = sorted(zip(ps, qs, strict=True))
    assert [q for _, q in by_p] == sorted(qs)


def test_q_values_match_the_example_of_benjamini_and_hochberg() -> None:
    # Benjamini and Hochberg 1995, section 4.1: at 0.05 the first four are rejected.
    ps = [0.0001, 0.0004, 0.0019, 0.0095, 0.0201, 0.0278, 0.0298, 0.0344]
    ps += [0.0459, 0.3240, 0.4262, 0.5719, 0.6528, 0.7590, 1.0]
    assert sum(q <= 0.05 for q in q_values(ps)) == 4


observations = st.lists(
    st.tuples(st.floats(0, 1e6), st.floats(0.1, 1e3)).map(lambda pair: Observation(*pair)),
    min_size=4,
    max_size=30,
)


@given(observations, observations)
def test_the_interval_contains_the_estimate_and_agrees_with_p(
    before: list[Observation], after: list[Observation]
) -> None:
    change = difference(estimate(before, False), estimate(after, False), 0.99)
    if change.relative is None or change.low is None or change.high is None:
        return
    slack = 1e-6 * (1 + abs(change.relative))
    assert change.low - slack <= change.relative <= change.high + slack
    assert change.p is not None and 0 <= change.p <= 1
    if change.p > 0.0101:
        assert change.low <= slack and change.high >= -slack


def test_a_ratio_too_small_for_a_float_is_a_change() -> None:
    change = difference(Estimate(2.0, 2.6, 2.0, 4), Estimate(5e-324, 0.0, 3.0, 4), 0.99)
    assert change.relative == -1 and change.p is not None and change.p < 0.01


def test_the_estimate_is_the_ratio_of_sums_with_an_error_from_residuals() -> None:
    result = estimate(
        [Observation(10, 1), Observation(20, 2), Observation(30, 3), Observation(40, 4)], True
    )
    assert (result.value, result.error) == (10, 0)
    # Mean of equal exposures: the ordinary standard error.
    result = estimate([Observation(v, 1) for v in (1, 2, 3, 4)], True)
    assert result.value == 2.5
    assert result.error == pytest.approx((5 / 3 / 4) ** 0.5)


def test_too_few_blocks_give_no_p_value() -> None:
    few = estimate([Observation(1, 1), Observation(2, 1), Observation(1, 1)], False)
    assert few.error is None
    assert difference(few, few, 0.99).p is None


def test_a_single_run_borrows_the_variance_of_the_other_side() -> None:
    several = estimate([Observation(v, 1) for v in (98, 100, 102, 100)], True)
    near = difference(several, estimate([Observation(102, 1)], True), 0.99, independent=True)
    far = difference(several, estimate([Observation(150, 1)], True), 0.99, independent=True)
    assert near.p is not None and near.p > 0.1
    assert far.p is not None and far.p < 0.01


def autoregressive(rng: random.Random, seconds: int, phi: float) -> list[float]:
    value, series = rng.gauss(0, 1), []
    for _ in range(seconds):
        value = phi * value + rng.gauss(0, 1) * (1 - phi * phi) ** 0.5
        series.append(100 + 10 * value)
    return series


def blocks(series: list[float], length: int) -> list[Observation]:
    return [
        Observation(sum(series[start : start + length]), length)
        for start in range(0, len(series) - length + 1, length)
    ]


@pytest.mark.parametrize(("phi", "max_rate"), [(0.0, 0.02), (0.5, 0.03), (0.9, 0.04)])
def test_autocorrelated_series_raise_few_false_alarms(phi: float, max_rate: float) -> None:
    rng = random.Random(6)
    alarms = 0
    for _ in range(400):
        before, after = (estimate(blocks(autoregressive(rng, 60, phi), 3), False) for _ in range(2))
        p = difference(before, after, 0.99).p
        alarms += p is not None and p < 0.01
    assert alarms / 400 <= max_rate


def test_autocorrelation_inflates_the_variance() -> None:
    rng = random.Random(1)
    correlated = autoregressive(rng, 400, 0.8)
    assert variance_inflation([value - fmean(correlated) for value in correlated]) > 5
    assert variance_inflation([rng.gauss(0, 1) for _ in range(400)]) < 1.3
    assert variance_inflation([(-1.0) ** n for n in range(40)]) == 1


def test_overdispersed_counts_need_a_larger_change() -> None:
    steady = [Observation(100, 1)] * 10
    noisy = [Observation(n, 1) for n in (20, 180, 40, 160, 100, 30, 170, 60, 140, 100)]
    noisy_and_higher = [Observation(block.amount * 1.2, 1) for block in noisy]
    steady_and_higher = [Observation(120, 1)] * 10
    p, dispersion = compare_counts(steady, steady_and_higher, False)
    assert dispersion == 1 and p < 0.001
    p, dispersion = compare_counts(noisy, noisy_and_higher, False)
    assert dispersion > 5 and p > 0.1
    # The typical dispersion of the other functions is a floor.
    p, dispersion = compare_counts(steady, steady_and_higher, False, 30.0)
    assert dispersion == 30 and p > 0.1


def burst(rng: random.Random, rate: float) -> list[Observation]:
    """Simulate a bursty function: ten blocks of 100 samples, some with many times more."""
    rates = [rate * rng.choice((0.2, 0.2, 2.6)) for _ in range(10)]
    return [Observation(sum(rng.random() < share for _ in range(100)), 100) for share in rates]


def test_a_bursty_function_raises_few_false_alarms() -> None:
    rng = random.Random(8)
    ps = [compare_counts(burst(rng, 0.2), burst(rng, 0.2), True)[0] for _ in range(2000)]
    assert sum(p < 0.01 for p in ps) / 2000 <= 0.03


def test_single_observations_are_treated_as_poisson() -> None:
    p, _ = compare_counts([Observation(100, 1)], [Observation(160, 1)], False)
    assert p == pytest.approx(two_sided_p(60 / 260**0.5, 1e9))
    assert compare_counts([], [Observation(1, 1)], False)[0] == 1


def test_tiny_counts_are_never_significant() -> None:
    # The normal approximation would give p = 0.001.
    assert compare_counts([Observation(1.5, 9.6)], [Observation(0, 67.6)], True)[0] == 1


def test_a_warm_up_trend_does_not_hide_a_threefold_slowdown() -> None:
    # CPU µs per operation in the five blocks of a real 10 s recording.
    warming_up = [Observation(cost, 1) for cost in (865, 1269, 1384, 1403, 1417)]
    slow = [Observation(3.58 * cost, 1) for cost in (1300, 1250, 1280, 1240, 1270)]
    change = difference(estimate(warming_up, False), estimate(slow, False), 0.99)
    assert change.p is not None and change.p < 0.01


def test_the_mean_of_blocks_is_never_less_certain_than_one_block() -> None:
    trend = [100, 110, 120, 130, 140]
    error = estimate([Observation(value, 1) for value in trend], False).error
    assert error == pytest.approx(stdev(trend))


def test_false_positive_rate_matches_the_significance_level() -> None:
    rng = random.Random(7)
    samples, trials = 2000, 1500

    def hits() -> list[Observation]:
        return [Observation(sum(rng.random() < 0.2 for _ in range(samples)), samples)]

    p_values = [compare_counts(hits(), hits(), binomial=True)[0] for _ in range(trials)]

    at_5_percent = sum(p < 0.05 for p in p_values)
    at_1_percent = sum(p < 0.01 for p in p_values)
    assert 0.03 < at_5_percent / trials < 0.07
    assert 0.003 < at_1_percent / trials < 0.02


def test_counts_that_are_rare_on_one_side_get_the_exact_test() -> None:
    # Of 6 samples, at least 5 fall into a tenth of the time.
    p, _ = compare_counts([Observation(1, 9)], [Observation(5, 1)], binomial=False)

    assert p == pytest.approx(2 * (6 * 0.1**5 * 0.9 + 0.1**6))


@needs_tool("node")
def test_the_script_of_an_svg_computes_the_same_p_values() -> None:
    script = files("kvtop.formats.svg").joinpath("flamegraph.js").read_text("utf-8")
    functions = script[script.index("// ---- Statistics") : script.index("// ---- Differences")]
    sides = [
        Observation(amount, exposure)
        for amount, exposure in product((0, 1, 4.5, 9, 30, 70, 900), (0, 70, 1000, 90_000))
        if amount <= exposure
    ]
    cases = list(product(sides, sides, (False, True)))
    calls = f"{json.dumps(cases, default=to_builtins)}.map((values) => compareCounts(...values))"
    program = f"{functions} console.log(JSON.stringify({calls}))"

    printed = subprocess.check_output(["node"], input=program, text=True)

    expected = [compare_counts([old], [new], binomial)[0] for old, new, binomial in cases]
    assert json.loads(printed) == pytest.approx(expected)
