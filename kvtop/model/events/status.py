"""Events about the run itself: timeline markers, log lines and the health of data sources."""

from __future__ import annotations

from enum import StrEnum

from msgspec import Struct

ALL_EXITED = "Every profiled process has exited."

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
    TUNING = "tuning"
    OOM_KILL = "oom kill"
    """The host's count of such kills has risen as a target exited. Whom it hit is not known."""


class OomKill(Struct, frozen=True):
    """The kernel has killed a process for lack of memory."""

    pid: int
    is_of_cgroup: bool
    """Whether a cgroup was at its limit. Otherwise the host had no memory left."""
    limit: int = 0
    """That limit in bytes; 0 if unknown."""


class Marker(Struct, frozen=True):
    """Something that happened at one moment, shown on charts and in the timeline."""

    time: float
    kind: MarkerKind
    text: str
    label: str = ""
    """The target concerned, or "" for the whole run."""
    signal: str = ""
    """The name of the fatal signal, if this is an OOM kill or the unexpected exit of a child."""
    oom_kill: OomKill | None = None


class LogLine(Struct, frozen=True):
    """A line of output from a target or from kvtop."""

    time: float
    source: str
    level: str
    """One of "debug", "info", "warning" and "error"."""
    text: str


class Health(StrEnum):
    """Whether a collector delivers data."""

    STARTING = "starting"
    OK = "ok"
    DEGRADED = "degraded"
    STALE = "stale"
    """It has delivered nothing although it should have."""
    UNAVAILABLE = "unavailable"

    @property
    def is_problem(self) -> bool:
        """Whether data is missing."""
        return self not in (Health.STARTING, Health.OK)


class CollectorStatus(Struct, frozen=True):
    """The health of a collector."""

    time: float
    collector: str
    health: Health
    reason: str = ""
    """What is wrong, unless the collector is healthy. Without a `fix`, it may also give advice."""
    fix: str = ""
    """What to do about it: an imperative in lower case."""
    truncated_in: str = ""
    """If the problem is that most stacks are truncated, the `StackIssue.object` to blame."""

    @property
    def text(self) -> str:
        """The reason and the fix as one sentence."""
        return f"{self.reason.removesuffix('.')}; {self.fix}." if self.fix else self.reason
