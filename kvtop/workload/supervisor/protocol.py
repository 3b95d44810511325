"""Commands to the supervisor and its events: one JSON object a line, typed. Light to import.

Commands go to its standard input, events come from its standard output. ``time`` is
CLOCK_MONOTONIC seconds, latencies are seconds.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import dataclass, fields
from typing import Any, get_args


class ProtocolError(ValueError):
    """A line that is no command or no event; the text says why."""


@dataclass(frozen=True, slots=True)
class Start:
    """Start the cluster, and the stress clients unless ``no_stress``.

    ``mix`` is shares of reads and writes; ``rate`` operations a second of all clients, 0 flat
    out. ``python_frames`` is "jit" (run the children under -X perf_jit) or "off". ``dir`` is
    removed at the end if ``is_temporary``; None is a new directory that is removed. ``cluster``
    is "raft", our own store, "etcd", or the file of somebody's own store.
    """

    nodes: int = 3
    clients: int = 8
    mix: tuple[int, int] = (50, 50)
    value_size: int = 256
    keys: int = 10_000
    rate: float = 0.0
    dir: str | None = None
    is_temporary: bool = False
    python_frames: str = "off"
    no_stress: bool = False
    cluster: str = "raft"
    trace: bool = False
    """Whether children tell what slows requests down."""


@dataclass(frozen=True, slots=True)
class Kill:
    name: str


@dataclass(frozen=True, slots=True)
class Pause:
    name: str


@dataclass(frozen=True, slots=True)
class Resume:
    name: str


@dataclass(frozen=True, slots=True)
class Restart:
    """Start a node that is dead; kill it first if it is not."""

    name: str


@dataclass(frozen=True, slots=True)
class Partition:
    """Drop all Raft messages to and from a node. Clients and the status port still reach it."""

    name: str


@dataclass(frozen=True, slots=True)
class Heal:
    """End the partition of a node."""

    name: str


SLOW_DISK_DELAY = 0.05
"""Seconds. Far above a healthy disk's latency, and far below the election timeout of 250 ms."""


@dataclass(frozen=True, slots=True)
class SlowDisk:
    """Add `SLOW_DISK_DELAY` to each fdatasync of a node's write-ahead log."""

    name: str


@dataclass(frozen=True, slots=True)
class RestoreDisk:
    """Remove the delay that `SlowDisk` added."""

    name: str


@dataclass(frozen=True, slots=True)
class SetLoad:
    """Set the target of all stress clients together, in operations per second; 0 is unlimited."""

    rate: float


@dataclass(frozen=True, slots=True)
class Stop:
    """End everything and exit."""


SignalFault = Kill | Pause | Resume | Restart
"""Faults that work on any process, with SIGKILL, SIGSTOP and SIGCONT."""
InternalFault = Partition | Heal | SlowDisk | RestoreDisk
"""Faults that a node of kvtop's own store applies to itself. They end with its process."""
Fault = SignalFault | InternalFault
Command = Start | Fault | SetLoad | Stop


@dataclass(frozen=True, slots=True)
class Started:
    """A child runs; ``kind`` is "node" or "client". Ports are None for clients."""

    time: float
    name: str
    kind: str
    pid: int
    port: int | None = None
    status_port: int | None = None


@dataclass(frozen=True, slots=True)
class Exited:
    """A child ended by ``signal``, or with ``returncode``; both are None if nobody knows it."""

    time: float
    name: str
    kind: str
    pid: int
    returncode: int | None = None
    signal: int | None = None
    reason: str = ""
    """What it wrote last, if it failed."""


@dataclass(frozen=True, slots=True)
class Paused:
    time: float
    name: str


@dataclass(frozen=True, slots=True)
class Resumed:
    time: float
    name: str


@dataclass(frozen=True, slots=True)
class PartitionChanged:
    time: float
    name: str
    partitioned: bool


@dataclass(frozen=True, slots=True)
class DiskDelayChanged:
    time: float
    name: str
    delay: float


@dataclass(frozen=True, slots=True)
class LoadChanged:
    time: float
    rate: float


@dataclass(frozen=True, slots=True)
class Serving:
    """``leader`` has committed an entry of its term: the cluster takes reads and writes."""

    time: float
    leader: str
    term: int


@dataclass(frozen=True, slots=True)
class Status:
    """A node's state as read from its log; what the log does not tell is None."""

    time: float
    name: str
    role: str
    leader: str | None = None
    term: int | None = None
    commit: int | None = None
    applied: int | None = None


@dataclass(frozen=True, slots=True)
class Stress:
    """All stress clients together over one interval; latencies of acknowledged operations."""

    time: float
    interval: float
    operations: int
    errors: int
    reads: int
    writes: int
    clients: int
    total_operations: int
    total_errors: int
    p50: float | None = None
    p99: float | None = None
    p999: float | None = None
    target_rate: float | None = None


@dataclass(frozen=True, slots=True)
class Trace:
    """What one child tells of slow requests; rows are those of ``workload/tracing.py``, and
    ``timed`` those of ``workload/etcd/traces.py``."""

    time: float
    name: str
    requests: tuple[list[Any], ...] = ()
    turns: tuple[list[Any], ...] = ()
    holds: tuple[list[Any], ...] = ()
    timed: tuple[Sequence[Any], ...] = ()


@dataclass(frozen=True, slots=True)
class Log:
    """A line that a child wrote; ``level`` is debug, info, warning or error."""

    time: float
    source: str
    level: str
    text: str


@dataclass(frozen=True, slots=True)
class Error:
    """A command that could not be carried out, or a child that could not start."""

    time: float
    message: str


@dataclass(frozen=True, slots=True)
class Stopped:
    """All children are dead and all files are removed; nothing follows."""

    time: float


Event = (
    Started
    | Exited
    | Paused
    | Resumed
    | PartitionChanged
    | DiskDelayChanged
    | LoadChanged
    | Serving
    | Status
    | Stress
    | Trace
    | Log
    | Error
    | Stopped
)


_COMMANDS: dict[str, type[Command]] = {kind.__name__.lower(): kind for kind in get_args(Command)}
_EVENTS: dict[str, type[Event]] = {kind.__name__.lower(): kind for kind in get_args(Event)}


def command_from_json(line: str | bytes) -> Command:
    command: Command = _from_json(line, "cmd", _COMMANDS)
    return command


def event_from_json(line: str | bytes) -> Event:
    event: Event = _from_json(line, "event", _EVENTS)
    return event


def to_json(message: Command | Event) -> str:
    tag = "cmd" if isinstance(message, Command) else "event"
    # Without the copies of every row that ``asdict`` makes.
    values = {field.name: getattr(message, field.name) for field in fields(message)}
    return json.dumps({tag: type(message).__name__.lower(), **values}, separators=(",", ":"))


def _from_json(line: str | bytes, tag: str, kinds: dict[str, Any]) -> Any:
    try:
        data = json.loads(line)
        kind = kinds[data.pop(tag)]
        lists = {name: tuple(value) for name, value in data.items() if isinstance(value, list)}
        return kind(**data | lists)
    except (ValueError, KeyError, TypeError, AttributeError) as error:
        raise ProtocolError(f"not a valid {tag} line: {error}") from None
