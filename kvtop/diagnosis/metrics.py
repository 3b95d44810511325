"""The kernel's counters for a program and its host, under the names that rules use.

The collectors read /proc and poll the sockets, and report an interval about once a second for each
process and for the host. The classes here add up the intervals of one diagnosed time range. Rates
are per second of wall time, and shares are between 0 and 1.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Sequence
from functools import cached_property
from statistics import fmean, median, mode

from msgspec import Struct

from kvtop.analysis.wall_time.process_totals import ProcessTotals, ThreadTotals, most_common_name
from kvtop.analysis.wall_time.slices import Slice, concurrent_threads, total_seconds
from kvtop.diagnosis.decision_table import ratio
from kvtop.model.events import KernelState, MachineActivity, ProcessActivity

MIN_INTERVALS_WITH_UPSTREAM_CALLS = 5
"""Minimum number of measurement intervals needed to estimate how many upstream calls are in flight.
A single socket poll often undercounts them."""
_MAX_LASTING_OWN_CORES = 0.25
"""Maximum number of cores subtracted from a machine's capacity for kvtop's own use. kvtop exceeds
this only at startup, and any CPU saturation at that time is kvtop's own fault.
"""

Metric = Callable[[ProcessActivity], float | None]
"""A function that reads one counter from a process's measurement interval, or returns None if the
value is unknown."""


def command_name(label: str) -> str:
    """Return ``gzip`` for the process label ``gzip(4211)``."""
    return label.partition("(")[0]


class UpstreamCalls(Struct, frozen=True, dict=True):
    """The measurement intervals in which a program waited for another server."""

    intervals: tuple[ProcessActivity, ...]

    @property
    def waiting_clients(self) -> float:
        """The median number of the program's own clients that waited at the same time."""
        return median(interval.inbound.slow_clients for interval in self.intervals)

    @cached_property
    def concurrency(self) -> int:
        """The most common number of calls in flight."""
        return mode(interval.outbound.pending_calls for interval in self.intervals)

    @property
    def steady_share(self) -> float:
        """The fraction of intervals in which exactly `concurrency` calls were in flight."""
        return fmean(
            interval.outbound.pending_calls == self.concurrency for interval in self.intervals
        )


class ProgramMetrics(Struct, frozen=True, dict=True):
    """The counters of one or more processes, added up."""

    processes: tuple[ProcessTotals, ...]

    def only(self, pids: Collection[int]) -> ProgramMetrics:
        """Return the metrics of the processes in ``pids``, or of all if no PID matches."""
        selected = tuple(process for process in self.processes if process.pid in pids)
        return ProgramMetrics(selected or self.processes)

    def total(self, metric: Metric) -> float:
        """Return the sum of a counter over all processes and intervals."""
        return sum(process.total(metric) for process in self.processes)

    def rate(self, metric: Metric) -> float:
        """Return a counter's increase per second."""
        return sum(process.rate(metric) for process in self.processes)

    def share_of_thread_time(self, slices: Collection[Slice]) -> float:
        """Return the time in ``slices`` as a fraction of their threads' wall time."""
        return ratio(total_seconds(slices), concurrent_threads(slices) * self.seconds)

    @cached_property
    def seconds(self) -> float:
        """How long the longest-lived process was measured."""
        return max((process.seconds for process in self.processes), default=0.0)

    @cached_property
    def intervals(self) -> list[ProcessActivity]:
        """The measurement intervals of all processes, about one per second each."""
        return [interval for process in self.processes for interval in process.intervals]

    @cached_property
    def threads(self) -> list[ThreadTotals]:
        """The threads of all processes."""
        return [thread for process in self.processes for thread in process.threads.values()]

    def seconds_in(self, wait: KernelState) -> float:
        """Return the time that threads spent in this kind of wait."""
        return sum(thread.blocked_seconds.get(wait, 0.0) for thread in self.threads)

    # CPU

    @cached_property
    def cpu_cores(self) -> float:
        """The mean number of the processes' threads that are on a CPU.

        Use `Snapshot.cpu_cores` for total CPU usage, including short-lived threads and children.
        """
        return sum(process.cpu_cores for process in self.processes)

    @property
    def kernel_cores(self) -> float:
        """The CPU usage in kernel mode, in cores."""
        return self.rate(lambda interval: interval.cpu.system_seconds)

    def cpu_share_of_threads(self, name: re.Pattern[str]) -> float:
        """Return the share of CPU time that threads with a matching name use."""
        matching = sum(thread.cpu_seconds for thread in self.threads if name.match(thread.name))
        return ratio(matching, sum(thread.cpu_seconds for thread in self.threads))

    # Threads and child processes

    @property
    def threads_started_per_second(self) -> float:
        """The rate of thread creation."""
        return self.rate(lambda interval: interval.threads_started)

    @property
    def processes_started_per_second(self) -> float:
        """The rate of process creation. Without perf, most short-lived processes are missed."""
        return self.rate(lambda interval: interval.child_processes.started)

    # I/O

    @property
    def io_calls_per_second(self) -> float:
        """The rate of read and write system calls."""
        return self.rate(lambda interval: interval.io.calls)

    @property
    def io_bytes_per_second(self) -> float:
        """The bytes per second moved by read and write system calls."""
        return self.rate(lambda interval: interval.io.total_bytes)

    @property
    def disk_read_bytes_per_second(self) -> float:
        """The bytes per second read from block devices."""
        return self.rate(lambda interval: interval.io.disk_read_bytes)

    # As a server

    @property
    def is_server(self) -> bool:
        """Whether any process listens on a TCP port, or holds a connection from a TCP client."""
        return any(process.is_server for process in self.processes)

    @property
    def slow_latencies(self) -> list[float]:
        """The mean latency of slow requests, in seconds, for each interval that had some."""
        return [
            interval.inbound.slow_latency
            for interval in self.intervals
            if interval.inbound.slow_latency
        ]

    @property
    def unread_request_share(self) -> float:
        """The share of socket polls that found requests which nobody had read yet."""
        unread = self.total(lambda interval: interval.inbound.polls_with_backlog)
        return ratio(unread, self.total(lambda interval: interval.inbound.polls))

    # As a client

    @property
    def new_connections_per_second(self) -> float:
        """The rate at which connections are opened. Most short-lived ones are missed."""
        return self.rate(lambda interval: interval.outbound.new_connections)

    @cached_property
    def peer(self) -> str:
        """The upstream server seen in the most measurement intervals, or "" if there is none.

        Each interval records the server that threads waited for, or else the server that sent the
        most data.
        """
        return most_common_name(interval.outbound.peer for interval in self.intervals)

    @property
    def intervals_with_timeouts(self) -> int:
        """The number of intervals in which a call to the main upstream server got no response."""
        if not self.peer:
            return 0
        return sum(
            interval.outbound.unresponsive_server == self.peer for interval in self.intervals
        )

    @cached_property
    def upstream_calls(self) -> UpstreamCalls | None:
        """The intervals in which the program waited for another server; None if there are too few.

        If the program is itself a server, an interval counts only if its own clients waited too.
        """
        waiting = (interval for interval in self.intervals if interval.outbound.upstream)
        relevant = tuple(
            interval
            for interval in waiting
            if interval.inbound.slow_clients or not interval.inbound.polls
        )
        if len(relevant) < MIN_INTERVALS_WITH_UPSTREAM_CALLS:
            return None
        return UpstreamCalls(relevant)

    # Databases and locks

    @cached_property
    def query(self) -> str:
        """The query that was run or waited for most often; empty if unknown."""
        return most_common_name(interval.query for interval in self.intervals)

    @cached_property
    def executing_query(self) -> str:
        """The query that this database server executed most often; empty for other programs."""
        local = (interval for interval in self.intervals if not interval.outbound.peer)
        return most_common_name(interval.query for interval in local if not interval.lock_holder)

    @cached_property
    def lock_holder(self) -> str:
        """Who most often held the file or row lock that the program waited for; "" if unknown."""
        return most_common_name(interval.lock_holder for interval in self.intervals)

    @property
    def blocked_query(self) -> str:
        """The query that most often waited for a lock, or else the most common query."""
        if not self.lock_holder:
            return self.query
        return most_common_name(
            interval.query for interval in self.intervals if interval.lock_holder
        )

    @property
    def blocked_query_share(self) -> float:
        """The share of observed queries that were waiting for a lock."""
        blocked = [bool(interval.lock_holder) for interval in self.intervals if interval.query]
        return fmean(blocked) if blocked else 0.0


def cores_without_kvtop(cpus: int, own_cores: float) -> float:
    """Return the number of cores available to programs other than kvtop."""
    return cpus - min(own_cores, _MAX_LASTING_OWN_CORES)


class HostMetrics(Struct, frozen=True):
    """The counters of the whole host, as means over the time range."""

    intervals: Sequence[MachineActivity]
    own_cores: float
    """The CPU usage of kvtop and its helpers, in cores. It is included in `busy_cores`."""

    def _mean(self, metric: Callable[[MachineActivity], float]) -> float:
        return fmean(map(metric, self.intervals)) if self.intervals else 0.0

    @property
    def cores(self) -> int:
        """The number of CPUs."""
        return self.intervals[-1].cpus if self.intervals else 0

    @property
    def busy_cores(self) -> float:
        """The mean number of CPUs in use."""
        return self._mean(lambda interval: interval.busy_cores)

    @property
    def stolen_cores(self) -> float:
        """The mean steal time, in cores."""
        return self._mean(lambda interval: interval.steal_cores)

    @property
    def swap_ins_per_second(self) -> float:
        """The rate of pages that are read back from swap."""
        return self._mean(lambda interval: interval.swap_in_rate)

    @property
    def retransmits_per_second(self) -> float:
        """The rate of TCP segments that are sent again."""
        return self._mean(lambda interval: interval.retransmit_rate)

    @property
    def segments_per_second(self) -> float:
        """The rate of TCP segments that are sent for the first time."""
        return self._mean(lambda interval: interval.segment_rate)

    def busiest_neighbor(self) -> tuple[str, float]:
        """Return the busiest program that is not profiled, and its share of the host's CPUs."""
        # The collector looks up the busiest program only while the host is saturated.
        known = [interval for interval in self.intervals if interval.top_program]
        name = most_common_name(interval.top_program for interval in known)
        used = sum(
            interval.top_program_cores / interval.cpus
            for interval in known
            if interval.top_program == name
        )
        return name, ratio(used, len(known))
