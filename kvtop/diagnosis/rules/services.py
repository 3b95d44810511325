"""Rules for each service of a machine (`kvtop -a`): what it uses too much of."""

from __future__ import annotations

from abc import abstractmethod
from typing import Self

from kvtop.analysis.app_frames import AppFunction
from kvtop.analysis.memory_trend import memory_trend
from kvtop.analysis.services import private_memory_over_time
from kvtop.diagnosis.machine_snapshot import MachineSnapshot, ServiceName
from kvtop.diagnosis.messages.base import Message
from kvtop.diagnosis.messages.phrases import join_sentences, rough_span
from kvtop.diagnosis.messages.services import rate_text, service_headline, share_sentence
from kvtop.diagnosis.metrics import cores_without_kvtop
from kvtop.diagnosis.model import Kind, View
from kvtop.diagnosis.rules.base import StandaloneRule
from kvtop.diagnosis.rules.memory import MemoryGrowth
from kvtop.diagnosis.rules.resources import RAISE_CPU_LIMIT, CpuThrottled
from kvtop.diagnosis.thresholds import AtLeast, Evaluation, ratio
from kvtop.diagnosis.units import Unit, percent
from kvtop.model.events import MachineActivity, ServiceActivity
from kvtop.util.formatting import listing, plural, rounded_number, significant, size_text

SATURATED_SHARE = 0.9
MIN_CORES_OF_BUSY_SERVICE = 0.25
COST_OF_LEAK = 0.1
"""Anything that is slow now comes first."""


class ServiceRule(StandaloneRule, frozen=True):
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

    @property
    def blamed(self) -> AppFunction | None:
        return self.function


class ServiceThrottled(ServiceRule, frozen=True):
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

    def message(self) -> Message:
        """Describe a service that is limited by its CPU quota."""
        service = self.service
        owner = f"Its container {service.container}" if service.container else "Its cgroup"
        cores = f"{rounded_number(self.quota_cores)} core{'' if self.quota_cores == 1 else 's'}"
        return Message(
            service_headline(service, f"is throttled {percent(self.throttled_share)} of the time"),
            join_sentences(
                f"{owner} has used up its CPU limit of {cores}.",
                share_sentence(self.function, "its CPU time"),
            ),
            RAISE_CPU_LIMIT,
        )

    @property
    def cost(self) -> float:
        """The share of the time in which it could not run."""
        return self.throttled_share


class ProcessStorm(ServiceRule, frozen=True):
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

    def message(self) -> Message:
        """Describe a service that starts many short-lived processes."""
        rate = rounded_number(significant(self.starts_per_second, 2))
        cores = _cores(self.cores, self.cpus)
        if self.is_own_rate:
            predicate = f"starts {rate} processes per second"
            detail = f"The service and its children use {cores}."
        else:
            predicate = f"uses {cores} on short-lived processes"
            detail = f"The machine starts {rate} processes and threads per second."
        programs = f"The children run {listing(self.programs)}." if self.programs else ""
        return Message(
            service_headline(self.service, predicate),
            join_sentences(detail, programs, share_sentence(self.function, "its own CPU time")),
            "handle many items in one process, instead of starting one for each",
        )

    @property
    def cost(self) -> float:
        """Its share of the machine's CPUs."""
        return ratio(self.cores, self.cpus)


class ServiceCpuBound(ServiceRule, frozen=True):
    """A service keeps a thread busy all the time, or has a large part of saturated CPUs.

    Using several cores of a machine that has more to spare is no problem.
    """

    id = "service-cpu-bound"
    kind = Kind.CPU

    cores: float
    cpus: int
    is_saturated: bool
    """Whether the machine has no CPU time to spare."""
    busiest_thread_share: float
    """The time in which that thread had or wanted a CPU."""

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
        is_saturated = checks.passes(cls.MIN_UTILIZATION, utilization_by_others(machine))
        is_main_user = is_saturated and checks.passes(
            cls.MIN_SHARE_OF_CPUS, ratio(cores, machine.cpus)
        )
        if not (is_main_user or checks.passes(cls.MIN_THREAD_SHARE, activity.busiest_thread_share)):
            return None
        function = snapshot.hottest_function(activity)
        name, thread_share = ServiceName.of(activity), activity.busiest_thread_share
        return cls(name, function, cores, machine.cpus, is_saturated, thread_share)

    def message(self) -> Message:
        """Describe a service that is limited by CPU time."""
        service, function = self.service, self.function
        limit = f"One thread is runnable {percent(self.busiest_thread_share)} of the time."
        advice = f"{_attach_to(service)} to see where its time goes"
        if self.is_saturated:
            limit = "The CPUs are saturated."
            advice += ", or lower its priority with renice"
        return Message(
            service_headline(service, f"uses {_cores(self.cores, self.cpus)}", function),
            join_sentences(limit, share_sentence(function, "its CPU time")),
            advice,
        )

    @property
    def cost(self) -> float:
        """Its share of the machine's CPUs."""
        return ratio(self.cores, self.cpus)


class ServiceMemoryGrowth(ServiceRule, frozen=True):
    """The private memory of a service grows steadily, by the thresholds of `memory-growth`."""

    id = "service-memory-growth"
    kind = Kind.MEMORY
    view = View.TIMELINE

    memory: int
    growth_per_second: float
    seconds_left: float
    """Until the machine has no memory available, at this rate."""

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
        return cls(ServiceName.of(activity), None, activity.memory, growth, seconds_left)

    @staticmethod
    def _growth(snapshot: MachineSnapshot, activity: ServiceActivity, checks: Evaluation) -> float:
        for intervals in filter(None, (snapshot.intervals, snapshot.across_changes)):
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

    def message(self) -> Message:
        """Describe a service that may leak memory."""
        growth = f"grows by {rate_text(self.growth_per_second)}"
        return Message(
            service_headline(self.service, growth),
            join_sentences(
                f"Its memory has reached {size_text(self.memory)}, which may be a leak.",
                f"The machine's free memory lasts about {rough_span(self.seconds_left)}.",
            ),
            f"{_attach_to(self.service)} to see which memory grows",
        )

    @property
    def cost(self) -> float:
        """A leak leads only if memory is about to run out."""
        return max(COST_OF_LEAK, MemoryGrowth.cost_with(self.seconds_left))


def utilization_by_others(machine: MachineActivity) -> float:
    """Return the share of the CPU time that kvtop leaves in the long run, which is in use."""
    available = cores_without_kvtop(machine.cpus, machine.own_cores)
    return ratio(machine.busy_cores - machine.own_cores, available)


def _cores(cores: float, cpus: int) -> str:
    return f"{cores:.1f} of {plural(cpus, 'core')}"


def _attach_to(service: ServiceName) -> str:
    return f"attach to it (enter, or kvtop {service.pid})"
