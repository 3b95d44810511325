"""Compares two profiles, and tests whether a change is larger than sampling noise.

Two runs of the same program never give the same sample counts. A change is significant if a
likelihood-ratio test, of two proportions or of two Poisson rates, says so. The test statistic is
the signed root of the deviance, ``z``. For large counts it equals the change in standard errors,
and unlike the normal approximation it also holds for small ones (McCullagh and Nelder, Generalized
Linear Models, 2nd ed., section 2.4.3). The weights must therefore be sample counts, not periods.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from math import copysign, log, sqrt
from typing import Literal

from kvtop.profile.frames import Frame
from kvtop.profile.stacks import StackTable
from kvtop.profile.tree import CallTree, Groups, call_tree

MIN_Z = 3.291
"""The significance threshold, p < 0.001. It is strict because views show hundreds of functions."""
MIN_SAMPLES = 5
"""A change is never significant if both sides have fewer samples than this.

Most functions are sampled once in several minutes. Without this limit, all those that happen to
fall into a short time range would stand out.
"""
_MEDIUM_CHANGE_RATIO = 1.25
_LARGE_CHANGE_RATIO = 2.0
# `aligned_trees` packs both weights of a stack into one integer, with "after" in the low bits.
_AFTER_BITS = 64
_AFTER_MASK = (1 << _AFTER_BITS) - 1

Normalise = Literal["share", "time"]
"""How two profiles are made comparable.

``share`` divides each side by its total weight. ``time`` divides it by its duration, so a program
that became faster overall shows less of everything.
"""


@dataclass(frozen=True, slots=True)
class Side:
    """One side of a comparison: its sample counts by stack, and the seconds that they cover."""

    counts: Mapping[int, int]
    seconds: float

    @property
    def weight(self) -> int:
        """The total number of samples."""
        return sum(self.counts.values())


@dataclass(frozen=True, slots=True)
class Change:
    """A value before and after, as sample counts and as normalized rates."""

    before: int
    after: int
    before_rate: float
    """A share (0..1) or samples per second, depending on the normalization."""
    after_rate: float
    z: float
    """The test statistic: positive for an increase, and 0 if there is no evidence of a change."""

    @property
    def delta(self) -> float:
        """The change in the normalized rate."""
        return self.after_rate - self.before_rate

    def significant(self, min_z: float = MIN_Z) -> bool:
        """Return whether the change is too large to be sampling noise."""
        return abs(self.z) > min_z and max(self.before, self.after) >= MIN_SAMPLES


def color_level(change: Change, min_z: float = MIN_Z) -> int:
    """Return the color of a frame in a differential flamegraph, from -3 to 3.

    0 means that the change may be noise. 1 is any increase, 2 an increase by a quarter or more, and
    3 a doubling. Negative levels mirror these. Pass ``min_z=0`` for weights that are not sample
    counts: every change is then colored.
    """
    has_changed = change.significant(min_z) if min_z else change.delta != 0
    if not has_changed:
        return 0
    lower, higher = sorted((change.before_rate, change.after_rate))
    if lower <= 0 or higher / lower >= _LARGE_CHANGE_RATIO:
        level = 3
    elif higher / lower >= _MEDIUM_CHANGE_RATIO:
        level = 2
    else:
        level = 1
    return level if change.delta > 0 else -level


def aligned_trees(
    before: Groups,
    after: Groups,
    table: StackTable,
    hides: Callable[[Frame], bool] = lambda frame: False,
    reverse: bool = False,
    raw: bool = False,
) -> tuple[CallTree, CallTree]:
    """Return the call trees of both sides, with identical nodes and different weights.

    The other arguments are those of `call_tree`.
    """
    combined: dict[str, dict[int, int]] = {}
    for groups, shift in ((before, _AFTER_BITS), (after, 0)):
        for name, counts in groups.items():
            group = combined.setdefault(name, {})
            for stack, weight in counts.items():
                group[stack] = group.get(stack, 0) + (weight << shift)
    tree = call_tree(combined, table, hides, reverse, raw)
    before_tree = replace(
        tree,
        self_weight=[weight >> _AFTER_BITS for weight in tree.self_weight],
        total=[weight >> _AFTER_BITS for weight in tree.total],
    )
    after_tree = replace(
        tree,
        self_weight=[weight & _AFTER_MASK for weight in tree.self_weight],
        total=[weight & _AFTER_MASK for weight in tree.total],
    )
    return before_tree, after_tree


class Comparator:
    """Computes changes between two sides.

    Raises ValueError if the normalization is by time and a side has no duration.
    """

    def __init__(self, before: Side, after: Side, normalise: Normalise) -> None:
        self._totals = before.weight, after.weight
        self._seconds = before.seconds, after.seconds
        self._by_share = normalise == "share"
        if not self._by_share and min(self._seconds) <= 0:
            raise ValueError("a comparison by time needs the duration of both sides")

    def change(self, before: int, after: int) -> Change:
        """Compare the sample counts that a function or a node has on the two sides."""
        if self._by_share:
            total_before, total_after = self._totals
            rate_before = before / total_before if total_before else 0.0
            rate_after = after / total_after if total_after else 0.0
            z = _z_of_proportions(before, total_before, after, total_after)
        else:
            seconds_before, seconds_after = self._seconds
            rate_before, rate_after = before / seconds_before, after / seconds_after
            z = _z_of_rates(before, seconds_before, after, seconds_after)
        return Change(before, after, rate_before, rate_after, z)


def _z_of_proportions(hits_a: int, total_a: int, hits_b: int, total_b: int) -> float:
    """Test the hypothesis that two binomial proportions are equal."""
    if not total_a or not total_b or hits_a * total_b == hits_b * total_a:
        return 0.0
    pooled = (hits_a + hits_b) / (total_a + total_b)
    log_ratio = sum(
        _log_ratio_term(hits, pooled * total) + _log_ratio_term(total - hits, (1 - pooled) * total)
        for hits, total in ((hits_a, total_a), (hits_b, total_b))
    )
    return copysign(sqrt(max(0.0, 2 * log_ratio)), hits_b / total_b - hits_a / total_a)


def _z_of_rates(hits_a: int, seconds_a: float, hits_b: int, seconds_b: float) -> float:
    """Test the hypothesis that two Poisson rates are equal."""
    if hits_a * seconds_b == hits_b * seconds_a:
        return 0.0
    pooled = (hits_a + hits_b) / (seconds_a + seconds_b)
    log_ratio = _log_ratio_term(hits_a, pooled * seconds_a)
    log_ratio += _log_ratio_term(hits_b, pooled * seconds_b)
    return copysign(sqrt(max(0.0, 2 * log_ratio)), hits_b / seconds_b - hits_a / seconds_a)


def _log_ratio_term(observed: int, expected: float) -> float:
    """Return one count's contribution to the log-likelihood ratio."""
    return observed * log(observed / expected) if observed else 0.0
