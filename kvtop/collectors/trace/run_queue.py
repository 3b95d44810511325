"""The run queue: how long threads that could run waited for a CPU.

Runs, time on a CPU and time on the queue are the kernel's own sums, which cost nothing to read
(/proc/PID/task/TID/schedstat; kernel documentation, scheduler/sched-stats.rst). The longest wait is
in no sum: it comes from sched:sched_wakeup and sched:sched_switch. Any process may wake a thread or
run before it, so these events are recorded on the whole machine; filters in the kernel pass on only
those about the targets' threads.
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


def read_schedstat(pids: Iterable[int]) -> dict[tuple[int, int], ThreadTimes]:
    return {(pid, tid): times for pid in pids for tid, times in schedstat(pid).items()}


class SchedLatency(TracepointCollector):
    """Measures each thread's waits for a CPU; without tracepoints, all but the longest wait."""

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
        wakeups = formats[_WAKEUP], formats[_WAKEUP_NEW]
        self._wakeup = {format.id: format.reader("pid") for format in wakeups}
        self._switch_id = formats[_SWITCH].id
        self._switch = formats[_SWITCH].reader("prev_pid", "prev_state", "next_pid")

    def command(self, pids: tuple[int, ...]) -> list[str]:
        self._recorded_tids = frozenset(tid for pid in pids for tid in threads_of(pid))
        return tracepoints_command(self.EVENTS, (EVERY_PID,), filters_for(self._recorded_tids))

    def take(self, events: list[TraceEvent]) -> None:
        ready_since, recorded = self._ready_since_ns, self._recorded_tids
        for time_ns, kind, _, _, raw in events:
            if kind == self._switch_id:
                if len(raw) < self._switch.size:
                    continue
                before, state, after = self._switch.unpack_from(raw)
                since = ready_since.pop(after, None)
                if since is not None and after in recorded:
                    self._delays.totals_for(after).add(time_ns - since)
                # The low bits are 0 for a thread that can run; a higher one marks preemption.
                if state & 0xFF == 0 and before in recorded:
                    ready_since[before] = time_ns
                else:
                    ready_since.pop(before, None)
            elif (reader := self._wakeup.get(kind)) is not None:
                if len(raw) >= reader.size:
                    (tid,) = reader.unpack_from(raw)
                    if tid in recorded:
                        ready_since.setdefault(tid, time_ns)
            elif kind == GAP:
                ready_since.clear()

    async def run(self, emit: Emit) -> None:
        self._times = read_schedstat(self._pids)
        await super().run(emit)
        _, reason = self._status or (Health.OK, "")
        while True:
            # The tracepoints cannot be recorded, for this reason: only the sums are left.
            began = time.monotonic()
            await asyncio.sleep(1.0)
            self.end_slice(0.0, time.monotonic() - began)
            self._report(emit, Health.DEGRADED, reason)
            self.emit_rows(emit, 0.0, 0)

    def end_slice(self, seconds_recorded: float, seconds: float) -> None:
        times_before, self._times = self._times, read_schedstat(self._pids)
        self._slices += 1
        is_part = 0 < seconds_recorded < 0.9 * seconds
        if is_part and self._slices <= 3:
            # perf has only just begun: the sums would cover more time than the longest wait does.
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
            # New threads are in no filter yet: perf must start again.
            self._changed.set()
        self._totals.end_slice(seconds, seconds)
        self._delays.end_slice(seconds_recorded, seconds)

    def covered(self) -> tuple[float, float]:
        return self._totals.recorded, self._delays.share

    def rows(self) -> tuple[QueueRow, ...]:
        delays = self._delays.sums()
        rows = []
        for (pid, tid), totals in self._totals.sums().items():
            delay = delays.get(tid)
            longest = delay.longest / 1e9 if delay is not None and delay.timed else None
            thread = pid, tid, self.threads.name(pid, tid)
            ran, waited = totals.total / 1e9, totals.waited / 1e9
            rows.append(
                QueueRow(*thread, totals.count, ran, waited, longest, self._totals.recorded)
            )
        return tuple(rows)


def filters_for(tids: Iterable[int]) -> dict[str, str]:
    """Filters that let only these threads pass; none if they are too many for the kernel."""
    tids = sorted(tids)
    woken = " || ".join(f"pid == {tid}" for tid in tids)
    switched = " || ".join(f"prev_pid == {tid} || next_pid == {tid}" for tid in tids)
    if not tids or len(switched) > 4000:  # the kernel takes a page
        return {}
    return {_WAKEUP: woken, _WAKEUP_NEW: woken, _SWITCH: switched}
