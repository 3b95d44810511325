"""The significance tests that separate a change from noise.

A metric such as CPU per operation is a ratio of an amount to an exposure (here, operations). It is
observed several times, in the blocks of one run or in whole runs. The more the observations vary,
the larger the standard error, and the larger a change must be to count as significant.

Sources, by method:

- Blocks of one run: Schmeiser, Batch size effects in the analysis of simulation output, 1982.
- Ratios of sums: Cochran, Sampling Techniques, 3rd ed., 6.3.
- Autocorrelation: Marriott and Pope, Biometrika 41, 1954.
- Several runs: Kalibera and Jones, Rigorous benchmarking in reasonable time, ISMM 2013.
- Overdispersed counts: McCullagh and Nelder, Generalized Linear Models, 2nd ed., 9.2.
- False discovery rate: Benjamini and Hochberg, 1995; weighted as by Genovese and others, 2006.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import lru_cache
from itertools import pairwise
from math import exp, hypot, inf, isinf, lgamma, log, log1p, sqrt
from statistics import NormalDist, median
from sys import float_info

from msgspec import Struct

DEFAULT_CONFIDENCE = 0.99
MIN_BLOCKS = 4
"""The fewest time blocks of a run from which autocorrelation can be estimated."""
USUAL_RUN_DIFFERENCE = 0.1
"""The fraction by which the times of two runs of one command often differ, even on a quiet machine.
It stands in for the noise that a single run cannot show."""
_MIN_RUNS = 2
_MIN_EXPECTED_COUNT = 5
"""If fewer samples than this are expected, an exact test is used, because the normal approximation
fails (Cochran, 1954).
"""
_MAX_RARE_COUNT = 60
"""The most terms that the exact binomial test sums. The test is used only if fewer than 5 samples
are expected, so further terms would be below float precision.
"""
_MIN_DEGREES_OF_FREEDOM = 3.0
"""The lower limit on the degrees of freedom of an estimate from a run's autocorrelated time blocks.
It equals that of `MIN_BLOCKS` independent blocks.

With a limit of 2, a change would have to exceed ten standard errors to be significant, and even a
threefold slowdown often does not.
"""
_MAX_AUTOCORRELATION = 0.9
"""The cap on the estimated autocorrelation, because the variance inflation diverges as it
approaches 1."""
_POWER = 0.8
_NORMAL_DEGREES_OF_FREEDOM = 1e4
_MAX_EXPONENT = 700
"""The exponent from which `_safe_exp` returns infinity. `math.exp` overflows just above it."""
_BISECTION_STEPS = 80
_SERIES_TOLERANCE = 1e-15


class Observation(Struct, frozen=True):
    """One measurement of the ratio ``amount / exposure``, from one run or time block.

    The exposure is a positive quantity, such as the number of requests.
    """

    amount: float
    exposure: float


def pool(observations: Sequence[Observation]) -> Observation:
    """Add up observations into one."""
    return Observation(
        sum(observation.amount for observation in observations),
        sum(observation.exposure for observation in observations),
    )


class Estimate(Struct, frozen=True):
    """A ratio and its uncertainty."""

    value: float
    error: float | None
    """The standard error, or None if there are too few observations."""
    df: float
    observations: int


class Difference(Struct, frozen=True):
    """The change between two estimates of one metric.

    ``low``, ``high`` and ``p`` are None if the variance is unknown.
    """

    before: Estimate
    after: Estimate
    relative: float | None
    """``after / before - 1``, or None if the metric rose from 0."""
    low: float | None = None
    high: float | None = None
    """``low`` and ``high`` bound the confidence interval of the relative change."""
    p: float | None = None
    """The two-sided p-value."""

    @property
    def delta(self) -> float:
        """The absolute change."""
        return self.after.value - self.before.value

    @property
    def may_be_zero(self) -> bool:
        """Whether there is a confidence interval, and it includes no change at all."""
        return self.low is not None and self.high is not None and self.low <= 0 <= self.high


def estimate(observations: Sequence[Observation], independent: bool) -> Estimate:
    """Estimate total amount / total exposure, and the standard error of that ratio.

    If ``independent``, the observations are separate runs. Otherwise they are consecutive time
    blocks of one run. See Cochran, Sampling Techniques, 6.3.
    """
    total, count = pool(observations), len(observations)
    ratio = total.amount / total.exposure
    if count < (_MIN_RUNS if independent else MIN_BLOCKS):
        return Estimate(ratio, None, 0.0, count)
    residuals = [observation.amount - ratio * observation.exposure for observation in observations]
    mean_exposure = total.exposure / count
    variance = _sum_of_squares(residuals) / (count - 1) / count / mean_exposure**2
    if independent:
        return Estimate(ratio, sqrt(variance), count - 1.0, count)
    # Even perfectly correlated blocks are worth one observation, so cap the factor at their number.
    # The estimate exceeds that cap for a short run with a trend, such as a warm-up.
    inflation = min(variance_inflation(residuals), count)
    df = max(count / inflation - 1, _MIN_DEGREES_OF_FREEDOM)
    return Estimate(ratio, sqrt(variance * inflation), df, count)


def with_run_noise(single_run: Estimate) -> Estimate:
    """Add the usual variation between runs to the error of an estimate from a single run.

    One run in twenty then exceeds another by `USUAL_RUN_DIFFERENCE`.
    """
    deviation = USUAL_RUN_DIFFERENCE / NormalDist().inv_cdf(0.95) / sqrt(2)
    error = hypot(single_run.error or 0.0, deviation * single_run.value)
    return Estimate(single_run.value, error, single_run.df or inf, single_run.observations)


def variance_inflation(residuals: Sequence[float]) -> float:
    """Return the factor (at least 1) by which autocorrelation increases the variance of a mean.

    This is (1 + r) / (1 - r) for an AR(1) process, where r is the lag-1 autocorrelation, corrected
    for its bias in short series (Kendall, Biometrika 41, 1954).
    """
    sum_of_squares = _sum_of_squares(residuals)
    if sum_of_squares <= 0:
        return 1.0
    correlation = sum(first * second for first, second in pairwise(residuals)) / sum_of_squares
    correlation += (1 + 3 * correlation) / len(residuals)
    correlation = min(max(correlation, 0.0), _MAX_AUTOCORRELATION)
    return (1 + correlation) / (1 - correlation)


def difference(
    before: Estimate, after: Estimate, confidence: float, independent: bool = False
) -> Difference:
    """Compare two estimates with Welch's t-test.

    The test uses the log of their ratio (delta method), or the plain difference if a value is 0.
    ``independent`` means that the observations are separate runs. If one estimate then has only a
    single run, it borrows the other estimate's relative variance.
    """
    relative = _relative_change(before.value, after.value)
    before, after, shared_df = _with_shared_error(before, after, independent)
    if before.error is None or after.error is None:
        return Difference(before, after, relative)

    use_logs = before.value > 0 and after.value > 0
    if use_logs:
        change = log(after.value) - log(before.value)
        errors = before.error / before.value, after.error / after.value
    else:
        change = after.value - before.value
        errors = before.error, after.error
    standard_error = sqrt(_sum_of_squares(errors))
    if standard_error == 0:
        return Difference(before, after, relative, relative, relative, p=0.0 if change else 1.0)

    df = shared_df or _welch_df(errors, (before.df, after.df))
    p = two_sided_p(change / standard_error, df)
    margin = critical_t(confidence, df) * standard_error
    low, high = change - margin, change + margin
    if use_logs:
        return Difference(before, after, relative, _safe_exp(low) - 1, _safe_exp(high) - 1, p)
    if before.value == 0:
        return Difference(before, after, relative, p=p)
    low, high = sorted((low / before.value, high / before.value))
    return Difference(before, after, relative, low, high, p)


def margin_of_error(
    before: Estimate, after: Estimate, confidence: float, independent: bool = False
) -> float | None:
    """Return half the width of the confidence interval of ``after.value - before.value``.

    It is None if the variance is unknown. The arguments are those of `difference`.
    """
    before, after, shared_df = _with_shared_error(before, after, independent)
    if before.error is None or after.error is None:
        return None
    errors = before.error, after.error
    df = shared_df or _welch_df(errors, (before.df, after.df))
    return critical_t(confidence, df) * sqrt(_sum_of_squares(errors))


def _with_shared_error(
    before: Estimate, after: Estimate, independent: bool
) -> tuple[Estimate, Estimate, float | None]:
    """Let a side with a single run borrow the other side's error.

    Both errors then come from the same runs, whose degrees of freedom are the third value.
    """
    if not independent or (before.observations == 1) == (after.observations == 1):
        return before, after, None
    return _borrow_error(before, after), _borrow_error(after, before), max(before.df, after.df)


def _relative_change(before: float, after: float) -> float | None:
    if before:
        return after / before - 1
    return None if after else 0.0


def _borrow_error(side: Estimate, other: Estimate) -> Estimate:
    """Return ``side``. If it has only one run, give it the per-run relative error of ``other``."""
    if side.observations > 1 or other.error is None or other.value <= 0:
        return side
    error = other.error / other.value * sqrt(other.observations) * side.value
    return Estimate(side.value, error, other.df, 1)


def _safe_exp(exponent: float) -> float:
    return exp(exponent) if exponent < _MAX_EXPONENT else inf


def _sum_of_squares(values: Sequence[float]) -> float:
    return sum(value * value for value in values)


def _welch_df(errors: Sequence[float], dfs: Sequence[float]) -> float:
    denominator = sum(error**4 / df for error, df in zip(errors, dfs, strict=True) if df > 0)
    if denominator <= 0:
        return inf
    return max(_sum_of_squares(errors) ** 2 / denominator, 1.0)


def compare_counts(
    before: Sequence[Observation],
    after: Sequence[Observation],
    binomial: bool,
    min_dispersion: float = 1.0,
) -> tuple[float, float]:
    """Test whether sample counts changed. Returns the p-value and the dispersion.

    This is the score test for two Poisson rates or, if ``binomial``, two proportions. Its variance
    is multiplied by the Pearson dispersion: how much more the observations vary than counting noise
    explains (McCullagh and Nelder, Generalized Linear Models, 2nd ed., 9.2). A few observations can
    agree by chance, so callers pass the dispersion of a typical function as a floor.
    """
    old, new = pool(before), pool(after)
    pooled_rate = (old.amount + new.amount) / ((old.exposure + new.exposure) or 1)
    if pooled_rate * min(old.exposure, new.exposure) < _MIN_EXPECTED_COUNT:
        return _exact_p(old, new, min_dispersion), min_dispersion
    if binomial and pooled_rate >= 1:
        return 1.0, min_dispersion
    variance = _counting_variance(pooled_rate, binomial) * (1 / old.exposure + 1 / new.exposure)

    residuals = [_pearson_residuals(side, binomial) for side in (before, after)]
    df = sum(len(side) - 1 for side in residuals if side)
    chi_square = sum(map(_sum_of_squares, residuals))
    dispersion = max(min_dispersion, chi_square / df) if df else min_dispersion
    z = (new.amount / new.exposure - old.amount / old.exposure) / sqrt(variance * dispersion)
    return two_sided_p(z, inf), dispersion


def _exact_p(old: Observation, new: Observation, dispersion: float) -> float:
    """Return the exact p-value for the difference between two counts.

    This is for when few samples are expected in the observation with the smaller exposure. Given
    the sum of both counts, that observation's count is binomial (Przyborowski and Wilenski,
    Biometrika 31, 1940).
    """
    shorter = min(old, new, key=lambda side: side.exposure)
    total, count = int((old.amount + new.amount) / dispersion), int(shorter.amount / dispersion)
    if total < _MIN_EXPECTED_COUNT or shorter.exposure <= 0:
        return 1.0
    share = shorter.exposure / (old.exposure + new.exposure)
    p_fewer, p_equal = 0.0, exp(total * log1p(-share))
    for hits in range(min(count, _MAX_RARE_COUNT)):
        p_fewer += p_equal
        p_equal *= (total - hits) / (hits + 1) * share / (1 - share)
    p_at_most, p_at_least = p_fewer + p_equal, max(1 - p_fewer, p_equal, float_info.min)
    return min(2 * p_at_most, 2 * p_at_least, 1.0)


def median_dispersion(functions: Sequence[Sequence[Observation]], binomial: bool) -> float:
    """Return the median Pearson dispersion of the functions' sample counts, but at least 1.

    The median ignores the few functions that run in bursts, such as a garbage collector.
    """
    dispersions = []
    for observations in functions:
        if residuals := _pearson_residuals(observations, binomial):
            df = len(residuals) - 1
            # The median of a chi-square distribution (Wilson and Hilferty, PNAS 17, 1931).
            expected_median = df * (1 - 2 / (9 * df)) ** 3
            dispersions.append(_sum_of_squares(residuals) / expected_median)
    return max(1.0, median(dispersions)) if dispersions else 1.0


def _counting_variance(rate: float, binomial: bool) -> float:
    return rate * (1 - rate) if binomial else rate


def _pearson_residuals(observations: Sequence[Observation], binomial: bool) -> list[float]:
    total = pool(observations)
    rate = total.amount / total.exposure if total.exposure else 0.0
    variance = _counting_variance(rate, binomial)
    if len(observations) <= 1 or variance <= 0:
        return []
    return [
        (observation.amount - rate * observation.exposure) / sqrt(variance * observation.exposure)
        for observation in observations
    ]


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


def weighted_p(p: float, weight: float) -> float:
    """Return a p-value adjusted for multiple testing by the weighted Bonferroni method.

    ``weight`` is this test's share of the significance level. If functions are weighted by their
    samples, a change in a large function can be detected among any number of small ones. Such
    weights are valid because the sum of the samples before and after is independent of their
    difference (Genovese, Roeder and Wasserman, Biometrika 93, 2006).
    """
    return min(p / weight, 1.0) if weight > 0 else 1.0


def q_values(p_values: Sequence[float]) -> list[float]:
    """Return, for each p-value, the lowest false discovery rate at which it is significant.

    See Benjamini and Hochberg, J. R. Stat. Soc. B 57, 1995.
    """
    count = len(p_values)
    largest_first = sorted(range(count), key=lambda index: -p_values[index])
    adjusted, lowest = [1.0] * count, 1.0
    for rank, index in zip(range(count, 0, -1), largest_first, strict=True):
        lowest = min(lowest, p_values[index] * (count / rank))
        adjusted[index] = lowest
    return adjusted


def two_sided_p(t: float, df: float) -> float:
    """Return P(|T| >= |t|) for Student's t distribution. ``df`` > 0 may be fractional."""
    if isinf(t):
        return 0.0
    if df >= _NORMAL_DEGREES_OF_FREEDOM:
        return 2 * NormalDist().cdf(-abs(t))
    return _incomplete_beta(df / 2, 0.5, df / (df + t * t))


@lru_cache(maxsize=4096)
def critical_t(confidence: float, df: float) -> float:
    """Return the t for which P(|T| < t) equals ``confidence`` (0..1), by bisection."""
    alpha, low, high = 1 - confidence, 0.0, 1.0
    while two_sided_p(high, df) > alpha:
        high *= 2
    for _ in range(_BISECTION_STEPS):
        middle = (low + high) / 2
        if two_sided_p(middle, df) > alpha:
            low = middle
        else:
            high = middle
    return (low + high) / 2


def _incomplete_beta(a: float, b: float, x: float) -> float:
    """Return the regularized incomplete beta function I_x(a, b), by its series (DLMF 8.17.8)."""
    if x <= 0:
        return 0.0
    if x > (a + 1) / (a + b + 2):  # The symmetric series converges faster.
        return 1 - _incomplete_beta(b, a, 1 - x)
    term = exp(lgamma(a + b) - lgamma(a + 1) - lgamma(b) + a * log(x) + b * log1p(-x))
    total, n = 0.0, 0
    while term > _SERIES_TOLERANCE * total:
        total += term
        term *= (a + b + n) / (a + 1 + n) * x
        n += 1
    return total
