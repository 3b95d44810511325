"""Chooses a sampling frequency with which a program's loops are not in step.

perf samples a clock at a fixed period, and cannot add jitter. If a loop has that same period, every
sample hits the same phase of the loop, and one function gets all of them (aliasing). At a slightly
different frequency, the samples sweep through all phases.
"""

from __future__ import annotations

import random
from functools import cache
from math import remainder

_FACTORS = 0.94, 0.98
"""The range of the factor by which a frequency is detuned. At 99 Hz, the samples then sweep a loop
of 99 Hz at least twice a second. A wider range would make the sample counts of runs less alike."""
_COMMON_LOOP_HZ = 20, 25, 30, 40, 50, 60, 100, 120, 125, 200, 250, 500, 1000
_MAX_PHASES = 25
"""Samples that keep to more phases of a loop than this give shares to within a few points."""
_MIN_DRIFT = 0.0125
"""The least `_drift` at which 1,000 samples give a share to within two percentage points."""
_MAX_DRAWS = 100


@cache
def detuned(frequency: int) -> float:
    """Return a random frequency in Hz just below this one. It stays the same for the whole run."""
    for _ in range(_MAX_DRAWS):
        drawn = round(frequency * random.uniform(*_FACTORS), 3)
        if all(_drift(drawn, loop) >= _MIN_DRIFT for loop in _COMMON_LOOP_HZ):
            break
    return drawn


def _drift(sampling_hz: float, loop_hz: float) -> float:
    """Return how fast samples move through a loop's phases, or 0 if they keep to a few of them.

    Samples that nearly repeat after N phases must move by 1/N of the loop to cover all of it, so
    the distance by which they miss the repetition is multiplied by N.
    """
    loops_per_sample = loop_hz / sampling_hz
    return min(n * abs(remainder(n * loops_per_sample, 1)) for n in range(1, _MAX_PHASES + 1))
