"""Tells a change from noise: how exactly two figures are known, and how likely chance explains
them.

A figure such as CPU per operation is an amount by an exposure, here operations. It is measured in
several units: blocks of one run, or whole runs. The more these differ, the greater is the standard
error of the figure, and the greater must a change be. ``p`` is the probability of so great a change
by chance. docs/internals/statistics.md says why these tests, and how often they are wrong.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from functools import lru_cache
from itertools import pairwise
from math import exp, inf, isinf, lgamma, log, log1p, sqrt
from statistics import NormalDist, median

MIN_BLOCKS = 4
_MIN_EXPECTED_COUNT = 5
"""With fewer expected counts on a side they are not nearly normal (Cochran, 1954)."""
_MIN_DEGREES_OF_FREEDOM = 3.0
"""The floor for strongly correlated blocks; it is what `MIN_BLOCKS` independent blocks have.

With 2, a change must exceed ten standard errors, which a threefold slowdown often does not.
"""
_POWER = 0.8
"""The chance that a run of the recommended length makes the same change significant."""


@dataclass(frozen=True, slots=True)
class Unit:
    """One block or run: an amount, and the exposure that it is divided by (> 0)."""

    amount: float
    exposure: float


def summed(units: Sequence[Unit]) -> Unit:
    return Unit(sum(u.amount for u in units), sum(u.exposure for u in units))


@dataclass(frozen=True, slots=True)
class Estimate:
    """A ratio with its standard error, which is None where there are too few units."""

    value: float
    error: float | None
    df: float
    units: int


@dataclass(frozen=True, slots=True)
class EstimatedDifference:
    """Two estimates of one figure.

    ``relative`` is after / before - 1, None where only before is 0; ``low`` and ``high`` enclose it
    with the confidence asked for. ``p`` is the probability of a change as great by chance.
    ``low``, ``high`` and ``p`` are None where the variance is not known.
    """

    before: Estimate
    after: Estimate
    relative: float | None
    low: float | None
    high: float | None
    p: float | None

    @property
    def delta(self) -> float:
        return self.after.value - self.before.value


def estimate(units: Sequence[Unit], independent: bool) -> Estimate:
    """How great a figure is, and how exactly that is known: the ratio of the sums, and its error.

    Units that are not ``independent`` are blocks in time order.
    """
    exposure = sum(unit.exposure for unit in units)
    value = sum(unit.amount for unit in units) / exposure
    count = len(units)
    if count < (2 if independent else MIN_BLOCKS):
        return Estimate(value, None, 0.0, count)
    residuals = [unit.amount - value * unit.exposure for unit in units]
    variance = sum(r * r for r in residuals) / (count - 1) / count / (exposure / count) ** 2
    # Even perfectly correlated blocks are worth one observation, so the factor is at most their
    # number. The estimate exceeds that for a short run with a trend, such as a warm-up.
    widening = 1.0 if independent else min(correlation_factor(residuals), count)
    df = count - 1.0 if independent else max(count / widening - 1, _MIN_DEGREES_OF_FREEDOM)
    return Estimate(value, sqrt(variance * widening), df, count)


def correlation_factor(values: Sequence[float]) -> float:
    """By how much the variance of a mean grows because neighbours are alike, 1 or more.

    (1 + r) / (1 - r) of an AR(1) process with r the first autocorrelation of residuals, corrected
    for the bias of short series (Kendall, Biometrika 41, 1954).
    """
    power = sum(value * value for value in values)
    if power <= 0:
        return 1.0
    first = sum(a * b for a, b in pairwise(values)) / power
    first += (1 + 3 * first) / len(values)
    first = min(max(first, 0.0), 0.9)
    return (1 + first) / (1 - first)


def difference(
    before: Estimate, after: Estimate, confidence: float, independent: bool = False
) -> EstimatedDifference:
    """By how much a figure changed, and whether by more than noise.

    This is Welch's test of the logarithm of the ratio (delta method), or of the difference at 0.
    Where one side has several ``independent`` runs and the other only one, the run-to-run
    variance of the several, relative to their value, counts for that one as well.
    """
    old, new = before.value, after.value
    relative = new / old - 1 if old else None if new else 0.0
    df = 0.0
    if independent and (before.units == 1) != (after.units == 1):
        # Both errors come from the same runs, so they have the degrees of freedom of those.
        df = max(before.df, after.df)
        before, after = _with_error_of(before, after), _with_error_of(after, before)
    if before.error is None or after.error is None:
        return EstimatedDifference(before, after, relative, None, None, None)
    logarithms = old > 0 and new > 0
    change = log(new) - log(old) if logarithms else new - old
    errors = (before.error / old, after.error / new) if logarithms else (before.error, after.error)
    variance = sum(e * e for e in errors)
    if variance <= 0:
        # Without any variance every change is certain.
        return EstimatedDifference(
            before, after, relative, relative, relative, 0.0 if change else 1.0
        )
    df = df or welch_df(errors, (before.df, after.df))
    p = two_sided(change / sqrt(variance), df)
    reach = quantile(confidence, df) * sqrt(variance)
    low, high = change - reach, change + reach
    if logarithms:
        return EstimatedDifference(before, after, relative, _exp(low) - 1, _exp(high) - 1, p)
    if not old:
        return EstimatedDifference(before, after, relative, None, None, p)
    low, high = sorted((low / old, high / old))
    return EstimatedDifference(before, after, relative, low, high, p)


def _with_error_of(side: Estimate, other: Estimate) -> Estimate:
    """Give a single run the relative error that each run of the other side has."""
    if side.units > 1 or other.error is None or other.value <= 0:
        return side
    error = other.error / other.value * sqrt(other.units) * side.value
    return Estimate(side.value, error, other.df, 1)


def _exp(x: float) -> float:
    return exp(x) if x < 700 else inf


def welch_df(errors: Sequence[float], dfs: Sequence[float]) -> float:
    """Degrees of freedom by Welch and Satterthwaite."""
    denominator = sum(e**4 / df for e, df in zip(errors, dfs, strict=True) if df > 0)
    numerator = sum(e * e for e in errors) ** 2
    return max(numerator / denominator, 1.0) if denominator > 0 else inf


def counts_test(
    before: Sequence[Unit], after: Sequence[Unit], binomial: bool, usual: float = 1.0
) -> tuple[float, float]:
    """The probability of such a change of counts by chance, and the dispersion.

    Samples are counts, and 100 of them might by chance have been 90 or 110. The dispersion is how
    many times greater the variance between units is. A few units may be alike by chance, so it is
    never below the ``usual`` one, that of all functions.

    This is the score test of two Poisson rates (``binomial``: of two shares), with its variance
    multiplied by the Pearson dispersion (McCullagh and Nelder, Generalized Linear Models, 2nd ed.,
    9.2).
    """
    old, new = summed(before), summed(after)
    pooled = (old.amount + new.amount) / ((old.exposure + new.exposure) or 1)
    if pooled * min(old.exposure, new.exposure) < _MIN_EXPECTED_COUNT or (binomial and pooled >= 1):
        return 1.0, usual
    variance = pooled * (1 - pooled if binomial else 1.0) * (1 / old.exposure + 1 / new.exposure)
    scaled = _scaled((before, after), binomial)
    df = sum(len(units) - 1 for units in scaled)
    chi = sum(s * s for units in scaled for s in units)
    spread = max(usual, chi / df) if df else usual
    z = (new.amount / new.exposure - old.amount / old.exposure) / sqrt(variance * spread)
    return two_sided(z, inf), spread


def dispersion(functions: Sequence[Sequence[Unit]], binomial: bool) -> float:
    """The median of the functions' chi-squares, each divided by its degrees of freedom; at least 1.

    The median, because a few functions run in bursts, such as those that collect garbage.
    """
    ratios = [
        # Of chance alone the median is a little less than 1 (Wilson and Hilferty, PNAS 17, 1931).
        sum(s * s for s in units) / df / (1 - 2 / (9 * df)) ** 3
        for units in _scaled(functions, binomial)
        if (df := len(units) - 1)
    ]
    return max(1.0, median(ratios)) if ratios else 1.0


def _scaled(sides: Sequence[Sequence[Unit]], binomial: bool) -> list[list[float]]:
    """How far each unit is from the rate of its side, in standard errors of counting."""
    scaled = []
    for units in sides:
        whole = summed(units)
        rate = whole.amount / whole.exposure if whole.exposure else 0.0
        variance = rate * (1 - rate if binomial else 1.0)
        if len(units) > 1 and variance > 0:
            scaled.append(
                [(u.amount - rate * u.exposure) / sqrt(variance * u.exposure) for u in units]
            )
    return scaled


def sample_size_factor(p: float, alpha: float) -> float:
    """Estimate how many times more data would make a change with this p-value significant.

    The standard error shrinks with the square root of the sample size. The result is infinite if
    the data holds no evidence of a change at all.
    """
    normal = NormalDist()
    observed_z = -normal.inv_cdf(p / 2)
    if observed_z <= 0:
        return inf
    required_z = -normal.inv_cdf(alpha / 2) + normal.inv_cdf(_POWER)
    return (required_z / observed_z) ** 2


def false_discovery(probabilities: Sequence[float]) -> list[float]:
    """For each probability the lowest false discovery rate at which it counts as a change.

    Benjamini and Hochberg, J. R. Stat. Soc. B 57, 1995.
    """
    count = len(probabilities)
    order = sorted(range(count), key=lambda i: -probabilities[i])
    adjusted, lowest = [1.0] * count, 1.0
    for rank, index in zip(range(count, 0, -1), order, strict=True):
        lowest = min(lowest, probabilities[index] * (count / rank))
        adjusted[index] = lowest
    return adjusted


def two_sided(t: float, df: float) -> float:
    """P(|T| >= |t|) with ``df`` > 0 degrees of freedom, which need not be whole."""
    if isinf(t):
        return 0.0
    if df >= 1e4:
        return 2 * NormalDist().cdf(-abs(t))
    return _incomplete_beta(df / 2, 0.5, df / (df + t * t))


@lru_cache(maxsize=4096)
def quantile(confidence: float, df: float) -> float:
    """The t that ``confidence`` (0..1) of the distribution lies within, on both sides of 0."""
    wanted, low, high = 1 - confidence, 0.0, 1.0
    while two_sided(high, df) > wanted:
        high *= 2
    for _ in range(80):
        middle = (low + high) / 2
        low, high = (middle, high) if two_sided(middle, df) > wanted else (low, middle)
    return (low + high) / 2


def _incomplete_beta(a: float, b: float, x: float) -> float:
    """The regularised one, I_x(a, b), by its power series (DLMF 8.17.8)."""
    if x <= 0:
        return 0.0
    if x > (a + 1) / (a + b + 2):  # the series of the other end needs fewer terms
        return 1 - _incomplete_beta(b, a, 1 - x)
    term = exp(lgamma(a + b) - lgamma(a + 1) - lgamma(b) + a * log(x) + b * log1p(-x))
    total, n = 0.0, 0
    while term > 1e-15 * total:
        total += term
        term *= (a + b + n) / (a + 1 + n) * x
        n += 1
    return total
