"""Bounds sampling overhead by adapting perf's frequency to the number of busy cores."""

from __future__ import annotations

MAX_SAMPLES_PER_SECOND = 800
"""The sample rate above which perf's frequency is lowered: eight busy cores at 99 Hz. Copying and
unwinding those stacks takes up to a fifth of a core."""
_SHARE_AFTER_CHANGE = 0.7
"""The fraction of `MAX_SAMPLES_PER_SECOND` that a new frequency aims for. The headroom lets the
load rise without another perf restart."""
_MIN_SECONDS_PER_RATE = 0.9
"""The shortest period over which the sample rate is measured, because perf delivers samples in
batches."""
_SECONDS_BEFORE_RAISING = 10.0
"""How long the load must stay low before the frequency is raised, so that bursty loads do not cause
flapping."""
_MIN_FACTOR_OF_RAISE = 2
"""The smallest factor by which the sampling frequency is raised, because each change restarts perf.
A smaller raise is allowed if it restores the initial frequency.
"""


class FrequencyChoice:
    """Lowers perf's sampling frequency when many cores are busy, and raises it again later.

    ``current`` is the frequency in use and ``usual`` is the maximum, both in Hz.
    """

    def __init__(self, usual: int, current: int) -> None:
        self._usual = usual
        self._current = current
        self._seconds = self._samples = self._needed_until = 0.0

    def update(self, seconds: float, samples: float) -> int:
        """Return the sampling frequency to use, in Hz.

        Both arguments are running totals, and ``samples`` includes lost samples.
        """
        if seconds - self._seconds < _MIN_SECONDS_PER_RATE:
            return self._current
        rate = (samples - self._samples) / (seconds - self._seconds)
        self._seconds, self._samples = seconds, samples
        affordable = self._affordable(busy_cores=rate / self._current)
        if rate > MAX_SAMPLES_PER_SECOND:
            return affordable
        if affordable < min(self._usual, _MIN_FACTOR_OF_RAISE * self._current):
            self._needed_until = seconds
        has_calmed = seconds - self._needed_until >= _SECONDS_BEFORE_RAISING
        return affordable if has_calmed else self._current

    def _affordable(self, busy_cores: float) -> int:
        if busy_cores <= 0:
            return self._usual
        frequency = int(_SHARE_AFTER_CHANGE * MAX_SAMPLES_PER_SECOND / busy_cores)
        return max(1, min(frequency, self._usual))
