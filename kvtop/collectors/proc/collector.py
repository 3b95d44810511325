"""What the targets' threads do and wait for, from /proc alone (proc(5)): no perf, and no root.

`ActivityCollector` reads in three rhythms:

- 20 times a second, later twice, it looks at what the next threads do (`thread_state`).
- Once a second it emits the CPU and memory that each process uses.
- Once a second, less often if there are many threads, it emits all else that a process did since
  the last time (`process_activity`).

`kvtop.analysis` draws conclusions from these events.
"""

from __future__ import annotations

import asyncio
import time
from collections import Counter
from collections.abc import Sequence

from kvtop.collectors.base import StatusReporter
from kvtop.collectors.proc.machine import Machine
from kvtop.collectors.proc.overhead import OverheadMeter
from kvtop.collectors.proc.process import Process, Started
from kvtop.collectors.proc.sockets import Sockets
from kvtop.collectors.proc.thread_state import doing
from kvtop.events import Emit, ProcessUsage, Role, Target
from kvtop.linux.procfs import ProcStat, read_stat, threads_of
from kvtop.util.async_tasks import STARTUP_SECONDS

INTERVAL = 1.0
"""Seconds between two events about a process."""
_FIRST_INTERVAL = 0.25
_FIRST_SECONDS_BETWEEN_LOOKS, _LATER_SECONDS_BETWEEN_LOOKS = 0.05, 0.45


class ActivityCollector(StatusReporter):
    """Emits ProcessUsage and ProcessActivity per target, MachineActivity and Overhead."""

    name = "activity"

    def __init__(
        self,
        targets: Sequence[Target] = (),
        started: Started = lambda pid, processes: None,
        overhead_meter: OverheadMeter | None = None,
        sockets: Sockets | None = None,
        interval: float = INTERVAL,
    ) -> None:
        self.retarget(targets)
        self._started = started
        self._own_cost = OverheadMeter() if overhead_meter is None else overhead_meter
        self._last_stats: dict[int, ProcStat] = {}
        self._processes: dict[int, Process] = {}
        self._threads_to_look_at: list[tuple[Process, int]] = []
        self._sockets = sockets or Sockets()
        self._machine = Machine()
        self._pause = _FIRST_SECONDS_BETWEEN_LOOKS
        self._interval = interval

    def retarget(self, targets: Sequence[Target]) -> None:
        self._targets = tuple(target for target in targets if target.pid)

    async def run(self, emit: Emit) -> None:
        began = usage_emitted_at = activity_emitted_at = time.monotonic()
        self._emit_usage(emit, began, 0.0)
        self._emit_activity(emit, began, 0.0)
        while True:
            if activity_emitted_at - began >= STARTUP_SECONDS:
                # Something may become slow at any time: then it is looked at as at the beginning.
                is_slow = any(process.slow_clients for process in self._processes.values())
                self._pause = _LATER_SECONDS_BETWEEN_LOOKS
                self._sockets.read_often(is_slow)
            threads = sum(len(process.thread_times) for process in self._processes.values())
            # A program may end within a second.
            age = usage_emitted_at - began
            due_at = usage_emitted_at + min(self._interval, max(_FIRST_INTERVAL, age))
            while (now := time.monotonic()) < due_at and self._processes:
                self._look(now)
                await asyncio.sleep(self._pause)
            if now < due_at:
                await asyncio.sleep(due_at - now)
            now = time.monotonic()
            self._emit_usage(emit, now, now - usage_emitted_at)
            usage_emitted_at = now
            if now >= activity_emitted_at + threads / 200:  # to read 200 threads a second
                self._emit_activity(emit, now, now - activity_emitted_at)
                activity_emitted_at = now
            self._report(emit)

    def _look(self, now: float) -> None:
        """Look at what the next threads do, and at the sockets of servers."""
        if not self._threads_to_look_at:
            for process in self._processes.values():
                threads = threads_of(process.pid)
                process.seen.thread_counts.append(len(threads))
                self._threads_to_look_at += [(process, tid) for tid in threads]
        looks = round(400 * self._pause)  # 400 a second
        for process, tid in self._threads_to_look_at[:looks]:
            found = doing(process, tid)
            if found is not None:
                process.seen.doing.setdefault(tid, Counter())[found] += 1
        del self._threads_to_look_at[:looks]
        for process in self._processes.values():
            if process.ports:
                process.look_at_sockets(now)

    def _emit_usage(self, emit: Emit, now: float, interval: float) -> None:
        before, self._last_stats = self._last_stats, {}
        for target in self._targets:
            stat = read_stat(target.pid)
            if stat is None:
                continue
            self._last_stats[target.pid] = stat
            old, cpu = before.get(target.pid), None
            # A PID that is used again is another process.
            if old is not None and old.started == stat.started and interval:
                cpu = 100 * (stat.cpu - old.cpu) / interval
            usage = target.label, target.pid, cpu, stat.rss, stat.threads, stat.state
            emit(ProcessUsage(now, *usage))
        own = self._own_cost.read(now, self._last_stats)
        if own is not None:
            emit(own)

    def _emit_activity(self, emit: Emit, now: float, interval: float) -> None:
        """Emit MachineActivity, and ProcessActivity for each target but kvtop's own clients."""
        target_pids = frozenset(target.pid for target in self._targets)
        if interval:
            pid_in_network = next(iter(self._processes), 0)
            machine = self._machine.read(now, interval, target_pids, pid_in_network)
            if machine is not None:
                emit(machine)
        labels = {t.pid: t.label for t in self._targets if t.role is not Role.CLIENT}
        for pid in self._processes.keys() - labels.keys():
            del self._processes[pid]
        for pid, label in labels.items():
            stat = self._last_stats.get(pid)
            if stat is None or not stat.rss:  # it has ended
                self._processes.pop(pid, None)
                continue
            process = self._processes.get(pid)
            if process is None:
                process = Process(label, pid, stat, self._sockets, self._started)
                self._processes[pid] = process
                # perf, which comes late as well, does not sample these.
                process.look_for_children(pid)
                continue
            process.label = label
            emit(process.compare(stat, now, interval))
        self._threads_to_look_at.clear()
