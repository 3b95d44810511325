"""The processes that kvtop profiles."""

from __future__ import annotations

from enum import StrEnum

from msgspec import Struct


class Role(StrEnum):
    """The current role of a profiled process. Processes outside a cluster are ``OTHER``."""

    LEADER = "leader"
    FOLLOWER = "follower"
    CANDIDATE = "candidate"
    CLIENT = "client"
    OTHER = "other"
    UNKNOWN = "unknown"


class Target(Struct, frozen=True):
    """A profiled process."""

    label: str
    """A node's name ("node0"), a stress client's name ("client0") or "comm(pid)"."""
    pid: int
    role: Role
    command: str = ""
    python_frames: bool = False
    """Whether it names its Python functions to perf, under ``-X perf``."""
    parent: int | None = None
    """The target that this one descends from, and whose counters therefore include it."""
    executable: str = ""
    """The program's file name, if it was started through a link with a different name."""
    started_as: str = ""
    """The name of that link."""
    is_prior_child: bool = False
    """Whether it descends from a selected process, and was running before kvtop attached."""


class TargetsChanged(Struct, frozen=True):
    """The complete set of live targets, sent after a start, exit, restart or election."""

    time: float
    targets: tuple[Target, ...]

    @property
    def object_aliases(self) -> dict[str, str]:
        """The name to display for each executable that was started through a link."""
        linked = (target for target in self.targets if target.started_as)
        return {target.executable: target.started_as for target in linked}


class CommandExit(Struct, frozen=True):
    """The end of the command that kvtop started. There is none if kvtop stopped the command.

    The CPU times are those that time(1) reports: of the command, and of all descendants that were
    waited for (wait4(2)).
    """

    time: float
    started_at: float
    """When execve(2) was called, which is after kvtop's own start-up."""
    exit_status: int
    """As a shell reports it: the exit code, or 128 plus the number of the fatal signal."""
    user_seconds: float
    system_seconds: float
    cpus: int
    """How many CPUs it was allowed to run on."""
    signal: str = ""
    """The name of the signal that killed the command, or "" if it exited by itself."""
    peak_rss: int | None = None
    """In bytes, of the largest process. None if it is below kvtop's own, which then hides it."""
    disk_read_bytes: int | None = None
    disk_written_bytes: int | None = None
    kvtop_seconds: float = 0.0
    """The CPU time of kvtop and its helpers during the run; 0 if that was not measured."""
    busy_seconds: float = 0.0
    """The same for everything on the command's CPUs, the command and kvtop included."""

    @property
    def wall_seconds(self) -> float:
        """The time from execve(2) to the exit."""
        return self.time - self.started_at

    @property
    def cores_used(self) -> float:
        """The CPU time per second of run time."""
        cpu_seconds = self.user_seconds + self.system_seconds
        return cpu_seconds / self.wall_seconds if self.wall_seconds > 0 else 0.0
