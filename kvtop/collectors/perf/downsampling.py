"""Lowers the rate of perf's samples once there are enough, because perf cannot change its own.

Unwinding, parsing and analyzing a sample cost far more than taking it, so samples are skipped
before perf script sees them.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable
from random import randrange

from kvtop.model.events import StackSample
from kvtop.util.scheduler import STARTUP_SECONDS

MIN_SAMPLES_PER_SECOND = 25
"""Over the default time window, they tell a share to within four points."""
MAX_STEP = 3
"""However many threads there are, a busy one keeps 33 samples a second."""
_SECONDS_BETWEEN_CHECKS = 4.0
_SHARE_OF_MINIMUM_TO_KEEP_STEP = 0.75
"""So that a load near a limit does not change the rate again and again."""
_MAX_REMEMBERED_STEPS = 100


class Downsampler:
    """Forwards one random sample out of each ``every``, and weights it to stand for all of them."""

    def __init__(self) -> None:
        self.every = 1
        self.seen = 0
        self._chosen = 0
        self._steps: list[tuple[float, int]] = [(0.0, 1)]
        """Pairs of a time and the value of ``every`` that applies from then on."""
        self._checked_at, self._seen_at_check = 0.0, 0
        self._hurried_at: float | None = 0.0
        """In sampled seconds. It is None until the next check has told the time."""

    def hurry(self) -> None:
        """Forward all samples for a while, as at the start: a short window has too few."""
        self._hurried_at = None

    def set(self, every: int, since: float) -> None:
        """Forward one in ``every`` of the samples after ``since``, in monotonic seconds."""
        self.every = every
        self._steps = [*self._steps[-_MAX_REMEMBERED_STEPS:], (since, every)]

    def sufficient_step(self, sampled_seconds: float) -> int:
        """Return the largest value for ``every`` that leaves enough samples at the recent rate."""
        if self._hurried_at is None:
            self._hurried_at = sampled_seconds
            return 1
        seconds = sampled_seconds - self._checked_at
        if seconds < _SECONDS_BETWEEN_CHECKS:
            return self.every
        rate = (self.seen - self._seen_at_check) / seconds
        self._checked_at, self._seen_at_check = sampled_seconds, self.seen
        if sampled_seconds < self._hurried_at + STARTUP_SECONDS:
            return self.every
        step = max(1, min(MAX_STEP, int(rate / MIN_SAMPLES_PER_SECOND)))
        suffices = rate / self.every >= _SHARE_OF_MINIMUM_TO_KEEP_STEP * MIN_SAMPLES_PER_SECOND
        return max(step, self.every) if suffices else step

    def passes(self) -> bool:
        """Count the next sample, and return whether to forward it."""
        index = self.seen % self.every
        self.seen += 1
        if index == 0:
            self._chosen = randrange(self.every)
        return index == self._chosen

    def weigh(self, samples: Iterable[StackSample]) -> list[StackSample]:
        """Add the periods of the skipped samples to that of each forwarded one."""
        if len(self._steps) == 1:
            return list(samples)
        weighted = []
        for sample in samples:
            step_index = bisect_right(self._steps, sample.time, key=lambda step: step[0]) - 1
            _, every = self._steps[max(0, step_index)]
            weighted.append(sample._replace(period=every * sample.period))
        return weighted
