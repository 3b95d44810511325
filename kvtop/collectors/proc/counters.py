"""Reads software counters of a process from /proc, which costs it nothing.

An event that perf attaches to a process adds microseconds to each of its context switches.
"""

from __future__ import annotations

import time
from collections.abc import Mapping
from contextlib import suppress
from typing import NamedTuple

from kvtop.linux.procfs import proc_bytes, threads_of


class Counts(NamedTuple):
    """What the kernel has counted for a process so far."""

    clock: float
    """CPU time in ms."""
    faults: int
    children_faults: int
    """Page faults of children that have ended."""
    threads: Mapping[int, tuple[int, int]]
    """Migrations and context switches of the threads that live."""

    def since(self, before: Counts) -> dict[str, float]:
        """The difference, by the names that perf has for the events."""
        moved = switched = 0
        for tid, (migrations, switches) in self.threads.items():
            old_migrations, old_switches = before.threads.get(tid, (0, 0))
            if switches < old_switches:  # another thread, which got this number since
                old_migrations = old_switches = 0
            moved += migrations - old_migrations
            switched += switches - old_switches
        clock = self.clock - before.clock
        return {
            "task-clock": clock,
            "cpu-clock": clock,
            "context-switches": switched,
            "cpu-migrations": moved,
            "page-faults": self.faults - before.faults,
        }


EVENTS = frozenset(Counts(0, 0, 0, {}).since(Counts(0, 0, 0, {})))


def read_counts(pid: int) -> Counts | None:
    """Return None if the process has ended, or the kernel does not count its switches."""
    threads = {}
    for tid in threads_of(pid):
        sched = proc_bytes(f"{pid}/task/{tid}/sched")
        moved, switched = _number(sched, b"\nse.nr_migrations "), _number(sched, b"\nnr_switches ")
        if moved is not None and switched is not None:
            threads[tid] = moved, switched
    fields = proc_bytes(f"{pid}/stat").rpartition(b")")[2].split()
    if not threads or len(fields) <= 10 or fields[0] in (b"Z", b"X"):
        return None
    minor, children_minor, major, children_major = map(int, fields[7:11])
    with suppress(OSError):
        # The clock of its CPU time, as clock_getcpuclockid(3) makes it.
        clock = time.clock_gettime(~pid << 3 | 2) * 1000
        return Counts(clock, minor + major, children_minor + children_major, threads)
    return None


def _number(sched: bytes, name: bytes) -> int | None:
    """Return the number in the line ``name : number``; None if there is no such line."""
    words = sched.partition(name)[2].split(None, 2)
    return int(words[1]) if len(words) > 1 else None
