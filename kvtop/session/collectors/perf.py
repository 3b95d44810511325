"""Runs ``perf record`` for perf top and the flamegraph, and ``perf stat`` for the counters."""

from __future__ import annotations

import asyncio
import time

from msgspec.structs import replace

from kvtop.collectors.bpf.python_stacks import PythonStacks
from kvtop.collectors.perf.command import Sampling
from kvtop.collectors.perf.crashes.collector import CrashStacks
from kvtop.collectors.perf.errors import PerfSupport
from kvtop.collectors.perf.record import Launch, PerfRecord
from kvtop.collectors.perf.sampling.short_run import MIN_BUFFER_BYTES, ShortRun
from kvtop.collectors.perf.stat import PerfAccess, PerfStat
from kvtop.collectors.proc.collector import ActivityCollector
from kvtop.collectors.proc.process_log import ProcessLog
from kvtop.config.settings import Config
from kvtop.linux.permissions import buffer_size, may_sample_kernel
from kvtop.linux.subprocesses import wait_while_working
from kvtop.model.events import Health, LogLine
from kvtop.model.state.run_state import RunState
from kvtop.session.collectors.tasks import CollectorTasks
from kvtop.session.jobs import counted_events, sampled_event, samples_only_clocks
from kvtop.session.plan import CollectorPlan


class PerfCollectors:
    """The ``perf record`` and ``perf stat`` collectors of a run."""

    def __init__(
        self,
        config: Config,
        state: RunState,
        tasks: CollectorTasks,
        plan: CollectorPlan,
        *,
        support: PerfSupport,
        python_stacks: PythonStacks | None,
        activity: ActivityCollector,
    ) -> None:
        """Create the collectors without starting them.

        ``activity`` is the /proc poller. The poller tells perf stat which processes are idle, and
        has its own stacks symbolized by perf record.
        """
        self._config = config
        self._state = state
        self._tasks = tasks
        self._plan = plan
        self.support = support
        self._activity = activity
        self._python_stacks = python_stacks
        self.record: PerfRecord | None = None
        """The ``perf record`` collector. None before `launch`, or if perf does not work."""
        counted = counted_events(config.event, support.has_topdown)
        self.stat = PerfStat(
            interval=max(1.0, config.refresh),
            events=[event for event in counted if event not in plan.uncounted],
            delay=config.delay,
            is_attached=plan.is_attached,
            access=_access(support),
            has_hardware=support.hardware,
            quiet_pids=activity.quiet_pids,
            reaper=plan.reaper,
        )
        self._running: list[asyncio.Task[None]] = []
        self.crashes: CrashStacks | None = None
        """The collector of crash stacks. None without ``perf record``, or when profiling the whole
        machine."""
        self._reporting_crashes: list[asyncio.Task[None]] = []

    def launch(
        self,
        pids: tuple[int, ...],
        launch: Launch | None = None,
        starts_python: bool = False,
        process_log: ProcessLog | None = None,
    ) -> None:
        """Attach perf to some processes. If it cannot work, report why and continue without it.

        ``launch`` describes a program that kvtop is about to start, and ``starts_python`` says
        whether that program is Python.
        """
        config, perf = self._config, self.support
        health = Health.STARTING if perf.works else Health.UNAVAILABLE
        self.report(health, perf.problem)
        if not perf.works:
            self._tasks.emit(LogLine(time.monotonic(), "perf", "error", perf.problem))
            reason = f"Recording it needs perf. {perf.problem}"
            self._tasks.report(CrashStacks.name, Health.UNAVAILABLE, reason)
            self._running = [self._tasks.launch(self.stat)]  # It reads /proc instead.
            return
        polls_python = starts_python and self._python_stacks is None
        if launch is not None and not polls_python and self._may_sample_faster():
            launch = replace(launch, short_run=ShortRun())
        options = Sampling(
            pids,
            config.frequency,
            call_graph=config.call_graph,
            event=sampled_event(config),
            period=config.period,
            delay_ms=config.delay,
            may_lower_frequency=not self._has_explicit_rate(),
            is_detuned=not config.has_exact_frequency and samples_only_clocks(config),
        )
        self.record = PerfRecord(
            self._state.table,
            options,
            perf=perf,
            launch=launch,
            python_stacks=self._python_stacks,
            may_use_bpf=self._python_stacks is not None,  # The conditions are the same.
            prefers_all_cpus=True,
            process_log=process_log,
            startup=self._tasks.startup,
        )
        # Children inherit per-thread events, and the BPF program with them. Per-CPU events need no
        # inheritance.
        may_inherit = self._plan.may_fork_python and not self.record.samples_all_cpus
        if self._python_stacks is not None and (starts_python or may_inherit):
            self._python_stacks.load()
        self._running = [self._tasks.launch(self.record), self._tasks.launch(self.stat)]
        self._activity.threads.read_stacks(self.record.callchains)
        if not self._state.info.is_machine:
            self.crashes = CrashStacks(self.record)
            self._reporting_crashes = [self._tasks.launch(self.crashes)]

    def _may_sample_faster(self) -> bool:
        """Return whether to also sample at a higher rate, in case the command exits quickly.

        This applies only to a report, because nobody reads its samples while the command runs.
        """
        config = self._config
        if not config.reports_whole_command or config.delay or self._has_explicit_rate():
            return False
        return buffer_size() >= MIN_BUFFER_BYTES

    def _has_explicit_rate(self) -> bool:
        config = self._config
        return bool(sampled_event(config) or config.period or config.has_exact_frequency)

    def report(self, health: Health, reason: str) -> None:
        """Report one health status for both perf record and perf stat."""
        for name in (PerfRecord.name, PerfStat.name):
            self._tasks.report(name, health, reason)

    def attach(self, pids: tuple[int, ...]) -> None:
        """Attach perf to these PIDs, restarting it if it is already running.

        A running perf follows only the descendants of its original PIDs.
        """
        if self.record is not None:
            self.record.retarget(pids)
        elif self.support.works:  # There was nothing to attach to before.
            self.launch(pids)

    def require_record(self, collector: str) -> PerfRecord | None:
        """Return the perf record collector, or None, and report the health of a dependent one.

        ``collector`` names the dependent collector. It is marked as starting, or as unavailable
        without perf record.
        """
        if self.record is None:
            reason = self._state.health(PerfRecord.name).reason
            self._tasks.report(collector, Health.UNAVAILABLE, reason)
        else:
            self._tasks.report(collector, Health.STARTING)
        return self.record

    @property
    def frequency(self) -> int:
        """The current sampling frequency, in samples per second per busy CPU."""
        return self._config.frequency if self.record is None else self.record.options.frequency

    def count_started(self, pid: int, processes: bool) -> int | None:
        """Return how many threads a process has started since perf attached, or None.

        If ``processes`` is true, count its child processes instead.
        """
        return None if self.record is None else self.record.started(pid, processes)

    def finish(self) -> None:
        """Stop sampling and counting. The last data arrives during `wait_for_last_data`."""
        if self.record is not None:
            self.record.finish()
        if self.crashes is not None:
            self.crashes.finish()
        self.stat.finish()

    async def wait_for_last_data(self, within: float) -> None:
        """Wait up to ``within`` seconds for perf to exit, then for source line lookups."""
        await wait_while_working(self._running, within)
        if self.record is None:
            return
        if self.record.child_pids:
            reason = "The last samples are missing: perf did not deliver them in time."
            self._tasks.report(self.record.name, Health.DEGRADED, reason)
        if self.crashes is not None:
            self.crashes.note_end_of_perf()
            await wait_while_working(self._reporting_crashes, within)
        await self.record.late_lines.finish(self._tasks.emit)


def _access(support: PerfSupport) -> PerfAccess:
    if not support.works:
        return PerfAccess.NONE
    return PerfAccess.FULL if may_sample_kernel() else PerfAccess.USER_SPACE
