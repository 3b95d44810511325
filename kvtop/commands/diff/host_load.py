"""Finds out whether other programs took more CPU or disk time from one side of a comparison.

A busier host slows every block of a run alike, so significance tests do not notice it. A host
counts as busier only if the program waited longer for a CPU and other programs used more of the
host. Run-queue delay alone also rises if the program adds threads. Likewise, a disk counts as
busier only if the program waited for it while other programs kept it busy.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from math import nan
from statistics import fmean, median

from msgspec import Struct
from msgspec.structs import astuple

from kvtop.analysis.rates import cpu_cores, machine_rate
from kvtop.model.events import ThreadState
from kvtop.model.state.run_state import RunState

_MIN_RATIO_OF_SLOWDOWNS = 1.25
"""A host counts as busier only if the program's slowdown from CPU contention is at least this many
times the other side's. Normal variation is smaller."""
_MIN_ADDED_SHARE_OF_OTHERS = 0.1
"""An unsaturated host counts as busier only if other programs used this much more of its CPUs.
Background load varies less.
"""
_SATURATED_UTILIZATION = 0.95
"""The CPU utilization (0..1) at which a host is saturated. A saturated host can count as busier
without the margin of `_MIN_ADDED_SHARE_OF_OTHERS`.
"""
_TIME_SLICE_SECONDS = 0.003
"""How long Linux lets a busy thread run, and so how long a woken thread may wait."""
_MIN_DEMAND_OF_QUEUE = 0.5
"""Mean number of running or runnable threads at which a program's requests may start to queue
up.
"""
_MAX_WAKE_UPS = 10
"""The assumed maximum number of times that one request waits for a CPU, across all processes."""
_MIN_BUSY_SHARE_OF_DISK = 0.5
"""The share of the time in which a disk must have had requests to count as busy."""
_MIN_SHARE_OF_DISK_WAITS = 0.25
"""The share of its active time that a program must have waited for a busy disk."""
_MAX_WRITE_AMPLIFICATION = 10
"""The most bytes that a file system writes for each byte of a program. A sync of one page also
writes several pages of the journal, which the kernel does not charge to the program."""
_MIN_DISK_RATE_OF_OTHERS = 5e6
"""Bytes per second that other programs must have moved. A host's logs and journals are less."""
_MIN_RATIO_OF_DISK_TRAFFIC = 2
"""A disk counts as busier only if other programs moved this many times as many bytes."""


class HostLoad(Struct, frozen=True):
    """How a program shared its host during a run."""

    utilization: float
    """The share (0..1) of the CPUs that was in use."""
    share_of_others: float
    """The share of the CPUs used by neither the program nor kvtop, including steal time."""
    running_threads: float
    """The mean number of the program's threads that were on a CPU."""
    delayed_threads: float
    """The mean number of the program's threads that waited in the run queue or for the
    hypervisor."""
    disk_busy_share: float = 0.0
    """The share (0..1) of the time in which the busiest disk had a request."""
    disk_rate_of_others: float = 0.0
    """The bytes per second to and from all disks that the program cannot have caused."""
    disk_wait_share: float = 0.0
    """The share of the program's active time in which it waited for a disk."""

    @property
    def slowdown(self) -> float:
        """The factor by which waiting for a CPU slowed the program; 1 means no waiting."""
        return 1 + self.delayed_threads / self.running_threads


_UNKNOWN_LOAD = HostLoad(
    utilization=nan, share_of_others=nan, running_threads=1, delayed_threads=nan
)
"""A load whose CPUs are neither busier nor quieter than any others."""


class BusierHost(Struct, frozen=True):
    """The side of a comparison whose host was busier."""

    is_after: bool
    busy: HostLoad
    quiet: HostLoad

    @property
    def has_busier_cpus(self) -> bool:
        """Whether other programs took more CPU time from the program."""
        return _has_busier_cpus(self.busy, self.quiet)

    @property
    def has_busier_disk(self) -> bool:
        """Whether other programs made the program wait longer for a disk."""
        return _has_busier_disk(self.busy, self.quiet)

    def could_stretch(self, shorter_seconds: float, longer_seconds: float) -> bool:
        """Return whether CPU contention could turn the shorter wait into the longer one."""
        return longer_seconds <= self.busy.slowdown * (shorter_seconds + _TIME_SLICE_SECONDS)

    def could_delay_requests(self, shorter_seconds: float, longer_seconds: float) -> bool:
        """Return whether CPU contention could raise a latency from the shorter to the longer time.

        In a busy program, requests queue up, so their latency is unbounded. In a mostly idle
        program, a request waits for a CPU only a few times.
        """
        could_queue = self.busy.running_threads + self.busy.delayed_threads >= _MIN_DEMAND_OF_QUEUE
        return could_queue or self.could_stretch(shorter_seconds, longer_seconds / _MAX_WAKE_UPS)


def read_host_load(
    state: RunState, start: float, end: float, waits: Mapping[str, float]
) -> HostLoad | None:
    """Return the load in a time range, or None if the host or the threads were not measured.

    ``waits`` is the program's time in each active thread state, in any unit.
    """
    readings = [
        reading
        for history in state.activity.processes.values()
        for reading in history
        if start < reading.time <= end
    ]
    seconds = sum(one.interval for one in state.activity.machine if start < one.time <= end)
    running = sum(thread.cpu_seconds for reading in readings for thread in reading.threads)
    busy_cores = machine_rate(state, lambda machine: machine.busy_cores, start, end)
    if not (seconds and running and busy_cores and (cpus := state.activity.machine[-1].cpus)):
        return None

    # The kernel counts the throttling of a cgroup as run-queue delay, but no neighbor causes that.
    queued = sum(
        max(0.0, reading.run_queue_length * reading.interval - reading.cpu.throttled_seconds)
        for reading in readings
    )
    stolen_cores = machine_rate(state, lambda machine: machine.steal_cores, start, end) or 0.0
    stolen = running * stolen_cores / busy_cores
    overhead = [own.cpu_percent / 100 for own in state.overhead_history if start < own.time <= end]
    program_cores = max(cpu_cores(state, start, end) or 0.0, running / seconds)
    other_cores = max(0.0, busy_cores - program_cores - fmean(overhead or [0.0]))
    own_bytes = sum(one.io.disk_read_bytes + (one.io.disk_written_bytes or 0) for one in readings)
    disk_rate = machine_rate(
        state, lambda one: one.disk_read_rate + one.disk_write_rate, start, end
    )
    return HostLoad(
        busy_cores / cpus,
        other_cores / cpus,
        running / seconds,
        (queued + stolen) / seconds,
        machine_rate(state, lambda machine: machine.disk_busy_share, start, end) or 0.0,
        max(0.0, (disk_rate or 0.0) - _MAX_WRITE_AMPLIFICATION * own_bytes / seconds),
        waits.get(ThreadState.DISK, 0.0) / (sum(waits.values()) or 1),
    )


def find_busier_host(
    before: Sequence[HostLoad | None], after: Sequence[HostLoad | None]
) -> BusierHost | None:
    """Return the side whose host was busier, judged by the median of each side's runs.

    Return None if the loads are similar. If one is unknown, as for a very short command, only a
    busy disk can make the other side the busier one.
    """
    old, new = _typical_load(before), _typical_load(after)
    sides = BusierHost(True, busy=new, quiet=old), BusierHost(False, busy=old, quiet=new)
    by_disk = next((side for side in sides if side.has_busier_disk), None)
    return by_disk or next((side for side in sides if side.has_busier_cpus), None)


def _typical_load(loads: Sequence[HostLoad | None]) -> HostLoad:
    known = [astuple(load) for load in loads if load is not None]
    return HostLoad(*map(median, zip(*known, strict=True))) if known else _UNKNOWN_LOAD


def _has_busier_disk(load: HostLoad, other: HostLoad) -> bool:
    return (
        load.disk_busy_share >= _MIN_BUSY_SHARE_OF_DISK
        and load.disk_rate_of_others > _MIN_DISK_RATE_OF_OTHERS
        and load.disk_rate_of_others > _MIN_RATIO_OF_DISK_TRAFFIC * other.disk_rate_of_others
        and load.disk_wait_share >= max(_MIN_SHARE_OF_DISK_WAITS, other.disk_wait_share)
    )


def _has_busier_cpus(load: HostLoad, other: HostLoad) -> bool:
    # A program that computes less has more delay per CPU second, but not more in total.
    waits_longer = (
        load.slowdown >= _MIN_RATIO_OF_SLOWDOWNS * other.slowdown
        and load.delayed_threads > other.delayed_threads
    )
    margin = 0.0 if load.utilization >= _SATURATED_UTILIZATION else _MIN_ADDED_SHARE_OF_OTHERS
    return waits_longer and load.share_of_others > other.share_of_others + margin
