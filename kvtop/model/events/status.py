"""Events about the run itself: timeline markers, log lines and the health of data sources.

Times are monotonic seconds.
"""

from __future__ import annotations

from enum import StrEnum

from msgspec import Struct

ALL_EXITED = "Every profiled process has exited."
"""The reason that a collector gives when it has no target left."""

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
    """A network partition has ended."""
    SLOW_DISK = "slow disk"
    DISK_RESTORED = "disk restored"
    LOAD = "load"
    """The rate of kvtop's load generators was changed."""
    HOTSPOT = "hotspot"
    """kvtop has made a node of its own store waste CPU time in one function."""
    HOTSPOT_REMOVED = "hotspot removed"
    TUNING = "tuning"
    """A setting of kvtop's own store was changed."""
    OOM_KILL = "oom kill"
    """The host's count of OOM kills has risen as a target exited. Who was killed is not known."""


class OomKill(Struct, frozen=True):
    """The kernel has killed a process for lack of memory."""

    pid: int
    is_of_cgroup: bool
    """Whether a cgroup was at its limit. Otherwise the host had no memory left."""
    limit: int = 0
    """The cgroup's memory limit in bytes; 0 if unknown."""


class Marker(Struct, frozen=True):
    """Something that happened at one moment, shown on charts and in the timeline.

    Whoever notices or causes it emits the marker, once: the watcher of the targets for an exit, the
    perf collector for a gap, and a cluster's supervisor for an injected fault, for example.
    """

    time: float
    kind: MarkerKind
    text: str
    label: str = ""
    """The target concerned, or "" for the whole run."""
    signal: str = ""
    """The name of the fatal signal, for a crash, an OOM victim or a child that ended
    unexpectedly. An `OOM_KILL` marker has neither this nor ``oom_kill``."""
    oom_kill: OomKill | None = None
    """What the kernel has logged, if the marker is for a process that the OOM killer ended."""
    last_output: tuple[str, ...] = ()
    """For the end of a node that kvtop has started: its last lines, with recent errors last."""
    is_output_shared: bool = False
    """Whether all nodes write to the same pipes, so that any of them may have printed a line."""


class LogLine(Struct, frozen=True):
    """A line of output from a target or from kvtop.

    Any collector, and the session itself, emits one whenever there is a line to log.
    """

    time: float
    source: str
    """The name of the target, or of the part of kvtop, that the line is from."""
    level: str
    """One of "debug", "info", "warning" and "error"."""
    text: str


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
        """Whether data is missing."""
        return self not in (Health.STARTING, Health.OK)


class CollectorStatus(Struct, frozen=True):
    """The health of a collector.

    A collector emits this when it starts and when its health changes. The session does so for one
    that has failed or gone silent. Each status replaces the collector's previous one.
    """

    time: float
    collector: str
    health: Health
    reason: str = ""
    """What is wrong, or a note from a healthy collector. Without a `fix`, it may also give
    advice."""
    fix: str = ""
    """What the user can do about the problem, as an imperative in lower case."""
    truncated_in: str = ""
    """If the problem is that most stacks are truncated, the binary or library to blame."""

    @property
    def text(self) -> str:
        """The reason and the fix as one sentence."""
        return f"{self.reason.removesuffix('.')}; {self.fix}." if self.fix else self.reason
