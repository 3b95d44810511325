"""Events about the run itself: timeline markers, log lines and the health of data sources."""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum

from kvtop.events.field_types import HostName, Timestamp

TARGETS = "targets"
"""The name of the collector that follows the targets. It is degraded if some are left out."""


class MarkerKind(StrEnum):
    """What a timeline marker stands for."""

    ELECTION = "election"
    KILL = "kill"
    PAUSE = "pause"
    RESUME = "resume"
    RESTART = "restart"
    EXIT = "exit"
    GAP = "gap"
    """Samples are missing from this time on."""
    NOTE = "note"
    PARTITION = "partition"
    HEAL = "heal"
    SLOW_DISK = "slow disk"
    DISK_RESTORED = "disk restored"
    LOAD = "load"
    HOTSPOT = "hotspot"
    HOTSPOT_REMOVED = "hotspot removed"


@dataclass(frozen=True, slots=True)
class Marker:
    """Something that happened at one moment, shown on charts and in the timeline."""

    time: Timestamp
    kind: MarkerKind
    text: str
    label: str = ""
    """The target or host concerned, or "" for the whole run."""
    signal: str = ""
    """The name of the fatal signal, if this is the unexpected exit of a child process."""


@dataclass(frozen=True, slots=True)
class LogLine:
    """A line of output from a target or from kvtop."""

    time: Timestamp
    source: str
    level: str
    """One of "debug", "info", "warning" and "error"."""
    text: str


class Health(StrEnum):
    """Whether a collector delivers data."""

    STARTING = "starting"
    OK = "ok"
    DEGRADED = "degraded"
    UNAVAILABLE = "unavailable"


@dataclass(frozen=True, slots=True)
class CollectorStatus:
    """The health of a collector."""

    time: Timestamp
    collector: str
    health: Health
    reason: str = ""
    """What is wrong and how to fix it, unless the collector is healthy."""


@dataclass(frozen=True, slots=True)
class HostStatus:
    """The state of the connection to one of several remote hosts."""

    time: Timestamp
    host: HostName
    connected: bool
    clock_error: float
    """The upper bound, in seconds, of the error in the timestamps of the host's events."""
    reason: str = ""
    """Why the host is not connected."""
