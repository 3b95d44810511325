"""A mergeable histogram of durations with logarithmic buckets.

Bucket ``b`` covers [GROWTH**b, GROWTH**(b+1)) nanoseconds and stands for its geometric middle,
so a reported value is off by at most 1.5 % (the idea of DDSketch, Masson et al., 2019).
"""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Mapping
from math import ceil, exp, log, sqrt
from typing import Any

GROWTH = 1.03
_LOG_GROWTH = log(GROWTH)
_MIDDLE_SECONDS = sqrt(GROWTH) * 1e-9
"""The value of bucket 0."""


class Histogram:
    def __init__(self) -> None:
        self.buckets = Counter[int]()
        self.count = 0
        self.maximum = 0.0

    def add(self, seconds: float) -> None:
        bucket = int(log(seconds * 1e9) / _LOG_GROWTH) if seconds > 1e-9 else 0
        self.buckets[bucket] += 1
        self.count += 1
        if seconds > self.maximum:
            self.maximum = seconds

    def merge(self, other: Histogram) -> None:
        self.buckets.update(other.buckets)
        self.count += other.count
        self.maximum = max(self.maximum, other.maximum)

    def quantile(self, share: float) -> float | None:
        """The smallest bucket value that ``share`` (0..1) of the durations do not exceed."""
        if not self.count:
            return None
        rank = max(1, ceil(share * self.count))
        seen = 0
        for bucket in sorted(self.buckets):
            seen += self.buckets[bucket]
            if seen >= rank:
                return min(_MIDDLE_SECONDS * exp(bucket * _LOG_GROWTH), self.maximum)
        return self.maximum

    def log2_buckets(self) -> dict[int, int]:
        """Return how many durations were 2**N to 2**(N+1) microseconds, by N; 0 also for less."""
        powers = Counter[int]()
        for bucket, count in self.buckets.items():
            power = max(0, int(_MIDDLE_SECONDS * 1e6 * exp(bucket * _LOG_GROWTH)).bit_length() - 1)
            powers[power] += count
        return powers

    def to_json(self) -> dict[str, object]:
        return {"buckets": self.buckets, "maximum": self.maximum}

    @classmethod
    def from_json(cls, data: Mapping[str, Any]) -> Histogram:
        result = cls()
        result.buckets.update({int(bucket): count for bucket, count in data["buckets"].items()})
        result.count = result.buckets.total()
        result.maximum = data["maximum"]
        return result


class RollingHistogram:
    """Durations of the last 5 to 10 seconds, in two histograms that take turns."""

    def __init__(self, seconds: float = 5.0) -> None:
        self._seconds = seconds
        self._current = Histogram()
        self._previous = Histogram()
        self._current_began = time.monotonic()

    def add(self, seconds: float) -> None:
        if time.monotonic() - self._current_began >= self._seconds:
            self._turn()
        self._current.add(seconds)

    def merged(self) -> Histogram:
        self._turn()
        result = Histogram()
        result.merge(self._previous)
        result.merge(self._current)
        return result

    def _turn(self) -> None:
        now = time.monotonic()
        age = now - self._current_began
        if age >= self._seconds:
            self._previous = self._current if age < 2 * self._seconds else Histogram()
            self._current = Histogram()
            self._current_began = now
