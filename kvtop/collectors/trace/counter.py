"""Measures the rate of system calls without recording them, which slows the target far less."""

from __future__ import annotations

import asyncio
import fcntl
import os
import re
import sys
import time
from collections.abc import Sequence
from contextlib import suppress
from random import uniform
from typing import NamedTuple

from kvtop.linux.procfs import EVERY_PID, proc_bytes, threads_of
from kvtop.linux.stack_sampler import open_tracepoint_counter

_SECONDS_COUNTED = 0.05
"""How long to count about once a second. Counting slows a loop of bare system calls by a third."""
_MIN_SHARE_OF_IO = 0.1
"""Reads and writes, which the kernel always counts, set the scale if they are this frequent."""
_MIN_CALLS = 200
"""A smaller count would be noisier than the trace that it corrects."""
_ANY = -1
_MAX_DESCRIPTORS = 2000
_COUNT_BYTES = 8
_PERF_EVENT_IOC_ENABLE, _PERF_EVENT_IOC_DISABLE = 0x2400, 0x2401
_IO_CALLS = re.compile(rb"^sysc[rw]: (\d+)", re.MULTILINE)


class _Reading(NamedTuple):
    time: float
    calls: int
    io_calls: int


class SyscallCounter:
    """Counts in some processes, and in the threads and children that they start. `close` it."""

    def __init__(self, tracepoint_id: int, pids: Sequence[int], condition: str = "") -> None:
        """Start counting the hits of a tracepoint that match the filter ``condition``."""
        self._pids = pids
        if EVERY_PID in pids:
            places = [(_ANY, cpu) for cpu in range(os.cpu_count() or 1)]
        else:
            places = [(tid, _ANY) for pid in pids for tid in threads_of(pid)]
        self._events: list[int] = []
        try:
            for tid, cpu in places if len(places) <= _MAX_DESCRIPTORS else ():
                with suppress(ProcessLookupError):
                    self._events.append(open_tracepoint_counter(tracepoint_id, condition, tid, cpu))
        except OSError:
            self._close_events()  # A count of only some threads would be wrong.
        self._previous = self._read()
        self._counted: tuple[_Reading, _Reading] | None = None
        self._task = asyncio.create_task(self._count_now_and_then())

    @property
    def has_counted(self) -> bool:
        """Whether the first count is complete."""
        return self._counted is not None

    @property
    def counted_rate(self) -> float:
        """The calls per second during the newest count, or 0 before the first."""
        if self._counted is None:
            return 0.0
        first, last = self._counted
        return (last.calls - first.calls) / (last.time - first.time)

    def read_rate(self) -> float | None:
        """Return the recent calls per second, or None if that is unknown."""
        previous, self._previous = self._previous, self._read()
        if self._counted is None:
            return None
        (first, last), now = self._counted, self._previous
        calls, io_calls = last.calls - first.calls, last.io_calls - first.io_calls
        if calls < _MIN_CALLS:
            return None
        if io_calls > _MIN_SHARE_OF_IO * calls and now.io_calls > previous.io_calls:
            io_rate = (now.io_calls - previous.io_calls) / (now.time - previous.time)
            return calls / io_calls * io_rate
        return self.counted_rate

    def close(self) -> None:
        """Stop counting."""
        self._task.cancel()
        self._close_events()

    async def _count_now_and_then(self) -> None:
        while True:
            self._control(_PERF_EVENT_IOC_ENABLE)
            first = self._read()
            await asyncio.sleep(_SECONDS_COUNTED)
            self._counted = first, self._read()
            self._control(_PERF_EVENT_IOC_DISABLE)
            # At random, so that it does not always coincide with kvtop's own work.
            await asyncio.sleep(uniform(0.5, 1.5))

    def _control(self, request: int) -> None:
        for event in self._events:
            fcntl.ioctl(event, request)

    def _read(self) -> _Reading:
        counts = (os.read(event, _COUNT_BYTES) for event in self._events)
        calls = sum(int.from_bytes(count, sys.byteorder) for count in counts)
        io = b"".join(proc_bytes(f"{pid}/io") for pid in self._pids)
        return _Reading(time.monotonic(), calls, sum(map(int, _IO_CALLS.findall(io))))

    def _close_events(self) -> None:
        while self._events:
            os.close(self._events.pop())
