"""The processes that kvtop profiles, and the end of a command it ran.

Points in time are monotonic seconds.
"""

from __future__ import annotations

from enum import StrEnum

from msgspec import Struct


class Role(StrEnum):
    """The current role of a profiled process. Processes outside a cluster are ``OTHER``."""

    LEADER = "leader"
    FOLLOWER = "follower"
    CANDIDATE = "candidate"
    MEMBER = "member"
    """A cluster node whose Raft role cannot be read, because kvtop does not know its kind of
    store."""
    CLIENT = "client"
    """A stress client: one of kvtop's own load generators for a cluster."""
    OTHER = "other"
    UNKNOWN = "unknown"


class Target(Struct, frozen=True):
    """A profiled process."""

    label: str
    """The process's display name: the name of a node or load generator, such as "node0", or else
    "comm(pid)".
    """
    pid: int
    role: Role
    command: str = ""
    python_frames: bool = False
    """Whether perf can see the process's Python functions, because it runs with ``-X perf``."""
    parent: int | None = None
    """The PID of the profiled ancestor whose perf counters include this process, if there is
    one.
    """
    executable: str = ""
    """The program's real file name, if it was started through a symlink. Empty if the link's name
    is a prefix of the real name, like python3 for python3.13.
    """
    started_as: str = ""
    """The name of the symlink that started the program. Empty if ``executable`` is empty."""
    is_prior_child: bool = False
    """Whether the process is a descendant of an attached process, and was already running when
    kvtop attached."""


class TargetsChanged(Struct, frozen=True):
    """The complete set of live targets, sent after a start, exit, restart or election.

    It comes from whoever chooses the targets: the session at its start, and then the watcher of the
    process tree, a cluster's supervisor, or the machine collector.
    """

    time: float
    targets: tuple[Target, ...]

    @property
    def object_aliases(self) -> dict[str, str]:
        """A map from an executable's real name to the symlink name to display instead."""
        linked = (target for target in self.targets if target.started_as)
        return {target.executable: target.started_as for target in linked}


class CommandExit(Struct, frozen=True):
    """The exit of the command that kvtop started.

    `kvtop.collectors.command` emits this once, unless kvtop stopped the command. The CPU times
    include its descendants, also those that have detached themselves.
    """

    time: float
    started_at: float
    """When execve(2) was called, which is after kvtop's own start-up."""
    exit_status: int
    """The exit code, or 128 plus the number of the fatal signal, as in a shell."""
    user_seconds: float
    system_seconds: float
    cpus: int
    """How many CPUs the command was allowed to run on."""
    signal: str = ""
    peak_rss: int | None = None
    """The peak RSS of the largest process, in bytes. The command inherits its launcher's ru_maxrss
    across execve(2), so this is None if that peak hides the command's.
    """
    disk_read_bytes: int | None = None
    disk_written_bytes: int | None = None
    kvtop_seconds: float = 0.0
    """The CPU time of kvtop and its helpers during the run; 0 if that was not measured."""
    busy_seconds: float = 0.0
    """The CPU time of everything on the command's CPUs during the run, the command and kvtop
    included; 0 if that was not measured."""

    @property
    def wall_seconds(self) -> float:
        """The time from execve(2) to the exit."""
        return self.time - self.started_at

    @property
    def cores_used(self) -> float:
        """The mean number of CPUs that the command used."""
        cpu_seconds = self.user_seconds + self.system_seconds
        return cpu_seconds / self.wall_seconds if self.wall_seconds > 0 else 0.0
