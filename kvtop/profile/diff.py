"""What changed between two profiles, and whether the change is more than noise.

Each profile is a fold: a mapping from stack ids to how many samples had that stack.

A profile counts samples, so even two runs of the same program differ. A change is called
significant when the likelihood ratio test of two proportions, or of two rates, puts it outside the
noise band. Its signed root is z: the change in standard errors where there are many samples, and
unlike these right for few (McCullagh and Nelder, Generalized Linear Models, 2nd ed., 2.4.3).
Folds must therefore count samples, not periods.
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
"""The z outside of which a change is called significant: one function in a thousand by chance.

The table and the graph show hundreds of them at once.
"""
MIN_SAMPLES = 5
"""No change is significant where both sides have fewer samples.

Most functions of a program are seen once in minutes. Those that happen to be in a short time range
would all stand out there.
"""
# `aligned_trees` adds up two weights in one number: "before" above these bits, "after" in them.
_AFTER_BITS = 64
_AFTER_MASK = (1 << _AFTER_BITS) - 1
Counts = Mapping[int, int]
Normalise = Literal["share", "time"]
"""``share``: each side as a part of its own whole ("which part of the CPU time").
``time``: each side per second that it covers ("how much CPU time"), so that a program that now
does the same in less time shows less of everything."""


@dataclass(frozen=True, slots=True)
class Side:
    """One side of a comparison: its fold, in samples, and the seconds that it covers."""

    counts: Counts
    seconds: float

    @property
    def weight(self) -> int:
        return sum(self.counts.values())


@dataclass(frozen=True, slots=True)
class Change:
    """A figure before and after, in samples and in the unit of the normalisation.

    ``before_rate`` and ``after_rate`` are shares (0..1) or samples per second. ``z`` tells how far
    from noise the change is, 0 where nothing can be said.
    """

    before: int
    after: int
    before_rate: float
    after_rate: float
    z: float

    @property
    def delta(self) -> float:
        return self.after_rate - self.before_rate

    def significant(self, band: float = MIN_Z) -> bool:
        return abs(self.z) > band and max(self.before, self.after) >= MIN_SAMPLES


def color_level(change: Change, band: float = MIN_Z) -> int:
    """The step of colour of a changed box: 0 where it may be noise, 1 to 3 for growth.

    2 is a quarter more, 3 twice as much; -1 to -3 are the same for what shrank. With a ``band`` of
    0, for weights that are no counts, every change is coloured.
    """
    if not (change.significant(band) if band else change.delta):
        return 0
    lower, higher = sorted((change.before_rate, change.after_rate))
    ratio = higher / lower if lower > 0 else 2.0
    step = 3 if ratio >= 2 else 2 if ratio >= 1.25 else 1
    return step if change.delta > 0 else -step


def aligned_trees(
    before: Groups,
    after: Groups,
    table: StackTable,
    hides: Callable[[Frame], bool] = lambda frame: False,
    reverse: bool = False,
    raw: bool = False,
) -> tuple[CallTree, CallTree]:
    """The call trees of two sides, with the same nodes in both; see `call_tree`."""
    joined: dict[str, dict[int, int]] = {}
    for groups, shift in ((before, _AFTER_BITS), (after, 0)):
        for name, counts in groups.items():
            group = joined.setdefault(name, {})
            for stack, weight in counts.items():
                group[stack] = group.get(stack, 0) + (weight << shift)
    tree = call_tree(joined, table, hides, reverse, raw)
    trees = []
    for side_of in (lambda weight: weight >> _AFTER_BITS, lambda weight: weight & _AFTER_MASK):
        own, total = [*map(side_of, tree.self_weight)], [*map(side_of, tree.total)]
        trees.append(replace(tree, self_weight=own, total=total))
    return trees[0], trees[1]


class Comparator:
    """Changes between two sides; ValueError where rates are wanted and a side has no seconds."""

    def __init__(self, before: Side, after: Side, normalise: Normalise) -> None:
        self._weights = before.weight, after.weight
        self._by_share = normalise == "share"
        self._seconds = before.seconds, after.seconds
        if not self._by_share and min(self._seconds) <= 0:
            raise ValueError("a comparison by time needs the seconds of both sides")

    def change(self, before: int, after: int) -> Change:
        if self._by_share:
            weight_before, weight_after = self._weights
            rate_before = before / weight_before if weight_before else 0.0
            rate_after = after / weight_after if weight_after else 0.0
            z = _two_proportions(before, weight_before, after, weight_after)
        else:
            seconds_before, seconds_after = self._seconds
            rate_before, rate_after = before / seconds_before, after / seconds_after
            z = _two_rates(before, seconds_before, after, seconds_after)
        return Change(before, after, rate_before, rate_after, z)


def _two_proportions(hits_a: int, all_a: int, hits_b: int, all_b: int) -> float:
    """z of two shares under the hypothesis that they are one."""
    if not all_a or not all_b or hits_a * all_b == hits_b * all_a:
        return 0.0
    share = (hits_a + hits_b) / (all_a + all_b)
    ratio = sum(
        _surprise(hits, share * all_hits) + _surprise(all_hits - hits, (1 - share) * all_hits)
        for hits, all_hits in ((hits_a, all_a), (hits_b, all_b))
    )
    return copysign(sqrt(max(0.0, 2 * ratio)), hits_b / all_b - hits_a / all_a)


def _two_rates(hits_a: int, seconds_a: float, hits_b: int, seconds_b: float) -> float:
    """z of two Poisson rates under the hypothesis that they are one."""
    if hits_a * seconds_b == hits_b * seconds_a:
        return 0.0
    rate = (hits_a + hits_b) / (seconds_a + seconds_b)
    ratio = _surprise(hits_a, rate * seconds_a) + _surprise(hits_b, rate * seconds_b)
    return copysign(sqrt(max(0.0, 2 * ratio)), hits_b / seconds_b - hits_a / seconds_a)


def _surprise(seen: int, expected: float) -> float:
    """The part of one count in the logarithm of the likelihood ratio."""
    return seen * log(seen / expected) if seen else 0.0
