"""Reads a process's software counters from /proc, as a substitute for ``perf stat``.

Every perf event attached to a process adds microseconds to each of its context switches, whereas
/proc costs the process nothing. It also needs neither perf nor a permission.

The kernel keeps the CPU time and page faults of exited threads and reaped children. It does not
show their context switches and migrations, so those are missing after a thread's last reading.
"""

from __future__ import annotations

import os
import time
from collections.abc import Container, Mapping
from typing import NamedTuple

from msgspec import Struct

from kvtop.collectors.proc.orphans import OrphanWatch
from kvtop.linux import stat_file
from kvtop.linux.process_tree import children_of
from kvtop.linux.procfs import proc_bytes, process_exists, threads_of

_CPUCLOCK_SCHED = 2
_TICKS_PER_SECOND = os.sysconf("SC_CLK_TCK")
_MS_PER_SECOND = 1000
_MAX_PROCESSES = 1024
"""Cap on the processes in one reading, because a target can start any number of children."""


class Increments(Struct, frozen=True):
    """The increase in a process's software counters between two readings."""

    by_event: Mapping[str, float]
    """The increase of each counter, under perf's name for the event. Clocks are in milliseconds.
    Context switches and migrations are left out if the threads could not be read. All events are
    left out if there were too many processes."""
    share_in_live_threads: float
    """The share (0..1) of the CPU time that was used by threads which are still alive. The context
    switches and migrations of exited threads are not counted.
    """
    exited_threads: int
    has_reaped_children: bool
    may_miss_children: bool = False
    """Whether a descendant may have left the tree, or exited without being reaped by a counted
    process. All events are then lower bounds."""


class _Usage(NamedTuple):
    cpu_ms: float = 0.0
    faults: int = 0

    def plus(self, other: _Usage) -> _Usage:
        return _Usage(self.cpu_ms + other.cpu_ms, self.faults + other.faults)

    def minus(self, other: _Usage) -> _Usage:
        return _Usage(max(0.0, self.cpu_ms - other.cpu_ms), max(0, self.faults - other.faults))


class _Thread(NamedTuple):
    cpu_ms: float = 0.0
    migrations: int = 0
    switches: int = 0


class _Process(Struct):
    started: float = 0.0
    """The start time in CLOCK_BOOTTIME seconds."""
    thread_count: int = 0
    own: _Usage = _Usage()
    reaped: _Usage = _Usage()
    """The usage of the children that the process has waited for, and of their reaped children."""
    discards_children: bool = False
    """Whether the process ignores SIGCHLD, so that its children exit without being reaped."""
    is_zombie: bool = False
    is_counted: bool = True
    has_too_many_threads: bool = False
    threads: dict[int, _Thread] = {}
    """The counters of each thread, by TID. Empty if the threads were not read."""
    cpu_ms_after_threads: float = 0.0
    """The process's CPU time just after its threads were read. `own` has the value from before."""


_Family = dict[tuple[int, float], _Process]
"""A process and its descendants, keyed by (PID, start time)."""


class ProcCounter:
    """Counts a process's software events from /proc, optionally including its new descendants."""

    def __init__(
        self, pid: int, max_threads: int, children_since: float | None = None, reaper_pid: int = 0
    ) -> None:
        """Take the first reading.

        With more than ``max_threads`` threads, only CPU time and page faults are counted.
        Descendants are counted if they started at ``children_since`` (CLOCK_BOOTTIME seconds) or
        later. ``reaper_pid`` is the process that adopts their orphans, if kvtop has started one.
        """
        self._pid = pid
        self._reaper_pid = reaper_pid
        self._orphans = None if children_since is None or reaper_pid else OrphanWatch(pid)
        self._max_threads = max_threads
        self._children_since = children_since
        self._awaiting_reaping = _Usage()
        """The usage of exited children that kvtop has already counted, but that the kernel had not
        yet added to their parents' counters at the last reading.
        """
        self._family: _Family = {}
        self._family = self._read_family(excluded=())

    def read(self, excluded: Container[int] = ()) -> Increments | None:
        """Return the increments since the previous reading, or None once the process has exited.

        ``excluded`` are the PIDs of descendants that are counted elsewhere.
        """
        before, now = self._family, self._read_family(excluded)
        if not before or not now:
            return None
        self._family = now
        if max(len(before), len(now)) >= _MAX_PROCESSES:
            return Increments({}, 0.0, 0, has_reaped_children=False)
        own = reaped = _Usage()
        migrations = switches = exited_threads = 0
        ms_in_exited_threads = 0.0
        for key, process in now.items():
            if not process.is_counted:
                continue
            old = before.get(key, _Process())
            threads = _thread_increments(process, old)
            own = own.plus(process.own.minus(old.own))
            reaped = reaped.plus(process.reaped.minus(old.reaped))
            migrations += threads.migrations
            switches += threads.switches
            exited_threads += len(old.threads.keys() - process.threads.keys())
            # Measure from after the previous reading of the threads to before this one, so that the
            # time spent on reading is not attributed to exited threads.
            certain_ms = process.own.cpu_ms - old.cpu_ms_after_threads
            ms_in_exited_threads += max(0.0, certain_ms - threads.cpu_ms)

        may_miss_children = self._children_since is not None and (
            self._awaiting_reaping.faults > reaped.faults
            or any(process.discards_children for process in now.values() if process.is_counted)
        )
        if self._orphans is not None:
            has_lost_parent = reaped.faults > 0 or bool(_running(before) - _running(now))
            has_lost_parent |= any(now[key].is_zombie for key in now.keys() - before.keys())
            counted = {pid for pid, _ in now}
            may_miss_children |= self._orphans.may_have_orphans(has_lost_parent, counted)
        unseen = self._unseen_part(reaped, before, now)
        total = own.plus(unseen)
        by_event = {
            "task-clock": total.cpu_ms,
            "cpu-clock": total.cpu_ms,
            "page-faults": total.faults,
        }
        if _has_threads(before) and _has_threads(now):
            by_event |= {"context-switches": switches, "cpu-migrations": migrations}
        missed_share = (ms_in_exited_threads + unseen.cpu_ms) / (total.cpu_ms or 1.0)
        live_share = max(0.0, 1 - missed_share)
        return Increments(
            by_event, live_share, exited_threads, reaped.faults > 0, may_miss_children
        )

    def _unseen_part(self, reaped: _Usage, before: _Family, now: _Family) -> _Usage:
        """Return the part of the reaped children's usage that earlier readings have not counted.

        Reaping adds a child's lifetime usage to its parent's counters, but that may show up one
        reading late.
        """
        if self._children_since is None:
            return _Usage()
        seen = _Usage()
        for key in before.keys() - now.keys():
            seen = seen.plus(before[key].own).plus(before[key].reaped)
        reaped = reaped.minus(self._awaiting_reaping)
        self._awaiting_reaping = seen.minus(reaped)
        return reaped.minus(seen)

    def _read_family(self, excluded: Container[int]) -> _Family:
        """Read the process and its descendants. The result is empty if the process has exited."""
        if not process_exists(self._pid):
            return {}
        family: _Family = {}
        # A known descendant stays in the family when its parent exits.
        known = {pid: started for (pid, started), each in self._family.items() if each.is_counted}
        pending, visited = [*known, self._pid], set[int]()
        threads_left = self._max_threads
        if self._reaper_pid and (reaper := _read_process(self._reaper_pid)):
            family[self._reaper_pid, reaper.started] = _Process(reaped=reaper.reaped)
            pending += children_of(self._reaper_pid)
            visited.add(self._reaper_pid)
        while pending and len(family) < _MAX_PROCESSES:
            pid = pending.pop()
            if pid in visited:
                continue
            visited.add(pid)
            process = _read_process(pid)
            if process is None or known.get(pid, process.started) != process.started:
                continue
            family[pid, process.started] = process
            if pid != self._pid and self._children_since is not None:
                process.is_counted = process.started >= self._children_since and pid not in excluded
            if not process.is_counted:
                continue  # It was read only so that `_unseen_part` can subtract its usage.
            threads_left -= process.thread_count
            process.has_too_many_threads = threads_left < 0
            if not process.has_too_many_threads:
                process.threads = _read_threads(pid)
                process.cpu_ms_after_threads = _cpu_ms(pid) or process.own.cpu_ms
            if self._children_since is not None:
                pending += children_of(pid, process.threads or [pid])
        return family


def cpu_clock_id(pid: int) -> int:
    """Return the ID of a process's CPU-time clock, as clock_getcpuclockid(3) computes it."""
    return ~pid << 3 | _CPUCLOCK_SCHED


def _running(family: _Family) -> set[tuple[int, float]]:
    return {key for key, process in family.items() if not process.is_zombie}


def _has_threads(family: _Family) -> bool:
    if any(process.has_too_many_threads for process in family.values()):
        return False
    return any(process.threads for process in family.values())


def _thread_increments(process: _Process, before: _Process) -> _Thread:
    cpu_ms, migrations, switches = _Thread()
    for tid, thread in process.threads.items():
        old = before.threads.get(tid)
        if old is None or thread.switches < old.switches:  # A new thread may reuse an ID.
            old = _Thread()
        cpu_ms += thread.cpu_ms - old.cpu_ms
        migrations += thread.migrations - old.migrations
        switches += thread.switches - old.switches
    return _Thread(cpu_ms, migrations, switches)


def _read_process(pid: int) -> _Process | None:
    """Read a process's counters, summed over all threads. This works for zombies too."""
    fields = stat_file.fields(proc_bytes(f"{pid}/stat"))
    cpu_ms = _cpu_ms(pid)
    if len(fields) <= stat_file.IGNORED_SIGNALS or cpu_ms is None:
        return None

    def total(*indexes: int) -> int:
        return sum(int(fields[index]) for index in indexes)

    reaped_ticks = total(stat_file.CHILDREN_USER_TICKS, stat_file.CHILDREN_SYSTEM_TICKS)
    return _Process(
        started=total(stat_file.START_TICKS) / _TICKS_PER_SECOND,
        thread_count=total(stat_file.THREADS),
        own=_Usage(cpu_ms, total(stat_file.MINOR_FAULTS, stat_file.MAJOR_FAULTS)),
        reaped=_Usage(
            reaped_ticks * _MS_PER_SECOND / _TICKS_PER_SECOND,
            total(stat_file.CHILDREN_MINOR_FAULTS, stat_file.CHILDREN_MAJOR_FAULTS),
        ),
        discards_children=stat_file.discards_children(fields),
        is_zombie=fields[stat_file.STATE] == b"Z",
    )


def _cpu_ms(pid: int) -> float | None:
    try:
        return time.clock_gettime(cpu_clock_id(pid)) * _MS_PER_SECOND
    except OSError:
        return None


def _read_threads(pid: int) -> dict[int, _Thread]:
    threads = {}
    for tid in threads_of(pid):
        sched = proc_bytes(f"{pid}/task/{tid}/sched")
        cpu_ms = _sched_value(sched, b"se.sum_exec_runtime")
        migrations = _sched_value(sched, b"se.nr_migrations")
        switches = _sched_value(sched, b"nr_switches")
        if cpu_ms and migrations and switches:
            threads[tid] = _Thread(float(cpu_ms), int(migrations), int(switches))
    return threads


def _sched_value(sched: bytes, name: bytes) -> bytes:
    # The last match is the kernel's: the first line has the thread's name, which may be anything.
    _, found, rest = sched.rpartition(b"\n" + name + b" ")
    words = rest.split(None, 2)
    return words[1] if found and len(words) > 1 else b""
