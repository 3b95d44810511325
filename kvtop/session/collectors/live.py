"""Creates the groups of collectors, and coordinates them."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Collection
from functools import partial

from kvtop.collectors.peers.directory import PeerDirectory
from kvtop.collectors.perf.errors import PerfSupport
from kvtop.collectors.perf.unfold import write_script_text
from kvtop.config.settings import Config
from kvtop.linux import gateway
from kvtop.linux.output_files import OutputDirectory
from kvtop.model.events import (
    REQUEST_TRACER,
    Event,
    Health,
    QuietThreads,
    Role,
    Target,
    is_cpu_time,
    is_user_time,
)
from kvtop.model.events.trace import TraceView
from kvtop.model.profile.frames import Frame, FrameKind
from kvtop.model.state.run_state import RunState
from kvtop.session import collector_liveness
from kvtop.session.base import Collectors
from kvtop.session.collectors.perf import PerfCollectors
from kvtop.session.collectors.processes import ProcessMonitors
from kvtop.session.collectors.runtimes import RuntimeSamplers
from kvtop.session.collectors.tasks import CollectorTasks
from kvtop.session.collectors.trace_views import TraceViews
from kvtop.session.collectors.tracing import Tracing
from kvtop.session.plan import CollectorPlan
from kvtop.session.staleness import StaleWatch
from kvtop.util.async_tasks import set_within
lazy from kvtop.collectors.perf.annotate.perf_data import AnnotateError, SampleRange
lazy from kvtop.collectors.perf.annotate.runtime_lines import (
    SAMPLER_IS_OFF,
    function_source,
    with_samples_of,
)
lazy from kvtop.model.profile.hotspots import pids_with_function
lazy from kvtop.model.profile.listing import Listing


class LiveCollectors(Collectors):
    """The collectors of a live run. `stop` leaves no child process behind."""

    def __init__(
        self,
        config: Config,
        state: RunState,
        tasks: CollectorTasks,
        plan: CollectorPlan,
        *,
        support: PerfSupport,
        peers: Callable[[], PeerDirectory] = PeerDirectory,
    ) -> None:
        """Create the collectors without starting them.

        ``peers`` returns the latest snapshot of the connections between cluster members.
        """
        self._state = state
        self._plan = plan
        self.tasks = tasks
        self.runtimes: RuntimeSamplers = RuntimeSamplers(
            config,
            state,
            tasks,
            plan,
            take_over=lambda seen: self.processes.activity.threads.from_runtime(seen),
        )
        self.processes: ProcessMonitors = ProcessMonitors(
            config,
            state,
            tasks,
            plan,
            runtimes=self.runtimes,
            peers=peers,
            count_started=lambda pid, processes: self.perf.count_started(pid, processes),
        )
        self.perf: PerfCollectors = PerfCollectors(
            config,
            state,
            tasks,
            plan,
            support=support,
            python_stacks=self.runtimes.python_stacks,
            activity=self.processes.activity,
        )
        self.tracing = Tracing(config, state, tasks, sources=self.processes.sources, peers=peers)
        self.trace_views = TraceViews(config, state, tasks, self.perf)
        self._stale = StaleWatch(state)
        self._stale_task: asyncio.Task[None] | None = None

    # Starting and stopping

    def launch_process_monitors(self) -> None:
        """Start the /proc monitors, and the watchdog that detects stale collectors."""
        self.processes.launch()
        self.trace_views.launch_requested()
        for expectation in (
            collector_liveness.perf_samples(
                self._pids_sampled_by_perf, lambda: self.perf.frequency, self._samples_kernel
            ),
            collector_liveness.counts(
                partial(self._pids_once_working, "perf_stat"),
                self.perf.stat.interval,
                self.perf.stat.labels_with_perf,
            ),
            collector_liveness.runtime_stacks(self.runtimes.sampled_pids),
            collector_liveness.request_counts(partial(self._pids_once_working, REQUEST_TRACER)),
            collector_liveness.stress_stats(self._stress_client_pids),
        ):
            self._stale.expect(expectation)
        self._stale_task = self.tasks.launch(self._stale)

    def _pids_sampled_by_perf(self) -> Collection[int]:
        record = self.perf.record
        return self._state.target_pids if record is not None and record.expects_samples else ()

    def _samples_kernel(self) -> bool:
        pipeline = self._state.pipeline
        return (
            pipeline is not None
            and is_cpu_time(pipeline.event)
            and not is_user_time(pipeline.event)
        )

    def _pids_once_working(self, collector: str) -> Collection[int]:
        is_starting = self._state.health(collector).health is Health.STARTING
        return () if is_starting else self._state.target_pids

    def _pids_traced_for(self, view: TraceView) -> Collection[int]:
        return self._pids_once_working(view) if self.trace_views.is_open(view) else ()

    def _stress_client_pids(self) -> Collection[int]:
        if self._state.throughput.last is None:
            return ()
        return [target.pid for target in self._state.targets.values() if target.role is Role.CLIENT]

    async def wait_for_tracer(self, within: float) -> None:
        """Wait until the BPF tracer, crash collector and Python stack reader are ready or fail.

        The same goes for the views of ``--trace``. New threads are then traced from their start.
        Each wait but the last times out after ``within`` seconds.
        """
        await self.trace_views.wait_until_settled(within)
        if self.tracing.tracer is not None:
            await set_within(self.tracing.tracer.settled, within)
        if self.perf.crashes is not None:
            await set_within(self.perf.crashes.settled, within)
        if self.runtimes.python_stacks is not None:
            await self.runtimes.python_stacks.wait_until_loaded()

    async def finish(self, within: float) -> None:
        """Stop perf, and wait up to ``within`` seconds for its last data."""
        if self._stale_task is not None:
            self._stale_task.cancel()
        self.perf.finish()
        self.processes.finish()
        await self.tracing.finish()
        if self.runtimes.driver is not None:
            await self.runtimes.driver.finish(within)
        self.processes.activity.threads.report(self.tasks.emit, is_last=True)
        await asyncio.gather(self.perf.wait_for_last_data(within), self.trace_views.finish(within))
        if self.tracing.upstreams is not None:
            await self.tracing.upstreams.finish()

    async def stop(self) -> None:
        """Cancel all collectors, and wait until their child processes have exited."""
        await self.tasks.stop()
        if self.perf.record is not None:
            self.perf.record.sources.close()
        for collector in (self.runtimes.python_stacks, self.tracing.upstreams):
            if collector is not None:
                await collector.close()
        gateway.stop_worker()

    # Changes during the run

    def note_activity(self, event: Event) -> None:
        """Pass an event to the trackers of idle threads and stale collectors."""
        self._stale.note(event)
        self.processes.note_activity(event)
        if isinstance(event, QuietThreads):
            if self.tracing.tracer is not None:
                self.tracing.tracer.quiet_tids = frozenset(event.tids)
            if self.runtimes.driver is not None:
                self.runtimes.driver.set_quiet(event.tids)

    def retarget(self, targets: tuple[Target, ...], counted: tuple[Target, ...]) -> None:
        """Follow ``targets`` from now on. Targets in ``counted`` get their own perf stat."""
        self.perf.stat.retarget(counted, targets)
        for collector in (self.processes.activity, self.trace_views, self.tracing.tracer):
            if collector is not None:
                collector.retarget(targets)
        if self.runtimes.driver is not None:
            self.runtimes.driver.follow(target.pid for target in targets)

    def reduce_overhead(self) -> None:
        """Stop keeping raw perf samples, and lower the budgets of the tracer and the samplers."""
        if self.tracing.tracer is not None:
            self.tracing.tracer.reduce_overhead()
        if self.perf.record is not None:
            self.perf.record.window.disable()
        self.runtimes.reduce_overhead()

    def boost(self) -> None:
        """Poll /proc faster for a while, and flush perf sooner if ``boosts_perf`` is set."""
        self.processes.activity.boost()
        if self.perf.record is not None and self._plan.boosts_perf:
            self.perf.record.boost()

    def boost_sampling(self) -> None:
        """Let the runtime sampler exceed its CPU share for a while."""
        if self.runtimes.driver is not None:
            self.runtimes.driver.sample_faster()

    # What screens ask for

    def follow_waits(self, on: bool) -> None:
        """Turn faster sampling of off-CPU waits on or off."""
        self.processes.activity.threads.set_watched(on)
        if on and self.perf.require_record("off_cpu") is not None:
            self.tasks.report("off_cpu", Health.OK)

    def follow_tool(self, tool: TraceView | None) -> None:
        """Stop recording the current trace view, and start recording ``tool`` unless it is None."""
        self.trace_views.follow(tool)
        # The memory view records in long steps that have their own timeouts.
        if tool is not None and tool is not TraceView.MEMORY:
            pids = partial(self._pids_traced_for, tool)
            self._stale.expect(collector_liveness.trace_readings(pids, tool))

    async def wait_for_sources(self) -> None:
        """Wait, for a few seconds at most, until all queued source files have been read."""
        await self.processes.sources.wait_until_idle(gateway.TIMEOUT_SECONDS)

    async def annotate(self, frame: Frame, start: float, end: float, label: str | None) -> Listing:
        """Return a function's source or instructions, with the samples of a time range."""
        span = SampleRange(start, end, _pids_to_annotate(self._state, frame, start, end, label))
        # A function that did not run within the span still has its source shown.
        readers = span.pids or self.processes.sources.readers_of(frame.file)
        if frame.kind is FrameKind.MANAGED:
            if self.runtimes.driver is None:
                return await function_source(frame, readers, SAMPLER_IS_OFF)
            source = await function_source(frame, readers)
            return with_samples_of(self._state, frame, span, source, self.runtimes.driver.problem)
        if frame.is_script:
            return await function_source(frame, readers, "Samples per line are not available.")
        if self.perf.record is None:
            raise AnnotateError("perf is not running.")
        return await self.perf.record.annotate(frame, span)

    @property
    def oldest_raw_sample_time(self) -> float | None:
        """The time of the oldest raw sample that is still held."""
        return None if self.perf.record is None else self.perf.record.window.oldest

    async def save_perf_data(self, directory: OutputDirectory, window: float) -> None:
        """Write perf.data and perf.unfold with the samples of the last ``window`` seconds."""
        if self.perf.record is None:
            raise ValueError("perf is not running, so there is no perf.data to save")
        record, since = self.perf.record, time.monotonic() - window
        record.window.write(directory, since)
        await write_script_text(record.window, since, record.substitutes, directory)


def _pids_to_annotate(
    state: RunState, frame: Frame, start: float, end: float, label: str | None
) -> frozenset[int] | None:
    """Return the processes whose samples make up a function's annotation; None means all."""
    if frame.is_script:
        return pids_with_function((state.ring, state.runtime_samples), frame, start, end, label)
    if label is None:
        return None
    return frozenset(origin.pid for origin in state.ring.origins if origin.label == label)
