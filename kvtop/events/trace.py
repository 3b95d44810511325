"""Events of the perf tools: tables of system calls, locks, run queue, block I/O and memory.

The collectors in ``collectors/tools/`` send a ``ToolReading`` again and again: what part of the
last moments perf recorded, and rows that sum it up. Times are seconds, sizes bytes.
"""

from __future__ import annotations

from enum import StrEnum

from kvtop.util.immutable import immutable


class Tool(StrEnum):
    SYSCALLS = "syscalls"
    LOCKS = "locks"
    RUN_QUEUE = "run_queue"
    BLOCK_IO = "block_io"
    MEMORY = "memory"


@immutable
class Recording:
    time: float
    seconds: float
    """Recorded time that the rows sum up."""
    share: float
    """The recorded part of all time, 0..1: perf records with breaks."""
    events: float
    """Events per recorded second."""
    lost: int
    """Events that the kernel dropped since the tool began."""

    def each_second(self, value: float) -> float | None:
        return value / self.seconds if self.seconds > 0 else None


@immutable
class Latency:
    """Durations of ``count`` occurrences; None where none could be timed."""

    count: int
    """All that happened, also those that were not timed because they began before the recording."""
    timed: int
    total: float
    longest: float | None


@immutable
class SyscallRow:
    """One system call of one thread on one file; ``file`` is empty where there is none to name."""

    pid: int
    tid: int
    comm: str
    call: str
    file: str
    calls: Latency
    errors: tuple[tuple[str, int], ...]
    """Errors by name, such as EAGAIN."""


@immutable
class LockRow:
    kind: str
    """futex, mutex, rwsem read, spinlock, ..."""
    caller: str
    object: str
    pid: int
    comm: str
    waits: Latency


@immutable
class QueueRow:
    """A thread's time on the run queue. ``longest`` needs tracepoints, the rest does not."""

    pid: int
    tid: int
    comm: str
    runs: int
    """Times that it got a CPU."""
    ran: float
    waited: float
    """Ready to run, without a CPU."""
    longest: float | None
    seconds: float
    """The time in which runs, ran and waited were counted."""


@immutable
class BlockRow:
    """Requests of one kind to one device, from the driver's start on them to their completion.

    ``buckets`` counts those that were timed: bucket N holds those of 2**N to 2**(N+1) microseconds.
    """

    device: str
    operation: str
    comm: str
    """Who ran when the request was issued: the writer, or a kernel thread on its behalf."""
    requests: Latency
    size: int
    failed: int
    buckets: tuple[tuple[int, int], ...]


@immutable
class MemoryRow:
    share: float
    """Percent of the samples' weight."""
    samples: int
    access: str
    symbol: str
    object: str


Row = SyscallRow | LockRow | QueueRow | BlockRow | MemoryRow


@immutable
class ToolReading:
    tool: Tool
    recording: Recording
    rows: tuple[Row, ...]
