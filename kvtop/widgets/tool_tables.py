"""The tables of perf's other tools, for the screen and for reports: lines and columns. No widget.

Rows that agree in the texts of the chosen columns are added up to one line.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import NamedTuple

from kvtop.events import pid_on_host
from kvtop.events.trace import (
    BlockRow,
    Latency,
    LockRow,
    MemoryRow,
    QueueRow,
    Row,
    SyscallRow,
    TraceCoverage,
    TraceView,
)
from kvtop.profile.labels import object_name

Who = Callable[[int, str], str]
"""What a process is called, by its PID and name."""


@dataclass(slots=True)
class ToolLine:
    """``texts`` are those of its first row; ``total`` of memory accesses is percent."""

    texts: dict[str, str]
    count: int = 0
    timed: int = 0
    total: float = 0.0
    longest: float | None = None
    ran: float = 0.0
    size: int = 0
    errors: Counter[str] = field(default_factory=Counter)
    files: Counter[str] = field(default_factory=Counter)
    """Nanoseconds by file."""

    @property
    def average(self) -> float | None:
        return self.total / self.timed if self.timed else None

    def add(self, row: Row) -> None:
        match row:
            case SyscallRow():
                self._add(row.calls)
                self.errors.update(dict(row.errors))
                if row.file:
                    self.files[row.file] += round(row.calls.total * 1e9)
            case LockRow():
                self._add(row.waits)
            case QueueRow():
                self._add(Latency(row.timeslices, row.timeslices, row.wait_seconds, row.longest))
                self.ran += row.cpu_seconds
            case BlockRow():
                self._add(row.requests)
                self.size += row.size
                self.errors["failed"] += row.failed
            case MemoryRow():
                self._add(Latency(row.samples, row.samples, row.share, None))

    def _add(self, one: Latency) -> None:
        self.count += one.count
        self.timed += one.timed
        self.total += one.total
        if one.longest is not None:
            self.longest = max(self.longest or 0.0, one.longest)


def merged(rows: Iterable[Row], keys: Iterable[str], who: Who) -> list[ToolLine]:
    keys = tuple(keys)
    lines: dict[tuple[str, ...], ToolLine] = {}
    for row in rows:
        texts = _texts(row, who)
        identity = tuple(texts[key] for key in keys)
        if identity not in lines:
            lines[identity] = ToolLine(texts)
        lines[identity].add(row)
    return list(lines.values())


def _texts(row: Row, who: Who) -> dict[str, str]:
    match row:
        case SyscallRow():
            thread = f"{row.comm} {pid_on_host(row.tid)}" if row.tid else row.comm
            whose = {"who": who(row.pid, row.comm), "thread": thread}
            return {**whose, "call": row.call, "file": row.file}
        case LockRow():
            where = {"caller": row.caller, "object": object_name(row.object)}
            return {"who": who(row.pid, row.comm), "kind": row.kind, **where}
        case QueueRow():
            return {"who": who(row.pid, row.comm), "thread": f"{row.comm} {pid_on_host(row.tid)}"}
        case BlockRow():
            return {"device": row.device, "operation": row.operation, "comm": row.comm}
        case MemoryRow():
            where = {"symbol": row.symbol, "object": object_name(row.object)}
            return {"access": row.access, **where}


class TextColumn(NamedTuple):
    title: str
    width: int
    grow: int = 0


TEXTS = {
    "access": TextColumn("served by", 22),
    "call": TextColumn("call", 15),
    "caller": TextColumn("caller", 24, grow=2),
    "comm": TextColumn("issued by", 15, grow=1),
    "device": TextColumn("device", 9),
    "file": TextColumn("file", 16, grow=1),
    "kind": TextColumn("lock", 11),
    "object": TextColumn("object", 14, grow=1),
    "operation": TextColumn("operation", 19, grow=1),
    "symbol": TextColumn("function", 22, grow=2),
    "thread": TextColumn("thread", 20, grow=1),
    "who": TextColumn("process", 12),
}
Figure = tuple[str, Callable[[ToolLine, TraceCoverage], float | None]]
FIGURES: dict[str, Figure] = {
    "rate": ("count", lambda line, recording: recording.per_second(line.count)),
    "size": ("bytes", lambda line, recording: recording.per_second(line.size)),
    "ran": ("share", lambda line, recording: recording.per_second(line.ran)),
    "queued": ("share", lambda line, recording: recording.per_second(line.total)),
    "total": ("seconds", lambda line, recording: line.total if line.timed else None),
    "average": ("seconds", lambda line, recording: line.average),
    "longest": ("seconds", lambda line, recording: line.longest),
    "weight": ("share", lambda line, recording: line.total / 100),  # of percent
    "samples": ("count", lambda line, recording: line.count),
    "failed": ("count", lambda line, recording: line.errors.total()),
}
"""Key of a figure -> its unit, and the function that computes it."""
_TIMES = {"total": "total", "average": "mean", "longest": "longest"}


@dataclass(frozen=True, slots=True)
class ToolTable:
    """``groupings`` are ways to merge rows, ``figures`` have their titles."""

    name: str
    groupings: tuple[tuple[str, ...], ...]
    figures: dict[str, str]
    note: str = ""


TABLES = {
    TraceView.SYSCALLS: ToolTable(
        "System calls",
        (("call",), ("who", "call", "file"), ("who", "thread"), ("who", "thread", "call")),
        {"rate": "calls/s", "failed": "errors"} | _TIMES,
    ),
    TraceView.LOCKS: ToolTable(
        "Locks",
        (("kind", "caller", "object"), ("who", "kind", "caller", "object"), ("kind",)),
        {"rate": "waits/s"} | _TIMES,
        "futex: a lock of the program; others are locks in the kernel",
    ),
    TraceView.RUN_QUEUE: ToolTable(
        "Run queue",
        (("who", "thread"), ("who",)),
        {"rate": "runs/s", "ran": "ran", "queued": "waited"} | _TIMES,
        "waited: could run, but had no CPU",
    ),
    TraceView.BLOCK_IO: ToolTable(
        "Disks of this machine",
        (("device", "operation"), ("device", "operation", "comm"), ("device",)),
        {"rate": "reqs/s", "size": "bytes/s", "failed": "errors"} | _TIMES,
        "of every process of the machine",
    ),
    TraceView.MEMORY: ToolTable(
        "Memory",
        (("access",), ("symbol", "object", "access")),
        {"weight": "weight", "samples": "samples"},
        "loads and stores that the processor sampled",
    ),
}
