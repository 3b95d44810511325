"""Reads the CPU time of another process, with nanosecond resolution unlike /proc/PID/stat."""

from __future__ import annotations

import time

_CPUCLOCK_SCHED = 2


def cpu_seconds(pid: int) -> float:
    """Return the CPU time of a process so far. The clock ID is that of clock_getcpuclockid(3)."""
    return time.clock_gettime((~pid << 3) | _CPUCLOCK_SCHED)
