"""The base class of collectors for a JIT runtime that gives perf no symbols, such as Java."""

from __future__ import annotations

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Sequence
from typing import ClassVar

from kvtop.collectors.base import StatusReporter
from kvtop.collectors.proc.thread_state import RUNNING, Wait
from kvtop.events import ON_CPU, WALL_CLOCK, Emit, StackSample, ThreadObservations
from kvtop.profile.frames import Frame
from kvtop.profile.stacks import StackTable
from kvtop.symbols.runtimes import Runtime, runtime_of

_FIRST_SEARCH_INTERVAL_SECONDS = 0.05
_MAX_SEARCH_INTERVAL_SECONDS = 2.0
_ROUNDING_SECONDS = 1e-6


def samples_of_thread(
    time: float, thread: tuple[int, int, str], seconds: float, stack: int, is_running: bool
) -> list[StackSample]:
    """Return the wall-clock sample of a thread (PID, TID, name), and its on-CPU twin if it runs."""
    events = (WALL_CLOCK, ON_CPU) if is_running else (WALL_CLOCK,)
    return [StackSample(time, *thread, event, round(1e9 * seconds), stack) for event in events]


class SampledIntervals:
    """Collects the intervals that go with one batch of wall-clock samples."""

    def __init__(self) -> None:
        self._spans_by_thread: dict[tuple[int, int], list[tuple[float, float, Wait]]] = {}

    def add(self, time: float, pid: int, tid: int, seconds: float, wait: Wait) -> None:
        """Add a sample. Consecutive ones of a running thread share an interval."""
        spans, start = self._spans_by_thread.setdefault((pid, tid), []), time - seconds
        if spans:
            last_start, last_end, last_wait = spans[-1]
            if wait == last_wait == RUNNING and start - last_end < _ROUNDING_SECONDS:
                spans[-1] = last_start, time, wait
                return
        spans.append((start, time, wait))

    def report(self, emit: Emit) -> None:
        """Emit the intervals, if there are any."""
        intervals = tuple(
            wait.interval(pid, tid, start, end)
            for (pid, tid), spans in self._spans_by_thread.items()
            for start, end, wait in spans
        )
        if intervals:
            emit(ThreadObservations(max(interval.end for interval in intervals), intervals))


class RuntimeStacks(StatusReporter, ABC):
    """Emits wall-clock samples of all threads, and on-CPU samples of those that run."""

    RUNTIME: ClassVar[Runtime]

    def __init__(self, table: StackTable, pids: Callable[[], Iterable[int]]) -> None:
        """``pids`` returns the current targets; those with another runtime are ignored."""
        self._table = table
        self._pids = pids
        self._followed: set[int] = set()

    async def run(self, emit: Emit) -> None:
        """Follow every target that uses the runtime, until cancelled."""
        self._followed.clear()
        interval = _FIRST_SEARCH_INTERVAL_SECONDS
        async with asyncio.TaskGroup() as tasks:
            while True:
                await asyncio.sleep(interval)
                interval = min(2 * interval, _MAX_SEARCH_INTERVAL_SECONDS)
                for pid in set(self._pids()) - self._followed:
                    if runtime_of(pid) is self.RUNTIME:
                        self._followed.add(pid)
                        tasks.create_task(self._follow(pid, emit))

    @abstractmethod
    async def _follow(self, pid: int, emit: Emit) -> None:
        """Sample one process for as long as that is possible."""

    def _stack_id(self, frames: Sequence[Frame]) -> int:
        return self._table.stack_id([self._table.intern(frame) for frame in frames])
