"""Events about the run itself: timeline markers, log lines and the health of data sources.

Times are monotonic seconds.
"""

from __future__ import annotations

from enum import StrEnum

from msgspec import Struct

ALL_EXITED = "Every profiled process has exited."

TARGETS = "targets"
"""The name of the collector that tracks the profiled processes. Its status is degraded if some
processes could not be included.
"""


class MarkerKind(StrEnum):
    """What a timeline marker stands for."""

    ELECTION = "election"
    KILL = "kill"
    PAUSE = "pause"
    RESUME = "resume"
    RESTART = "restart"
    EXIT = "exit"
    GAP = "gap"
    """A gap in sampling starts at this time."""
    NOTE = "note"
    PARTITION = "partition"
    HEAL = "heal"
    """A network partition has ended."""
    SLOW_DISK = "slow disk"
    DISK_RESTORED = "disk restored"
    LOAD = "load"
    """The rate of kvtop's load generators was changed."""
    HOTSPOT = "hotspot"
    """kvtop injected a CPU hotspot into a node of its own store."""
    HOTSPOT_REMOVED = "hotspot removed"
    TUNING = "tuning"
    """A setting of kvtop's own store was changed."""
    OOM_KILL = "oom kill"
    """The host's OOM kill counter rose when a target exited. The victim is unknown."""


class OomKill(Struct, frozen=True):
    """The kernel has killed a process for lack of memory."""

    pid: int
    is_of_cgroup: bool
    limit: int = 0
    """The cgroup's memory limit in bytes; 0 if unknown."""


class Marker(Struct, frozen=True):
    """Something that happened at one moment, shown on charts and in the timeline.

    The component that notices or causes the event emits the marker once.
    """

    time: float
    kind: MarkerKind
    text: str
    label: str = ""
    """The name of the process that the marker concerns, or "" for the whole run."""
    signal: str = ""
    """The name of the fatal signal, for a crash, an OOM victim or a child that ended unexpectedly.
    An `OOM_KILL` marker, whose victim is unknown, sets neither this nor ``oom_kill``."""
    oom_kill: OomKill | None = None
    """The details from the kernel log, if the marker is for a process that the OOM killer ended."""
    last_output: tuple[str, ...] = ()
    """The last output lines of an exited node that kvtop started, with recent errors last.
    They are only for the screen."""
    is_output_shared: bool = False
    """Whether all nodes write to the same pipes, so that ``last_output`` may come from any node."""


class LogLine(Struct, frozen=True):
    """A line of output from a target or from kvtop."""

    time: float
    source: str
    """The name of the target, or of the part of kvtop, that the line is from."""
    level: str
    """One of "debug", "info", "warning" and "error"."""
    text: str
    is_output: bool = False
    """Whether the text contains what a program has printed. Such a line is only for the screen."""


class Health(StrEnum):
    """Whether a collector delivers data."""

    STARTING = "starting"
    OK = "ok"
    DEGRADED = "degraded"
    """The collector delivers data, but some is missing or of lower quality."""
    STALE = "stale"
    """The collector has delivered nothing although it should have."""
    UNAVAILABLE = "unavailable"
    """The collector cannot work. The run goes on without it."""

    @property
    def is_problem(self) -> bool:
        """Whether the collector is degraded, stale or unavailable."""
        return self not in (Health.STARTING, Health.OK)


class CollectorStatus(Struct, frozen=True):
    """The health of a collector.

    A collector emits this when it starts and when its health changes. If a collector has failed or
    gone silent, the session emits the status instead. Each status replaces the collector's previous
    one.
    """

    time: float
    collector: str
    health: Health
    reason: str = ""
    """What is wrong with the collector, or a note if it is healthy. If `fix` is empty, this may
    include advice."""
    fix: str = ""
    """What the user can do about the problem, as an imperative in lower case."""
    truncated_in: str = ""

    @property
    def text(self) -> str:
        """The reason and the fix as one sentence."""
        return f"{self.reason.removesuffix('.')}; {self.fix}." if self.fix else self.reason
