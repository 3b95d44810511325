"""Starts, controls and stops the collectors of a run on this machine."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterable
from dataclasses import replace
from typing import TYPE_CHECKING

from kvtop.collectors.cluster.etcd_log import EtcdLogs
from kvtop.collectors.perf.errors import PerfSupport
from kvtop.collectors.perf.record import PerfRecord
from kvtop.collectors.perf.stat import PerfStat
from kvtop.collectors.perf.stream import write_script_text
from kvtop.collectors.proc.collector import ActivityCollector
from kvtop.collectors.proc.overhead import OverheadMeter
from kvtop.collectors.source_code import SourceCollector
from kvtop.config.settings import Config
from kvtop.events import (
    Batch,
    CollectorStatus,
    Emit,
    Event,
    FunctionLocation,
    Health,
    LogLine,
    Target,
    WaitBatch,
)
from kvtop.events.trace import TraceView
from kvtop.linux import gateway
from kvtop.linux.output_files import OutputDirectory
from kvtop.profile.frames import Frame, FrameKind
from kvtop.profile.ring import SampleFilter
from kvtop.session.base import Collectors
from kvtop.session.jobs import Collector, OnDemand, counted_events, keep_running
from kvtop.session.sampling_hints import (
    is_cpu_contended,
    processes_with_loop,
    waiting_processes,
)
from kvtop.state.run_state import RunState
from kvtop.util.async_tasks import cancel, set_within

if TYPE_CHECKING:
    from kvtop.collectors.off_cpu.collector import OffCpu
    from kvtop.collectors.otlp import SpanListener
    from kvtop.collectors.perf.annotate.source_lines import SampleRange
    from kvtop.collectors.runtimes.python.collector import PythonStacks
    from kvtop.collectors.trace.base import TraceCollector
    from kvtop.collectors.trace.memory import MemoryAccesses
    from kvtop.profile.listing import Listing
    from kvtop.session.python_sampling import PythonSampling
    from kvtop.symbols.objects import CodeAddress


WAIT_BURST_SECONDS = 2.0
SECONDS_BETWEEN_WAIT_BURSTS = 240.0
_SPARING_SAMPLER_CPU_SHARE = 0.002


class LocalCollectors(Collectors):
    """The collectors of a run on this machine; ``stop`` leaves no child behind."""

    def __init__(self, config: Config, state: RunState, emit: Emit) -> None:
        self._config = config
        self._state = state
        self._emit = emit
        self.tasks: list[asyncio.Task[None]] = []
        # perf
        self.record: PerfRecord | None = None  # None if perf does not work
        counted = counted_events(config.event)
        self._stat = PerfStat(interval=max(1.0, config.refresh), events=counted, delay=config.delay)
        self._measuring: list[asyncio.Task[None]] = []
        # /proc, logs and requests
        overhead_meter = OverheadMeter(self.child_pids, self._sampler_cpu_seconds)
        self._activity = ActivityCollector(
            started=self._count_started, overhead_meter=overhead_meter
        )
        self._etcd_logs = EtcdLogs()
        self._spans: SpanListener | None = None
        self._sources = SourceCollector(state.table, state.sources)
        # Python
        self._python: PythonSampling | None = None
        # Only while somebody looks
        self.waits: OnDemand[OffCpu] = OnDemand(self.launch)
        self._tool: OnDemand[TraceCollector | MemoryAccesses] = OnDemand(self.launch)
        # Waits that nobody asked for
        self._bursts: OnDemand[OffCpu] = OnDemand(self._launch_quietly)
        self._waits_came = asyncio.Event()

    # Starting and stopping

    def launch_perf(self, facts: PerfSupport, pids: tuple[int, ...], first_graph: str = "") -> None:
        """Attach perf; if it cannot work, its panes say why, and the run goes on."""
        config = self._config
        health = Health.STARTING if facts.works else Health.UNAVAILABLE
        self.report_perf(health, facts.problem)
        if not facts.works:
            self._emit(LogLine(time.monotonic(), "perf", "error", facts.problem))
            return
        self.record = PerfRecord(
            self._state.table,
            pids,
            config.frequency,
            call_graph=config.call_graph,
            event=config.event,
            period=config.period,
            delay=config.delay,
            first_graph=first_graph,
            may_downsample=self._may_downsample,
            all_cpus=not facts.hardware,
        )
        # perf stat slows down a program that runs already, but hardly one that starts under it.
        self._stat.uses_proc = not facts.hardware and not config.command
        self._measuring = [self.launch(self.record), self.launch(self._stat)]
        if not self._state.info.has_cluster:
            self.tasks.append(asyncio.create_task(self._sample_waits_at_times()))

    def _may_downsample(self) -> bool:
        """Whether samples may be left out: not if the user has asked for a rate or an event."""
        config = self._config
        chosen = config.event or config.period or config.frequency != Config().frequency
        return not chosen and self.is_cpu_contended

    @property
    def is_cpu_contended(self) -> bool:
        return is_cpu_contended(self._state)

    def report_perf(self, health: Health, reason: str) -> None:
        for name in (PerfRecord.name, PerfStat.name):
            self._emit(CollectorStatus(time.monotonic(), name, health, reason))

    def launch_process_monitors(self) -> None:
        self.launch(self._activity)
        self.launch(self._etcd_logs)
        self.launch(self._sources)
        if self._config.otlp is not None:
            from kvtop.collectors.otlp import SpanListener

            self._spans = SpanListener(self._config.otlp, tuple(self._state.targets.values()))
            self.launch(self._spans)

    def _python_sampling(self) -> PythonSampling:
        # Imported only now, so that perf starts sooner.
        from kvtop.session.python_sampling import PythonSampling

        if self._python is None:
            self._python = PythonSampling(self._state.runtime_samples, self.launch)
        return self._python

    @property
    def _python_sampler(self) -> PythonStacks | None:
        return None if self._python is None else self._python.sampler

    async def prepare_python_sampler(self, command_pid: int) -> None:
        """Get ready to sample a command's Python code from its first instruction."""
        await self._python_sampling().prepare_for_command(command_pid)

    def launch_runtime_samplers(self) -> None:
        """Look into Python, JVMs and Node.js for the functions that perf has no names for."""
        from kvtop.collectors.runtimes.async_tasks import TaskStacks
        from kvtop.collectors.runtimes.java import JavaStacks
        from kvtop.collectors.runtimes.nodejs import NodeStacks

        self._python_sampling().start(self._pids)
        self.launch(JavaStacks(self._state.table, lambda: self._pids, self._config.readonly))
        self.launch(NodeStacks(self._state.table, lambda: self._pids))
        if not self._state.info.has_cluster:
            self.launch(TaskStacks(self._state.table, lambda: processes_with_loop(self._state)))

    def launch(self, collector: Collector, emit: Emit | None = None) -> asyncio.Task[None]:
        # Those that have ended are let go; the others are awaited in `stop`, so perf is reaped.
        self.tasks = [task for task in self.tasks if not task.done()]
        task = asyncio.create_task(keep_running(collector, emit or self._emit))
        self.tasks.append(task)
        return task

    async def finish(self, within: float) -> None:
        if self.record is not None:
            self.record.finish()
        self._stat.finish()
        if (sampler := self._python_sampler) is not None:
            await sampler.finish(within)
        if self._measuring:
            await asyncio.wait(self._measuring, timeout=within)

    async def stop(self) -> None:
        tasks, self.tasks = self.tasks, []
        for task in tasks:
            task.cancel()
        await cancel(*tasks)
        gateway.stop_worker()

    def child_pids(self) -> tuple[int, ...]:
        sources = (self.record, self._stat, self.waits, self._bursts, self._tool)
        running = (*sources, self._python_sampler)
        pids = tuple(pid for c in running if c is not None for pid in c.child_pids)
        return pids + gateway.worker_pids()

    def _sampler_cpu_seconds(self) -> float:
        sampler = self._python_sampler
        return 0.0 if sampler is None else sampler.cpu_seconds

    def _count_started(self, pid: int, processes: bool) -> int | None:
        return None if self.record is None else self.record.started(pid, processes)

    # Source code

    def note_source_locations(self, event: Event) -> None:
        """Have the source read that an event refers to."""
        if isinstance(event, Batch):
            self._sources.note_samples(event.samples)
        elif isinstance(event, FunctionLocation):
            code = self.code_place(
                Frame(event.inlined_into or event.symbol, event.object, FrameKind.NATIVE)
            )
            if code is not None:
                frame = Frame(event.symbol, event.object, FrameKind.NATIVE, event.file, event.line)
                self._sources.note_frame(code.pid, frame)

    async def wait_for_sources(self) -> None:
        await self._sources.wait_until_idle(gateway.TIMEOUT_SECONDS)

    # Steering

    def attach(self, pids: tuple[int, ...]) -> None:
        """Sample these processes: some came that perf does not follow by itself."""
        if self.record is not None:
            self.record.reconfigure(replace(self.record.options, pids=pids))

    def retarget(self, targets: tuple[Target, ...], counted: tuple[Target, ...]) -> None:
        """Follow these targets from now on; ``counted`` have counters of their own."""
        self._stat.retarget(counted, {target.parent for target in targets})
        proc = self._activity, self._etcd_logs
        for collector in (*proc, self.waits, self._tool, self._spans):
            if collector is not None:
                collector.retarget(targets)
        if self._python is not None:
            self._python.retarget(target.pid for target in targets)

    @property
    def _pids(self) -> list[int]:
        return [target.pid for target in self._state.targets.values()]

    def reduce_overhead(self) -> None:
        if self.record is not None:
            self.record.window.seconds = 0.0
        if (sampler := self._python_sampler) is not None:
            sampler.limit_cpu(_SPARING_SAMPLER_CPU_SHARE)

    def boost_sampling(self) -> None:
        if (sampler := self._python_sampler) is not None:
            sampler.sample_faster()

    # Waits and tools, while somebody looks

    def follow_waits(self, on: bool) -> None:
        self.waits.end()
        if not on:
            return
        from kvtop.collectors.off_cpu.collector import OffCpu

        if (record := self._perf_for(OffCpu.name)) is not None:
            files, graph = record.substitutes, self._call_graph(record)
            self.waits.begin(OffCpu(self._state.table, self._pids, files, graph))

    def follow_wakers(self, on: bool) -> None:
        if self.waits.collector is not None:
            self.waits.collector.follow_wakers(on)

    def follow_tool(self, tool: TraceView | None) -> None:
        self._tool.end()
        if tool is None:
            return
        self._state.traces.clear(tool)
        if (record := self._perf_for(tool)) is not None:
            self._tool.begin(self._make_tool(tool, record))

    def _make_tool(self, tool: TraceView, record: PerfRecord) -> TraceCollector | MemoryAccesses:
        # Imported when one is opened, so that --attach has data sooner.
        from kvtop.collectors.trace.block_io import BlockIo
        from kvtop.collectors.trace.locks import Locks
        from kvtop.collectors.trace.memory import MemoryAccesses
        from kvtop.collectors.trace.run_queue import SchedLatency
        from kvtop.collectors.trace.syscalls import Syscalls

        if tool is TraceView.LOCKS:
            graph = self._call_graph(record)
            return Locks(self._state.table, self._pids, record.substitutes, graph)
        traced = {kind.TOOL: kind for kind in (Syscalls, SchedLatency, BlockIo)}
        return MemoryAccesses(self._pids) if tool is TraceView.MEMORY else traced[tool](self._pids)

    def _call_graph(self, record: PerfRecord) -> str:
        """How other streams should unwind: the first one has found out what works."""
        return record.call_graph if self._config.call_graph == "auto" else self._config.call_graph

    def _perf_for(self, name: str) -> PerfRecord | None:
        """Return perf for a collector that needs its help, and report that collector's status."""
        health, reason = Health.STARTING, ""
        if self.record is None:
            health, reason = Health.UNAVAILABLE, self._state.health(PerfRecord.name).reason
        self._emit(CollectorStatus(time.monotonic(), name, health, reason))
        return self.record

    # Waits now and then

    async def _sample_waits_at_times(self) -> None:
        """Record two seconds of waits every few minutes, so that slow programs are explained before
        somebody looks. Python is left out: its sampler sees its waits all the time."""
        from kvtop.collectors.off_cpu.collector import OffCpu

        pause_seconds = 2.5
        while True:
            await asyncio.sleep(pause_seconds)
            sampler, record = self._python_sampler, self.record
            pids = waiting_processes(self._state)
            pids = [pid for pid in pids if sampler is None or pid not in sampler.sampled_pids]
            if record is None or self.waits.collector is not None or not pids:
                pause_seconds = 5.0
                continue
            graph = self._call_graph(record)
            self._waits_came.clear()
            self._bursts.begin(OffCpu(self._state.table, pids, record.substitutes, graph))
            await set_within(self._waits_came, 8.0)
            await asyncio.sleep(WAIT_BURST_SECONDS)
            self._bursts.end()
            pause_seconds = SECONDS_BETWEEN_WAIT_BURSTS

    def _launch_quietly(self, collector: Collector) -> asyncio.Task[None]:
        """Run a collector of which only the waits are reported, not its health."""

        def emit(event: Event) -> None:
            if isinstance(event, WaitBatch):
                self._waits_came.set()
                self._emit(event)

        return self.launch(collector, emit)

    # A function line by line, and raw samples

    async def annotate(self, frame: Frame, start: float, end: float, label: str | None) -> Listing:
        from kvtop.collectors.perf.annotate.source_lines import SampleRange

        sampled = self._state.sampled_as(frame)
        pids = pids_to_annotate(self._state, sampled, start, end, label)
        listing = await self.annotate_processes(sampled, SampleRange(start, end, pids))
        if sampled == frame:
            return listing
        place = self._state.locations[frame.symbol, frame.object]
        files = sorted(listing.files, key=lambda file: file.name != place.file)
        return replace(listing, files=tuple(files), line=place.line)

    async def annotate_processes(self, frame: Frame, span: SampleRange) -> Listing:
        """Annotate a function for processes instead of a label."""
        from kvtop.collectors.perf.annotate.source_lines import AnnotateError
        from kvtop.collectors.runtimes.python.lines import SAMPLER_IS_OFF, function_source

        # A function that did not run within the span still has its source shown.
        readers = span.pids or self._sources.readers_of(frame.file)
        if frame.kind is FrameKind.MANAGED:
            if self._config.python_frames == "off":
                return await function_source(frame, readers, SAMPLER_IS_OFF)
            return await self._python_sampling().listing(frame, span, readers)
        if frame.file:
            return await function_source(frame, readers, "Samples per line are not available.")
        if self.record is None:
            raise AnnotateError("perf does not run.")
        return await self.record.annotate(frame, span)

    async def list_tasks(self, pid: int) -> str:
        from kvtop.collectors.runtimes.async_tasks import describe_tasks

        return await asyncio.to_thread(describe_tasks, pid)

    def code_place(self, frame: Frame) -> CodeAddress | None:
        return None if self.record is None else self.record.code_place(frame)

    async def find_hottest_lines(
        self, frames: Iterable[Frame], span: SampleRange
    ) -> list[FunctionLocation]:
        return [] if self.record is None else await self.record.find_hottest_lines(frames, span)

    @property
    def oldest_raw_sample_time(self) -> float | None:
        return None if self.record is None else self.record.window.oldest

    async def save_perf_data(self, directory: OutputDirectory, window: float) -> None:
        if self.record is None:
            raise ValueError("perf does not run, so there is no perf.data to keep")
        self.record.window.write(directory, time.monotonic() - window)
        await write_script_text(directory)


def pids_to_annotate(
    state: RunState, frame: Frame, start: float, end: float, label: str | None
) -> frozenset[int] | None:
    """The processes in which a function's lines are looked up; None for all."""
    if frame.kind is FrameKind.MANAGED or frame.file:
        from kvtop.profile.hotspots import pids_with_function

        return pids_with_function((state.ring, state.runtime_samples), frame, start, end, label)
    if label is None:
        return None
    chosen = SampleFilter(labels=frozenset((label,)))
    return frozenset(origin.pid for origin in state.ring.origins if chosen.accepts(origin))
