"""Marks a collector as stale while it delivers nothing although it should.

A collector whose helper process is stopped or blocked cannot say so itself.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Collection
from math import inf

from msgspec import Struct
from msgspec.structs import replace

from kvtop.model.events import CollectorStatus, Emit, Event, Health, ProcessActivity
from kvtop.model.state.run_state import RunState
from kvtop.util.formatting import moment
from kvtop.util.scheduler import seconds_until_tick

_TICK_SECONDS = 1.0


class Expectation(Struct, frozen=True):
    """When a collector should have delivered something."""

    collector: str
    what: str
    """For the message: "samples from perf"."""
    is_delivery: Callable[[Event], bool]
    pids: Callable[[], Collection[int]]
    """The processes that it reports on right now. Without any, nothing is due."""
    longest_silence: float = inf
    """In seconds, whatever those processes do."""
    longest_silence_if_busy: float = inf
    """In seconds, from the time at which they have used `cpu_seconds`."""
    cpu_seconds: float = 0.5
    sees_kernel: Callable[[], bool] = lambda: False
    """Whether CPU time in the kernel counts too."""


class _Silence(Struct):
    """The time since a collector's last delivery."""

    since: float
    seconds: float = 0.0
    """Counted in ticks, because kvtop itself may have been suspended."""
    busy_seconds: float = 0.0
    cpu_seconds: float = 0.0


class StaleWatch:
    """Replaces a collector's status with `Health.STALE`, until its next delivery."""

    name = "stale"

    def __init__(self, state: RunState) -> None:
        self._state = state
        self._expectations: dict[str, Expectation] = {}
        self._silences: dict[str, _Silence] = {}
        self._replaced: dict[str, CollectorStatus] = {}
        """What each stale collector has last said about itself."""

    def expect(self, expectation: Expectation) -> None:
        """Watch a collector from now on."""
        self._expectations[expectation.collector] = expectation
        self._end_silence(expectation.collector)

    def note(self, event: Event) -> None:
        """Take any event of the run."""
        for name, expectation in self._expectations.items():
            if expectation.is_delivery(event):
                self._end_silence(name)
            elif isinstance(event, ProcessActivity):
                silence = self._silences[name]
                is_within_silence = event.time - event.interval >= silence.since
                if is_within_silence and event.pid in expectation.pids():
                    silence.cpu_seconds += event.cpu.user_seconds
                    if expectation.sees_kernel():
                        silence.cpu_seconds += event.cpu.system_seconds

    async def run(self, emit: Emit) -> None:
        """Check until cancelled."""
        while True:
            await asyncio.sleep(seconds_until_tick(_TICK_SECONDS))
            self.tick(emit)

    def tick(self, emit: Emit) -> None:
        """Let a second pass, and emit the statuses that change."""
        for name, expectation in self._expectations.items():
            is_overdue = self._lengthen_silence(expectation)
            status = self._state.health(name)
            if is_overdue and status.health is not Health.STALE:
                self._replaced[name] = status
                since = moment(self._silences[name].since - self._state.info.started)
                reason = f"No {expectation.what} since {since}, although more were due."
                emit(CollectorStatus(time.monotonic(), name, Health.STALE, reason))
            elif not is_overdue and status.health is Health.STALE:
                emit(replace(self._replaced[name], time=time.monotonic()))

    def _lengthen_silence(self, expectation: Expectation) -> bool:
        """Return whether it has become too long."""
        name = expectation.collector
        if not expectation.pids() or self._state.health(name).health is Health.UNAVAILABLE:
            self._end_silence(name)
            return False
        silence = self._silences[name]
        silence.seconds += _TICK_SECONDS
        if silence.cpu_seconds >= expectation.cpu_seconds:
            silence.busy_seconds += _TICK_SECONDS
        return (
            silence.seconds >= expectation.longest_silence
            or silence.busy_seconds >= expectation.longest_silence_if_busy
        )

    def _end_silence(self, name: str) -> None:
        self._silences[name] = _Silence(time.monotonic())
