"""Paces the `ThreadSampler`, and reports its samples together with those of the runtimes."""

from __future__ import annotations

import random
import time
from collections.abc import Callable, Sequence
from dataclasses import replace

from kvtop.collectors.proc.handover import Handover
from kvtop.collectors.proc.sockets import Sockets
from kvtop.collectors.proc.thread_sampler import StateSample, ThreadSampler
from kvtop.collectors.proc.thread_state import Wait, WaitClassifier
from kvtop.collectors.runtimes.pacing import JITTER, CpuBudget
from kvtop.events import (
    Emit,
    KernelState,
    OnFutex,
    OnSocket,
    Role,
    Target,
    ThreadInterval,
    ThreadObservations,
)
from kvtop.linux.process_tree import TaskCreationWatch

_MIN_INTERVAL_SECONDS = 0.005
_INTERVAL_PER_SECOND_OF_AGE = 0.02
"""A run of one second gets 120 rounds, and each doubling of its length 35 more."""
_STEADY_INTERVAL_SECONDS = 0.1
_CPU_SHARE = 0.004  # of one core
_BURST_CPU_SECONDS = 0.15
_ROUNDS_PER_DISCOVERY = 2


class ThreadMonitor:
    """Emits the sampled `ThreadObservations` of a run."""

    def __init__(self, sockets: Sockets) -> None:
        self.is_gil: Callable[[int, int], bool] = lambda pid, address: False
        """Tells whether a futex belongs to the GIL of a process."""
        self.due_at = 0.0
        """When to call `sample` next."""
        self._sockets = sockets
        self._sampler = ThreadSampler(WaitClassifier(sockets))
        self._handover = Handover()
        self._creation = TaskCreationWatch()
        self._budget = CpuBudget(_CPU_SHARE, _BURST_CPU_SECONDS, time.monotonic())
        self._started_at: float | None = None
        self._interval = _MIN_INTERVAL_SECONDS
        self._rounds = 0

    def sample(self, targets: Sequence[Target], with_runtime_threads: bool) -> None:
        """Take one round of samples. Stress clients are left out."""
        now, cpu_before = time.monotonic(), time.thread_time()
        if self._started_at is None:
            self._started_at = now
        if self._rounds % _ROUNDS_PER_DISCOVERY == 0 and self._creation.should_scan(now):
            clients = {target.pid for target in targets if target.role is Role.CLIENT}
            self._sampler.discover({target.pid for target in targets} - clients, clients, now)
        self._rounds += 1
        skipped = () if with_runtime_threads else self._handover.runtime_threads
        self._sampler.sample(self._interval, skipped)

        self._budget.charge(time.thread_time() - cpu_before, now)
        by_age = _INTERVAL_PER_SECOND_OF_AGE * (now - self._started_at)
        wanted = min(max(by_age, _MIN_INTERVAL_SECONDS), _STEADY_INTERVAL_SECONDS)
        self._interval = max(wanted, self._budget.min_interval)
        self.due_at = now + self._interval * random.uniform(1 - JITTER, 1 + JITTER)

    def latest_waits(self) -> list[tuple[int, int, Wait]]:
        """Return the PID, the TID and the most recent sample of each thread."""
        return self._sampler.latest_waits()

    def report(self, emit: Emit) -> None:
        """Sample every thread once more, and emit everything since the previous report."""
        self._sampler.sample(self._interval, is_full=True)
        now = time.monotonic()
        samples = self._handover.from_poller(self._sampler.take_samples(), now)
        intervals = tuple(self._name_object(_interval_of(sample)) for sample in samples)
        life_events = tuple(self._sampler.take_life_events())
        if intervals or life_events:
            emit(ThreadObservations(now, intervals, life_events))

    def from_runtime(self, observations: ThreadObservations) -> ThreadObservations:
        """Leave these threads to a runtime's sampler, and return its report ready to be emitted."""
        intervals = self._handover.from_runtime(observations.intervals)
        return replace(observations, intervals=tuple(map(self._name_object, intervals)))

    def _name_object(self, interval: ThreadInterval) -> ThreadInterval:
        """Add what the system call does not show: which futex is the GIL, and a peer's program."""
        match interval.waits_on:
            case OnFutex(address) if self.is_gil(interval.pid, address):
                return replace(interval, state=KernelState.GIL)
            case OnSocket(peer):
                name = self._sockets.describe_server(interval.pid, peer)
                return replace(interval, waits_on=OnSocket(name) if name else None)
        return interval


def _interval_of(sample: StateSample) -> ThreadInterval:
    return sample.wait.interval(sample.pid, sample.tid, sample.start, sample.end)
