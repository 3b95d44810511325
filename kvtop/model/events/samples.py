"""Stack samples, statistics about the streams that carry them, and counter readings.

Samples come from perf, and from runtime samplers (see `RuntimeSampleBatch`). Both use
`StackSample`, and the type of the batch tells them apart. Points in time are monotonic seconds.
"""

from __future__ import annotations

from enum import StrEnum
from typing import NamedTuple

from msgspec import Struct

ENOUGH_SAMPLES = 200
"""The fewest samples to draw conclusions from: with 200, a function's share of 30% has a 95%
confidence interval of ±6 percentage points."""

TASK_CLOCK = "task-clock"
"""The perf event for CPU time. ``perf stat`` reports it in milliseconds."""

WALL_CLOCK = "wall clock"
"""The event name of a language runtime's samples of all threads, whether running or waiting."""

ON_CPU = "on-cpu"
"""The event name of a language runtime's samples of running threads. `WALL_CLOCK` samples cover
that time too."""

BLOCKED = "blocked"
"""The event name of stack samples of blocked threads (`WaitBatch`)."""

SOURCE_LINES = "source_lines"
"""The name of the collector that finds the source lines of compiled functions."""

TASKS = "tasks"
"""The event name for samples of suspended coroutines and goroutines. Each poll yields one sample
per task.

A sample's period is how long the task is known to have been waiting, in nanoseconds.
"""


def is_cpu_time(event: str) -> bool:
    """Return whether a perf event measures time on a CPU, as opposed to, say, cache misses."""
    return event.partition(":")[0] in ("cpu-clock", TASK_CLOCK, "cycles")


def is_user_time(event: str) -> bool:
    """Return whether a perf event measures CPU time in user space only."""
    return is_cpu_time(event) and event.endswith(":u")


class StackSample(NamedTuple):
    """One sample: which thread was observed, when, and with which stack.

    It is a tuple so that samples sort by time.
    """

    time: float
    pid: int
    tid: int
    comm: str
    event: str
    """The name of a perf event, or one of `WALL_CLOCK`, `ON_CPU`, `BLOCKED` and `TASKS`."""
    period: int
    """The event count that the sample stands for: nanoseconds for cpu-clock, cycles for cycles."""
    stack: int
    """An ID in the run's `kvtop.model.profile.stacks.StackTable`."""


class SampleBatch(Struct, frozen=True):
    """Samples from ``perf record``, of CPU time or of any other perf event."""

    samples: tuple[StackSample, ...]


class RuntimeSampleBatch(Struct, frozen=True):
    """Stacks reported by a language runtime (Python, Java, Node.js, Go) rather than by perf.

    A *runtime sampler* reads these stacks from the process. A sample's ``period`` is the
    nanoseconds of the thread's time that it stands for. Sampling rates vary, so shares must be
    weighted by the period.

    The runtime sampler emits a batch about five times a second. The collector of asynchronous tasks
    emits one per poll, at most twice a second.
    """

    samples: tuple[StackSample, ...]


class WaitBatch(Struct, frozen=True):
    """Native stacks of blocked threads.

    Each sample stands for the ``period`` nanoseconds before its ``time``. A long wait is reported
    in several consecutive samples.

    The /proc collector finds the waits about once a second. Either it or the perf collector emits
    the batch after symbolization.
    """

    samples: tuple[StackSample, ...]


class UpstreamBatch(Struct, frozen=True):
    """Stack samples of servers that the targets wait for, such as their database.

    `kvtop.session.upstreams` converts each perf or runtime batch from such a server to this type,
    so that these samples stay out of the targets' profiles.
    """

    samples: tuple[StackSample, ...]


Batch = SampleBatch | RuntimeSampleBatch | WaitBatch | UpstreamBatch


class StackIssueKind(StrEnum):
    """What is wrong with a sample's stack. The values are stored in recordings."""

    TRUNCATED = "broken"
    MISSING_CALLER = "caller missing"
    """The unwinder skipped the direct caller of a library function."""
    UNSYMBOLIZED_LEAF = "unresolved"
    UNSYMBOLIZED_CALLER = "caller unnamed"
    """The leaf frame has a symbol, but a JIT-compiled caller has none."""
    LOST = "lost"
    """The kernel dropped a record, which may be a sample, because the ring buffer was full."""

    @property
    def label(self) -> str:
        """The name to show to the user."""
        return _ISSUE_LABELS[self]


_ISSUE_LABELS = {
    StackIssueKind.TRUNCATED: "incomplete stacks",
    StackIssueKind.MISSING_CALLER: "missing callers",
    StackIssueKind.UNSYMBOLIZED_LEAF: "unnamed functions",
    StackIssueKind.UNSYMBOLIZED_CALLER: "unnamed callers",
    StackIssueKind.LOST: "lost records",
}


class StackIssue(Struct, frozen=True):
    """One kind of stack quality problem, and the binary or library that causes it."""

    kind: StackIssueKind
    object: str
    samples: int
    """The number of affected samples since the stream started. For `LOST`, it counts perf records
    instead.
    """
    cause: str
    hint: str
    runtime: str = ""
    """The runtime that generated the code, if ``object`` is a perf map."""

    @property
    def text(self) -> str:
        """The cause and the hint, joined for display."""
        return f"{self.cause}; {self.hint}" if self.hint else self.cause


class PipelineStats(Struct, frozen=True):
    """The state of perf's sample stream. Counts are cumulative since the stream started.

    The perf collector emits this once a second, and when the stream ends.
    """

    time: float
    samples: int
    lost: int
    """The number of lost records of any kind: samples, but also mappings, threads and exits."""
    truncated: int
    """Stacks that do not reach their thread's entry point."""
    unsymbolized: int
    """Samples whose leaf frame has no symbol."""
    delay: float | None
    """The age of the newest sample when it was parsed, in seconds."""
    event: str
    """All sampled events in one string, for display."""
    frequency: float
    """The sampling rate in Hz, unless ``period`` is set."""
    call_graph: str
    """How stacks are unwound, as in perf's ``--call-graph``."""
    stack_issues: tuple[StackIssue, ...] = ()
    """The causes of bad stacks, most frequent first."""
    copied_bytes: int = 0
    """The total size of the samples, including stacks. The target is paused while the kernel copies
    them."""
    throttled: int = 0
    """How many times the kernel paused sampling to limit its overhead."""
    events: tuple[str, ...] = ()
    period: int = 0
    """The number of events (nanoseconds for a clock) between two samples, or 0 if ``frequency``
    applies."""
    sampled_seconds: float = 0.0
    records: int = 0
    """The number of perf records of any kind received. It is 0 in older recordings."""

    @property
    def all_records(self) -> int:
        """The number of records that have arrived or were lost."""
        return (self.records or self.samples) + self.lost

    @property
    def rate_text(self) -> str:
        """The sampling rate for display: "95.4 Hz" or "every 1,000"."""
        return f"every {self.period:,}" if self.period else f"{round(self.frequency, 1):g} Hz"


class CounterReading(Struct, frozen=True):
    """How often a perf event occurred for one target in one interval.

    The ``perf stat`` collector emits one per target and event, by default twice a second.
    """

    time: float
    interval: float
    """The length of the interval in seconds. It ends at ``time``."""
    label: str
    """The name of the target, such as "node0" or "nginx(42)"."""
    event: str
    value: float | None
    """The count (milliseconds for task-clock), or None if the event was not counted."""
    unit: str
    """The unit as ``perf stat`` prints it, such as "msec"; empty for a plain count."""
    supported: bool = True
    running: float = 1.0
    """The share of the interval (0..1) in which the counter was scheduled on the hardware.

    If context switches and migrations are read from /proc, threads that have exited are missed. For
    those two events, ``running`` is then the share of CPU time used by the threads that were
    counted. It is 0 for all events if child processes may have been missed.
    """
    completes_total: bool = False
    """Whether this is a final correction, emitted when the command exits. Its value is the count
    that earlier readings missed, so that the sum of all readings is exact.
    """
