"""Reads the Prometheus text format, and computes quantiles of its histograms.

    etcd_server_proposals_pending 2
    etcd_disk_wal_fsync_duration_seconds_bucket{le="0.002"} 99

The second line is a bucket: 99 calls of fsync took 2 ms or less. Malformed lines are ignored.
"""

from __future__ import annotations

import math
import re
from collections import deque
from collections.abc import Collection
from dataclasses import dataclass, field

from kvtop.util.bounded import to_counter

_LINE = re.compile(
    r"^[ \t]*([a-zA-Z_:][a-zA-Z0-9_:]*)"
    r'[ \t]*(?:\{((?:[^"}]|"(?:[^"\\]|\\.)*")*)\})?[ \t]+(\S+)'
)
"""Name, labels and value."""
_BOUND = re.compile(r'[ \t]*le[ \t]*=[ \t]*"([^"]*)"[ \t]*,?[ \t]*')
"""The only label of a bucket that counts all observations."""
_MAX_LINES = 100_000
_MAX_LINE_LENGTH = 1024
_MAX_BUCKETS = 1000
"""etcd sends about 2,000 lines. The wanted ones are short, and its histograms have 15 buckets."""
_MAX_SECONDS = 1e12
"""Over 30,000 years. A recording refuses much larger numbers."""
Buckets = tuple[tuple[float, float], ...]
"""(upper bound, observations at or below it), by rising bound; the last bound is infinite."""


@dataclass(frozen=True, slots=True)
class Metrics:
    """Samples without labels by name, and the buckets of histograms without other labels."""

    values: dict[str, float] = field(default_factory=dict)
    histograms: dict[str, Buckets] = field(default_factory=dict)

    def as_integer(self, name: str) -> int | None:
        try:
            return to_counter(self.values.get(name))
        except ValueError:
            return None

    def as_seconds(self, name: str) -> float | None:
        """Return a duration; None if it is missing, negative, NaN or implausibly large."""
        seconds = self.values.get(name, math.nan)
        return seconds if 0 <= seconds <= _MAX_SECONDS else None


def parse(text: str, wanted: Collection[str]) -> Metrics:
    """The metrics named in ``wanted``: samples, or histograms by their name without suffix."""
    values: dict[str, float] = {}
    buckets: dict[str, list[tuple[float, float]]] = {}
    prefixes = tuple(wanted)
    for line in text.split("\n", _MAX_LINES)[:_MAX_LINES]:
        if len(line) > _MAX_LINE_LENGTH:
            continue
        match = _LINE.match(line) if line.lstrip().startswith(prefixes) else None
        if match is None:
            continue
        name, labels, number = match.groups("")
        histogram = name.removesuffix("_bucket")
        bound = _BOUND.fullmatch(labels)
        try:
            if name in wanted and not labels:
                values[name] = float(number)
            elif histogram != name and histogram in wanted and bound is not None:
                bucket = float(bound[1]), float(number)
                buckets.setdefault(histogram, []).append(bucket)
        except ValueError:
            continue  # no number
    histograms = {name: tuple(sorted(parts)) for name, parts in buckets.items()}
    return Metrics(values, {name: h for name, h in histograms.items() if _is_complete(h)})


def _is_complete(buckets: Buckets) -> bool:
    if len(buckets) > _MAX_BUCKETS:
        return False
    *bounds, last_bound = [bound for bound, _ in buckets]
    counts = [count for _, count in buckets]
    are_numbers = all(map(math.isfinite, bounds + counts))
    return last_bound == math.inf and are_numbers and [0.0, *counts] == sorted([0.0, *counts])


def increase(before: Buckets, after: Buckets) -> Buckets:
    """Return what was observed in between; all of ``after`` if the process was restarted."""
    if [bound for bound, _ in before] != [bound for bound, _ in after]:
        return after
    pairs = list(zip(before, after, strict=True))
    grown = tuple((bound, count - old) for (_, old), (bound, count) in pairs)
    counts = [count for _, count in grown]
    return grown if counts[0] >= 0 and counts == sorted(counts) else after


def quantile(share: float, buckets: Buckets) -> float | None:
    """Compute a quantile as Prometheus's ``histogram_quantile``: linear within a bucket.

    In the last bucket, which has no upper bound, it is the lower bound. None without observations.
    """
    total = buckets[-1][1]
    if total <= 0:
        return None
    rank = share * total
    count_below, lower_bound = 0.0, 0.0
    for bound, count in buckets:
        if count >= rank and count > count_below:
            if bound == math.inf:
                return lower_bound
            share_of_bucket = max(0.0, rank - count_below) / (count - count_below)
            return lower_bound + (bound - lower_bound) * share_of_bucket
        count_below, lower_bound = count, bound
    return lower_bound


class RecentQuantile:
    def __init__(self, share: float, span: float = 10.0) -> None:
        self._share = share
        self._span = span
        self._seen: deque[tuple[float, Buckets]] = deque()

    def update(self, time: float, buckets: Buckets) -> float | None:
        """Return the quantile of the last ``span`` seconds; None if nothing was observed."""
        self._seen.append((time, buckets))
        while len(self._seen) > 2 and time - self._seen[1][0] >= self._span:
            self._seen.popleft()
        if len(self._seen) == 1:
            return None
        return quantile(self._share, increase(self._seen[0][1], buckets))
