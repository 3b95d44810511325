"""Rules for a process that is stopped, has reached a limit, or is heading for one."""

from __future__ import annotations

from typing import ClassVar, Self

from kvtop.analysis.wall_time.process_totals import ProcessTotals
from kvtop.diagnosis.messages.advice import SET_NODELAY
from kvtop.diagnosis.messages.base import Message
from kvtop.diagnosis.messages.phrases import NAGLE_DETAIL
from kvtop.diagnosis.model import Kind, Severity, View
from kvtop.diagnosis.rules.base import ProcessRule, StandaloneRule
from kvtop.diagnosis.snapshot import Snapshot
from kvtop.diagnosis.thresholds import Above, AtLeast, Evaluation
from kvtop.diagnosis.units import Unit, percent
from kvtop.util.formatting import rounded_number, size_text

RAISE_CPU_LIMIT = "raise the limit (docker --cpus, CPUQuota=)"


class ProcessStopped(StandaloneRule, frozen=True):
    """A signal has stopped a process. It is critical if no other process of the program runs.

    This is the current state and not a measurement over time, so `Diagnoser` checks it.
    """

    id = "process-stopped"
    kind = Kind.STOPPED

    label: str
    pid: int
    is_whole_program: bool

    @property
    def severity(self) -> Severity:
        """Other processes may take over its work."""
        return Severity.CRITICAL if self.is_whole_program else Severity.WARNING

    @property
    def cost(self) -> float:
        """It takes all of that process's time."""
        return 1.0

    def message(self) -> Message:
        return Message(
            f"{self.label} is stopped",
            "A signal such as SIGSTOP or Ctrl-Z has suspended it.",
            f"resume it with kill -CONT {self.pid}",
        )


class CpuThrottled(ProcessRule, frozen=True):
    """The cgroup of a process has used up its CPU quota."""

    id = "cpu-throttled"
    kind = Kind.CPU_LIMIT
    view = View.RUN_QUEUE

    throttled_share: float
    quota_cores: float

    MIN_THROTTLED_SHARE = AtLeast(
        0.1, Unit.SHARE, "Short bursts are throttled now and then in any container."
    )

    @classmethod
    def detect(cls, snapshot: Snapshot, process: ProcessTotals, checks: Evaluation) -> Self | None:
        """Measure the time in which the cgroup was throttled."""
        share = process.rate(lambda interval: interval.cpu.throttled_seconds)
        if not checks.passes(cls.MIN_THROTTLED_SHARE, share):
            return None
        return cls(share, process.intervals[-1].cpu.quota_cores)

    def message(self) -> Message:
        return Message(
            f"CPU throttled {percent(self.throttled_share)} of the time",
            f"The cgroup has used up its CPU limit of {rounded_number(self.quota_cores)} cores.",
            RAISE_CPU_LIMIT,
        )

    @property
    def cost(self) -> float:
        """From a third of the time on, it outranks a function that has all of the CPU time."""
        return 3 * self.throttled_share


class NagleOnResponses(ProcessRule, frozen=True):
    """Nagle's algorithm delays the responses that a server sends in several small writes."""

    id = "nagle-responses"
    kind = Kind.NAGLE
    view = View.OFF_CPU

    @classmethod
    def detect(cls, snapshot: Snapshot, process: ProcessTotals, checks: Evaluation) -> Self | None:
        """Check whether most socket polls found a small segment that was held back."""
        if not checks.holds("the process is a server", process.is_server):
            return None
        if not checks.holds("small segments mostly wait for an ACK", process.is_delayed_by_nagle):
            return None
        return cls()

    def message(self) -> Message:
        return Message(
            "Nagle's algorithm delays responses by up to 40 ms", NAGLE_DETAIL, SET_NODELAY
        )

    @property
    def cost(self) -> float:
        """The delay is 40 ms at most, so anything that makes clients wait longer comes first."""
        return 0.3


class ListenBacklogFull(ProcessRule, frozen=True):
    """A server's accept queue overflows, so the kernel drops new connections."""

    id = "listen-backlog-full"
    kind = Kind.BACKLOG

    drops_per_second: float

    MIN_DROPS_PER_SECOND = AtLeast(
        1, Unit.PER_SECOND, "A single burst of connections drops fewer on average."
    )

    @classmethod
    def detect(cls, snapshot: Snapshot, process: ProcessTotals, checks: Evaluation) -> Self | None:
        """Read the drop counters of its listening sockets."""
        rate = process.rate(lambda interval: interval.inbound.dropped_connections)
        if not checks.passes(cls.MIN_DROPS_PER_SECOND, rate):
            return None
        return cls(rate)

    def message(self) -> Message:
        return Message(
            f"Listen backlog full: {rounded_number(self.drops_per_second)} "
            "connections dropped per second",
            "A client retries a dropped connection after 1 s.",
            "raise the backlog of listen(), or accept connections sooner",
        )

    @property
    def cost(self) -> float:
        """Whatever keeps the server from accepting connections comes first."""
        return 0.3


class MemoryLimitReached(ProcessRule, frozen=True):
    """The cgroup of a process is at its memory limit, and evicted pages are read back from disk."""

    id = "memory-limit"
    kind = Kind.MEMORY_LIMIT
    view = View.MEMORY

    limit_bytes: int
    major_faults_per_second: float

    MIN_MAJOR_FAULTS_PER_SECOND = AtLeast(
        200, Unit.PER_SECOND, "The page cache fills any cgroup; only rereading it costs time."
    )

    @classmethod
    def detect(cls, snapshot: Snapshot, process: ProcessTotals, checks: Evaluation) -> Self | None:
        """Count the major faults while the cgroup was full."""
        rate = process.rate(
            lambda interval: interval.memory.major_faults if interval.memory.reached_limit else 0
        )
        if not checks.passes(cls.MIN_MAJOR_FAULTS_PER_SECOND, rate):
            return None
        return cls(max(interval.memory.reached_limit for interval in process.intervals), rate)

    def message(self) -> Message:
        pages = rounded_number(self.major_faults_per_second)
        return Message(
            f"Memory limit of {size_text(self.limit_bytes)} reached",
            f"The process rereads {pages} evicted pages per second from disk (major faults).",
            "raise the limit (docker --memory, MemoryMax=)",
        )

    @property
    def cost(self) -> float:
        """It is the cause of the disk waits, so it ranks at least as high as they do."""
        return 1.0


class FileLimitReached(ProcessRule, frozen=True):
    """A process has as many open files as RLIMIT_NOFILE allows."""

    id = "file-limit"
    kind = Kind.FILES

    limit: int

    MIN_SHARE_OF_LIMIT = AtLeast(
        0.99, Unit.SHARE, "A process at its limit keeps closing and opening a few files."
    )

    @classmethod
    def detect(cls, snapshot: Snapshot, process: ProcessTotals, checks: Evaluation) -> Self | None:
        """Compare the latest number of open files with the limit."""
        latest = process.intervals[-1]
        limit = latest.io.max_open_files or 0
        if not checks.holds("the process has a limit", limit > 0):
            return None
        if not checks.passes(cls.MIN_SHARE_OF_LIMIT, (latest.io.open_files or 0) / limit):
            return None
        return cls(limit)

    def message(self) -> Message:
        return Message(
            f"Limit of {self.limit:,} open files reached",
            "The process can neither open a file nor accept a connection.",
            "close unused files, or raise the limit (ulimit -n, LimitNOFILE=)",
        )

    @property
    def severity(self) -> Severity:
        """It can neither open a file nor accept a connection."""
        return Severity.CRITICAL

    @property
    def cost(self) -> float:
        """Calls are failing, which is worse than any slowness."""
        return 1.4


class GrowthRule(ProcessRule, frozen=True):
    """Base class: a resource grows steadily, and never shrinks."""

    measures_growth = True

    current: float
    growth_per_second: float
    clients_wait: bool

    SLOW_CLIENT_SHARE: ClassVar[float] = 0.2
    """The share of time with slow responses from which on clients count as waiting."""

    @property
    def cost(self) -> float:
        """A leak is a future problem, so it yields to whatever makes clients wait now."""
        return 0.2 if self.clients_wait else 0.7

    @classmethod
    def _from_process(
        cls, process: ProcessTotals, current: float, growth_per_second: float
    ) -> Self:
        return cls(current, growth_per_second, process.slow_request_share >= cls.SLOW_CLIENT_SHARE)


class ThreadLeak(GrowthRule, frozen=True):
    """The number of threads grows steadily."""

    id = "thread-leak"
    kind = Kind.THREADS

    MIN_GROWTH = AtLeast(2, Unit.PER_SECOND, "Thread pools that warm up grow more slowly.")

    @classmethod
    def detect(cls, snapshot: Snapshot, process: ProcessTotals, checks: Evaluation) -> Self | None:
        """Measure the sustained growth of the thread count."""
        growth = process.growth_rate(lambda interval: interval.thread_count)
        if not checks.passes(cls.MIN_GROWTH, growth):
            return None
        return cls._from_process(process, process.intervals[-1].thread_count, growth)

    def message(self) -> Message:
        return Message(
            f"Thread leak: {rounded_number(self.growth_per_second)} more threads every second",
            f"The process has {self.current:,.0f} threads now.",
            "let finished threads exit, or use a thread pool",
        )


class FileLeak(GrowthRule, frozen=True):
    """The number of open files grows steadily."""

    id = "file-leak"
    kind = Kind.FILES

    MIN_GROWTH = AtLeast(2, Unit.PER_SECOND, "Connection pools that warm up grow more slowly.")
    MIN_SECONDS = Above(15, Unit.SECONDS, "The garbage collector may still close forgotten files.")

    @classmethod
    def detect(cls, snapshot: Snapshot, process: ProcessTotals, checks: Evaluation) -> Self | None:
        """Measure the sustained growth of the number of file descriptors."""
        growth = min(
            process.growth_rate(lambda interval: interval.io.open_files),
            # The connections of waiting clients pile up in an overloaded server, and are in use.
            process.growth_rate(lambda each: (each.io.open_files or 0) - each.inbound.slow_clients),
        )
        if not checks.passes(cls.MIN_GROWTH, growth):
            return None
        if not checks.passes(cls.MIN_SECONDS, process.seconds):
            return None
        return cls._from_process(process, process.intervals[-1].io.open_files or 0, growth)

    def message(self) -> Message:
        return Message(
            f"File descriptor leak: {rounded_number(self.growth_per_second)} "
            "more open files every second",
            f"The process has {self.current:,.0f} open files now.",
            "list the open files with lsof -p, and close the kind that piles up",
        )
