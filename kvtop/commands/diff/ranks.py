"""Compares many runs with the Mann-Whitney U test, as Go's benchstat does.

A single outlier that is 40% slower inflates the variance so much that a t-test misses a true change
of 5%. In a rank test, that outlier is merely the slowest run. The test is implemented here because
it takes only a few lines, and SciPy would be kvtop's largest dependency. Source: Mann and Whitney,
Annals of Mathematical Statistics 18, 1947.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import cache
from itertools import product
from math import ceil, comb
from statistics import median

from msgspec.structs import replace

from kvtop.model.profile.statistics import Difference, Estimate

_MIN_RUNS = 8
"""Minimum number of runs per side for the rank test. With fewer, one outlier can hide a change at
99% confidence, and unequal variances cause more false alarms than in a t-test."""


def can_rank(runs_before: int, runs_after: int, alpha: float) -> bool:
    """Return whether there are enough runs for a rank test to reach significance ``alpha``."""
    lowest_p = 2 / comb(runs_before + runs_after, runs_before)
    return min(runs_before, runs_after) >= _MIN_RUNS and lowest_p < alpha


def difference_of_medians(before: Sequence[float], after: Sequence[float]) -> Difference:
    """Compare the values of whole runs. The result has a p-value, but no confidence interval."""
    old, new = (Estimate(median(side), None, 0.0, len(side)) for side in (before, after))
    if old.value == new.value:
        return Difference(old, new, 0.0, p=1.0)
    relative = new.value / old.value - 1 if old.value else None
    return Difference(old, new, relative, p=_two_sided_p(before, after))


def by_separation(
    change: Difference, before: Sequence[float], after: Sequence[float], alpha: float
) -> Difference:
    """Return ``change`` with the rank test's result, if the values of the sides do not overlap.

    One slow time block can widen the interval of a t-test until it includes no change, although
    every block of one run is faster than every block of the other. The rank test's interval then
    runs from the smallest to the largest ratio of two blocks (Hodges and Lehmann, 1963).
    """
    p = 2 / comb(len(before) + len(after), len(before))
    if p >= alpha or change.relative is None or min(before) <= 0:
        return change
    low, high = min(after) / max(before) - 1, max(after) / min(before) - 1
    # The change is that of the whole runs, which the blocks do not quite cover.
    result = replace(change, low=min(low, change.relative), high=max(high, change.relative), p=p)
    return change if result.may_be_zero else result


def _two_sided_p(before: Sequence[float], after: Sequence[float]) -> float:
    """Return the exact Mann-Whitney p-value. Ties count as half, which slightly inflates it."""
    rises = sum((new > old) + (new == old) / 2 for old, new in product(before, after))
    u = ceil(min(rises, len(before) * len(after) - rises))
    orders = _orders_by_u(len(before), len(after))
    return min(1.0, 2 * sum(orders[: u + 1]) / sum(orders))


@cache
def _orders_by_u(m: int, n: int) -> list[int]:
    """Return how many orderings of m and n runs give each value of the Mann-Whitney U statistic.

    These are the coefficients of the Gaussian binomial: the product of (1 - q^(n+i)) / (1 - q^i)
    for i from 1 to m.
    """
    counts = [1] + [0] * (m * n)
    for i in range(1, m + 1):
        for u in reversed(range(n + i, len(counts))):
            counts[u] -= counts[u - n - i]
        for u in range(i, len(counts)):
            counts[u] += counts[u - i]
    return counts
