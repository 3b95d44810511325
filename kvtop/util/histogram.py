"""A mergeable histogram of durations with logarithmic buckets.

Bucket ``b`` covers [GROWTH**b, GROWTH**(b+1)) nanoseconds and is represented by its geometric mean,
so a quantile is off by at most 1.5%. This is the idea of DDSketch (Masson et al., 2019).
"""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from itertools import accumulate
from math import ceil, exp, log, sqrt
from operator import sub
from typing import Any

GROWTH = 1.03
_LOG_GROWTH = log(GROWTH)
_NANOSECOND = 1e-9
_BUCKET_ZERO_SECONDS = sqrt(GROWTH) * _NANOSECOND


def _bucket_seconds(bucket: int) -> float:
    return _BUCKET_ZERO_SECONDS * exp(bucket * _LOG_GROWTH)


class Histogram:
    """A histogram of durations in seconds, with logarithmic buckets."""

    def __init__(self) -> None:
        self.buckets = Counter[int]()
        self.count = 0
        self.minimum = 0.0
        """The shortest duration in seconds, or 0 if it is unknown."""
        self.maximum = 0.0

    def add(self, seconds: float, count: int = 1) -> None:
        """Count a duration, ``count`` times."""
        bucket = int(log(seconds * 1e9) / _LOG_GROWTH) if seconds > _NANOSECOND else 0
        if seconds < self.minimum or not self.count:
            self.minimum = seconds
        self.buckets[bucket] += count
        self.count += count
        if seconds > self.maximum:
            self.maximum = seconds

    def merge(self, other: Histogram) -> None:
        """Add all durations of another histogram."""
        if other.count:
            self.minimum = min(self.minimum, other.minimum) if self.count else other.minimum
        self.buckets.update(other.buckets)
        self.count += other.count
        self.maximum = max(self.maximum, other.maximum)

    def scaled(self, factor: float) -> Histogram:
        """Return a copy with all counts multiplied by ``factor`` and rounded."""
        buckets = sorted(self.buckets, reverse=True)
        # Round the cumulative counts. Rounding each bucket would leave the buckets with a count of
        # 1 unscaled.
        totals = [
            round(total * factor) for total in accumulate(map(self.buckets.__getitem__, buckets))
        ]
        counts = map(sub, totals, [0, *totals], strict=False)
        return Histogram.from_buckets(
            zip(buckets, counts, strict=False), self.maximum, self.minimum
        )

    def quantile(self, share: float) -> float | None:
        """Return the nearest-rank quantile for ``share`` (0..1), or None if there is no data."""
        if not self.count:
            return None
        rank = max(1, ceil(share * self.count))
        seen = 0
        for bucket in sorted(self.buckets):
            seen += self.buckets[bucket]
            if seen >= rank:
                return self.clamp(_bucket_seconds(bucket))
        return self.maximum

    def clamp(self, seconds: float) -> float:
        """Clamp a duration to the range between the histogram's minimum and maximum."""
        return min(max(seconds, self.minimum), self.maximum)

    def durations(self) -> Iterator[tuple[float, int]]:
        """Yield each bucket's representative duration in seconds, and its count."""
        for bucket, count in self.buckets.items():
            yield _bucket_seconds(bucket), count

    def count_from(self, seconds: float) -> int:
        """Return the number of durations that are at least this long."""
        return sum(n for bucket, n in self.buckets.items() if _bucket_seconds(bucket) >= seconds)

    def total_seconds(self, min_seconds: float = 0.0) -> float:
        """Return the sum of the durations that are at least this long."""
        return sum(seconds * count for seconds, count in self.durations() if seconds >= min_seconds)

    def log2_buckets(self) -> dict[int, int]:
        """Return counts by power of two: key N covers 2**N to 2**(N+1) microseconds.

        Key 0 also includes shorter durations.
        """
        counts = Counter[int]()
        for bucket, count in self.buckets.items():
            microseconds = int(_bucket_seconds(bucket) * 1e6)
            counts[max(0, microseconds.bit_length() - 1)] += count
        return counts

    def to_json(self) -> dict[str, object]:
        """Return a value that `from_json` accepts after a round trip through JSON."""
        return {"buckets": self.buckets, "minimum": self.minimum, "maximum": self.maximum}

    @classmethod
    def from_json(cls, data: Mapping[str, Any]) -> Histogram:
        """Rebuild a histogram from the output of `to_json`."""
        buckets = ((int(bucket), count) for bucket, count in data["buckets"].items())
        return cls.from_buckets(buckets, data["maximum"], data.get("minimum", 0.0))

    @classmethod
    def from_buckets(
        cls, buckets: Iterable[tuple[int, int]], maximum: float, minimum: float = 0.0
    ) -> Histogram:
        """Rebuild a histogram from ``buckets.items()`` and the longest and shortest duration."""
        result = cls()
        result.buckets.update(dict(buckets))
        result.count = result.buckets.total()
        result.minimum, result.maximum = minimum, maximum
        return result


class RollingHistogram:
    """A histogram of recent durations, covering the current and previous period of ``seconds``."""

    def __init__(self, seconds: float) -> None:
        self._seconds = seconds
        self._current = Histogram()
        self._previous = Histogram()
        self._current_began = time.monotonic()

    def add(self, seconds: float) -> None:
        """Count one duration."""
        self._rotate_if_due()
        self._current.add(seconds)

    def merged(self) -> Histogram:
        """Return one histogram that combines the current and the previous period."""
        self._rotate_if_due()
        result = Histogram()
        result.merge(self._previous)
        result.merge(self._current)
        return result

    def _rotate_if_due(self) -> None:
        now = time.monotonic()
        age = now - self._current_began
        if age >= self._seconds:
            self._previous = self._current if age < 2 * self._seconds else Histogram()
            self._current = Histogram()
            self._current_began = now
