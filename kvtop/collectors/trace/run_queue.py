"""Measures run-queue delay: how long runnable threads wait for a CPU.

The number of time slices, the CPU time and the total delay come from /proc/PID/task/TID/schedstat,
which costs nothing (kernel documentation, scheduler/sched-stats.rst). The longest delay needs the
tracepoints sched:sched_wakeup and sched:sched_switch. Any process can wake a thread or run before
it, so they are recorded system-wide, with kernel filters for the targets' threads.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterable, Sequence
from typing import ClassVar

from kvtop.collectors.perf.command import tracepoints_command
from kvtop.collectors.perf.trace import GAP, TraceEvent
from kvtop.collectors.trace.base import RollingTotals, TracepointCollector
from kvtop.collectors.trace.tracepoints import TracepointFormat
from kvtop.events import Emit, Health
from kvtop.events.trace import QueueRow, TraceView
from kvtop.linux.procfs import EVERY_PID, ThreadTimes, schedstat, threads_of

_WAKEUP, _WAKEUP_NEW = "sched:sched_wakeup", "sched:sched_wakeup_new"
_SWITCH = "sched:sched_switch"
_TASK_STATE_MASK = 0xFF
"""These bits of prev_state are 0 for a runnable thread. A higher bit marks preemption."""
_MIN_FULL_SLICE_SHARE = 0.9
_STARTUP_SLICES = 3
_MAX_FILTER_LENGTH = 4000
"""A filter must fit into one page."""


def read_schedstat(pids: Iterable[int]) -> dict[tuple[int, int], ThreadTimes]:
    """Return the scheduler statistics of the processes' threads by PID and TID."""
    return {(pid, tid): times for pid in pids for tid, times in schedstat(pid).items()}


class SchedLatency(TracepointCollector):
    """Measures each thread's run-queue delay. Without tracepoints, only the maximum is missing."""

    TOOL = TraceView.RUN_QUEUE
    EVENTS: ClassVar[tuple[str, ...]] = (_WAKEUP, _WAKEUP_NEW, _SWITCH)

    _totals: RollingTotals[tuple[int, int]]

    def __init__(self, pids: Sequence[int]) -> None:
        super().__init__(pids)
        self._delays: RollingTotals[int] = RollingTotals()
        self._ready_since_ns: dict[int, int] = {}
        self._times: dict[tuple[int, int], ThreadTimes] = {}
        self._recorded_tids: frozenset[int] = frozenset()
        self._slices = 0

    def prepare(self, formats: dict[str, TracepointFormat]) -> None:
        """Look up the fields of the wake-up and switch tracepoints."""
        wakeups = formats[_WAKEUP], formats[_WAKEUP_NEW]
        self._wakeup = {format.id: format.reader("pid") for format in wakeups}
        self._switch_id = formats[_SWITCH].id
        self._switch = formats[_SWITCH].reader("prev_pid", "prev_state", "next_pid")

    def command(self, pids: tuple[int, ...]) -> list[str]:
        """Return a system-wide command, filtered to the current threads of these processes."""
        self._recorded_tids = frozenset(tid for pid in pids for tid in threads_of(pid))
        return tracepoints_command(self.EVENTS, (EVERY_PID,), filters_for(self._recorded_tids))

    def take(self, events: list[TraceEvent]) -> None:
        """Time each delay, from a thread becoming runnable to its getting a CPU."""
        for time_ns, kind, _, _, raw in events:
            if kind == self._switch_id:
                if len(raw) >= self._switch.size:
                    self._on_switch(time_ns, *self._switch.unpack_from(raw))
            elif (reader := self._wakeup.get(kind)) is not None:
                if len(raw) >= reader.size:
                    (tid,) = reader.unpack_from(raw)
                    if tid in self._recorded_tids:
                        self._ready_since_ns.setdefault(tid, time_ns)
            elif kind == GAP:
                self._ready_since_ns.clear()

    def _on_switch(self, time_ns: int, prev_tid: int, prev_state: int, next_tid: int) -> None:
        ready_since_ns = self._ready_since_ns.pop(next_tid, None)
        if ready_since_ns is not None and next_tid in self._recorded_tids:
            self._delays.totals_for(next_tid).add(time_ns - ready_since_ns)
        is_still_runnable = prev_state & _TASK_STATE_MASK == 0
        if is_still_runnable and prev_tid in self._recorded_tids:
            self._ready_since_ns[prev_tid] = time_ns
        else:
            self._ready_since_ns.pop(prev_tid, None)

    async def run(self, emit: Emit) -> None:
        """Record until cancelled. If tracepoints fail, continue with schedstat alone."""
        self._times = read_schedstat(self._pids)
        await super().run(emit)
        _, reason = self._status or (Health.OK, "")
        while True:
            began = time.monotonic()
            await asyncio.sleep(1.0)
            self.end_slice(0.0, time.monotonic() - began)
            self._report(emit, Health.DEGRADED, reason)
            self.emit_rows(emit, 0.0, 0)

    def end_slice(self, seconds_recorded: float, seconds: float) -> None:
        """Add the growth of each thread's schedstat counters, and close the slice."""
        times_before, self._times = self._times, read_schedstat(self._pids)
        self._slices += 1
        is_partial = 0 < seconds_recorded < _MIN_FULL_SLICE_SHARE * seconds
        if is_partial and self._slices <= _STARTUP_SLICES:
            # perf has just started, so the totals would cover more time than the maximum does.
            return
        for thread, now in self._times.items():
            before = times_before.get(thread)
            if before is None or now.runs < before.runs:
                continue
            totals = self._totals.totals_for(thread)
            totals.count += now.runs - before.runs
            totals.total += now.ran_ns - before.ran_ns
            totals.waited += now.queued_ns - before.queued_ns
        if seconds_recorded and any(tid not in self._recorded_tids for _, tid in self._times):
            # The filters do not include the new threads, so restart perf.
            self._changed.set()
        self._totals.end_slice(seconds, seconds)
        self._delays.end_slice(seconds_recorded, seconds)

    def covered(self) -> tuple[float, float]:
        """Return the seconds that schedstat covers, and the share that tracepoints cover."""
        return self._totals.recorded, self._delays.share

    def rows(self) -> tuple[QueueRow, ...]:
        """Return one row per thread."""
        delays = self._delays.sums()
        rows = []
        for (pid, tid), totals in self._totals.sums().items():
            delay = delays.get(tid)
            longest = delay.longest / 1e9 if delay is not None and delay.timed else None
            name = self.threads.name(pid, tid)
            cpu_seconds, delay_seconds = totals.total / 1e9, totals.waited / 1e9
            rows.append(
                QueueRow(
                    pid,
                    tid,
                    name,
                    totals.count,
                    cpu_seconds,
                    delay_seconds,
                    longest,
                    self._totals.recorded,
                )
            )
        return tuple(rows)


def filters_for(tids: Iterable[int]) -> dict[str, str]:
    """Return filters by event that match only these threads, or none if there are too many."""
    tids = sorted(tids)
    woken = " || ".join(f"pid == {tid}" for tid in tids)
    switched = " || ".join(f"prev_pid == {tid} || next_pid == {tid}" for tid in tids)
    if not tids or len(switched) > _MAX_FILTER_LENGTH:
        return {}
    return {_WAKEUP: woken, _WAKEUP_NEW: woken, _SWITCH: switched}
