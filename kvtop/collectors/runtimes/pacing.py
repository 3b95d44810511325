"""Decides how often stacks are sampled: fast while a run is young, and within a CPU budget."""

from __future__ import annotations

MIN_INTERVAL_SECONDS = 0.002
"""250 samples in half a second give a function's share to about 3 points (standard deviation)."""
STEADY_INTERVAL_SECONDS = 0.01
JITTER = 0.3
"""Intervals vary by this fraction, so that samples are never in step with the program's timers."""
_YOUNG_SECONDS = 1.0
_MIN_PART_OF_QUIET_THREADS = 0.25
"""Of the budget. Their waits matter too, and one of them may have become busy."""


def interval_at(age_seconds: float, steady_interval: float) -> float:
    """Return the seconds between samples: they grow with the age, up to ``steady_interval``."""
    return min(steady_interval, MIN_INTERVAL_SECONDS * max(1.0, age_seconds / _YOUNG_SECONDS))


class CpuBudget:
    """Allows ``burst_seconds`` of CPU time at first, and then ``share`` of one core."""

    MAX_SHARE_IN_BURST = 0.15
    """On a saturated machine, the target loses the CPU time that the sampler takes."""
    _WEIGHT_OF_NEW_COST = 0.1
    """Costs are averaged: pausing after each expensive sample would undercount deep stacks."""
    _SECONDS_OF_MEAN_COST = 2.0
    """If rounds are far apart, a rise weighs more, or the mean would lag behind for a minute."""

    def __init__(self, share: float, burst_seconds: float, now: float) -> None:
        self.share = share
        self._burst_seconds = burst_seconds
        self._balance = burst_seconds
        self._charged_at = now
        self._mean_cost = 0.0

    def charge(self, cpu_seconds: float, now: float) -> None:
        """Account for one round of sampling."""
        elapsed, self._charged_at = now - self._charged_at, now
        earned = self.share * elapsed
        self._balance = min(self._burst_seconds, self._balance + earned) - cpu_seconds
        weight = self._WEIGHT_OF_NEW_COST
        if cpu_seconds > self._mean_cost:
            pause = min(elapsed, self.min_interval)  # A time without targets does not count.
            weight = min(1.0, max(weight, pause / self._SECONDS_OF_MEAN_COST))
        self._mean_cost += weight * (cpu_seconds - self._mean_cost)

    def limit(self, share: float) -> None:
        """Change the share. If it falls, so does what is left of the burst."""
        if self._balance > 0:
            self._balance *= min(1.0, share / self.share)
        self.share = share

    def refill(self) -> None:
        """Allow another burst."""
        self._balance = self._burst_seconds

    @property
    def balance(self) -> float:
        """The CPU seconds that were left at the last `charge`. Below 0, they are owed."""
        return self._balance

    @property
    def min_interval(self) -> float:
        """The shortest time between two rounds, in seconds, that the budget allows now."""
        share = self.MAX_SHARE_IN_BURST if self._balance > 0 else self.share
        return self._mean_cost / share


class FullRounds:
    """Decides which rounds sample all threads if the budget is short. The others take busy ones.

    The budget is divided between the busy and the quiet threads as the CPU time is.
    """

    def __init__(self) -> None:
        self.spacing = 1
        """Of the last two full rounds, in rounds."""
        self._rounds = 0
        self._cpu_seconds_until_next = 0.0

    @property
    def is_due(self) -> bool:
        """Whether the busy threads have had their part since the last full round."""
        return self._cpu_seconds_until_next <= 0

    def start(self, quiet_cpu_seconds: float, busy_cores: float, quiet_cores: float) -> None:
        """Note a full round, with what its quiet threads cost. Then `charge` it like any other."""
        quiet_part = quiet_cores / (busy_cores + quiet_cores) if busy_cores else 1.0
        quiet_part = max(quiet_part, _MIN_PART_OF_QUIET_THREADS)
        self._cpu_seconds_until_next = quiet_cpu_seconds / quiet_part
        self.spacing, self._rounds = max(1, self._rounds), 0

    def charge(self, cpu_seconds: float) -> None:
        """Account for one round of sampling."""
        self._cpu_seconds_until_next -= cpu_seconds
        self._rounds += 1
