"""Rules for the whole machine (`kvtop -a`): which resource is scarce, and which service uses it."""

from __future__ import annotations

from abc import abstractmethod
from typing import Self

from kvtop.analysis.app_frames import AppFunction
from kvtop.diagnosis.machine_snapshot import MachineSnapshot, ServiceName
from kvtop.diagnosis.messages.base import Message, first_that_fits
from kvtop.diagnosis.messages.phrases import join_sentences
from kvtop.diagnosis.messages.services import (
    rate_text,
    service_headline,
    service_label,
    share_sentence,
)
from kvtop.diagnosis.model import Kind, View
from kvtop.diagnosis.rules.base import StandaloneRule
from kvtop.diagnosis.rules.host import Swapping
from kvtop.diagnosis.rules.services import (
    COST_OF_LEAK,
    SATURATED_SHARE,
    ProcessStorm,
    ServiceCpuBound,
    utilization_by_others,
)
from kvtop.diagnosis.rules.summary import Summary
from kvtop.diagnosis.thresholds import AtLeast, Below, Evaluation, ratio
from kvtop.diagnosis.units import Unit, percent
from kvtop.model.events import MachineActivity
from kvtop.util.formatting import rounded_number, size_text

MIN_SHARE_OF_MAIN_USER = 0.5
"""A service is named as the user of a disk or a link if it moves this share of the bytes."""
MIN_CORES_WORTH_NAMING = 0.02


class MachineRule(StandaloneRule, frozen=True):
    """Applied to the whole machine. It names a service if one stands out."""

    service: ServiceName | None
    function: AppFunction | None
    """Its shares are of the service's own time."""

    @classmethod
    @abstractmethod
    def detect(cls, snapshot: MachineSnapshot, checks: Evaluation) -> Self | None:
        """Return the evidence, or None if the rule does not match."""

    @property
    def blamed(self) -> AppFunction | None:
        return self.function


class DiskBusy(MachineRule, frozen=True):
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

    def message(self) -> Message:
        """Describe a busy disk."""
        writes = self.write_rate >= self.read_rate
        traffic = (
            f"writes {rate_text(self.write_rate)}"
            if writes
            else f"reads {rate_text(self.read_rate)}"
        )
        busy = f"The disk {self.disk} is busy {percent(self.busy_share)} of the time"
        if self.service is None:
            return Message(
                first_that_fits(busy),
                f"The machine {traffic}. No service that kvtop can see moves most of that.",
                "compare the services' disk column, or move some of them to another disk",
            )
        return Message(
            service_headline(self.service, traffic, self.function),
            join_sentences(f"{busy}.", share_sentence(self.function, "its disk waits")),
            f"limit its I/O with ionice -c 3 -p {self.service.pid}, or with io.max",
        )

    @property
    def cost(self) -> float:
        """The disk's utilization."""
        return self.busy_share


class MemoryFull(MachineRule, frozen=True):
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

    def message(self) -> Message:
        """Describe a machine that is out of memory, or that reads back what it has swapped out."""
        # Pages also come back from swap long after a shortage, or because of one cgroup's limit.
        is_full = self.used >= self.MIN_USED_SHARE.limit * self.total
        headline = "The machine is out of memory" if is_full else "The machine reads from swap"
        used = f"{size_text(self.used)} of {size_text(self.total)} are in use."
        if is_full and self.service is not None:
            size = size_text(self.service_memory)
            headline = service_headline(self.service, f"has {size}, and memory is full")
            used += " No other service has as much."
        pages = rounded_number(self.swap_ins_per_second)
        swapping = f"{pages} pages per second are read back from swap."
        return Message(
            headline,
            join_sentences(used, swapping if self.swap_ins_per_second else ""),
            "stop or limit the largest services, or give the machine more memory"
            if is_full
            else "if that goes on, look for a container or service at its memory limit",
        )

    @property
    def cost(self) -> float:
        """It causes disk waits and CPU time, so it ranks above them."""
        return 1.1


class LinkSaturated(MachineRule, frozen=True):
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

    def message(self) -> Message:
        """Describe a saturated network."""
        load = f"The network is at {percent(self.link_share)} of {size_text(self.link_rate)}/s"
        advice = "compress or limit the traffic, or use a faster link"
        if self.service is None:
            return Message(load, "No service that kvtop can see moves most of that.", advice)
        predicate = f"moves {rate_text(self.service_rate)} over the network"
        return Message(service_headline(self.service, predicate), f"{load}.", advice)

    @property
    def cost(self) -> float:
        """The utilization of the links."""
        return self.link_share


class CpusSaturated(MachineRule, frozen=True):
    """The CPUs are saturated, but no single service uses a large part of them."""

    id = "cpus-saturated"
    kind = Kind.CPU_WAIT
    view = View.FLAMEGRAPH
    superseded_by = ServiceCpuBound, ProcessStorm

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
        if not checks.passes(cls.MIN_UTILIZATION, utilization_by_others(machine)):
            return None
        cores = [each.cpu_cores for each in machine.services]
        busiest = max(cores, default=0.0)
        if not checks.passes(cls.MAX_SHARE_OF_CPUS, ratio(busiest, machine.cpus)):
            return None
        unlisted = max(0.0, machine.busy_cores - machine.own_cores - sum(cores))
        name = ServiceName.of(machine.services[cores.index(busiest)]) if cores else None
        utilization = ratio(machine.busy_cores, machine.cpus)
        return cls(None, None, utilization, busiest, unlisted, name, machine.own_cores)

    def message(self) -> Message:
        """Describe saturated CPUs that no single service is to blame for."""
        name = "" if self.busiest is None else f", {service_label(self.busiest)},"
        detail = f"The busiest service{name} uses {self.service_cores:.1f} cores."
        if self.unlisted_cores > self.service_cores:
            detail += (
                f" {self.unlisted_cores:.1f} cores go to interrupts, steal time, "
                "or processes that are hidden or have exited."
            )
        if round(self.own_cores, 1):
            detail += f" kvtop itself uses another {self.own_cores:.1f} cores."
        return Message(
            f"The CPUs are {percent(self.utilization)} busy, and no one service uses most of that",
            detail,
            "stop or move some of the work, or give the machine more CPUs",
        )

    @property
    def cost(self) -> float:
        """It names nobody, so it comes last."""
        return COST_OF_LEAK / 2


class MachineLoad(Summary, frozen=True):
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

    def message(self) -> Message:
        """Say how much of the machine is in use."""
        parts = [f"CPU {percent(self.cpu_share)}", f"memory {percent(self.memory_share)}"]
        if self.disk_share is not None:
            parts.append(f"disk {percent(self.disk_share)}")
        has_room = self.is_within_limits and self.cpu_share < SATURATED_SHARE
        lead = "Nothing is scarce" if has_room else "In use"
        detail = ""
        if self.busiest is not None:
            share = f"{self.busiest_cores:.0%} of a core"
            detail = f"The busiest service is {service_label(self.busiest)}, with {share}."
        return Message(f"{lead}: {', '.join(parts)}", detail)
