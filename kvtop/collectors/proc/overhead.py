"""The CPU and memory that kvtop itself uses, with its helpers, for its header and reports."""

from __future__ import annotations

import os
from collections import deque
from collections.abc import Callable, Iterable, Mapping

from kvtop.events import Overhead
from kvtop.linux.procfs import ProcStat, read_stat


class OverheadMeter:
    """Measures kvtop and its helper processes.

    ``child_pids`` returns the running helpers; those that ended are counted through the times of
    reaped children (times(2)). ``sampler_cpu`` returns the CPU seconds of the Python sampler.
    """

    def __init__(
        self,
        child_pids: Callable[[], Iterable[int]] = tuple,
        sampler_cpu: Callable[[], float] = float,
    ) -> None:
        self._child_pids = child_pids
        self._sampler_cpu = sampler_cpu
        self._before: tuple[float, float, float] | None = None
        """Time of the last reading, and the CPU seconds of kvtop and perf at that time."""
        self._commands: set[int] = set()
        """Targets that kvtop started: once they end, times(2) counts them among our own."""
        self._sampler_cpu_by_time: deque[tuple[float, float]] = deque()

    def read(self, now: float, targets: Mapping[int, ProcStat]) -> Overhead | None:
        """Return the use since the last reading; None at first, and when a command has ended."""
        times = os.times()
        own = times.user + times.system
        children = times.children_user + times.children_system
        a_command_ended = bool(self._commands - targets.keys())
        self._commands = {pid for pid, stat in targets.items() if stat.parent == os.getpid()}
        if a_command_ended:
            self._before = None
            return None
        me = read_stat(os.getpid())
        rss = me.rss if me is not None else 0
        for pid in self._child_pids():
            stat = read_stat(pid)
            if stat is not None:
                children += stat.cpu
                rss += stat.rss
        sampler = self._sampler_cpu()
        perf = children - sampler
        self._sampler_cpu_by_time.append((now, sampler))
        # The sampler may use less than one clock tick per reading, so average over a minute.
        while now - self._sampler_cpu_by_time[0][0] > 60.0:
            self._sampler_cpu_by_time.popleft()
        before, self._before = self._before, (now, own, perf)
        if before is None:
            return None
        time_before, own_before, perf_before = before
        own_percent = percent_of_cpu(time_before, own_before, now, own)
        perf_percent = percent_of_cpu(time_before, perf_before, now, perf)
        sampler_percent = percent_of_cpu(*self._sampler_cpu_by_time[0], now, sampler)
        total = own_percent + perf_percent + sampler_percent
        return Overhead(now, total, rss, perf_percent, sampler_percent)


def percent_of_cpu(before: float, spent_before: float, now: float, spent: float) -> float:
    # A child that ended between two readings may not be counted yet: never below nothing.
    return max(0.0, 100 * (spent - spent_before) / (now - before)) if now > before else 0.0
