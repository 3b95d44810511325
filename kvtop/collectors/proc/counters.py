"""Reads a process's software counters from /proc, as a free substitute for ``perf stat``.

Every perf event attached to a process adds microseconds to each of its context switches.
"""

from __future__ import annotations

import time
from collections.abc import Mapping

from msgspec import Struct
from msgspec.structs import replace

from kvtop.linux import stat_file
from kvtop.linux.procfs import proc_bytes, process_exists, threads_of

_CPUCLOCK_SCHED = 2


class Counts(Struct, frozen=True):
    """The cumulative counters of a process."""

    clock: float
    """CPU time in milliseconds."""
    faults: int
    children_faults: int
    """Page faults of the children that it has reaped."""
    threads: Mapping[int, tuple[int, int]]
    """The CPU migrations and context switches of each live thread, if those were read."""

    def since(self, previous: Counts) -> dict[str, float]:
        """Return the increase of each counter, under perf's name for the event."""
        total_migrations = total_switches = 0
        for tid, (migrations, switches) in self.threads.items():
            old_migrations, old_switches = previous.threads.get(tid, (0, 0))
            if switches < old_switches:  # A new thread has reused the ID.
                old_migrations = old_switches = 0
            total_migrations += migrations - old_migrations
            total_switches += switches - old_switches
        clock = self.clock - previous.clock
        totals = {
            "task-clock": clock,
            "cpu-clock": clock,
            "page-faults": self.faults - previous.faults,
        }
        if not self.threads:
            return totals
        return totals | {"context-switches": total_switches, "cpu-migrations": total_migrations}


EVENTS = frozenset(("task-clock", "cpu-clock", "page-faults", "context-switches", "cpu-migrations"))
"""The names of the perf events that this module can replace."""


def read_counts(pid: int) -> Counts | None:
    """Return the counters, or None if the process has exited or the kernel does not expose them."""
    threads = {}
    for tid in threads_of(pid):
        sched = proc_bytes(f"{pid}/task/{tid}/sched")
        migrations = _sched_value(sched, b"se.nr_migrations")
        switches = _sched_value(sched, b"nr_switches")
        if migrations is not None and switches is not None:
            threads[tid] = migrations, switches
    totals = read_totals(pid) if threads else None
    return None if totals is None else replace(totals, threads=threads)


def read_totals(pid: int) -> Counts | None:
    """Return only the counters that the kernel adds up over all threads."""
    fields = stat_file.fields(proc_bytes(f"{pid}/stat"))
    if len(fields) <= stat_file.CHILDREN_MAJOR_FAULTS:
        return None
    if not process_exists(pid):
        return None
    faults = int(fields[stat_file.MINOR_FAULTS]) + int(fields[stat_file.MAJOR_FAULTS])
    children_faults = int(fields[stat_file.CHILDREN_MINOR_FAULTS])
    children_faults += int(fields[stat_file.CHILDREN_MAJOR_FAULTS])
    try:
        clock = time.clock_gettime(cpu_clock_id(pid)) * 1000
    except OSError:
        return None
    return Counts(clock, faults, children_faults, {})


def cpu_clock_id(pid: int) -> int:
    """Return the ID of a process's CPU-time clock, as clock_getcpuclockid(3) computes it."""
    return ~pid << 3 | _CPUCLOCK_SCHED


def _sched_value(sched: bytes, name: bytes) -> int | None:
    """Return the number in the line ``name : number``, or None if there is no such line."""
    words = sched.partition(b"\n" + name + b" ")[2].split(None, 2)
    return int(words[1]) if len(words) > 1 else None
