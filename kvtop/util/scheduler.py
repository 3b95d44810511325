"""Decides when kvtop's periodic work runs, so that its sum stays within a CPU budget.

Each kind of work is a `Job`, which measures its own CPU time. While all jobs fit into the budget,
each runs as often as it wants to. Otherwise the expensive ones get equal shares of what the cheap
ones leave (max-min fairness), and rest for their cost divided by that share. So a target with more
threads or stacks makes some views slower, and not kvtop more expensive.

The budget is the process's: all sessions that one kvtop has opened share `SCHEDULER`.
"""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import Callable, Sequence
from math import inf
from weakref import WeakSet

CPU_BUDGET = 0.03
"""Of one core. Taking in samples is not a job: its cost is bounded by the sampling rates."""
MIN_SHARE = 0.003
"""A job gets this much even if those that may not rest any longer have used up the budget."""
HURRIED_SHARE = 0.015
"""A job gets this much while somebody waits for its results."""
STARTUP_SECONDS = 8.0
"""For this long after a start, the user is waiting for the first diagnosis."""
_FREE_CPU_SECONDS = 0.05
"""A new job does not rest until it has used this much, so that a short command is seen in full."""
_SECONDS_OF_MEAN_COST = 2.0
"""Costs are averaged: a sampler that rested after each deep stack would undercount those."""
_SECONDS_BETWEEN_DIVISIONS = 1.0
_BISECTIONS = 12
_EARLY_SHARE_OF_INTERVAL = 0.1
"""A job that is checked once a second must not miss its turn by a millisecond."""


class _Charged(threading.local):
    seconds = 0.0
    """The CPU time that jobs have used in this thread."""


class Scheduler:
    """Divides a CPU budget among jobs. ``clock`` and ``cpu_clock`` return seconds."""

    def __init__(
        self,
        budget: float = CPU_BUDGET,
        clock: Callable[[], float] = time.monotonic,
        cpu_clock: Callable[[], float] = time.thread_time,
    ) -> None:
        self.clock = clock
        self._cpu_clock = cpu_clock
        self.budget = budget
        self._jobs: WeakSet[Job] = WeakSet()
        self._share = budget
        self._divided_at = -inf
        self._charged = _Charged()

    def add(self, job: Job) -> None:
        """Count a job for as long as it exists and runs."""
        self._jobs.add(job)

    def wake_all(self) -> None:
        """Make every job due, because what they watch has changed."""
        for job in self._jobs:
            job.wake()

    @property
    def share(self) -> float:
        """How much of a core (0..1) one job may use now."""
        if (now := self.clock()) >= self._divided_at + _SECONDS_BETWEEN_DIVISIONS:
            running = [job for job in self._jobs if job.is_running]
            self._share, self._divided_at = _largest_share(running, self.budget), now
        return self._share

    def uncharged_cpu_seconds(self) -> float:
        """Return this thread's CPU time without what jobs have used: they may call each other."""
        return self._cpu_clock() - self._charged.seconds

    def charge(self, cpu_seconds: float) -> None:
        """Note that a job has used some of this thread's `uncharged_cpu_seconds`."""
        self._charged.seconds += cpu_seconds


def _largest_share(jobs: Sequence[Job], budget: float) -> float:
    """Return the largest share per job with which their sum is within the budget."""
    low, high = MIN_SHARE, budget
    for _ in range(_BISECTIONS):
        middle = (low + high) / 2
        if sum(job.cpu_use_with(middle) for job in jobs) <= budget:
            low = middle
        else:
            high = middle
    return low


SCHEDULER = Scheduler()


class Job:
    """Work that repeats. Do it inside ``with job:``, after `rest` or whenever it `is_due`.

    The block must not await, or the work of other tasks would count as this job's.

    Args:
        interval: The seconds between two runs while the budget allows that.
        longest_interval: The limit for slowing it down. By default it is never slowed.
        hurried_interval: Replaces ``interval`` after a call of `hurry`.
    """

    def __init__(
        self,
        interval: float,
        longest_interval: float = 0.0,
        hurried_interval: float | None = None,
        scheduler: Scheduler = SCHEDULER,
    ) -> None:
        self.wanted_interval = interval
        self.scheduler = scheduler
        self.cost = 0.0
        """The recent CPU seconds of one run."""
        self._longest_interval = longest_interval
        self._hurried_interval = hurried_interval
        self._hurried_until = -inf
        self._cpu_seconds = self._cpu_at_start = 0.0
        self._ran_at = self._started_at = -inf
        self._runs = 0
        self._is_woken = False
        scheduler.add(self)

    def __enter__(self) -> None:
        self._started_at = self.scheduler.clock()
        self._cpu_at_start = self.scheduler.uncharged_cpu_seconds()

    def __exit__(self, *exception: object) -> None:
        cpu_seconds = self.scheduler.uncharged_cpu_seconds() - self._cpu_at_start
        self.scheduler.charge(cpu_seconds)
        self.note_run(self._started_at, cpu_seconds)

    def note_run(self, started_at: float, cpu_seconds: float) -> None:
        """Account for a run that has measured itself, instead of using ``with``."""
        self._runs += 1
        weight = max(1 / self._runs, (started_at - self._ran_at) / _SECONDS_OF_MEAN_COST)
        self.cost += min(1.0, weight) * (cpu_seconds - self.cost)
        self._cpu_seconds += cpu_seconds
        self._ran_at, self._is_woken = started_at, False

    def hurry(self, seconds: float = STARTUP_SECONDS) -> None:
        """Say that somebody waits for the results for at least this long."""
        self._hurried_until = max(self._hurried_until, self.scheduler.clock() + seconds)

    def wake(self) -> None:
        """Make the job due now."""
        self._is_woken = True

    @property
    def is_hurried(self) -> bool:
        """Whether the time that was given to `hurry` still lasts."""
        return self.scheduler.clock() < self._hurried_until

    @property
    def interval(self) -> float:
        """The seconds between two runs that the budget allows now."""
        return self._interval_with(self.scheduler.share)

    def shortened_interval(self, seconds: float, max_share: float) -> float:
        """Return an interval as near to ``seconds`` as ``max_share`` of a core allows.

        It is for a time in which results matter more than the budget, and never exceeds `interval`.
        """
        return min(self.interval, max(seconds, self.cost / max_share))

    @property
    def is_due(self) -> bool:
        """Whether it is time for the next run."""
        rested = self.scheduler.clock() - self._ran_at
        return self._is_woken or rested >= (1 - _EARLY_SHARE_OF_INTERVAL) * self.interval

    def run_if_due(self, work: Callable[[], object]) -> None:
        """Do the work on a tick of the caller's timer, unless it is slowed down and not due."""
        if self.interval <= self.wanted_interval or self.is_due:
            with self:
                work()

    async def rest(self) -> None:
        """Sleep for about one `interval`."""
        await asyncio.sleep(self.delay)

    @property
    def delay(self) -> float:
        """The seconds until the clock next reaches a multiple of `interval`, and at least half.

        Jobs that sleep for this long wake up together, and waking up costs more than most of their
        work.
        """
        interval = self.interval
        remaining = interval - self.scheduler.clock() % interval
        return remaining if remaining >= interval / 2 else remaining + interval

    @property
    def is_running(self) -> bool:
        """Whether it has kept up its rhythm. The job of a hidden pane has not."""
        longest_rest = 2 * self._interval_with(MIN_SHARE) + _SECONDS_BETWEEN_DIVISIONS
        return self.scheduler.clock() - self._ran_at <= longest_rest

    def cpu_use_with(self, share: float) -> float:
        """Return how much of a core (0..1) the job would use if it were allowed ``share``."""
        return self.cost / self._interval_with(share)

    def _interval_with(self, share: float) -> float:
        wanted = self.wanted_interval
        if self.is_hurried:
            wanted, share = self._hurried_interval or wanted, max(share, HURRIED_SHARE)
        if self._cpu_seconds < _FREE_CPU_SECONDS:
            return wanted
        return max(wanted, min(self.cost / share, self._longest_interval))
