"""Tells whether a thread of another process is on a CPU, waiting for one, or blocked.

The kernel shows the first two as state R. But a thread that waits for a CPU stands where it was
woken or preempted, typically in a system call, so a profiler that counts it as running charges CPU
time to ``sleep``. Two tests find the threads that really were running:

- A thread is on a CPU if it has been switched in once more than it has been switched out.
- The caller's own wake-up may have preempted a thread. Then that thread stopped running at the
  moment when the caller began to.

Sources: proc_pid_status(5), Documentation/scheduler/sched-stats.rst and kernel/sched/debug.c.
"""

from __future__ import annotations

import os
import re
from contextlib import suppress
from enum import Enum, auto
from io import FileIO

_SCHEDSTAT_BYTES = 128
_STATUS_BYTES = 16 << 10
_SCHED_HEADER_BYTES = 512
_EXEC_START = re.compile(rb"^se\.exec_start +: +(\d+\.\d+)$", re.MULTILINE)
_MAX_MS_OF_CONTEXT_SWITCH = 0.05


class SchedulerState(Enum):
    """What the scheduler is doing with a thread."""

    ON_CPU = auto()
    DISPLACED = auto()
    """It was on a CPU until the caller woke up and took its place."""
    QUEUED = auto()
    """It was already waiting for a CPU."""
    BLOCKED = auto()


class WakeupClock:
    """Reads when the calling thread was last given a CPU, by that CPU's scheduler clock."""

    def __init__(self) -> None:
        self._sched: FileIO | None = None
        with suppress(OSError):  # Before Linux 6.15, it needs CONFIG_SCHED_DEBUG.
            self._sched = FileIO("/proc/thread-self/sched")

    def read(self) -> float | None:
        """Return milliseconds, or None if the kernel does not say. Call it right after waking."""
        return None if self._sched is None else _last_ran_ms(self._sched)


class ThreadProbe:
    """Keeps a thread's files in /proc open. All methods raise OSError once it has exited."""

    def __init__(self, pid: int, tid: int) -> None:
        self._directory = f"/proc/{pid}/task/{tid}"
        self._schedstat = FileIO(f"{self._directory}/schedstat")
        try:
            self._status = FileIO(f"{self._directory}/status")
            status = self._read_status()
        except OSError:
            self._schedstat.close()
            raise
        self.inner_tid = _last_number(status, b"\nNSpid:") or tid
        """The thread's ID in its own PID namespace."""
        self._voluntary_switches = 0
        self._was_blocked = False

    def close(self) -> None:
        """Close the thread's files."""
        self._schedstat.close()
        self._status.close()

    def counters(self) -> bytes:
        """Return a value that changes whenever the thread gets or leaves a CPU. This is cheap."""
        return os.pread(self._schedstat.fileno(), _SCHEDSTAT_BYTES, 0)

    def state_since(self, counters: bytes, woke_at_ms: float | None) -> SchedulerState | None:
        """Return the thread's state since `counters` returned this value, or None if it changed.

        ``woke_at_ms`` is from the caller's `WakeupClock`. Without it, every thread that was
        preempted and has not blocked since the last call counts as displaced.
        """
        status = self._read_status()
        counters_now = self.counters()
        switched_in = int(counters.split()[2])
        if int(counters_now.split()[2]) != switched_in:
            return None
        is_blocked = b"\nState:\tR" not in status
        if is_blocked and counters_now != counters:
            return None
        voluntary = _last_number(status, b"\nvoluntary_ctxt_switches:")
        involuntary = _last_number(status, b"\nnonvoluntary_ctxt_switches:")
        may_have_been_woken = self._was_blocked or voluntary != self._voluntary_switches
        self._voluntary_switches, self._was_blocked = voluntary, is_blocked
        if is_blocked:
            return SchedulerState.BLOCKED
        if switched_in > voluntary + involuntary:
            return SchedulerState.ON_CPU
        is_displaced = (
            not may_have_been_woken if woke_at_ms is None else self._ran_until(woke_at_ms)
        )
        return SchedulerState.DISPLACED if is_displaced else SchedulerState.QUEUED

    def _ran_until(self, time_ms: float) -> bool:
        with FileIO(f"{self._directory}/sched") as sched:
            last_ran_ms = _last_ran_ms(sched)
        return last_ran_ms is not None and abs(last_ran_ms - time_ms) < _MAX_MS_OF_CONTEXT_SWITCH

    def _read_status(self) -> bytes:
        return os.pread(self._status.fileno(), _STATUS_BYTES, 0)


def _last_ran_ms(sched: FileIO) -> float | None:
    """Return when the scheduler last started, stopped or accounted for a thread."""
    match = _EXEC_START.search(os.pread(sched.fileno(), _SCHED_HEADER_BYTES, 0))
    return None if match is None else float(match[1])


def _last_number(status: bytes, label: bytes) -> int:
    """Return the last number in the line of /proc/PID/status that has this label, or 0."""
    start = status.rfind(label)
    end = status.find(b"\n", start + 1)
    return int(status[start:end].rpartition(b"\t")[2]) if 0 <= start < end else 0
