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
from typing import NamedTuple

from kvtop.linux.procfs import EVERY_PID, proc_bytes, threads_of
from kvtop.linux.stack_sampler import open_tracepoint_counter

_SECONDS_COUNTED = 0.05
"""How long to count after each reading. Counting slows a loop of bare system calls by a third."""
_MIN_SHARE_OF_IO = 0.1
"""Reads and writes, which the kernel always counts, set the scale if they are this frequent."""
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

    def __init__(self, tracepoint_id: int, pids: Sequence[int]) -> None:
        self._pids = pids
        if EVERY_PID in pids:
            places = [(_ANY, cpu) for cpu in range(os.cpu_count() or 1)]
        else:
            places = [(tid, _ANY) for pid in pids for tid in threads_of(pid)]
        self._events: list[int] = []
        try:
            for tid, cpu in places if len(places) <= _MAX_DESCRIPTORS else ():
                with suppress(ProcessLookupError):
                    self._events.append(open_tracepoint_counter(tracepoint_id, tid, cpu))
        except OSError:
            self._close_events()  # A count of only some threads would be wrong.
        self._resume()

    def read_rate(self) -> float | None:
        """Return the calls per second since the previous reading, or None if that is unknown."""
        first, last, now = self._first, self._last, self._read()
        if last is None or not self._events:
            return None
        self._resume()
        calls, io_calls = last.calls - first.calls, last.io_calls - first.io_calls
        if io_calls > _MIN_SHARE_OF_IO * calls and now.io_calls >= last.io_calls:
            return calls / io_calls * (now.io_calls - first.io_calls) / (now.time - first.time)
        return calls / (last.time - first.time)

    def close(self) -> None:
        """Stop counting."""
        self._timer.cancel()
        self._close_events()

    def _resume(self) -> None:
        self._control(_PERF_EVENT_IOC_ENABLE)
        self._first = self._read()
        self._last: _Reading | None = None
        self._timer = asyncio.get_running_loop().call_later(_SECONDS_COUNTED, self._pause)

    def _pause(self) -> None:
        self._last = self._read()
        self._control(_PERF_EVENT_IOC_DISABLE)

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
