"""Column definitions and row merging for the trace views, shared by screens and reports."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import NamedTuple

from msgspec import Struct, field
from msgspec.structs import replace

from kvtop.analysis.threads.lock_holders import MutexHolder, holders_of_rows
from kvtop.model.events.trace import (
    CONDITION,
    USER_MUTEX,
    BlockRow,
    Latency,
    LockRow,
    MemoryRow,
    QueueRow,
    Row,
    SyscallRow,
    TraceCoverage,
    TraceReading,
    TraceView,
)
from kvtop.model.profile.frames import Frame, make_frame
from kvtop.model.profile.labels import object_name, strip_arguments
from kvtop.model.profile.locations import short_path
from kvtop.model.profile.modules import display_name
from kvtop.model.state.run_state import RunState, default_label

ProcessNamer = Callable[[int, str], str]
"""Returns the label of a process, given its PID and command name."""


class TraceLine(Struct):
    """One line of a trace table: the sum of the rows with equal grouping columns.

    Times are in seconds, except for memory accesses, whose ``total`` is a percentage.
    """

    texts: dict[str, str]
    count: int = 0
    timed: int = 0
    total: float = 0.0
    uncounted: float = 0.0
    """The seconds of ``total`` that come from an unknown number of events. `average` excludes these
    seconds, because their events are missing from the ``timed`` count.
    """
    longest: float | None = None
    ran: float = 0.0
    size: int = 0
    errors: Counter[str] = field(default_factory=Counter)
    files: Counter[str] = field(default_factory=Counter)
    """Nanoseconds spent in system calls, by file."""
    caller: Frame | None = None
    """The function that waits for the lock. Only set in the table of lock waits."""

    @property
    def is_idle(self) -> bool:
        """Whether the line is for waits on a condition variable, which count as idle time.

        Such lines are listed after all locks.
        """
        return self.texts.get("kind") == CONDITION

    @property
    def average(self) -> float | None:
        """The mean duration of the timed events, or None if there were none."""
        return (self.total - self.uncounted) / self.timed if self.timed else None

    def add(self, row: Row) -> None:
        """Add a row's counts and times to this line."""
        match row:
            case SyscallRow():
                self._add(row.calls)
                self.errors.update(dict(row.errors))
                if row.file:
                    self.files[row.file] += round(row.calls.total * 1e9)
            case LockRow():
                self._add(row.waits)
                self.caller = self.caller or _caller_of(row)
            case QueueRow():
                self._add(Latency(row.timeslices, row.timeslices, row.wait_seconds, row.longest))
                self.uncounted += row.wait_seconds - row.counted_wait_seconds
                self.ran += row.cpu_seconds
            case BlockRow():
                self._add(row.requests)
                self.size += row.size
                self.errors += Counter(failed=row.failed)  # Adding Counters drops a count of 0.
            case MemoryRow():
                self._add(Latency(row.samples, row.samples, row.share, None))

    def _add(self, latency: Latency) -> None:
        self.count += latency.count
        self.timed += latency.timed
        self.total += latency.total
        if latency.longest is not None:
            self.longest = max(self.longest or 0.0, latency.longest)


def merged(
    rows: Iterable[Row],
    keys: Iterable[str],
    name_process: ProcessNamer,
    holders: Mapping[LockRow, MutexHolder] | None = None,
) -> list[TraceLine]:
    """Group the rows by the text columns named in ``keys``, and sum each group.

    ``holders`` maps each lock row to the main holder of its mutex.
    """
    keys = tuple(keys)
    lines: dict[tuple[str, ...], TraceLine] = {}
    for row in rows:
        texts = _texts(row, name_process, holders or {})
        identity = tuple(texts[key] for key in keys)
        if identity not in lines:
            lines[identity] = TraceLine(texts)
        lines[identity].add(row)
    return list(lines.values())


def _texts(
    row: Row, name_process: ProcessNamer, holders: Mapping[LockRow, MutexHolder]
) -> dict[str, str]:
    match row:
        case SyscallRow():
            thread = f"{row.comm} {row.tid}" if row.tid else row.comm
            caller = {"who": name_process(row.pid, row.comm), "thread": thread}
            return {**caller, "call": row.call, "file": row.file}
        case LockRow():
            where = {
                "caller": row.caller,
                "location": _location(row.file, row.line) or object_name(row.object),
                "holder": _holder_text(holders.get(row)) if row.kind == USER_MUTEX else "",
            }
            return {"who": name_process(row.pid, row.comm), "kind": row.kind, **where}
        case QueueRow():
            return {
                "who": name_process(row.pid, row.comm),
                "thread": f"{row.comm} {row.tid}",
            }
        case BlockRow():
            return {"device": row.device, "operation": row.operation, "comm": row.comm}
        case MemoryRow():
            where = {"symbol": row.symbol, "object": object_name(row.object)}
            return {"access": row.access, **where}


def _caller_of(row: LockRow) -> Frame:
    frame = make_frame(row.caller, row.object)
    return replace(frame, symbol=row.caller, file=row.file, line=row.line)


def _location(file: str, line: int) -> str:
    return f"{short_path(file)}:{line}" if file and line else short_path(file)


def _holder_text(holder: MutexHolder | None) -> str:
    if holder is None:
        return "unknown"
    if holder.function is None:
        return f"{holder.thread.name} {holder.thread.tid}" if holder.thread else "threads"
    who = holder.thread.tid if holder.thread else "threads"
    return f"{who} in {strip_arguments(display_name(holder.function.frame))}"


class TextColumn(NamedTuple):
    """The title, minimum width and share of the spare width of a text column."""

    title: str
    width: int
    grow: int = 0


TEXT_COLUMNS = {
    "access": TextColumn("served by", 22),
    "call": TextColumn("call", 15),
    "caller": TextColumn("caller", 13, grow=2),
    "comm": TextColumn("issued by", 15, grow=1),
    "device": TextColumn("device", 9),
    "file": TextColumn("file", 16, grow=1),
    "holder": TextColumn("holder", 16, grow=2),
    "kind": TextColumn("lock", 11),
    "location": TextColumn("location", 13, grow=1),
    "object": TextColumn("object", 14, grow=1),
    "operation": TextColumn("operation", 19, grow=1),
    "symbol": TextColumn("function", 22, grow=2),
    "thread": TextColumn("thread", 20, grow=1),
    "who": TextColumn("process", 12),
}
Metric = tuple[str, Callable[[TraceLine, TraceCoverage], float | None]]
METRICS: dict[str, Metric] = {
    "rate": ("count", lambda line, coverage: coverage.per_second(line.count)),
    "size": ("bytes", lambda line, coverage: coverage.per_second(line.size)),
    "ran": ("share", lambda line, coverage: coverage.per_second(line.ran)),
    "queued": ("share", lambda line, coverage: coverage.per_second(line.total)),
    "total": ("seconds", lambda line, coverage: line.total if line.timed else None),
    "average": ("seconds", lambda line, coverage: line.average),
    "longest": ("seconds", lambda line, coverage: line.longest),
    "weight": ("share", lambda line, coverage: line.total / 100),  # from percent
    "samples": ("count", lambda line, coverage: line.count),
    "failed": ("count", lambda line, coverage: line.errors.total()),
}
"""The unit of each numeric column, and the function that computes its value."""
_LOCK_SITE = "kind", "caller", "location", "holder"
_TIMES = {"total": "total", "average": "mean", "longest": "max"}


class TraceLayout(Struct, frozen=True):
    """The layout of one trace view.

    ``groupings`` are the sets of text columns to merge rows by, and ``metrics`` maps keys of
    `METRICS` to column titles.
    """

    name: str
    groupings: tuple[tuple[str, ...], ...]
    metrics: dict[str, str]
    note: str = ""


LAYOUTS = {
    TraceView.SYSCALLS: TraceLayout(
        "System calls",
        (("call",), ("who", "call", "file"), ("who", "thread"), ("who", "thread", "call")),
        {"rate": "calls/s", "failed": "errors"} | _TIMES,
    ),
    TraceView.LOCKS: TraceLayout(
        "Locks",
        (_LOCK_SITE, ("who", *_LOCK_SITE), ("kind",)),
        {"rate": "waits/s"} | _TIMES,
        "user mutex, condition and futex are in user space; conditions come last",
    ),
    TraceView.RUN_QUEUE: TraceLayout(
        "Run queue",
        (("who", "thread"), ("who",)),
        {"rate": "runs/s", "ran": "ran", "queued": "waited"} | _TIMES,
        "waited: runnable, but not on a CPU; max is a lower bound",
    ),
    TraceView.BLOCK_IO: TraceLayout(
        "Disks of this machine",
        (("device", "operation"), ("device", "operation", "comm"), ("device",)),
        {"rate": "reqs/s", "size": "bytes/s", "failed": "errors"} | _TIMES,
        "all processes on this host",
    ),
    TraceView.MEMORY: TraceLayout(
        "Memory",
        (("access",), ("symbol", "object", "access")),
        {"weight": "weight", "samples": "samples"},
        "loads and stores that the processor sampled",
    ),
}


class TraceResult(Struct, frozen=True):
    """The table of one trace view, as reports show it."""

    view: TraceView
    coverage: TraceCoverage
    keys: Sequence[str]
    """The text columns, by which the lines are grouped."""
    lines: Sequence[TraceLine]
    """The lines with the most time come first, and idle ones last."""


def trace_result(state: RunState, reading: TraceReading) -> TraceResult:
    """Merge the rows of a reading by the view's most detailed grouping."""
    labels = {pid: label for label, pid in state.all_targets}

    def process_name(pid: int, comm: str) -> str:
        return labels.get(pid) or default_label(comm, pid) if pid else "(others)"

    keys = max(LAYOUTS[reading.view].groupings, key=len)
    lines = merged(reading.rows, keys, process_name, holders_of_rows(state, reading))
    lines.sort(key=lambda line: (-line.total, -line.count, *(line.texts[key] for key in keys)))
    lines.sort(key=lambda line: line.is_idle)
    return TraceResult(reading.view, reading.coverage, keys, lines)
