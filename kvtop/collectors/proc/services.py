"""Measures what each service of the machine uses."""

from __future__ import annotations

import os
import re
from collections import Counter, defaultdict, deque
from collections.abc import Iterator, Mapping
from math import inf

from msgspec.structs import replace

from kvtop.collectors.proc.process_log import ProcessLog
from kvtop.collectors.proc.process_table import ProcessTable, ResourceUse
from kvtop.collectors.proc.shared_memory import Shared, SharedMemory
from kvtop.collectors.proc.tcp_bytes import TcpBytes
from kvtop.linux.cgroups import CgroupDirectory, most_limited_cpu_cgroup, read_cpu_limit
from kvtop.linux.helpers import helper_pids
from kvtop.linux.process_tree import children_of
from kvtop.linux.procfs import ThreadTimes, proc_text, schedstat
from kvtop.model.events import MachineActivity, Service, ServiceActivity
from kvtop.targets.services import ServiceFinder

_SCANS_PER_FULL_LIST = 30
"""Unchanged idle services are reported only once in this many scans, so a recording that starts
mid-run lacks them at first.
"""
_SCANS_PER_CGROUP_SEARCH = 5
_MIN_CORES_FOR_CGROUP = 0.01
"""A process that uses fewer cores than this is not checked for cgroup throttling, because the
kernel allows no lower quota at the default period.
"""
_MIN_CORES_FOR_THREADS = 0.1
_MAX_THREADS_READ = 500
"""Cap on the threads read per scan, busiest processes first. Each takes about 15 µs."""
_MIN_BYTES_FOR_SHARING = 2 << 20
"""A process with less private memory than this is not checked for pages that it shares."""
_MAX_REMEMBERED_CHILDREN = 50_000
_UNWRITTEN_KIB = re.compile(r"^(?:Dirty|Writeback):\s+(\d+)", re.MULTILINE)


class ServiceMeter:
    """Measures each service's resource use. It blocks for milliseconds, so run it in a thread."""

    def __init__(self, log: ProcessLog | None = None) -> None:
        self.table = ProcessTable()
        self.work: dict[int, ResourceUse] = {}
        """The resource use of each process that ran in the last interval, excluding kvtop's own."""
        self.growth: dict[int, int] = {}
        """The growth in bytes of each active process's private memory, by PID."""
        self._log = log
        """The process starts and samples that perf has seen. None unless perf records the whole
        machine."""
        self.finder = ServiceFinder()
        self.tcp = TcpBytes()
        self._shared_memory = SharedMemory()
        self._scans = 0
        self._latest: dict[int, ServiceActivity] = {}
        self._service_of_child: dict[int, int] = {}
        """Maps each process that perf saw start to the main PID of its service."""
        self._thread_times: dict[int, dict[int, ThreadTimes]] = {}
        self._cgroups: dict[int, CgroupDirectory | None] = {}
        self._throttled_seconds: dict[CgroupDirectory, float] = {}
        self._unwritten_bytes = 0
        self._earlier_children = set(children_of(os.getpid()))
        """Children that need not be kvtop's helpers, as after ``server & exec kvtop -a``."""

    def begin(self) -> None:
        """Take the baseline reading for the first interval."""
        self.table.scan()
        self.tcp.read(self.table.processes)
        self._unwritten_bytes = _unwritten_bytes()

    def add_to(self, machine: MachineActivity) -> MachineActivity:
        """Return a copy of ``machine`` with the services' activity since the previous call."""
        before, work = self.table.processes, self.table.scan()
        processes, own = self.table.processes, self._own_pids()
        self.work = {pid: done for pid, done in work.items() if pid not in own}
        busiest_first = sorted(self.work, key=lambda pid: -self.work[pid].all_cpu_seconds)
        # Finding the services can take seconds, which must not lie between the readings.
        tcp_bytes = self.tcp.read(busiest_first)
        self.growth = {
            pid: processes[pid].private_memory - before[pid].private_memory
            for pid in self.work.keys() & before.keys()
        }
        stats = {pid: stat for pid, stat in self.table.stats.items() if pid not in own}
        services = self.finder.scan(stats)

        previous = self._latest
        self._latest = self._measure(services, machine, busiest_first, tcp_bytes)
        lists_all = self._scans % _SCANS_PER_FULL_LIST == 0
        self._scans += 1
        own_seconds = sum(work[pid].all_cpu_seconds for pid in own & work.keys())
        return replace(
            machine,
            own_cores=own_seconds / machine.interval,
            services=tuple(
                activity
                for pid, activity in self._latest.items()
                if lists_all or not activity.is_idle or activity != previous.get(pid)
            ),
            ended_services=tuple(previous.keys() - self._latest.keys()),
            lists_all_services=lists_all,
        )

    def _own_pids(self) -> set[int]:
        """Return the PIDs of kvtop, its helpers and their children.

        Any new child of kvtop is a helper. The list of helpers alone is not enough: on a crowded
        machine, a helper runs for seconds before kvtop gets the CPU to register it.
        """
        parents = {pid: process.stat.parent for pid, process in self.table.processes.items()}
        own_pid = os.getpid()
        self._earlier_children &= parents.keys()
        children = {pid for pid, parent in parents.items() if parent == own_pid}
        helpers = helper_pids() | (children - self._earlier_children)
        return {own_pid, *helpers, *(pid for pid, parent in parents.items() if parent in helpers)}

    def _measure(
        self,
        services: tuple[Service, ...],
        machine: MachineActivity,
        busiest_first: list[int],
        tcp_bytes: Counter[int],
    ) -> dict[int, ServiceActivity]:
        main_pids = {pid: service.pid for service in services for pid in service.pids}
        work, interval = self.work, machine.interval
        thread_shares = self._busiest_thread_shares(busiest_first, interval)
        limits = self._cpu_limits(busiest_first, interval)
        started, brief_pids = self._read_log(main_pids)
        written = disk_writes(work, self._bytes_for_disks(machine))

        shared = self._shared_memory.poll(
            process.stat
            for service in services
            if len(service.pids) > 1
            for process in map(self.table.processes.__getitem__, service.pids)
            if process.private_memory >= _MIN_BYTES_FOR_SHARING
        )

        activities = {}
        for service in services:
            activity = self._at_rest(service, shared)
            ran = [pid for pid in service.pids if pid in work]
            moved = sum(tcp_bytes[pid] for pid in service.pids) if tcp_bytes else 0
            if ran or moved or service.pid in started or service.pid in brief_pids:
                total = ResourceUse(*map(sum, zip(*(work[pid] for pid in ran), strict=True)))
                throttled_share, quota = max(
                    (limits[pid] for pid in ran if pid in limits), default=(0.0, 0.0)
                )
                activity = replace(
                    activity,
                    cpu_cores=min(machine.cpus, total.all_cpu_seconds / interval),
                    exited_cores=min(machine.cpus, total.exited_cpu_seconds / interval),
                    busiest_thread_share=max(
                        (thread_shares.get(pid, 0.0) for pid in ran), default=0
                    ),
                    disk_read_rate=total.read_bytes / interval,
                    disk_write_rate=sum(written[pid] for pid in ran) / interval,
                    tcp_rate=moved / interval,
                    start_rate=started[service.pid] / interval,
                    throttled_share=throttled_share,
                    quota_cores=quota,
                    brief_pids=tuple(brief_pids.get(service.pid, ())),
                )
            activities[service.pid] = activity
        return activities

    def _bytes_for_disks(self, machine: MachineActivity) -> float:
        """Return the bytes that the machine wrote to disk or queued for writing in the interval."""
        before, self._unwritten_bytes = self._unwritten_bytes, _unwritten_bytes()
        if not machine.disk:
            return inf
        return machine.disk_write_rate * machine.interval + max(0, self._unwritten_bytes - before)

    def _at_rest(self, service: Service, shared: Mapping[int, Shared]) -> ServiceActivity:
        members = [self.table.processes[pid] for pid in service.pids]
        private = sum(
            max(0, member.private_memory - shared.get(member.stat.pid, Shared()).anonymous)
            for member in members
        )
        memory = private + max(member.stat.rss - member.private_memory for member in members)
        has_io = any(member.has_io for member in members)
        old = self._latest.get(service.pid)
        if old is not None and old.is_idle and old.service == service:  # noqa: SIM102
            if (old.memory, old.private_memory, old.has_io) == (memory, private, has_io):
                return old
        return ServiceActivity(service, memory, private, has_io)

    def _busiest_thread_shares(self, busiest_first: list[int], interval: float) -> dict[int, float]:
        """Return, by PID, the fraction of the interval in which the busiest thread was runnable."""
        previous, self._thread_times = self._thread_times, {}
        shares, threads_left = {}, _MAX_THREADS_READ
        for pid in busiest_first:
            cores = self.work[pid].cpu_seconds / interval
            threads = self.table.processes[pid].stat.threads
            if cores < _MIN_CORES_FOR_THREADS or threads > threads_left:
                continue
            threads_left -= threads
            times = self._thread_times[pid] = schedstat(pid)
            runnable_ns = (
                new.ran_ns + new.queued_ns - old.ran_ns - old.queued_ns
                for tid, new in times.items()
                if (old := previous.get(pid, {}).get(tid)) is not None
            )
            measured = max(runnable_ns, default=0) / 1e9 / interval
            shares[pid] = min(1.0, max(measured, cores / max(1, threads)))
        return shares

    def _cpu_limits(
        self, busiest_first: list[int], interval: float
    ) -> dict[int, tuple[float, float]]:
        """Return (share of time throttled, quota in CPUs) per cgroup, keyed by its busiest PID."""
        if self._scans % _SCANS_PER_CGROUP_SEARCH == 0:
            self._cgroups.clear()
        previous, self._throttled_seconds = self._throttled_seconds, {}
        limits = {}
        for pid in busiest_first:
            if self.work[pid].all_cpu_seconds < _MIN_CORES_FOR_CGROUP * interval:
                break
            if pid not in self._cgroups:
                self._cgroups[pid] = most_limited_cpu_cgroup(pid)
            cgroup = self._cgroups[pid]
            if cgroup is None or cgroup in self._throttled_seconds:
                continue
            if (limit := read_cpu_limit(cgroup)) is not None:
                total = self._throttled_seconds[cgroup] = limit.throttled_seconds
                limits[pid] = min(1.0, (total - previous.get(cgroup, total)) / interval), limit.cpus
        return limits

    def _read_log(self, main_pids: Mapping[int, int]) -> tuple[Counter[int], dict[int, list[int]]]:
        """Drain the process log, and return (process start counts, sampled PIDs that have exited).

        Both mappings are keyed by each service's main PID.
        """
        started, brief_pids = Counter[int](), defaultdict[int, list[int]](list)
        if self._log is None:
            return started, brief_pids
        children = self._service_of_child
        for fork in _drain(self._log.forks):
            children.pop(fork.child, None)
            if main := main_pids.get(fork.parent) or children.get(fork.parent):
                started[main] += 1
                children[fork.child] = main
        for pid in set(_drain(self._log.sampled_pids)).difference(main_pids):
            if pid in children:
                brief_pids[children[pid]].append(pid)
        if len(children) > _MAX_REMEMBERED_CHILDREN:
            self._service_of_child = dict(list(children.items())[-_MAX_REMEMBERED_CHILDREN // 2 :])
        return started, brief_pids


def disk_writes(work: Mapping[int, ResourceUse], machine_bytes: float) -> dict[int, float]:
    """Estimate the bytes that each process wrote to disk, given the machine's total.

    The kernel charges a whole folio of up to 2 MB when a few bytes dirty it, but writes only the
    changed blocks. So a charge is trusted only up to the bytes passed to write calls. The excess,
    which includes writes to mapped files, is scaled down to fit the machine's total.
    """
    charged = {
        pid: max(0.0, done.written_bytes - done.cancelled_bytes) for pid, done in work.items()
    }
    passed = {pid: min(charged[pid], done.passed_bytes) for pid, done in work.items()}
    left = max(0.0, machine_bytes - sum(passed.values()))
    rest = sum(charged.values()) - sum(passed.values())
    share = left / rest if rest > left else 1.0
    return {pid: passed[pid] + share * (charged[pid] - passed[pid]) for pid in work}


def _unwritten_bytes() -> int:
    return 1024 * sum(map(int, _UNWRITTEN_KIB.findall(proc_text("meminfo"))))


def _drain[T](queue: deque[T]) -> Iterator[T]:
    for _ in range(len(queue)):
        yield queue.popleft()
