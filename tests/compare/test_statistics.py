"""The statistics against tables, against what must hold, and against processes with known truth."""

from __future__ import annotations

import random
from statistics import fmean, stdev

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvtop.compare.statistics import (
    Estimate,
    Unit,
    correlation_factor,
    counts_test,
    difference,
    estimate,
    false_discovery,
    quantile,
    two_sided,
)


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
def test_quantiles_are_those_of_the_printed_tables(confidence: float, df: float, t: float) -> None:
    assert quantile(confidence, df) == pytest.approx(t, abs=6e-4)
    assert two_sided(quantile(confidence, df), df) == pytest.approx(1 - confidence, rel=1e-6)


@given(st.lists(st.floats(0, 1), max_size=50))
def test_false_discovery_rates_keep_the_order_and_are_no_smaller(ps: list[float]) -> None:
    qs = false_discovery(ps)
    assert all(p <= q <= 1 for p, q in zip(ps, qs, strict=True))
    by_p = sorted(zip(ps, qs, strict=True))
    assert [q for _, q in by_p] == sorted(qs)


def test_false_discovery_rates_of_the_paper() -> None:
    # Benjamini and Hochberg 1995, section 4.1: at 0.05 the first four are rejected.
    ps = [0.0001, 0.0004, 0.0019, 0.0095, 0.0201, 0.0278, 0.0298, 0.0344]
    ps += [0.0459, 0.3240, 0.4262, 0.5719, 0.6528, 0.7590, 1.0]
    assert sum(q <= 0.05 for q in false_discovery(ps)) == 4


units = st.lists(
    st.tuples(st.floats(0, 1e6), st.floats(0.1, 1e3)).map(lambda pair: Unit(*pair)),
    min_size=4,
    max_size=30,
)


@given(units, units)
def test_the_interval_holds_the_estimate_and_agrees_with_p(
    one: list[Unit], two: list[Unit]
) -> None:
    change = difference(estimate(one, False), estimate(two, False), 0.99)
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


def test_a_ratio_is_of_the_sums_and_its_error_of_the_residuals() -> None:
    found = estimate([Unit(10, 1), Unit(20, 2), Unit(30, 3), Unit(40, 4)], True)
    assert (found.value, found.error) == (10, 0)
    # Mean of equal exposures: the ordinary standard error.
    found = estimate([Unit(v, 1) for v in (1, 2, 3, 4)], True)
    assert found.value == 2.5
    assert found.error == pytest.approx((5 / 3 / 4) ** 0.5)


def test_too_few_units_tell_no_noise() -> None:
    few = estimate([Unit(1, 1), Unit(2, 1), Unit(1, 1)], False)
    assert few.error is None
    assert difference(few, few, 0.99).p is None


def test_a_single_run_is_lent_the_variance_of_the_others() -> None:
    several = estimate([Unit(v, 1) for v in (98, 100, 102, 100)], True)
    near = difference(several, estimate([Unit(102, 1)], True), 0.99, independent=True)
    far = difference(several, estimate([Unit(150, 1)], True), 0.99, independent=True)
    assert near.p is not None and near.p > 0.1
    assert far.p is not None and far.p < 0.01


def autoregressive(rng: random.Random, seconds: int, phi: float) -> list[float]:
    value, found = rng.gauss(0, 1), []
    for _ in range(seconds):
        value = phi * value + rng.gauss(0, 1) * (1 - phi * phi) ** 0.5
        found.append(100 + 10 * value)
    return found


def blocks(series: list[float], length: int) -> list[Unit]:
    return [
        Unit(sum(series[at : at + length]), length)
        for at in range(0, len(series) - length + 1, length)
    ]


@pytest.mark.parametrize(("phi", "most"), [(0.0, 0.02), (0.5, 0.03), (0.9, 0.04)])
def test_series_that_are_alike_from_second_to_second_raise_few_false_alarms(
    phi: float, most: float
) -> None:
    rng = random.Random(6)
    alarms = 0
    for _ in range(400):
        one, two = (estimate(blocks(autoregressive(rng, 60, phi), 3), False) for _ in range(2))
        p = difference(one, two, 0.99).p
        alarms += p is not None and p < 0.01
    assert alarms / 400 <= most


def test_neighbours_that_are_alike_widen_the_variance() -> None:
    rng = random.Random(1)
    alike = autoregressive(rng, 400, 0.8)
    assert correlation_factor([value - fmean(alike) for value in alike]) > 5
    assert correlation_factor([rng.gauss(0, 1) for _ in range(400)]) < 1.3
    assert correlation_factor([(-1.0) ** n for n in range(40)]) == 1


def test_counts_that_spread_more_than_poisson_are_judged_by_their_spread() -> None:
    calm = [Unit(100, 1)] * 10
    wild_one = [Unit(n, 1) for n in (20, 180, 40, 160, 100, 30, 170, 60, 140, 100)]
    wild_two = [Unit(n * 1.2, 1) for n, _ in ((u.amount, u) for u in wild_one)]
    more = [Unit(120, 1)] * 10
    p, spread = counts_test(calm, more, False)
    assert spread == 1 and p < 0.001
    p, spread = counts_test(wild_one, wild_two, False)
    assert spread > 5 and p > 0.1
    # What all others do is expected of this one, too.
    p, spread = counts_test(calm, more, False, 30.0)
    assert spread == 30 and p > 0.1


def burst(rng: random.Random, rate: float) -> list[Unit]:
    """A function that works in bursts: ten blocks of 100 samples, some with many times more."""
    rates = [rate * rng.choice((0.2, 0.2, 2.6)) for _ in range(10)]
    return [Unit(sum(rng.random() < one for _ in range(100)), 100) for one in rates]


def test_a_function_that_works_in_bursts_raises_few_false_alarms() -> None:
    rng = random.Random(8)
    ps = [counts_test(burst(rng, 0.2), burst(rng, 0.2), True)[0] for _ in range(2000)]
    assert sum(p < 0.01 for p in ps) / 2000 <= 0.03


def test_counts_without_repeated_units_are_poissons() -> None:
    p, _ = counts_test([Unit(100, 1)], [Unit(160, 1)], False)
    assert p == pytest.approx(two_sided(60 / 260**0.5, 1e9))
    assert counts_test([], [Unit(1, 1)], False)[0] == 1


def test_a_few_counts_show_nothing() -> None:
    # As p is taken from the normal distribution it would be 0.001.
    assert counts_test([Unit(1.5, 9.6)], [Unit(0, 67.6)], True)[0] == 1


def test_a_warm_up_trend_does_not_hide_a_threefold_slowdown() -> None:
    # CPU µs per operation in the five blocks of a real 10 s recording.
    warming_up = [Unit(cost, 1) for cost in (865, 1269, 1384, 1403, 1417)]
    slow = [Unit(3.58 * cost, 1) for cost in (1300, 1250, 1280, 1240, 1270)]
    change = difference(estimate(warming_up, False), estimate(slow, False), 0.99)
    assert change.p is not None and change.p < 0.01


def test_the_mean_of_blocks_is_never_less_certain_than_one_block() -> None:
    trend = [100, 110, 120, 130, 140]
    error = estimate([Unit(value, 1) for value in trend], False).error
    assert error == pytest.approx(stdev(trend))
