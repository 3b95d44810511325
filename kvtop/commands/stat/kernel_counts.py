"""Reads the software events that the kernel counts anyway, which needs no perf or permission."""

from __future__ import annotations

import os
import time
from collections import defaultdict
from collections.abc import Container, Mapping, Sequence

from kvtop.collectors.proc.counters import ProcCounter
from kvtop.collectors.proc.machine import read_cpu_ticks
from kvtop.commands.stat.model import Count
from kvtop.linux.reaper import Ending, Usage
from kvtop.model.events import TASK_CLOCK
from kvtop.model.events.perf_names import KERNEL_EVENTS

_MAX_THREADS = 10_000
"""Above this many threads in a process, reading each thread's counters would take seconds."""
_MIN_SHARE_OF_EXACT_COUNT = 0.99
"""Context switches are a lower bound if more than 1% of the CPU time was in exited threads."""


def usage_counts(before: Usage, ending: Ending) -> dict[str, Count]:
    """Return the events of a command from ``before`` to its end."""
    values = ending.usage.events_since(before)
    return _counts(values, set(filter(ending.is_lower_bound, values)))


class MachineCounter:
    """Counts the whole machine's events. Unlike perf's clocks, its CPU time excludes idle time."""

    def __init__(self) -> None:
        self._before = read_cpu_ticks()

    def poll(self) -> None:
        """Do nothing, because the kernel keeps the machine's totals."""

    def stop(self) -> dict[str, Count]:
        """Return the counts since this object was created."""
        before, now = self._before, read_cpu_ticks()
        ticks = (now.busy - now.steal) - (before.busy - before.steal)
        switches = now.context_switches - before.context_switches
        cpu_ms = 1000 * ticks / os.sysconf("SC_CLK_TCK")
        return _counts({TASK_CLOCK: cpu_ms, "context-switches": switches})


class ProcessCounter:
    """Counts the events of running processes and their new children, by polling /proc."""

    def __init__(self, pids: Sequence[int], reaper_pid: int = 0) -> None:
        """Take the first reading. With a command's ``reaper_pid``, its old children count too."""
        since = 0.0 if reaper_pid else time.clock_gettime(time.CLOCK_BOOTTIME)
        self._counters = {pid: ProcCounter(pid, _MAX_THREADS, since, reaper_pid) for pid in pids}
        self.may_miss_children = False
        self._values = defaultdict[str, float](float)
        self._missed_events: set[str] = set()
        self._ms_in_exited_threads = 0.0
        self._has_lost_process = False

    def poll(self) -> None:
        """Read the counters. A process's last counts are lost unless this is called regularly."""
        for counter in self._counters.values():
            increments = counter.read(excluded=self._counters)
            if increments is None or not increments.by_event:
                self._has_lost_process = True
                continue
            self.may_miss_children |= increments.may_miss_children
            for event, value in increments.by_event.items():
                self._values[event] += value
            self._missed_events |= KERNEL_EVENTS - increments.by_event.keys()
            missed_share = 1 - increments.share_in_live_threads
            self._ms_in_exited_threads += missed_share * increments.by_event[TASK_CLOCK]

    def stop(self) -> dict[str, Count]:
        """Return the counts since this object was created."""
        self.poll()
        if self._has_lost_process or self.may_miss_children:
            return _counts(self._values, lower_bounds=set(self._values))
        if self._ms_in_exited_threads > (1 - _MIN_SHARE_OF_EXACT_COUNT) * self._values[TASK_CLOCK]:
            self._missed_events |= KERNEL_EVENTS
        return _counts(self._values, self._missed_events)


def _counts(values: Mapping[str, float], lower_bounds: Container[str] = ()) -> dict[str, Count]:
    return {
        event: Count(
            value, "msec" if event.endswith("-clock") else "", is_lower_bound=event in lower_bounds
        )
        for event, value in values.items()
    }
