"""Lowers the runtime sampler's budget in a live view for as long as it has enough samples."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable

from kvtop.collectors.perf.downsampling import MIN_SAMPLES_PER_SECOND
from kvtop.collectors.runtimes.driver.protocol import CPU_SHARE
from kvtop.model.events import ON_CPU, Emit
from kvtop.model.profile.mixed_stacks import is_read_in_kernel
from kvtop.model.profile.ring import SampleFilter
from kvtop.model.state.run_state import RunState
from kvtop.util.scheduler import STARTUP_SECONDS, seconds_until_tick

LOW_CPU_SHARE = 0.015
CPU_SHARE_FOR_WAITS = 0.005
"""If BPF names the CPU time. It times the waits too, so only their stacks are left to find."""
_SECONDS_BETWEEN_CHECKS = 2.0
_SHARE_OF_MINIMUM_TO_STAY_LOW = 0.25
"""The low budget itself takes away more than half of the samples."""


class SamplerBudget:
    """A collector without events, which passes the sampler's share of a core to ``limit_cpu``."""

    name = "sampler budget"

    def __init__(self, state: RunState, limit_cpu: Callable[[float], None]) -> None:
        self._state = state
        self._limit_cpu = limit_cpu
        self._share = CPU_SHARE

    async def run(self, emit: Emit) -> None:
        """Check regularly, from the end of the start until cancelled."""
        if self._state.info.is_machine:  # Its start would otherwise load what it measures.
            self._set_share(LOW_CPU_SHARE)
        await asyncio.sleep(STARTUP_SECONDS)
        while True:
            self.check(time.monotonic())
            await asyncio.sleep(seconds_until_tick(_SECONDS_BETWEEN_CHECKS))

    def check(self, now: float) -> None:
        """Change the budget if the last seconds call for that."""
        since = now - STARTUP_SECONDS
        if is_read_in_kernel(self._state.table, self._state.ring.stack_counts(SampleFilter(since))):
            share = CPU_SHARE_FOR_WAITS
        else:
            share = LOW_CPU_SHARE if self._has_enough_samples(since) else CPU_SHARE
        self._set_share(share)

    def _set_share(self, share: float) -> None:
        if share != self._share:
            self._share = share
            self._limit_cpu(share)

    def _has_enough_samples(self, since: float) -> bool:
        """Only samples on a CPU are scarce: a lightly loaded server is rarely found running."""
        state = self._state
        has_perf_names = any(target.python_frames for target in state.targets.values())
        if has_perf_names or not state.perf.times(SampleFilter(since)):
            return True  # perf has the names itself, or there is nothing to name.
        running = state.runtimes.times(SampleFilter(since, events=frozenset([ON_CPU])))
        share = _SHARE_OF_MINIMUM_TO_STAY_LOW if self._share < CPU_SHARE else 1.0
        return len(running) >= share * MIN_SAMPLES_PER_SECOND * STARTUP_SECONDS
