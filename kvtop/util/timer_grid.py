"""Tests whether events happen only at the ticks of a periodic timer.

How well some times fit a grid is measured by their *mean resultant length*, from circular
statistics. Each time is a unit vector whose angle is its phase within the period. The length of the
mean vector is 1 if all times have the same phase, and near 0 if the phases are spread evenly.
"""

from __future__ import annotations

from cmath import rect
from collections.abc import Iterable, Sequence
from itertools import pairwise
from math import cos, tau
from statistics import fmean

MIN_TICKS = 8
"""The number of ticks needed to detect a timer. With fewer, some period would fit by chance."""
MIN_FIT = 0.8
"""The minimum mean resultant length for times to count as periodic. This allows a jitter of 10% of
the period."""
TOLERANCE_OF_GAPS = 0.25
"""The fraction of the period by which the gap between two consecutive ticks may be off."""


def fit(times: Sequence[float], period: float) -> float:
    """Return how well ``times`` align with ``period``, from 0 to 1 (the mean resultant length)."""
    return abs(sum(rect(1, tau * (time - times[0]) / period) for time in times)) / len(times)


def period_of_gaps(times: Iterable[float], shortest: float, longest: float) -> float:
    """Return the period within some bounds of which the gaps in ``times`` are multiples, or 0.

    Unlike `fit`, this works on a sparse sample of a long time, over which a timer drifts.
    """
    gaps = [later - earlier for earlier, later in pairwise(sorted(times))]

    def gaps_between_ticks(period: float) -> list[float]:
        return [gap for gap in gaps if gap > TOLERANCE_OF_GAPS * period]

    def fit_of_gaps(period: float) -> float:
        between = gaps_between_ticks(period)
        return fmean(cos(tau * gap / period) for gap in between) if len(between) >= MIN_TICKS else 0

    # Two digits are enough for a first guess, and bound the number of candidates.
    candidates = sorted({float(f"{gap:.2g}") for gap in gaps if 0 < shortest <= gap <= longest})
    rough = max(candidates, key=fit_of_gaps, default=0.0)
    if not rough:
        return 0.0
    between = gaps_between_ticks(rough)
    period = sum(between) / sum(round(gap / rough) for gap in between)
    return period if fit_of_gaps(period) >= MIN_FIT else 0.0
