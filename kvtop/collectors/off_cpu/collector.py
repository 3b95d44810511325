"""Collects off-CPU time: the stacks in which the targets' threads wait, and for how long.

It runs only while a view needs it. It records the software event ``context-switches`` instead of
the tracepoint sched:sched_switch. Both fire at the same place in the kernel, but the software event
needs neither tracefs nor root: a perf_event_paranoid of 1 is enough.

Taking a stack at every switch can be too expensive. So the collector first measures each thread's
switch rate (`switch_rates`) and then starts up to two recordings (`plan`): one with every stack for
the quiet threads, and one with a stack for one in N switches for the busy threads.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from math import inf
from typing import NoReturn

from kvtop.collectors.base import GiveUpError, RestartingCollector
from kvtop.collectors.off_cpu.waits import StacklessWait, WaitTracker, is_kernel_only, split_period
from kvtop.collectors.off_cpu.wakers import Wakers
from kvtop.collectors.perf.command import switches_command
from kvtop.collectors.perf.control import Control
from kvtop.collectors.perf.errors import THREAD_EXITED, kernel_profiling_denied
from kvtop.collectors.perf.pipe import COMM, FORK, Record
from kvtop.collectors.perf.rewriter import Rewriter
from kvtop.collectors.perf.script import ScriptParser
from kvtop.collectors.perf.stack_quality import StackIssueCounts, find_stack_issues
from kvtop.collectors.perf.stream import Stream
from kvtop.collectors.perf.substitute_files import SubstituteFiles
from kvtop.collectors.perf.unwinding import choose_call_graph
from kvtop.collectors.thread_names import ThreadNames
from kvtop.events import CollectorStatus, Emit, Health, StackSample, WaitBatch, WaitState, WaitStats
from kvtop.linux.procfs import schedstat
from kvtop.profile.frames import Frame, FrameKind
from kvtop.profile.runtime_frames import ASLEEP_BEFORE
from kvtop.profile.stacks import StackTable
from kvtop.symbols.objects import ObjectSymbols
from kvtop.util.async_tasks import first_completed

NOT_SAMPLED = Frame("[stack not sampled]", "", FrameKind.UNKNOWN)
USER_NOT_SAMPLED = Frame("[user stack not sampled]", "", FrameKind.UNKNOWN)
_ASLEEP_BEFORE = Frame(ASLEEP_BEFORE, "", FrameKind.UNKNOWN)
WAKERS_STATUS = "wakers"
_STOPPED = "Off-CPU profiling stopped at "
MAX_STACKS_A_SECOND = 250  # a DWARF stack costs the target about 0.1 ms
_MAX_QUIET_SWITCHES_PER_SECOND = 50.0
_MAX_SECONDS_ABOVE_LIMIT = 3
"""A shorter burst of context switches does not stop the collector."""
_MAX_QUIET_SECONDS = 5
"""After this long with few switches, the recording is restarted to sample all of them."""


class OffCpu(RestartingCollector):
    """Emits WaitBatch, CollectorStatus, and WaitStats once per second."""

    name = "off_cpu"

    def __init__(
        self,
        table: StackTable,
        pids: Sequence[int],
        substitutes: SubstituteFiles,
        call_graph: str = "auto",
        max_switches: int = 50_000,
        max_stacks: int = MAX_STACKS_A_SECOND,
    ) -> None:
        """``max_switches`` and ``max_stacks`` are per second."""
        self._table = table
        self._substitutes = substitutes
        self._max_switches, self._max_stacks = max_switches, max_stacks
        super().__init__(pids)
        self._call_graph = call_graph
        self._recordings: list[_Recording] = []
        self._with_wakers = False
        self._wakers: Wakers | None = None

    def follow_wakers(self, on: bool) -> None:
        """Choose whether each wait gets a frame that names the thread that woke it up."""
        if on != self._with_wakers:
            self._with_wakers = on
            self._changed.set()

    @property
    def child_pids(self) -> tuple[int, ...]:
        """The PIDs of the running perf processes."""
        wakers = self._wakers.pids if self._wakers is not None else ()
        return (*(pid for recording in self._recordings for pid in recording.pids), *wakers)

    async def run(self, emit: Emit) -> None:
        """Record until cancelled, or until recording fails for good."""
        reason = ""

        async def record(pids: tuple[int, ...]) -> str:
            nonlocal reason
            rates = await switch_rates(pids)
            if sum(rates.values()) > self._max_switches:
                raise GiveUpError(self._rate_limit_message(sum(rates.values())))
            groups = plan(rates, self._max_stacks)
            # perf fails if any listed thread has exited, so prefer to name whole processes.
            if groups and (len(groups) == 1 or reason == THREAD_EXITED):
                groups = [SampledThreads((), max(group.every for group in groups))]
            reason = await self._record(groups, rates, pids, emit)
            return reason

        await self._keep_recording(record, emit)

    def _is_permanent(self, reason: str) -> bool:
        return super()._is_permanent(reason) or reason.startswith(_STOPPED)

    async def _record(
        self,
        groups: list[SampledThreads],
        rates: dict[int, float],
        pids: tuple[int, ...],
        emit: Emit,
    ) -> str:
        call_graph = choose_call_graph(pids, self._call_graph)
        threads = len(rates)
        issues = StackIssueCounts(self._table.object_aliases)

        def emit_samples(samples: list[StackSample]) -> None:
            self._report(emit, Health.OK)
            emit(WaitBatch(tuple(samples)))

        self._wakers = Wakers(self._table, rates, emit_samples) if self._with_wakers else None
        wakers = self._wakers
        deliver = emit_samples if wakers is None else wakers.add
        self._recordings += [
            _Recording(pids, group, call_graph, self._table, self._substitutes, deliver, issues)
            for group in groups
        ]
        tasks = [
            self._report_stats(groups, threads, call_graph, issues, emit),
            self._until_changed(),
        ]
        tasks += [recording.run() for recording in self._recordings]
        if wakers is not None:
            tasks.append(_report_wakers(wakers, emit))
        try:
            return await first_completed(*tasks)
        finally:
            if wakers is not None:
                wakers.flush(inf)
            self._wakers = None
            self._recordings.clear()

    async def _report_stats(
        self,
        groups: list[SampledThreads],
        threads: int,
        call_graph: str,
        issues: StackIssueCounts,
        emit: Emit,
    ) -> str:
        """Emit WaitStats once per second. Return the reason when recording has to stop."""
        every = max((group.every for group in groups), default=1)
        counted_at, switches_before, stacks_before = time.monotonic(), 0, 0
        seconds_above_limit = quiet_seconds = 0
        while True:
            await asyncio.sleep(0.2)
            recordings, now = self._recordings, time.monotonic()
            attrs = [recording.rewriter.attr for recording in recordings]
            if any(attr is not None and attr.exclude_kernel for attr in attrs):
                return kernel_profiling_denied()
            if self._wakers is not None:
                self._wakers.flush(now)
            attached = any(recording.attached.is_set() for recording in recordings)
            if now - counted_at < 1.0 or not attached:
                continue
            switches = sum(recording.waits.switches for recording in recordings)
            stacks = sum(recording.waits.stacks for recording in recordings)
            rate = (switches - switches_before) / (now - counted_at)
            stack_rate = (stacks - stacks_before) / (now - counted_at)
            counted_at, switches_before, stacks_before = now, switches, stacks

            first_times = [
                r.first_sample_time for r in recordings if r.first_sample_time is not None
            ]
            since = min(first_times, default=now)
            lost = sum(r.lost for r in recordings if r.first_sample_time is not None)
            samples = sum(recording.samples for recording in recordings)
            dumps = any(recording.rewriter.dumps.pids for recording in recordings)
            explained = issues.explained(call_graph, dumps)
            emit(WaitStats(now, since, rate, stack_rate, every, threads, lost, samples, explained))

            seconds_above_limit = seconds_above_limit + 1 if rate > self._max_switches else 0
            if seconds_above_limit >= _MAX_SECONDS_ABOVE_LIMIT:
                return self._rate_limit_message(rate)
            is_undersampling = bool(first_times) and every > 1 and rate < self._max_stacks / 2
            quiet_seconds = quiet_seconds + 1 if is_undersampling else 0
            if stack_rate > 2 * self._max_stacks or quiet_seconds >= _MAX_QUIET_SECONDS:
                # The switch rates have changed since the plan was made.
                self._changed.set()

    def _rate_limit_message(self, rate: float) -> str:
        return (
            f"{_STOPPED}{rate:,.0f} context switches per second (the limit is "
            f"{self._max_switches:,}): attach to fewer processes."
        )


class _Recording(Stream):
    """Records the waits of one group of threads."""

    def __init__(
        self,
        pids: tuple[int, ...],
        group: SampledThreads,
        call_graph: str,
        table: StackTable,
        substitutes: SubstituteFiles,
        take: Callable[[list[StackSample]], None],
        issues: StackIssueCounts,
    ) -> None:
        self.waits = WaitTracker()
        self._deliver_samples = take
        self._table = table
        self._threads = ThreadNames()
        self.first_sample_time: float | None = None
        """The time of the first wait with a stack. Earlier waits are dropped.

        Until then, perf script is still reading the targets' files, and perf's buffers may
        overflow.
        """
        self._lost_before = self._kernel_samples = 0
        parser = ScriptParser(table, substitutes.names, symbols=ObjectSymbols())
        parser.issues = issues
        parser.set_call_graph(call_graph)
        command = switches_command(pids, group.tids, call_graph, group.every)
        control = Control()
        self.attached = control.attached
        rewriter = Rewriter(substitutes, filter=self._filter)
        super().__init__(command, pids, rewriter, control, parser, self._decode_periods)

    @property
    def samples(self) -> int:
        return self._parser.samples - self._kernel_samples

    @property
    def lost(self) -> int:
        return self.rewriter.lost - self._lost_before

    def _filter(self, records: list[Record]) -> list[Record]:
        for record in records:
            if record.type in (COMM, FORK):
                self._threads.take(record)
        forwarded = self.waits.feed(records, time.monotonic_ns())
        stackless = self.waits.take_stackless()
        if stackless and self.first_sample_time is not None:
            self._deliver_samples(list(map(self._without_stack, stackless)))
        return forwarded

    def _without_stack(self, wait: StacklessWait) -> StackSample:
        frame = self._table.intern(NOT_SAMPLED if wait.began else _ASLEEP_BEFORE)
        comm = self._threads.name(wait.pid, wait.tid)
        stack = self._table.stack_id([frame])
        return StackSample(
            wait.end_ns / 1e9, wait.pid, wait.tid, comm, _state(wait.ready), wait.length_ns, stack
        )

    def _decode_periods(self, parsed: list[StackSample]) -> None:
        samples = []
        for sample in parsed:
            length, ready = split_period(sample.period)
            self._threads.learn(sample.tid, sample.comm)
            if is_kernel_only(sample.period):
                sample = self._mark_kernel_only(sample)
            samples.append(sample._replace(period=length, event=_state(ready)))
        if samples:
            if self.first_sample_time is None:
                self.first_sample_time, self._lost_before = samples[0].time, self.rewriter.lost
            self._deliver_samples(samples)

    def _mark_kernel_only(self, sample: StackSample) -> StackSample:
        """Mark a sample that has only a kernel stack by design, so that it is not an issue."""
        table = self._table
        self._parser.issues.add(find_stack_issues(table, sample.stack), -1)
        self._kernel_samples += 1
        path = [table.intern(USER_NOT_SAMPLED), *table.frames(sample.stack)]
        return sample._replace(stack=table.stack_id(path))


def _state(ready: bool) -> str:
    return WaitState.READY if ready else WaitState.BLOCKED


async def _report_wakers(wakers: Wakers, emit: Emit) -> NoReturn:
    """Record wake-ups and report why that ended. Never returns, so waits are still recorded."""
    emit(CollectorStatus(time.monotonic(), WAKERS_STATUS, Health.OK))
    reason = await wakers.run()
    emit(CollectorStatus(time.monotonic(), WAKERS_STATUS, Health.UNAVAILABLE, reason))
    while True:
        await asyncio.Event().wait()


async def switch_rates(pids: Iterable[int], seconds: float = 0.3) -> dict[int, float]:
    """Measure each thread's context switches per second. New threads get 0.

    The kernel maintains these counters anyway, so this costs the targets nothing.
    """
    pids = tuple(pids)
    began, before = time.monotonic(), count_switches(pids)
    await asyncio.sleep(seconds)
    after, elapsed = count_switches(pids), time.monotonic() - began
    return {tid: max(0, n - before.get(tid, n)) / elapsed for tid, n in after.items()}


def count_switches(pids: Iterable[int]) -> dict[int, int]:
    """Return the total context switches of the processes' threads by thread ID."""
    return {tid: times.runs for pid in pids for tid, times in schedstat(pid).items()}


@dataclass(frozen=True, slots=True)
class SampledThreads:
    """Threads whose stacks are sampled once per ``every`` switches. Empty ``tids`` means all."""

    tids: tuple[int, ...]
    every: int


def plan(rates: Mapping[int, float], budget: float = MAX_STACKS_A_SECOND) -> list[SampledThreads]:
    """Group threads by their switch rates so that perf takes about ``budget`` stacks per second.

    If sampling every switch is too much, busy threads get a stack for one in N switches. N is a
    prime, so that a loop with a fixed number of switches is not always sampled at the same one.
    """
    if not rates:
        return []
    if sum(rates.values()) <= budget:
        return [SampledThreads(tuple(sorted(rates)), 1)]
    quiet_tids = {tid for tid, rate in rates.items() if rate <= _MAX_QUIET_SWITCHES_PER_SECOND}
    while quiet_tids and sum(rates[tid] for tid in quiet_tids) > budget / 2:
        # Together they use too much of the budget, so keep only the quieter half.
        quiet_tids = set(sorted(quiet_tids, key=rates.__getitem__)[: len(quiet_tids) // 2])
    budget_left = budget - sum(rates[tid] for tid in quiet_tids)
    busy_tids = rates.keys() - quiet_tids
    every = _next_odd_prime(sum(rates[tid] for tid in busy_tids) / budget_left)
    groups = [SampledThreads(tuple(sorted(busy_tids)), every)]
    return [*groups, SampledThreads(tuple(sorted(quiet_tids)), 1)] if quiet_tids else groups


def _next_odd_prime(minimum: float) -> int:
    number = max(3, int(minimum))
    while number < minimum or any(number % d == 0 for d in range(2, int(number**0.5) + 1)):
        number += 1
    return number
