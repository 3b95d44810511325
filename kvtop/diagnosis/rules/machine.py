"""Rules for the whole machine (`kvtop -a`): which resource is scarce, and which service uses it."""

from __future__ import annotations

from abc import abstractmethod
from dataclasses import dataclass
from typing import Self

from kvtop.analysis.app_frames import AppFunction
from kvtop.analysis.memory_trend import memory_trend
from kvtop.analysis.services import private_memory_over_time
from kvtop.diagnosis.machine_snapshot import MachineSnapshot, ServiceName
from kvtop.diagnosis.model import Kind, View
from kvtop.diagnosis.rules.base import StandaloneRule
from kvtop.diagnosis.rules.host import CpuSteal, Swapping
from kvtop.diagnosis.rules.memory import MemoryGrowth, find_allocators
from kvtop.diagnosis.rules.resources import CpuThrottled
from kvtop.diagnosis.rules.summary import Summary
from kvtop.diagnosis.thresholds import AtLeast, Below, Evaluation, ratio
from kvtop.diagnosis.units import Unit
from kvtop.events import MachineActivity, ServiceActivity

SATURATED_SHARE = 0.9
MIN_CORES_OF_BUSY_SERVICE = 0.25
MIN_SHARE_OF_MAIN_USER = 0.5
"""A service is named as the user of a disk or a link if it moves this share of the bytes."""
MIN_CORES_WORTH_NAMING = 0.02
COST_OF_LEAK = 0.1
"""Anything that is slow now comes first."""


@dataclass(frozen=True)
class MachineRule(StandaloneRule):
    """Applied to the whole machine. It names a service if one stands out."""

    service: ServiceName | None
    function: AppFunction | None
    """Its shares are of the service's own time."""

    @classmethod
    @abstractmethod
    def detect(cls, snapshot: MachineSnapshot, checks: Evaluation) -> Self | None:
        """Return the evidence, or None if the rule does not match."""


@dataclass(frozen=True)
class ServiceRule(StandaloneRule):
    """Applied to every service that did anything."""

    view = View.FLAMEGRAPH

    service: ServiceName
    function: AppFunction | None
    """Its shares are of the service's own time."""

    @classmethod
    @abstractmethod
    def detect(
        cls, snapshot: MachineSnapshot, activity: ServiceActivity, checks: Evaluation
    ) -> Self | None:
        """Return the evidence, or None if the rule does not match."""


@dataclass(frozen=True)
class ServiceThrottled(ServiceRule):
    """The cgroup of a service has used up its CPU quota."""

    id = "service-throttled"
    kind = Kind.CPU_LIMIT

    throttled_share: float
    quota_cores: float

    MIN_THROTTLED_SHARE = CpuThrottled.MIN_THROTTLED_SHARE

    @classmethod
    def detect(
        cls, snapshot: MachineSnapshot, activity: ServiceActivity, checks: Evaluation
    ) -> Self | None:
        """Measure the time in which the cgroup was throttled."""
        if not checks.passes(cls.MIN_THROTTLED_SHARE, activity.throttled_share):
            return None
        function = snapshot.hottest_function(activity)
        return cls(
            ServiceName.of(activity), function, activity.throttled_share, activity.quota_cores
        )

    @property
    def cost(self) -> float:
        """The share of the time in which it could not run."""
        return self.throttled_share


@dataclass(frozen=True)
class ProcessStorm(ServiceRule):
    """A service spends its CPU time on many short-lived processes."""

    id = "process-storm"
    kind = Kind.PROCESSES

    cores: float
    cpus: int
    starts_per_second: float
    is_own_rate: bool
    """Without perf, only the rate of the whole machine is known, which includes threads."""
    programs: tuple[str, ...] = ()

    MIN_CORES = AtLeast(MIN_CORES_OF_BUSY_SERVICE, Unit.CORES, "Less slows nothing else down.")
    MIN_EXITED_SHARE = AtLeast(0.5, Unit.SHARE, "Otherwise its lasting processes do the work.")
    MIN_STARTS = AtLeast(50, Unit.PER_SECOND, "A build starts fewer, and they do real work.")

    @classmethod
    def detect(
        cls, snapshot: MachineSnapshot, activity: ServiceActivity, checks: Evaluation
    ) -> Self | None:
        """Measure the CPU time of the processes that have exited, and how many start."""
        machine, cores = snapshot.machine, activity.cpu_cores
        if not checks.passes(cls.MIN_CORES, cores):
            return None
        if not checks.passes(cls.MIN_EXITED_SHARE, activity.exited_cores / cores):
            return None
        is_own_rate = any(each.start_rate for each in machine.services)
        rate = activity.start_rate if is_own_rate else machine.fork_rate
        if not checks.passes(cls.MIN_STARTS, rate):
            return None
        name, programs = ServiceName.of(activity), snapshot.brief_programs(activity)
        function = snapshot.hottest_function(activity)
        return cls(name, function, cores, machine.cpus, rate, is_own_rate, programs)

    @property
    def cost(self) -> float:
        """Its share of the machine's CPUs."""
        return ratio(self.cores, self.cpus)


@dataclass(frozen=True)
class ServiceCpuBound(ServiceRule):
    """A service keeps a thread busy all the time, or has a large part of saturated CPUs.

    Using several cores of a machine that has more to spare is no problem.
    """

    id = "service-cpu-bound"
    kind = Kind.CPU

    cores: float
    cpus: int
    is_saturated: bool
    """Whether the machine has no CPU time to spare."""

    MIN_CORES = AtLeast(MIN_CORES_OF_BUSY_SERVICE, Unit.CORES, "Less slows nothing else down.")
    MIN_UTILIZATION = AtLeast(SATURATED_SHARE, Unit.SHARE, "From here on, threads queue for a CPU.")
    MIN_SHARE_OF_CPUS = AtLeast(0.3, Unit.SHARE, "Stopping a smaller service would not help much.")
    MIN_THREAD_SHARE = AtLeast(
        0.8, Unit.SHARE, "Work queues up behind a thread that is runnable for this long."
    )

    @classmethod
    def detect(
        cls, snapshot: MachineSnapshot, activity: ServiceActivity, checks: Evaluation
    ) -> Self | None:
        """Check whether the machine's CPUs, or one thread, are at their limit."""
        machine, cores = snapshot.machine, activity.cpu_cores
        if not checks.passes(cls.MIN_CORES, cores):
            return None
        is_saturated = checks.passes(cls.MIN_UTILIZATION, _utilization_by_others(machine))
        is_main_user = is_saturated and checks.passes(
            cls.MIN_SHARE_OF_CPUS, ratio(cores, machine.cpus)
        )
        if not (is_main_user or checks.passes(cls.MIN_THREAD_SHARE, activity.busiest_thread_share)):
            return None
        function = snapshot.hottest_function(activity)
        return cls(ServiceName.of(activity), function, cores, machine.cpus, is_saturated)

    @property
    def cost(self) -> float:
        """Its share of the machine's CPUs."""
        return ratio(self.cores, self.cpus)


@dataclass(frozen=True)
class ServiceMemoryGrowth(ServiceRule):
    """The private memory of a service grows steadily, by the thresholds of `memory-growth`."""

    id = "service-memory-growth"
    kind = Kind.MEMORY
    view = View.TIMELINE

    memory: int
    growth_per_second: float
    seconds_left: float
    """Until the machine has no memory available, at this rate."""
    fault_share: float = 0.0
    """The CPU time in page faults, if the function was found by its CPU time instead of by them."""

    @classmethod
    def detect(
        cls, snapshot: MachineSnapshot, activity: ServiceActivity, checks: Evaluation
    ) -> Self | None:
        """Look for fast growth in the last seconds, and then for slow growth in the window."""
        growth = cls._growth(snapshot, activity, checks)
        if not growth:
            return None
        no_heap = "it has no heap that fills up first, as a JVM has"
        if not checks.holds(no_heap, not snapshot.fills_heap(activity)):
            return None
        machine = snapshot.machine
        seconds_left = max(0, machine.memory_total - machine.memory_used) / growth
        function, fault_share = cls._allocator(snapshot, activity)
        name = ServiceName.of(activity)
        return cls(name, function, activity.memory, growth, seconds_left, fault_share)

    @staticmethod
    def _allocator(
        snapshot: MachineSnapshot, activity: ServiceActivity
    ) -> tuple[AppFunction | None, float]:
        """Return the function with most page faults, and the value for ``fault_share``."""
        faults = snapshot.page_faults(activity)
        allocators = find_allocators(snapshot.stacks, faults)
        if allocators.functions:
            return allocators.functions[0], 0.0
        # A runtime's stacks are read too rarely here to match them to single faults. But if all
        # other functions together have less than half the time of the faults, this one has most.
        hottest, fault_share = (
            snapshot.hottest_function(activity),
            snapshot.fault_share(activity, faults),
        )
        if hottest and allocators.samples and 1 - hottest.total_share < fault_share / 2:
            return hottest, fault_share
        return None, 0.0

    @staticmethod
    def _growth(snapshot: MachineSnapshot, activity: ServiceActivity, checks: Evaluation) -> float:
        ranges = [snapshot.intervals]
        if len(snapshot.longer_intervals) > len(snapshot.intervals):
            ranges.append(snapshot.longer_intervals)
        for intervals in ranges:
            points = private_memory_over_time(intervals, activity.service.pid)
            trend = memory_trend(points)
            if MemoryGrowth.is_steady(trend, checks) and MemoryGrowth.is_significant(
                trend.bytes_per_second,
                activity.private_memory,
                seconds=points[-1][0] - points[0][0],
                is_server=bool(activity.service.ports),
                checks=checks,
            ):
                return trend.bytes_per_second
        return 0.0

    @property
    def cost(self) -> float:
        """A leak leads only if memory is about to run out."""
        return max(COST_OF_LEAK, MemoryGrowth.cost_with(self.seconds_left))


@dataclass(frozen=True)
class DiskBusy(MachineRule):
    """A disk is busy for most of the time."""

    id = "disk-busy"
    kind = Kind.DISK

    disk: str
    busy_share: float
    read_rate: float
    write_rate: float
    """Like ``read_rate``, the service's if there is one, and otherwise the machine's."""

    MIN_BUSY_SHARE = AtLeast(
        0.5, Unit.SHARE, "Most requests then find the disk working on another one."
    )

    @classmethod
    def detect(cls, snapshot: MachineSnapshot, checks: Evaluation) -> Self | None:
        """Measure the busiest disk, and look for the service that moves most of the bytes."""
        machine = snapshot.machine
        if not checks.passes(cls.MIN_BUSY_SHARE, machine.disk_busy_share):
            return None
        disk = machine.disk, machine.disk_busy_share
        user = max(machine.services, key=lambda each: each.disk_rate, default=None)
        total = machine.disk_read_rate + machine.disk_write_rate
        if user is None or user.disk_rate <= MIN_SHARE_OF_MAIN_USER * total:
            return cls(None, None, *disk, machine.disk_read_rate, machine.disk_write_rate)
        function = snapshot.disk_function(user)
        return cls(ServiceName.of(user), function, *disk, user.disk_read_rate, user.disk_write_rate)

    @property
    def cost(self) -> float:
        """The disk's utilization."""
        return self.busy_share


@dataclass(frozen=True)
class MemoryFull(MachineRule):
    """The machine has hardly any memory left, or reads pages back from swap."""

    id = "memory-full"
    kind = Kind.SWAP

    used: int
    total: int
    service_memory: int
    swap_ins_per_second: float

    MIN_USED_SHARE = AtLeast(
        0.95, Unit.SHARE, "The page cache is then too small, and the OOM killer is near."
    )
    MIN_SWAP_INS = Swapping.MIN_SWAP_INS

    @classmethod
    def detect(cls, snapshot: MachineSnapshot, checks: Evaluation) -> Self | None:
        """Measure the available memory and the swap-ins, and name the largest service."""
        machine = snapshot.machine
        is_full = checks.passes(
            cls.MIN_USED_SHARE, ratio(machine.memory_used, machine.memory_total)
        )
        swap_ins = machine.swap_in_rate
        if not checks.passes(cls.MIN_SWAP_INS, swap_ins):
            swap_ins = 0.0
        if not is_full and not swap_ins:
            return None
        largest = max(machine.services, key=lambda each: each.memory, default=None)
        name, size = (ServiceName.of(largest), largest.memory) if largest else (None, 0)
        return cls(name, None, machine.memory_used, machine.memory_total, size, swap_ins)

    @property
    def cost(self) -> float:
        """It causes disk waits and CPU time, so it ranks above them."""
        return 1.1


@dataclass(frozen=True)
class LinkSaturated(MachineRule):
    """The network interfaces carry nearly as much as their links can."""

    id = "link-saturated"
    kind = Kind.NETWORK

    link_share: float
    link_rate: float
    service_rate: float

    MIN_LINK_SHARE = AtLeast(0.8, Unit.SHARE, "Bursts then overflow the queues.")

    @classmethod
    def detect(cls, snapshot: MachineSnapshot, checks: Evaluation) -> Self | None:
        """Compare the busier direction with the speed of the links."""
        machine = snapshot.machine
        if not checks.holds("the speed of the links is known", machine.link_rate > 0):
            return None
        rate = max(machine.receive_rate, machine.send_rate)
        share = rate / machine.link_rate
        if not checks.passes(cls.MIN_LINK_SHARE, share):
            return None
        user = max(machine.services, key=lambda each: each.tcp_rate, default=None)
        if user is None or user.tcp_rate <= MIN_SHARE_OF_MAIN_USER * rate:
            return cls(None, None, share, machine.link_rate, 0.0)
        return cls(ServiceName.of(user), None, share, machine.link_rate, user.tcp_rate)

    @property
    def cost(self) -> float:
        """The utilization of the links."""
        return self.link_share


@dataclass(frozen=True)
class CpusSaturated(MachineRule):
    """The CPUs are saturated, but no single service uses a large part of them."""

    id = "cpus-saturated"
    kind = Kind.CPU_WAIT
    view = View.FLAMEGRAPH

    utilization: float
    service_cores: float
    """Of the busiest service."""
    unlisted_cores: float
    """Interrupts, steal time, and processes that cannot be seen from here."""
    busiest: ServiceName | None = None
    own_cores: float = 0.0
    """Of kvtop and its helpers."""

    MIN_UTILIZATION = ServiceCpuBound.MIN_UTILIZATION
    MAX_SHARE_OF_CPUS = Below(
        ServiceCpuBound.MIN_SHARE_OF_CPUS.limit, Unit.SHARE, "A larger service is reported itself."
    )

    @classmethod
    def detect(cls, snapshot: MachineSnapshot, checks: Evaluation) -> Self | None:
        """Measure the CPU time of everything but kvtop."""
        machine = snapshot.machine
        if not checks.passes(cls.MIN_UTILIZATION, _utilization_by_others(machine)):
            return None
        cores = [each.cpu_cores for each in machine.services]
        busiest = max(cores, default=0.0)
        if not checks.passes(cls.MAX_SHARE_OF_CPUS, ratio(busiest, machine.cpus)):
            return None
        unlisted = max(0.0, machine.busy_cores - machine.own_cores - sum(cores))
        name = ServiceName.of(machine.services[cores.index(busiest)]) if cores else None
        utilization = ratio(machine.busy_cores, machine.cpus)
        return cls(None, None, utilization, busiest, unlisted, name, machine.own_cores)

    @property
    def cost(self) -> float:
        """It names nobody, so it comes last."""
        return COST_OF_LEAK / 2


@dataclass(frozen=True)
class MachineSteal(MachineRule):
    """The hypervisor withholds CPU time from this virtual machine."""

    id = "machine-steal"
    kind = Kind.STEAL

    steal_share: float

    MIN_STEAL_SHARE = CpuSteal.MIN_STEAL_SHARE
    MIN_STOLEN_CORES = CpuSteal.MIN_STOLEN_CORES

    @classmethod
    def detect(cls, snapshot: MachineSnapshot, checks: Evaluation) -> Self | None:
        """Compare steal time with the CPU time that the machine asked for."""
        machine = snapshot.machine
        share = ratio(machine.steal_cores, machine.busy_cores)
        if not checks.passes(cls.MIN_STEAL_SHARE, share):
            return None
        if not checks.passes(cls.MIN_STOLEN_CORES, machine.steal_cores):
            return None
        return cls(None, None, share)

    @property
    def cost(self) -> float:
        """The share of steal time."""
        return self.steal_share


@dataclass(frozen=True)
class MachineLoad(Summary):
    """How much of the machine's CPUs, memory and busiest disk is in use."""

    id = "machine-load"
    has_own_headline = True

    cpu_share: float
    memory_share: float
    disk_share: float | None
    """None if no disk can be seen."""
    busiest: ServiceName | None = None
    busiest_cores: float = 0.0
    is_within_limits: bool = True

    @classmethod
    def of(cls, machine: MachineActivity, is_within_limits: bool) -> Self:
        """Summarize the means of a machine."""
        busy = [each for each in machine.services[:1] if each.cpu_cores >= MIN_CORES_WORTH_NAMING]
        return cls(
            ratio(machine.busy_cores, machine.cpus),
            ratio(machine.memory_used, machine.memory_total),
            machine.disk_busy_share if machine.disk else None,
            ServiceName.of(busy[0]) if busy else None,
            busy[0].cpu_cores if busy else 0.0,
            is_within_limits,
        )


def _utilization_by_others(machine: MachineActivity) -> float:
    """Return the share of the CPU time that kvtop leaves, which is in use."""
    return ratio(machine.busy_cores - machine.own_cores, machine.cpus - machine.own_cores)
