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
_ALL = ""
"""In place of a target's label."""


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
    cpu_seconds: Callable[[], float] = lambda: 0.5
    sees_kernel: Callable[[], bool] = lambda: False
    """Whether CPU time in the kernel counts too."""
    separate_labels: Callable[[], Collection[str]] = tuple
    """The targets with a helper of their own, whose silence the others must not cover up."""
    label_of: Callable[[Event], str] = lambda _: _ALL
    """Returns the target that a delivery is about."""


class _Silence(Struct):
    """The time since a collector's last delivery about one target, or about any."""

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
        self._silences: dict[str, dict[str, _Silence]] = {}
        """By collector and label."""
        self._replaced: dict[str, CollectorStatus] = {}
        """What each stale collector has last said about itself."""

    def expect(self, expectation: Expectation) -> None:
        """Watch a collector from now on."""
        self._expectations[expectation.collector] = expectation
        self._end_silences(expectation.collector)

    def note(self, event: Event) -> None:
        """Take any event of the run."""
        for name, expectation in self._expectations.items():
            silences = self._silences[name]
            if expectation.is_delivery(event):
                for label in silences.keys() & {_ALL, expectation.label_of(event)}:
                    silences[label] = _Silence(time.monotonic())
            elif isinstance(event, ProcessActivity) and event.pid in expectation.pids():
                in_kernel = event.cpu.system_seconds if expectation.sees_kernel() else 0.0
                for label in silences.keys() & {_ALL, event.label}:
                    if event.time - event.interval >= silences[label].since:
                        silences[label].cpu_seconds += event.cpu.user_seconds + in_kernel

    async def run(self, emit: Emit) -> None:
        """Check until cancelled."""
        while True:
            await asyncio.sleep(seconds_until_tick(_TICK_SECONDS))
            self.tick(emit)

    def tick(self, emit: Emit) -> None:
        """Let a second pass, and emit the statuses that change."""
        for name, expectation in self._expectations.items():
            overdue = self._lengthen_silences(expectation)
            status = self._state.health(name)
            if overdue and status.health is not Health.STALE:
                self._replaced[name] = status
                reason = self._describe(expectation, overdue)
                emit(CollectorStatus(time.monotonic(), name, Health.STALE, reason))
            elif not overdue and status.health is Health.STALE:
                emit(replace(self._replaced[name], time=time.monotonic()))

    def _lengthen_silences(self, expectation: Expectation) -> list[str]:
        """Return the labels of those that have become too long."""
        name = expectation.collector
        if not expectation.pids() or self._state.health(name).health is Health.UNAVAILABLE:
            self._end_silences(name)
            return []
        silences = self._silences[name] = {
            label: self._silences[name].get(label) or _Silence(time.monotonic())
            for label in (_ALL, *expectation.separate_labels())
        }
        for silence in silences.values():
            silence.seconds += _TICK_SECONDS
            if silence.cpu_seconds >= expectation.cpu_seconds():
                silence.busy_seconds += _TICK_SECONDS
        return [
            label
            for label, silence in silences.items()
            if silence.seconds >= expectation.longest_silence
            or silence.busy_seconds >= expectation.longest_silence_if_busy
        ]

    def _describe(self, expectation: Expectation, overdue: list[str]) -> str:
        label = overdue[0]
        since = self._silences[expectation.collector][label].since - self._state.info.started
        what = expectation.what if label == _ALL else f"{expectation.what} for {label}"
        return f"No {what} since {moment(since)}, although more were due."

    def _end_silences(self, name: str) -> None:
        self._silences[name] = {_ALL: _Silence(time.monotonic())}
