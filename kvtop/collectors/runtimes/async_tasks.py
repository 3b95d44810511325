"""Looks at where the tasks of asyncio and Go wait: their threads only show an idle loop."""

from __future__ import annotations

import asyncio
import random
import time
from collections import Counter
from collections.abc import Callable, Iterable
from contextlib import suppress
from pathlib import Path

from kvtop.collectors.runtimes.goroutines import Goroutines
from kvtop.collectors.runtimes.python.coroutines import Coroutines
from kvtop.events import TASKS, Emit, RuntimeSampleBatch, StackSample
from kvtop.linux.procfs import Memory
from kvtop.profile.code_origin import CodeOrigin, code_origin
from kvtop.profile.frames import Frame
from kvtop.profile.stacks import StackTable
from kvtop.util.formatting import plural

_CPU_SHARE = 0.005
_SECONDS_BETWEEN_LOOKS = 0.5
_CPU_SECONDS_AT_ONCE = 0.5
"""What the looks may take beyond their share, so that the first answer has enough of them."""
Reader = Coroutines | Goroutines


class TaskListError(Exception):
    """A process has no tasks to list; the message says why."""


class TaskStacks:
    """Emits RuntimeSampleBatch with a sample of each task of the processes in ``pids``."""

    name = "tasks"

    def __init__(self, table: StackTable, pids: Callable[[], Iterable[int]]) -> None:
        self._table = table
        self._pids = pids

    async def run(self, emit: Emit) -> None:
        readers: dict[int, Reader | None] = {}
        pause, cpu_left = _SECONDS_BETWEEN_LOOKS, _CPU_SECONDS_AT_ONCE
        while True:
            # Never in step with a timer of the program.
            await asyncio.sleep(pause * random.uniform(0.5, 1.5))
            cpu_left = min(_CPU_SECONDS_AT_ONCE, cpu_left + _CPU_SHARE * pause)
            before, readers = readers, {}
            for pid in self._pids():
                reader = before[pid] if pid in before else await asyncio.to_thread(reader_of, pid)
                readers[pid] = reader
                if reader is not None:
                    tasks, cpu = await asyncio.to_thread(look, pid, reader)
                    cpu_left -= cpu
                    self._deliver(pid, tasks, emit)
            pause = max(_SECONDS_BETWEEN_LOOKS, -cpu_left / _CPU_SHARE)

    def _deliver(self, pid: int, tasks: Iterable[tuple[Frame, ...]], emit: Emit) -> None:
        now, table = time.monotonic(), self._table
        stacks = [table.stack_id([table.intern(frame) for frame in task]) for task in tasks]
        if samples := [StackSample(now, pid, pid, "task", TASKS, 1, stack) for stack in stacks]:
            emit(RuntimeSampleBatch(tuple(samples)))


def reader_of(pid: int) -> Reader | None:
    """None for programs in other languages."""
    return Coroutines.of(pid) or Goroutines.of(pid)


def look(pid: int, reader: Reader) -> tuple[list[tuple[Frame, ...]], float]:
    """The functions of each task that waits, the outermost first, and the CPU seconds of the look.

    There are none of a process that has ended or is another user's.
    """
    began, tasks = time.thread_time(), []
    with suppress(OSError), Memory(pid) as memory:
        tasks = reader.tasks(memory)
    return tasks, time.thread_time() - began


def describe_tasks(pid: int) -> str:
    """Return the stacks of a process's waiting tasks as printable text, the most common first.

    Raises TaskListError if the process has none, or its runtime is not supported.
    """
    reader = reader_of(pid)
    stacks = Counter(look(pid, reader)[0] if reader is not None else ())
    if not stacks:
        raise TaskListError("The program has no waiting asyncio task (Python 3.11+) or goroutine.")
    lines = []
    for stack, count in stacks.most_common():
        lines.append(plural(count, "task"))
        # The frames above the first application frame are the same for all of a server's requests.
        first = next(
            (
                depth
                for depth, frame in enumerate(stack)
                if code_origin(frame) >= CodeOrigin.ENTRY_POINT
            ),
            0,
        )
        for frame in stack[first:]:
            location = f" ({Path(frame.file).name}:{frame.line})" if frame.line else ""
            lines.append(f"  {frame.symbol}{location}")
    return "\n".join(lines)
