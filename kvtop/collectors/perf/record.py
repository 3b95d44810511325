"""The collector of stack samples: keeps perf running, and looks whether its samples are good.

`PerfRecord.run` starts perf anew when it has failed, the processes are others, or another way to
sample turns out to be better. That is seen by checks once a second (`_check_every_second`).

perf's events are inherited: attached to a process before it forks, perf follows all its children.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from functools import partial
from math import inf
from typing import TYPE_CHECKING, NoReturn

from kvtop.collectors.base import ALL_EXITED, StatusReporter
from kvtop.collectors.perf.command import Sampling
from kvtop.collectors.perf.control import Control
from kvtop.collectors.perf.errors import not_permitted, perf_missing, permission_hint
from kvtop.collectors.perf.lost_mappings import LostMappings
from kvtop.collectors.perf.raw_buffer import RawSampleBuffer
from kvtop.collectors.perf.rewriter import Rewriter
from kvtop.collectors.perf.script import ScriptParser
from kvtop.collectors.perf.short_threads import Coverage, ProcessTreeFilter
from kvtop.collectors.perf.stream import ENDED, Stream
from kvtop.collectors.perf.stream_stats import StreamStats
from kvtop.collectors.perf.substitute_files import SubstituteFiles
from kvtop.collectors.perf.unwinding import Unwinding, is_large_machine
from kvtop.events import (
    ENOUGH_SAMPLES,
    Emit,
    FunctionLocation,
    Health,
    Marker,
    MarkerKind,
    SampleBatch,
    StackSample,
)
from kvtop.linux.permissions import has_unlimited_mlock, may_sample_machine
from kvtop.linux.procfs import EVERY_PID, cpu_seconds_with_children, process_exists, started_since
from kvtop.profile.frames import Frame
from kvtop.profile.runtime_frames import is_idle
from kvtop.profile.stacks import StackTable
from kvtop.symbols.objects import CodeAddress, ObjectSymbols
from kvtop.util.async_tasks import first_completed, set_within

if TYPE_CHECKING:
    from kvtop.collectors.perf.annotate.source_lines import SampleRange
    from kvtop.profile.listing import Listing

_STATS_INTERVAL = 1.0
_BACKOFF = (0.5, 1.0, 2.0, 4.0, 8.0)
_ALL_CPUS = "all CPUs are sampled from here on: most threads run too briefly to be seen otherwise"


class PerfRecord(StatusReporter):
    """Emits SampleBatch, PipelineStats (1 Hz), CollectorStatus, and a GAP marker per restart."""

    name = "perf_record"

    def __init__(
        self,
        table: StackTable,
        pids: Sequence[int],
        frequency: int,
        call_graph: str = "auto",
        event: str | None = None,
        *,
        period: int = 0,
        delay: int = 0,
        first_graph: str = "",
        may_downsample: Callable[[], bool] = bool,
        all_cpus: bool = False,
    ) -> None:
        """``may_downsample`` says whether samples may be left out, as when CPU time is short.

        With ``all_cpus`` all CPUs are sampled from the beginning, if that is allowed and cheap;
        otherwise only once most CPU time turns out to have no samples.
        """
        self.options = Sampling(tuple(pids), frequency, call_graph, event, period)
        self.attached = asyncio.Event()
        """Set while perf samples: children that the targets start from then on are seen."""
        self.spawned = asyncio.Event()
        """Set once perf has been started, which needs a fifth of a second to attach."""
        self.given_up = asyncio.Event()
        self.window = RawSampleBuffer()
        self.substitutes = SubstituteFiles()
        """Other streams of the same processes use them, too."""
        self.window.find_copy = self.substitutes.path
        self._table = table
        self._parser = ScriptParser(table, self.substitutes.names, symbols=ObjectSymbols())
        self._parser.set_call_graph(call_graph)
        self._unwinding = Unwinding(call_graph, first_graph)
        self._stats = StreamStats(self._parser, self._unwinding)

        self._stream: Stream | None = None
        self._changed = asyncio.Event()
        """Set when perf must be started anew."""
        # A clock tick early: times of processes are that coarse.
        self._began_at = time.clock_gettime(time.CLOCK_BOOTTIME) - 0.01
        self._delay_until = time.monotonic() + delay / 1000
        self._sampling_since: float | None = None
        self._finished_at = inf

        # For the checks.
        self._may_downsample = may_downsample
        self._may_see_all = may_sample_machine() and has_unlimited_mlock()
        self._all_cpus = all_cpus and self._may_see_all and not is_large_machine()
        """Whether the CPUs are sampled instead of the threads, many of which may end too soon."""
        self._coverage = Coverage()
        self._stacks_checked = 0.0, 0, 0
        """When stacks were judged last; how many there were until then, and how many cut off."""

    @property
    def child_pids(self) -> tuple[int, ...]:
        return self._stream.pids if self._stream is not None else ()

    @property
    def call_graph(self) -> str:
        return self._unwinding.mode

    @property
    def _samples_cpu_time(self) -> bool:
        """Whether samples of some processes stand for the CPU time that they use."""
        options = self.options
        return not options.event and not options.period and options.pids != (EVERY_PID,)

    @property
    def forwarded(self) -> int:
        return self._stream.rewriter.forwarded if self._stream is not None else 0

    def started(self, pid: int, processes: bool) -> int | None:
        """Return how many threads, or processes, one started since perf began; None before that."""
        return None if self._stream is None else self._stream.rewriter.started[pid, processes]

    def reconfigure(self, options: Sampling) -> None:
        self.options = options
        self._changed.set()

    def finish(self) -> None:
        """Stop sampling: ``run`` returns when the last samples have come."""
        self._finished_at = time.monotonic()
        if self._stream is not None and self._stream.pids:
            self._stream.finish()
        else:
            self._changed.set()

    async def run(self, emit: Emit) -> None:
        failures = 0
        try:
            while self._finished_at == inf:
                self._changed.clear()
                alive = tuple(pid for pid in self.options.pids if process_exists(pid))
                if not alive:
                    await self._give_up(emit, ALL_EXITED)
                    continue
                # A perf that comes late does not follow the children there are already.
                pids = tuple(dict.fromkeys((*alive, *started_since(alive, self._began_at))))
                reason = await self._stream_once(pids, emit)
                if self._finished_at < inf:
                    if not self._parser.samples and reason not in ("", ENDED):
                        self._report(emit, Health.DEGRADED, reason)
                    return
                if self._changed.is_set() or not any(map(process_exists, self.options.pids)):
                    failures = 0
                    continue
                if self._all_cpus and reason == not_permitted():
                    # Root of a container is refused all the same.
                    self._all_cpus = self._may_see_all = False
                    continue
                failures = 0 if self.forwarded else failures + 1
                if failures >= 3 or reason == perf_missing():
                    await self._give_up(emit, reason)
                    failures = 0
                else:
                    await self._pause(emit, reason, failures)
        finally:
            self.substitutes.close()

    async def _pause(self, emit: Emit, reason: str, failures: int) -> None:
        """Wait before the next attempt, the longer the more have failed."""
        seconds = _BACKOFF[min(failures, len(_BACKOFF) - 1)]
        emit(Marker(time.monotonic(), MarkerKind.GAP, "sampling stopped"))
        self._report(emit, Health.DEGRADED, f"{reason} Trying again in {seconds:g} s.")
        await set_within(self._changed, seconds)
        if self._finished_at == inf:
            # A run that ends meanwhile keeps the reason why it has no samples.
            self._report(emit, Health.STARTING, reason)

    async def _give_up(self, emit: Emit, reason: str) -> None:
        self._report(emit, Health.UNAVAILABLE, reason)
        self.given_up.set()
        await self._changed.wait()
        self.given_up.clear()
        # Where nothing is to follow, the reason for that is the last word.
        if self._finished_at == inf:
            self._report(emit, Health.STARTING)
        elif reason == ALL_EXITED:
            # Which is no fault of perf's.
            self._report(emit, Health.OK if self._parser.samples else Health.STARTING)

    def code_place(self, frame: Frame) -> CodeAddress | None:
        return self._parser.frames.code_place(frame)

    async def find_hottest_lines(
        self, frames: Iterable[Frame], span: SampleRange
    ) -> list[FunctionLocation]:
        from kvtop.collectors.perf.annotate.source_lines import find_hottest_lines

        codes = {frame: code for frame in frames if (code := self.code_place(frame)) is not None}
        return await find_hottest_lines(self.window, codes, span)

    async def annotate(self, frame: Frame, span: SampleRange) -> Listing:
        """Samples per line and instruction of a function that is no Python's; AnnotateError."""
        # Imported when it is asked for, so that --attach has data sooner.
        from kvtop.collectors.perf.annotate.disassembly import annotate

        return await annotate(self.window, frame, self.code_place(frame), span)

    async def _stream_once(self, pids: tuple[int, ...], emit: Emit) -> str:
        """Run perf until it ends; return a sentence on why."""
        delay = max(0.0, self._delay_until - time.monotonic())
        all_cpus, self._coverage = self._all_cpus and self._samples_cpu_time, Coverage()
        # Of a large machine there would be too many stacks to copy.
        unwound = (EVERY_PID, *pids) if all_cpus and is_large_machine() else pids
        before, call_graph = self.call_graph, self._unwinding.begin(unwound)
        if call_graph != before:
            self._parser.set_call_graph(call_graph)
            self._parser.flaws.archive()
            self._judge_stacks_from_now()
        sampling = replace(self.options, pids=pids, call_graph=call_graph)
        command = sampling.command(start_disabled=delay > 0, all_cpus=all_cpus)
        control = Control(self.attached, delay, self.spawned)
        self.window.clear()
        tree_filter = ProcessTreeFilter(pids) if all_cpus else None
        rewriter = Rewriter(self.substitutes, self.window, tree_filter)
        self._stats.begin(rewriter)
        mappings = LostMappings(self._table, rewriter)
        deliver = partial(self._deliver, mappings, emit)
        self._stream = stream = Stream(command, pids, rewriter, control, self._parser, deliver)
        until = self._until_changed() if tree_filter is None else self._follow(tree_filter, pids)
        checks = self._check_every_second(mappings, emit)
        try:
            return await first_completed(stream.run(), until, checks)
        finally:
            self.attached.clear()
            if self._sampling_since is not None:
                self._emit_stats(emit)
                self._sampling_since = None
            self._parser.reset()

    async def _until_changed(self) -> str:
        await self._changed.wait()
        return ""

    async def _follow(self, tree_filter: ProcessTreeFilter, pids: tuple[int, ...]) -> str:
        """Stop perf when the processes have ended, which it does not notice as it samples CPUs."""
        await first_completed(self.attached.wait(), self._changed.wait())
        # Some began while perf did.
        tree_filter.add(started_since(pids, self._began_at))
        while not await set_within(self._changed, 2.0):
            if self._stream is not None and not tree_filter.forget_ended():
                self._stream.finish()
        return ""

    def _deliver(self, mappings: LostMappings, emit: Emit, samples: list[StackSample]) -> None:
        if self.options.pids == (EVERY_PID,):
            table = self._table
            samples = [s for s in samples if s.pid or not is_idle(table, s.stack)]
        if not samples:
            return
        if self._stats.add(samples):
            self._report_works(emit)
            # Programs that just started have not written the names of their functions yet.
            self._judge_stacks_from_now()
        mappings.check(samples)
        emit(SampleBatch(tuple(samples)))

    async def _check_every_second(self, mappings: LostMappings, emit: Emit) -> NoReturn:
        await self.attached.wait()
        await asyncio.sleep(max(0.0, self._delay_until - time.monotonic()))
        self._sampling_since = time.monotonic()
        while True:
            if mappings.send_after_loss():
                # What was cut off until now is no fault of the program's.
                self._parser.flaws.archive()
                self._judge_stacks_from_now()
            self._thin()
            self._check_coverage(emit)
            self._emit_stats(emit)
            self._check_stacks(emit)
            await asyncio.sleep(_STATS_INTERVAL)

    def _thin(self) -> None:
        """Unwind fewer samples where the targets lack CPU time."""
        assert self._stream is not None
        rewriter = self._stream.rewriter
        has_many = rewriter.downsampler.has_many(_STATS_INTERVAL)
        rewriter.set_downsampling(2 if has_many and self._may_downsample() else 1)

    def _check_coverage(self, emit: Emit) -> None:
        """Sample the CPUs where most threads end before their first sample."""
        options, stream = self.options, self._stream
        assert stream is not None
        attr = stream.rewriter.attr
        if self._all_cpus or not self._samples_cpu_time or attr is None:
            return
        cpu_seconds = sum(
            cpu_seconds_with_children(pid, attr.exclude_kernel) for pid in options.pids
        )
        samples = stream.rewriter.downsampler.seen + stream.rewriter.lost
        self._coverage.add(cpu_seconds, samples / options.frequency)
        if not self._coverage.is_poor:
            return
        if self._may_see_all:
            self._all_cpus = True
            emit(Marker(time.monotonic(), MarkerKind.NOTE, _ALL_CPUS))
            self._changed.set()
        else:
            self._report_works(emit)

    def _emit_stats(self, emit: Emit) -> None:
        assert self._sampling_since is not None
        now = min(time.monotonic(), self._finished_at)
        emit(self._stats.read(self.options, now, max(0.0, now - self._sampling_since)))

    def _judge_stacks_from_now(self) -> None:
        self._stacks_checked = time.monotonic(), self._parser.samples, self._parser.broken

    def _check_stacks(self, emit: Emit) -> None:
        now = time.monotonic()
        checked_at, samples_before, broken_before = self._stacks_checked
        samples = self._parser.samples - samples_before
        broken = self._parser.broken - broken_before
        if samples >= 20 and broken:
            share, rate = broken / samples, samples / (now - checked_at)
            if self._unwinding.should_change(
                share, rate, self._stats.most_common_truncation().hint
            ):
                emit(Marker(now, MarkerKind.NOTE, self._unwinding.change))
                self._changed.set()
                return
        if now - checked_at < 5.0 or samples < ENOUGH_SAMPLES:
            return
        self._judge_stacks_from_now()
        if broken <= 0.5 * samples:
            self._report_works(emit)
        else:
            worst = self._stats.most_common_truncation()
            reason = f"Most stacks are cut off: {worst.cause}; {worst.hint}."
            self._report(emit, Health.DEGRADED, reason)

    def _report_works(self, emit: Emit) -> None:
        if self._coverage.is_poor:
            reason = f"Most threads run too briefly to be sampled: {permission_hint()}."
            self._report(emit, Health.DEGRADED, reason)
        else:
            self._report(emit, Health.OK)
