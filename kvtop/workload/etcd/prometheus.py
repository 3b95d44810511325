"""Parses the Prometheus text format and computes quantiles from its histograms.

    etcd_server_proposals_pending 2
    etcd_disk_wal_fsync_duration_seconds_bucket{le="0.002"} 99

The second line is a histogram bucket: 99 calls of fsync took at most 2 ms. The input is untrusted,
and malformed lines are skipped. See https://prometheus.io/docs/instrumenting/exposition_formats/.
"""

from __future__ import annotations

import math
import re
from collections import deque
from collections.abc import Collection, Iterator
from itertools import pairwise

from msgspec import Struct, field

from kvtop.util.bounded_decoders import to_counter

_SAMPLE = re.compile(
    r"^[ \t]*(?P<name>[a-zA-Z_:][a-zA-Z0-9_:]*)"
    r'[ \t]*(?:\{(?P<labels>(?:[^"}]|"(?:[^"\\]|\\.)*")*)\})?'
    r"[ \t]+(?P<value>\S+)"
)
_ONLY_BOUND_LABEL = re.compile(r'[ \t]*le[ \t]*=[ \t]*"(?P<bound>[^"]*)"[ \t]*,?[ \t]*')
"""The labels of a bucket in a histogram that is not split by any other label."""

# etcd sends about 2,000 lines. The ones we read are short, and its histograms have 15 buckets.
_MAX_LINES = 100_000
_MAX_LINE_LENGTH = 1024
_MAX_BUCKETS = 1000
_MAX_SECONDS = 1e12
"""Over 30,000 years. Much larger numbers cannot be stored in a recording."""

Buckets = tuple[tuple[float, float], ...]
"""Pairs of upper bound and cumulative count, in ascending order. The last bound is infinite."""


class Metrics(Struct, frozen=True):
    """The unlabeled samples and histograms of one scrape, by metric name."""

    values: dict[str, float] = field(default_factory=dict)
    histograms: dict[str, Buckets] = field(default_factory=dict)

    def as_integer(self, name: str) -> int | None:
        """Return a counter or gauge, or None if it is missing or not a plausible count."""
        try:
            return to_counter(self.values.get(name))
        except ValueError:
            return None

    def as_seconds(self, name: str) -> float | None:
        """Return a duration, or None if it is missing, negative, NaN or implausibly large."""
        seconds = self.values.get(name, math.nan)
        return seconds if 0 <= seconds <= _MAX_SECONDS else None


def parse(text: str, wanted: Collection[str]) -> Metrics:
    """Extract the ``wanted`` metrics. A histogram is named without its ``_bucket`` suffix."""
    values: dict[str, float] = {}
    buckets: dict[str, list[tuple[float, float]]] = {}
    for name, labels, value in _samples(text, prefixes=tuple(wanted)):
        histogram_name = name.removesuffix("_bucket")
        is_wanted_bucket = name.endswith("_bucket") and histogram_name in wanted
        try:
            if name in wanted and not labels:
                values[name] = float(value)
            elif is_wanted_bucket and (match := _ONLY_BOUND_LABEL.fullmatch(labels)):
                bucket = (float(match["bound"]), float(value))
                buckets.setdefault(histogram_name, []).append(bucket)
        except ValueError:
            continue  # not a number
    histograms = {name: tuple(sorted(unsorted)) for name, unsorted in buckets.items()}
    valid = {name: histogram for name, histogram in histograms.items() if _is_valid(histogram)}
    return Metrics(values, valid)


def _samples(text: str, prefixes: tuple[str, ...]) -> Iterator[tuple[str, str, str]]:
    """Yield the name, labels and value of each sample whose name has one of the prefixes."""
    for line in text.split("\n", _MAX_LINES)[:_MAX_LINES]:
        if len(line) > _MAX_LINE_LENGTH:
            continue
        if not line.lstrip().startswith(prefixes):  # much cheaper than the regular expression
            continue
        if match := _SAMPLE.match(line):
            yield match["name"], match["labels"] or "", match["value"]


def _is_valid(buckets: Buckets) -> bool:
    if len(buckets) > _MAX_BUCKETS:
        return False
    *finite_bounds, last_bound = [bound for bound, _ in buckets]
    counts = [count for _, count in buckets]
    if last_bound != math.inf:
        return False
    return all(map(math.isfinite, finite_bounds + counts)) and _is_cumulative(counts)


def _is_cumulative(counts: list[float]) -> bool:
    return all(lower <= upper for lower, upper in pairwise([0.0, *counts]))


def increase(before: Buckets, after: Buckets) -> Buckets:
    """Return the observations made between two scrapes, or ``after`` if the counters were reset."""
    if [bound for bound, _ in before] != [bound for bound, _ in after]:
        return after
    pairs = zip(before, after, strict=True)
    difference = tuple((bound, new - old) for (_, old), (bound, new) in pairs)
    return difference if _is_cumulative([count for _, count in difference]) else after


def quantile(fraction: float, buckets: Buckets) -> float | None:
    """Estimate a quantile (0..1) as Prometheus's ``histogram_quantile`` does.

    It interpolates linearly within a bucket. A quantile in the last bucket, which is unbounded, is
    reported as that bucket's lower bound. Returns None if there are no observations.
    """
    _, total = buckets[-1]
    if total <= 0:
        return None
    rank = fraction * total
    count_below, lower_bound = 0.0, 0.0
    for bound, count in buckets:
        is_empty = count == count_below
        if count >= rank and not is_empty:
            if bound == math.inf:
                return lower_bound
            position_in_bucket = max(0.0, rank - count_below) / (count - count_below)
            return lower_bound + (bound - lower_bound) * position_in_bucket
        count_below, lower_bound = count, bound
    return lower_bound


class RecentQuantile:
    """A quantile of a cumulative histogram over a sliding time window."""

    def __init__(self, fraction: float, window_seconds: float = 10.0) -> None:
        self._fraction = fraction
        self._window_seconds = window_seconds
        self._scrapes: deque[tuple[float, Buckets]] = deque()
        """Earlier scrapes with their times. The oldest is the baseline for the window."""

    def update(self, time: float, buckets: Buckets) -> float | None:
        """Add a scrape and return the quantile, or None if the window has no observations."""
        scrapes = self._scrapes
        # The baseline is the newest scrape that is at least one window old.
        while len(scrapes) > 1 and time - scrapes[1][0] >= self._window_seconds:
            scrapes.popleft()
        scrapes.append((time, buckets))
        if len(scrapes) == 1:
            return None
        _, baseline = scrapes[0]
        return quantile(self._fraction, increase(baseline, buckets))
