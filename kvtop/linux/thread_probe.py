"""Tells whether a thread of another process is on a CPU, preempted, just woken or blocked.

The kernel shows the first three all as state R. But a thread that was just woken is still in the
call that it slept in, so a profiler that counts it as running charges CPU time to ``sleep``. The
scheduler's counters tell them apart: a thread is on a CPU if it has been switched in once more than
it has been switched out. Sources: proc_pid_status(5), Documentation/scheduler/sched-stats.rst.
"""

from __future__ import annotations

import os
from enum import Enum, auto
from io import FileIO

_SCHEDSTAT_BYTES = 128
_STATUS_BYTES = 16 << 10


class RunState(Enum):
    """What the scheduler is doing with a thread."""

    ON_CPU = auto()
    PREEMPTED = auto()
    WOKEN = auto()
    """It has not run since it last blocked."""
    RUNNABLE = auto()
    """Preempted or woken: both have happened since the thread was last probed."""
    BLOCKED = auto()


class ThreadProbe:
    """Keeps a thread's files in /proc open. All methods raise OSError once it has exited."""

    def __init__(self, pid: int, tid: int) -> None:
        self._schedstat = FileIO(f"/proc/{pid}/task/{tid}/schedstat")
        try:
            self._status = FileIO(f"/proc/{pid}/task/{tid}/status")
            status = self._read_status()
        except OSError:
            self._schedstat.close()
            raise
        self.inner_tid = _last_number(status, b"\nNSpid:") or tid
        """The thread's ID in its own PID namespace."""
        self._switches = 0, 0
        """Voluntary and involuntary context switches at the last probe."""
        self._state = RunState.RUNNABLE

    def close(self) -> None:
        self._schedstat.close()
        self._status.close()

    def counters(self) -> bytes:
        """Return a value that changes whenever the thread gets or leaves a CPU. This is cheap."""
        return os.pread(self._schedstat.fileno(), _SCHEDSTAT_BYTES, 0)

    def state_since(self, counters: bytes) -> RunState | None:
        """Return the thread's state in the time since `counters` returned this value.

        Returns None if the state has changed in that time.
        """
        status = self._read_status()
        counters_now = self.counters()
        switched_in = int(counters.split()[2])
        if int(counters_now.split()[2]) != switched_in:
            return None
        voluntary = _last_number(status, b"\nvoluntary_ctxt_switches:")
        involuntary = _last_number(status, b"\nnonvoluntary_ctxt_switches:")
        is_on_cpu = switched_in > voluntary + involuntary
        if b"\nState:\tR" not in status:
            if counters_now != counters:
                return None
            state = RunState.BLOCKED
        elif is_on_cpu:
            state = RunState.ON_CPU
        else:
            state = self._why_runnable(voluntary, involuntary)
        self._switches, self._state = (voluntary, involuntary), state
        return state

    def _why_runnable(self, voluntary: int, involuntary: int) -> RunState:
        has_blocked = voluntary != self._switches[0]
        was_preempted = involuntary != self._switches[1]
        if has_blocked:
            return RunState.RUNNABLE if was_preempted else RunState.WOKEN
        if was_preempted:
            return RunState.PREEMPTED
        return RunState.WOKEN if self._state is RunState.BLOCKED else self._state

    def _read_status(self) -> bytes:
        return os.pread(self._status.fileno(), _STATUS_BYTES, 0)


def cpu_ns(counters: bytes) -> int:
    """Return the CPU time in a value of `ThreadProbe.counters`. It lags while the thread runs."""
    return int(counters.split()[0])


def _last_number(status: bytes, label: bytes) -> int:
    """Return the last number in the line of /proc/PID/status that has this label, or 0."""
    start = status.rfind(label)
    end = status.find(b"\n", start + 1)
    return int(status[start:end].rpartition(b"\t")[2]) if 0 <= start < end else 0
