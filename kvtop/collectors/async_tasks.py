"""Samples the stacks of waiting asyncio tasks and goroutines, whose threads only look idle."""

from __future__ import annotations

import asyncio
import random
import re
import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from itertools import repeat
from math import inf

from kvtop.collectors.base import StatusReporter
from kvtop.linux.procfs import Memory
from kvtop.model.events import TASKS, Emit, Health, RuntimeSampleBatch, StackSample
from kvtop.model.profile.frames import Frame
from kvtop.model.profile.languages.python import PYTHON
from kvtop.model.profile.stacks import StackTable
from kvtop.runtimes.goroutines import GoroutineReader
from kvtop.runtimes.python.coroutines import CoroutineReader
from kvtop.util.scheduler import Job, StartupPhase

_MIN_INTERVAL_SECONDS = 0.5
_MIN_INTERVAL_SECONDS_WITH_POOL = 0.1
"""The interval once a task has been seen to wait for a worker pool. Only these samples divide the
pool's work among its callers, so more are needed. The limit on the CPU time stays the same."""
_JITTER = 0.5
"""Random variation of the sampling interval, as a fraction, so that samples do not fall into step
with the program's timers."""

TaskReader = CoroutineReader | GoroutineReader
TaskStack = tuple[Frame, ...]
"""The frames of a task's stack, root first."""


class TaskStacks(StatusReporter):
    """A collector that samples waiting asyncio tasks and goroutines a few times a second."""

    name = "tasks"

    def __init__(
        self,
        table: StackTable,
        pids: Callable[[], Iterable[int]],
        startup: StartupPhase,
    ) -> None:
        """Set up sampling. ``pids`` returns the processes that run an event loop or Go code."""
        self._startup = startup
        self._table = table
        self._pids = pids

    async def run(self, emit: Emit) -> None:
        """Sample until cancelled."""
        readers: dict[int, TaskReader | None] = {}
        job = Job(_MIN_INTERVAL_SECONDS, inf, startup=self._startup)
        while True:
            started_at, cpu_before = time.monotonic(), time.thread_time()
            pids = list(self._pids())
            cost = time.thread_time() - cpu_before
            readers = {
                pid: readers[pid] if pid in readers else await asyncio.to_thread(task_reader, pid)
                for pid in pids
            }
            for pid, reader in readers.items():
                if reader is not None:
                    stacks, cpu_seconds = await asyncio.to_thread(_timed_read, pid, reader)
                    cost += cpu_seconds
                    self._emit_samples(pid, reader, stacks, emit)
                    if isinstance(reader, CoroutineReader) and any(map(_awaits_pool, stacks)):
                        job.wanted_interval = _MIN_INTERVAL_SECONDS_WITH_POOL
            job.note_run(started_at, cost)
            await asyncio.sleep(job.interval * random.uniform(1 - _JITTER, 1 + _JITTER))

    def _emit_samples(
        self, pid: int, reader: TaskReader, stacks: Iterable[TaskStack], emit: Emit
    ) -> None:
        now, table = time.monotonic(), self._table
        stack_ids = [table.stack_id([table.intern(frame) for frame in stack]) for stack in stacks]
        # How long a coroutine has been waiting is unknown, because it looks the same each time it
        # reaches the same await.
        still = reader.still_seconds if isinstance(reader, GoroutineReader) else repeat(0.0)
        samples = [
            StackSample(now, pid, pid, "task", TASKS, max(1, int(seconds) * 10**9), stack)
            for stack, seconds in zip(stack_ids, still, strict=False)
        ]
        if samples:
            emit(RuntimeSampleBatch(tuple(samples)))
        if isinstance(reader, GoroutineReader) and reader.caveat:
            self._report(emit, Health.OK, reader.caveat)


def task_reader(pid: int) -> TaskReader | None:
    """Return a reader for a process's goroutines or asyncio tasks, or None if it is unsupported."""
    return CoroutineReader.for_process(pid) or GoroutineReader.for_process(pid)


def read_task_stacks(pid: int, reader: TaskReader) -> list[TaskStack]:
    """Return the stacks of waiting tasks; none if the process has exited or may not be read."""
    with suppress(OSError), Memory(pid) as memory:
        return reader.waiting_stacks(memory)
    return []


def _awaits_pool(stack: TaskStack) -> bool:
    return re.search(PYTHON.waits.delegation, ">".join(frame.symbol for frame in stack)) is not None


def _timed_read(pid: int, reader: TaskReader) -> tuple[list[TaskStack], float]:
    cpu_before = time.thread_time()
    stacks = read_task_stacks(pid, reader)
    return stacks, time.thread_time() - cpu_before
