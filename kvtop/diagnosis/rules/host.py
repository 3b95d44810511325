"""Rules for a host that lacks a resource which the program needs."""

from __future__ import annotations

from typing import Self

from msgspec.structs import replace

from kvtop.analysis.command.parts import RunAccount
from kvtop.analysis.wall_time.thread_state import MIN_BUSY_SHARE
from kvtop.diagnosis.machine_snapshot import MachineSnapshot
from kvtop.diagnosis.messages.base import Message
from kvtop.diagnosis.messages.phrases import optional
from kvtop.diagnosis.metrics import ProgramMetrics, cores_without_kvtop
from kvtop.diagnosis.model import Kind, View
from kvtop.diagnosis.rules.base import HostRule
from kvtop.diagnosis.snapshot import Snapshot
from kvtop.diagnosis.thresholds import Above, AtLeast, Evaluation, ratio
from kvtop.diagnosis.units import Unit, percent
from kvtop.util.formatting import rounded_number

CPU_SHORTAGE_WEIGHT = 1.2
"""From 83% of the time on, a CPU shortage outranks a function that has all of the CPU time."""
_ADD_CPUS = "stop or move the other workloads, or give the host more CPUs"


class HostCpuSaturated(HostRule, frozen=True):
    """Other programs keep the CPUs busy, so the program's threads wait in the run queue."""

    id = "host-cpu-saturated"
    kind = Kind.CPU_WAIT
    view = View.RUN_QUEUE

    run_queue_share: float
    """The share of the wall time of the thread that waits most."""
    neighbor: str
    """The busiest other program; empty if none stands out."""
    neighbor_share: float

    MIN_UTILIZATION = AtLeast(
        0.95, Unit.SHARE, "With idle CPUs, run-queue delay has another cause."
    )
    MIN_SHARE_USED_BY_OTHERS = AtLeast(
        0.5, Unit.SHARE, "Otherwise the program mostly competes with itself, or with kvtop."
    )
    MIN_RUN_QUEUE_SHARE = AtLeast(0.3, Unit.SHARE, "Shorter delays are normal on a shared host.")
    MIN_NEIGHBOR_SHARE = Above(0.2, Unit.SHARE, "Stopping a smaller program would not help much.")

    @classmethod
    def detect(cls, snapshot: Snapshot, checks: Evaluation) -> Self | None:
        """Check that the host is saturated by others, and that the program suffers from it."""
        host, program = snapshot.host, snapshot.program
        if not checks.passes(cls.MIN_UTILIZATION, ratio(host.busy_cores, host.cores)):
            return None
        other_cores = host.busy_cores - host.own_cores - _cores_including_children(program)
        other_share = ratio(other_cores, cores_without_kvtop(host.cores, host.own_cores))
        if not checks.passes(cls.MIN_SHARE_USED_BY_OTHERS, other_share):
            return None
        run_queue_share = _worst_run_queue_share(program)
        if not checks.passes(cls.MIN_RUN_QUEUE_SHARE, run_queue_share):
            return None
        neighbor, neighbor_share = host.busiest_neighbor()
        if not checks.passes(cls.MIN_NEIGHBOR_SHARE, neighbor_share):
            neighbor, neighbor_share = "", 0.0
        return cls(run_queue_share, neighbor, neighbor_share)

    def message(self) -> Message:
        delay = percent(self.run_queue_share)
        neighbor_share = f", uses {percent(self.neighbor_share)} of the machine's CPUs."
        return Message(
            f"Host CPUs are saturated: the program waits for a CPU {delay} of the time",
            optional("Another program, ", self.neighbor, neighbor_share),
            _ADD_CPUS,
        )

    def over_whole_run(self, account: RunAccount, checks: Evaluation) -> Self | None:
        """Measure the run-queue delay that made the run longer."""
        share = account.run_queue_seconds / account.seconds
        if not checks.passes(self.MIN_RUN_QUEUE_SHARE, share):
            return None
        return replace(self, run_queue_share=share)

    @property
    def cost(self) -> float:
        """The weighted share of time in the run queue."""
        return CPU_SHORTAGE_WEIGHT * self.run_queue_share


def _cores_including_children(program: ProgramMetrics) -> float:
    # A process's children may be targets themselves, so the two estimates cannot be added.
    families = (
        process.cpu_cores + process.rate(lambda interval: interval.child_processes.cpu_seconds)
        for process in program.processes
    )
    # Processes that ran one after the other did not use their cores at the same time.
    cpu_seconds = sum(process.cpu_cores * process.seconds for process in program.processes)
    return max(cpu_seconds / program.seconds, *families)


def _worst_run_queue_share(program: ProgramMetrics) -> float:
    shares = [0.0]
    for process in program.processes:
        # The kernel counts cgroup throttling as run-queue delay, but no neighbor causes that.
        throttled = process.rate(lambda interval: interval.cpu.throttled_seconds)
        threads = process.threads.values()
        shares += [
            process.share_of_wall_time(thread, thread.run_queue_seconds) - throttled
            for thread in threads
        ]
    return max(shares)


class CpuSteal(HostRule, frozen=True):
    """The hypervisor withholds CPU time from this virtual machine.

    It is also applied to the whole machine (`kvtop -a`), where any program may suffer.
    """

    id = "cpu-steal"
    kind = Kind.STEAL
    view = View.RUN_QUEUE

    steal_share: float

    MIN_STEAL_SHARE = AtLeast(0.1, Unit.SHARE, "A few percent are normal in any cloud.")
    MIN_STOLEN_CORES = AtLeast(0.1, Unit.CORES, "On an idle host, the share is noise.")
    MIN_PROGRAM_CORES = AtLeast(
        MIN_BUSY_SHARE, Unit.CORES, "A program that hardly computes loses little."
    )

    @classmethod
    def detect(cls, snapshot: Snapshot | MachineSnapshot, checks: Evaluation) -> Self | None:
        """Compare steal time with the CPU time that the host asked for."""
        host = snapshot.host
        share = host.stolen_cores / host.busy_cores if host.busy_cores else 0.0
        if not checks.passes(cls.MIN_STEAL_SHARE, share):
            return None
        if not checks.passes(cls.MIN_STOLEN_CORES, host.stolen_cores):
            return None
        if isinstance(snapshot, MachineSnapshot):
            return cls(share)
        if not checks.passes(cls.MIN_PROGRAM_CORES, snapshot.program.cpu_cores):
            return None
        return cls(share)

    def message(self) -> Message:
        return Message(
            f"CPU steal time is {percent(self.steal_share)}",
            "The hypervisor withholds CPU time from this virtual machine.",
            "check whether its CPU credits are used up, or choose a larger instance",
        )

    @property
    def cost(self) -> float:
        """The weighted share of steal time."""
        return CPU_SHORTAGE_WEIGHT * self.steal_share


class Swapping(HostRule, frozen=True):
    """The host is out of memory and reads pages back from swap."""

    id = "swapping"
    kind = Kind.SWAP
    view = View.MEMORY

    pages_per_second: float

    MIN_SWAP_INS = AtLeast(
        100, Unit.PER_SECOND, "Idle programs that wake up read back a few pages."
    )

    @classmethod
    def detect(cls, snapshot: Snapshot, checks: Evaluation) -> Self | None:
        """Measure the rate of swap-ins."""
        rate = snapshot.host.swap_ins_per_second
        if not checks.passes(cls.MIN_SWAP_INS, rate):
            return None
        return cls(rate)

    def message(self) -> Message:
        return Message(
            "The host is out of memory and swapping",
            f"{rounded_number(self.pages_per_second)} pages per second are read back from swap.",
            "give the host more memory; kvtop -a lists the programs that use it",
        )

    @property
    def cost(self) -> float:
        """It is the cause of the disk waits, so it ranks at least as high as they do."""
        return 1.0


class PacketLoss(HostRule, frozen=True):
    """The network loses packets, so TCP retransmits them."""

    id = "packet-loss"
    kind = Kind.PACKETS
    view = View.OFF_CPU

    retransmits_per_second: float
    retransmit_share: float

    MIN_RETRANSMITS = AtLeast(
        3, Unit.PER_SECOND, "A single dead connection retransmits less often."
    )
    MIN_RETRANSMIT_SHARE = AtLeast(0.02, Unit.SHARE, "Healthy networks lose well under 1%.")

    @classmethod
    def detect(cls, snapshot: Snapshot, checks: Evaluation) -> Self | None:
        """Compare retransmitted segments with new ones."""
        host, program = snapshot.host, snapshot.program
        if not checks.passes(cls.MIN_RETRANSMITS, host.retransmits_per_second):
            return None
        share = host.retransmits_per_second / max(1.0, host.segments_per_second)
        if not checks.passes(cls.MIN_RETRANSMIT_SHARE, share):
            return None
        uses_network = any(
            process.receives_requests or process.sends_requests for process in program.processes
        )
        if not checks.holds("the program uses the network", uses_network):
            return None
        return cls(host.retransmits_per_second, share)

    def message(self) -> Message:
        return Message(
            f"Packet loss: TCP retransmits {percent(self.retransmit_share)} of all segments",
            f"{rounded_number(self.retransmits_per_second)} segments per second are sent again.",
            "check the interfaces for errors (ip -s link) and for saturated links",
        )

    @property
    def cost(self) -> float:
        """Each loss costs a timeout of many round trips. A clear bottleneck still comes first."""
        return min(0.9, 10 * self.retransmit_share)
