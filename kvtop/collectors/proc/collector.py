"""Polls /proc (proc(5)) to find out what the targets' threads do and wait for.

`ActivityCollector` works at four rates:

- It samples the state of threads as often as `ThreadMonitor` requests.
- It polls sockets and children up to 20 times a second at first, and about twice a second after the
  start-up phase.
- It emits the CPU and memory usage of each target once a second.
- It emits the samples and the full `ProcessActivity` of each target once a second, or less often if
  the scheduler says so. Quiet threads and processes (see `quiet_threads`) are reported rarely.
"""

from __future__ import annotations

import asyncio
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence

from msgspec.structs import replace

from kvtop.collectors.base import StatusReporter
from kvtop.collectors.proc.disks import DiskMonitor
from kvtop.collectors.proc.growth import GrowthWatch
from kvtop.collectors.proc.machine import MachineMonitor
from kvtop.collectors.proc.overhead import OverheadMeter
from kvtop.collectors.proc.process import CountStarted, ProcessMonitor
from kvtop.collectors.proc.shared_memory import Shared, SharedMemory
from kvtop.collectors.proc.sockets import Sockets
from kvtop.collectors.proc.threads import ThreadMonitor
from kvtop.collectors.quiet_threads import SECONDS_BETWEEN_READINGS
from kvtop.linux.cgroups import is_frozen
from kvtop.linux.permission_hints import permission_hint
from kvtop.linux.permissions import read_permissions
from kvtop.linux.procfs import MachineWrites, ProcStat, read_stat
from kvtop.linux.sock_diag import MAX_SOCKETS
from kvtop.model.events import FROZEN, Emit, Health, ProcessActivity, ProcessUsage, Role, Target
from kvtop.util.scheduler import Job, StartupPhase

INTERVAL = 1.0
"""Seconds between two readings of a process."""
_FIRST_INTERVAL = 0.25
"""Seconds between the first two readings of resource usage. The interval is short because a program
may exit within a second."""
_MIN_PARTIAL_INTERVAL = 0.1
"""The fewest seconds that a new process's first reading may cover, because CPU time is counted in
10 ms ticks."""
_STARTUP_POLL_PAUSE = 0.05
_STEADY_POLL_PAUSE = 0.45
_LONGEST_POLL_PAUSE = 3.0
_LONGEST_ACTIVITY_INTERVAL = 15.0
"""The longest gap in seconds between readings of a process, chosen so that the default time window
contains two readings.
"""
_MAX_REST_PER_SECOND_OF_START = 0.3
"""During start-up, the desired maximum gap between readings, as a fraction of the time since the
run began or since the last `boost`. It overrides the normal CPU budget, because the first diagnosis
needs four seconds of readings.
"""
_MAX_REST_PER_SECOND_OF_AGE = 0.5
"""After start-up, the desired maximum gap between readings, as a fraction of the time since the run
began or since the last `boost`. It overrides the normal CPU budget.
"""
_MAX_CPU_SHARE_OF_EARLY_READINGS = 0.1
"""Fraction of a core that may be spent on reading processes more often early in a run. The limit
matters with thousands of threads, where each reading delays the report by a third of a second.
"""
_LONGEST_INTERVAL_DURING_GROWTH = 2.0
"""The desired maximum seconds between readings while a process grows, so that leak detection has
enough readings in the default time window.
"""
_MAX_CPU_SHARE_DURING_GROWTH = 0.05


class ActivityCollector(StatusReporter):
    """Emits `ProcessUsage` and `ProcessActivity` per target, `MachineActivity` and `Overhead`."""

    name = "activity"

    def __init__(
        self,
        targets: Sequence[Target] = (),
        started: CountStarted = lambda pid, processes: None,
        overhead_meter: OverheadMeter | None = None,
        sockets: Sockets | None = None,
        interval: float = INTERVAL,
        measures_machine: bool = True,
        startup: StartupPhase | None = None,
        *,
        is_gil: Callable[[int, int], bool] = lambda pid, address: False,
        on_memory_growth: Callable[[int], None] = lambda pid: None,
    ) -> None:
        self.retarget(targets)
        self._startup = startup = startup or StartupPhase()
        self._count_started = started
        self._overhead_meter = overhead_meter or OverheadMeter()
        self._sockets = sockets or Sockets()
        self._interval = interval
        self._machine = MachineMonitor() if measures_machine else None
        self._disks = DiskMonitor()
        self._machine_writes = MachineWrites.read()
        self._latest_stats: dict[int, ProcStat] = {}
        self._processes: dict[int, ProcessMonitor] = {}
        self._read_at: dict[int, float] = {}
        self.threads = ThreadMonitor(self._sockets, is_gil, startup)
        self.quiet_pids: set[int] = set()
        """The processes that are idle enough to skip their next detailed reading."""
        self._tally_due_at = self._sockets_due_at = 0.0
        self._boosted_at = 0.0
        self.growth = GrowthWatch(on_memory_growth)
        self._shared_memory = SharedMemory()
        self._activity_job = Job(interval, _LONGEST_ACTIVITY_INTERVAL, startup=startup)
        self._quiet_job = Job(SECONDS_BETWEEN_READINGS, _LONGEST_ACTIVITY_INTERVAL)
        self._sockets_job = Job(
            _STEADY_POLL_PAUSE, _LONGEST_POLL_PAUSE, _STARTUP_POLL_PAUSE, startup=startup
        )

    @property
    def _poll_pause(self) -> float:
        return _STARTUP_POLL_PAUSE if self._sockets_job.is_boosted else _STEADY_POLL_PAUSE

    def retarget(self, targets: Sequence[Target]) -> None:
        """Replace the set of processes to watch, from the next poll on."""
        self._targets = tuple(target for target in targets if target.pid)

    def boost(self) -> None:
        """Read the processes more often for a while, to gather data for a fresh diagnosis."""
        self._boosted_at = time.monotonic()
        self._activity_job.boost(self._startup.max_seconds)

    async def run(self, emit: Emit) -> None:
        """Poll and emit events until cancelled."""
        started_at = usage_emitted_at = activity_emitted_at = time.monotonic()
        self._boosted_at = started_at
        self._startup.begin()
        self._emit_usage(emit, started_at, interval=0.0)
        with self._activity_job:
            self._emit_activity(emit, started_at, interval=0.0)
        while True:
            if not self._sockets_job.is_boosted:
                self._sockets.read_often(self._has_slow_clients)
            elapsed = usage_emitted_at - started_at
            interval = min(self._interval, max(_FIRST_INTERVAL, elapsed))
            await self._poll_until(usage_emitted_at + interval, emit)

            now = time.monotonic()
            self._emit_usage(emit, now, now - usage_emitted_at)
            usage_emitted_at = now
            rest = now - activity_emitted_at
            includes_quiet = bool(self.threads.quiet_tids) and self._quiet_job.is_due
            is_due = self._activity_job.is_due or rest >= self._longest_rest(now - self._boosted_at)
            if is_due or includes_quiet:
                with self._quiet_job if includes_quiet else self._activity_job:
                    self.threads.report(emit, includes_quiet)
                    if now >= self._tally_due_at:
                        self._tally_waits(now)
                    self._emit_activity(emit, now, rest, includes_quiet)
                activity_emitted_at = now
            self._report_limits(emit)

    def _report_limits(self, emit: Emit) -> None:
        reasons = []
        if self._sockets.has_too_many:
            reasons.append(
                f"Connections are not inspected: there are over {MAX_SOCKETS:,} sockets."
            )
        if skipped := self.threads.skipped_threads:
            # Round the count, because every change of the text emits a status.
            about = max(100, round(skipped, -2))
            reasons.append(f"Too many threads: the waits of about {about:,} are left out.")
        if any(process.has_hidden_limits for process in self._processes.values()):
            fix = "start it with --cgroupns host -v /sys/fs/cgroup:/sys/fs/cgroup:ro"
            # Without ptrace, the target's own mounts are out of reach.
            if read_permissions().container_lacks_ptrace:
                fix = permission_hint()
            reasons.append(
                "The program's CPU quota and memory limit cannot be seen from this container: "
                f"{fix}."
            )
        self._report(emit, Health.DEGRADED if reasons else Health.OK, " ".join(reasons))

    def _longest_rest(self, age: float) -> float:
        """Return the maximum seconds between readings, which overrides the scheduled interval.

        ``age`` is the seconds since the run began, or since the last `boost`.
        """
        is_starting = self._activity_job.is_boosted
        rest = age * (_MAX_REST_PER_SECOND_OF_START if is_starting else _MAX_REST_PER_SECOND_OF_AGE)
        rest = self._activity_job.shortened_interval(rest, _MAX_CPU_SHARE_OF_EARLY_READINGS)
        if not self.growth.is_growing:
            return rest
        during_growth = self._activity_job.shortened_interval(
            _LONGEST_INTERVAL_DURING_GROWTH, _MAX_CPU_SHARE_DURING_GROWTH
        )
        return min(rest, during_growth)

    @property
    def _has_slow_clients(self) -> bool:
        return any(process.network.slow_clients for process in self._processes.values())

    async def _poll_until(self, deadline: float, emit: Emit) -> None:
        while (now := time.monotonic()) < deadline and self._targets:
            if now >= self.threads.due_at:
                self._sample_threads(now, emit)
            if now >= self._sockets_due_at:
                self._monitor_new_targets(now)
                with self._sockets_job:
                    for process in self._processes.values():
                        process.network.poll(now)
                        process.heap.poll()
                        process.poll_memory()
                self._sockets_due_at = now + self._sockets_job.interval
            # A wake-up costs more than a poll, so delay the socket poll if a round of thread
            # samples is due soon.
            due_at = min(self.threads.due_at, self._sockets_due_at + self._poll_pause, deadline)
            await asyncio.sleep(due_at - time.monotonic())
        if now < deadline:
            await asyncio.sleep(deadline - now)

    def _monitor_new_targets(self, now: float) -> None:
        """Start monitoring new targets immediately, so that short-lived children are not missed."""
        for target in self._targets:
            if target.pid in self._processes or target.role is not Role.OTHER:
                continue
            stat = read_stat(target.pid)
            if stat is not None and stat.rss:
                self._start_monitoring(target.label, stat, now)

    def _sample_threads(self, now: float, emit: Emit) -> None:
        is_tallied = now >= self._tally_due_at
        self.threads.sample(self._targets, with_runtime_threads=is_tallied, emit=emit)
        if is_tallied:
            self._tally_waits(now)

    def _tally_waits(self, now: float) -> None:
        self._tally_due_at = now + self._poll_pause
        thread_counts = Counter[ProcessMonitor]()
        for pid, tid, wait in self.threads.latest_waits():
            if (process := self._processes.get(pid)) is not None:
                if tid not in self.threads.quiet_tids:
                    process.record_wait(tid, wait)
                thread_counts[process] += 1
        for process, count in thread_counts.items():
            process.record_thread_count(count)

    def _emit_usage(self, emit: Emit, now: float, interval: float) -> None:
        previous_stats, self._latest_stats = self._latest_stats, {}
        self.quiet_pids.clear()
        for target in self._targets:
            if (stat := read_stat(target.pid)) is not None:
                self._latest_stats[target.pid] = stat
        shared = self._shared_memory.poll(self._latest_stats.values())
        for target in self._targets:
            if (stat := self._latest_stats.get(target.pid)) is None:
                continue
            if previous_stats.get(target.pid, stat).started != stat.started:
                del previous_stats[target.pid]  # Another process has reused the PID.
                self._processes.pop(target.pid, None)
            process = self._processes.get(target.pid)
            is_growing = target.pid in self.growth
            if process and not is_growing and process.is_quiet(stat, self.threads.quiet_tids):
                self.quiet_pids.add(target.pid)
            cpu = _cpu_percent(previous_stats.get(target.pid), stat, interval)
            status = FROZEN if process and not cpu and is_frozen(target.pid) else stat.state
            usage = ProcessUsage(now, target.label, target.pid, cpu, stat.rss, stat.threads, status)
            emit(replace(usage, shared_bytes=shared.get(target.pid, Shared()).total))
        overhead = self._overhead_meter.read(now, self._latest_stats)
        if overhead is not None:
            emit(overhead)

    def _emit_activity(
        self, emit: Emit, now: float, interval: float, includes_quiet: bool = True
    ) -> None:
        """Emit `MachineActivity`, and `ProcessActivity` for each target except stress clients."""
        if interval:
            self._emit_machine_activity(emit, now, interval)
        labels = {
            target.pid: target.label for target in self._targets if target.role is not Role.CLIENT
        }
        for pid in self._processes.keys() - labels.keys():
            del self._processes[pid]
        schedstats = self.threads.idle_schedstats(since=now)
        quiet_tids = self.threads.quiet_tids
        activities = []
        for pid, label in labels.items():
            stat = self._latest_stats.get(pid)
            if stat is None or not stat.rss:  # It has exited, or is a zombie.
                self._processes.pop(pid, None)
            elif pid not in self._processes:
                self._start_monitoring(label, stat, now)
            elif pid in self.quiet_pids and not includes_quiet:
                continue
            elif (seconds := now - self._read_at[pid]) >= min(interval, _MIN_PARTIAL_INTERVAL):
                process = self._processes[pid]
                process.label = label
                self._read_at[pid] = now
                activities.append(process.read_activity(stat, now, seconds, schedstats, quiet_tids))
        for activity in self._with_limited_writes(activities):
            self.growth.add(activity)
            emit(activity)
        self.growth.keep_only(self._processes)
        self._read_at = {pid: self._read_at[pid] for pid in self._processes}

    def _with_limited_writes(self, activities: list[ProcessActivity]) -> Iterator[ProcessActivity]:
        """Scale the processes' disk writes down if they add up to more than the machine's."""
        earlier, self._machine_writes = self._machine_writes, MachineWrites.read()
        charged = sum(activity.io.disk_written_bytes or 0 for activity in activities)
        written = self._machine_writes.limit(charged, earlier)
        for activity in activities:
            own = activity.io.disk_written_bytes
            io = replace(activity.io, disk_written_bytes=own and own * written // charged)
            yield replace(activity, io=io)

    def _emit_machine_activity(self, emit: Emit, now: float, interval: float) -> None:
        if self._machine is None:
            return
        target_pids = frozenset(target.pid for target in self._targets)
        network_pid = next(iter(self._processes), 0)
        activity = self._machine.read(now, interval, target_pids, network_pid)
        if activity is not None:
            emit(self._disks.add_to(activity))

    def _start_monitoring(self, label: str, stat: ProcStat, now: float) -> None:
        pid = stat.pid
        process = ProcessMonitor(label, pid, stat, self._sockets, self._count_started)
        # perf does not follow children that existed before it attached, so find them here.
        process.children.poll(pid)
        self._processes[pid] = process
        self._read_at[pid] = now


def _cpu_percent(previous: ProcStat | None, current: ProcStat, interval: float) -> float | None:
    """Return the CPU usage between two readings in percent of one core, if they are comparable."""
    if previous is None or not interval:
        return None
    return 100 * (current.cpu - previous.cpu) / interval
