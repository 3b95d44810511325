"""The tables of the trace views: system calls, locks, run queue, block I/O and memory accesses.

A trace collector periodically emits a `TraceReading` that summarizes its last few seconds and
replaces the previous one on the screen. Readings may overlap, so they must not be added up. Reports
use the newest of the non-empty readings that cover the most time, which need not be the last one.
"""

from __future__ import annotations

from enum import StrEnum

from msgspec import Struct


class TraceView(StrEnum):
    """A kind of trace, such as system calls or locks. The value is also its collector's name."""

    SYSCALLS = "syscalls"
    LOCKS = "locks"
    RUN_QUEUE = "run_queue"
    BLOCK_IO = "block_io"
    MEMORY = "memory"

    @property
    def has_collector(self) -> bool:
        """Whether the view has its own perf recording, which runs only on demand.

        The run-queue view is computed from the thread states that kvtop always collects.
        """
        return self is not TraceView.RUN_QUEUE


TRACE_NAMES = {
    "syscalls": TraceView.SYSCALLS,
    "locks": TraceView.LOCKS,
    "disk": TraceView.BLOCK_IO,
    "memory": TraceView.MEMORY,
}
"""The views that have a collector, by their names in ``--trace`` and in the JSON."""


class TraceCoverage(Struct, frozen=True):
    """How much time a trace table covers. To limit its overhead, perf traces intermittently."""

    time: float
    """The monotonic time at which the table's time window ends."""
    seconds: float
    share: float
    """The fraction (0..1) of the time window that was traced. Below 1, counts and totals are
    estimates."""
    event_rate: float
    """Events per second of traced time. It covers only the time since the collector's previous
    `TraceReading`.
    """
    lost: int
    """Events that the kernel has dropped since the trace started."""

    def per_second(self, value: float) -> float | None:
        """Convert a total to a rate per second. Return None if nothing was traced."""
        return value / self.seconds if self.seconds > 0 else None


class Latency(Struct, frozen=True):
    """The durations of a set of operations."""

    count: int
    """The number of operations, including any that began before the trace and so have no
    duration."""
    timed: int
    total: float
    """The sum of the durations of the ``timed`` operations, in seconds."""
    longest: float | None
    """The longest duration in seconds, or None if no operation was timed."""


class SyscallRow(Struct, frozen=True):
    """The calls of one thread to one system call on one file."""

    pid: int
    tid: int
    comm: str
    call: str
    file: str
    """The file that the system call operates on; empty if the call takes no file descriptor, or if
    the file is unknown.
    """
    calls: Latency
    errors: tuple[tuple[str, int], ...]
    """The number of failures by errno name, such as EAGAIN."""


USER_MUTEX = "user mutex"
"""The `LockRow.kind` of a user-space mutex, such as in pthreads, C++ or Rust."""
CONDITION = "condition"
"""The `LockRow.kind` of a condition variable, on which idle threads wait for work."""


class LockRow(Struct, frozen=True):
    """The waits of one process for one kind of lock at one call site."""

    kind: str
    """The kind of lock: `USER_MUTEX`, `CONDITION`, "GIL (futex)", a plain "futex", or a kernel lock
    such as "mutex", "rwsem, read" or "spinlock".
    """
    caller: str
    object: str
    pid: int
    comm: str
    waits: Latency
    file: str = ""
    line: int = 0
    """The line that asked for the lock; 0 if it is unknown."""


class QueueRow(Struct, frozen=True):
    """The time that one thread spent on the run queue."""

    pid: int
    tid: int
    comm: str
    timeslices: int
    """How many times the thread was put on a CPU."""
    cpu_seconds: float
    wait_seconds: float
    longest: float | None
    """A lower bound on the longest single wait, in seconds. It is None without BPF."""
    counted_wait_seconds: float = 0.0
    """The run-queue time over the same period as ``timeslices``. Their ratio is the mean delay.

    Both come from schedstat, and cover only the time between readings of /proc. ``wait_seconds``
    comes from the timeline of thread states, and may cover more.
    """


class BlockRow(Struct, frozen=True):
    """The requests of one kind to one block device, timed from issue to completion."""

    device: str
    operation: str
    comm: str
    """The thread that issued the request: the writer, or a kernel thread on its behalf."""
    requests: Latency
    size: int
    failed: int


class MemoryRow(Struct, frozen=True):
    """One function's sampled memory accesses that were served by one cache or memory level."""

    share: float
    """This row's percentage of the total weight of all samples."""
    samples: int
    access: str
    """Where the data was found, as ``perf mem report`` names it, such as "L1 hit"."""
    symbol: str
    object: str


Row = SyscallRow | LockRow | QueueRow | BlockRow | MemoryRow


class TraceReading(Struct, frozen=True):
    """The current table of one trace view.

    While a view is open, its collector emits this once a second, covering the last 10 s, or with
    ``--once`` the whole run so far. The memory view gets one after each recording of 2 s. The
    run-queue table is computed on demand instead.
    """

    view: TraceView
    coverage: TraceCoverage
    rows: tuple[Row, ...]
