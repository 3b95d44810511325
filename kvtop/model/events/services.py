"""Services: the processes that a user thinks of as one program."""

from __future__ import annotations

from msgspec import Struct

MACHINE_COLLECTOR = "machine"
"""The collector that measures services. Its status says what this user may not see."""


class Service(Struct, frozen=True):
    """A main process with its workers and helpers. Every process belongs to exactly one service.

    Strings are sanitized and redacted.
    """

    name: str
    """The program, and the script or module that it runs: "postgres", "python3 export.py"."""
    pid: int
    """The main process. It identifies the service."""
    pids: tuple[int, ...]
    """All of its processes, the main one first."""
    command: str = ""
    """The command line of the main process."""
    user: str = ""
    ports: tuple[int, ...] = ()
    """The TCP ports on which it listens, as far as this user may see them."""
    unit: str = ""
    """Its systemd unit."""
    container: str = ""
    """The name of its container, or else the short ID."""
    started: float = 0.0
    """Of the main process, in seconds since boot. It tells apart the users of one PID."""


class ServiceActivity(Struct, frozen=True):
    """What a service used in one interval. Rates are per second, and sizes are in bytes."""

    service: Service
    memory: int = 0
    """Resident now. What its processes share with each other counts only once."""
    private_memory: int = 0
    """The part that is neither shared nor backed by files."""
    has_io: bool = True
    """Whether this user may see its disk I/O and its sockets."""
    cpu_cores: float = 0.0
    exited_cores: float = 0.0
    """The part of ``cpu_cores`` that was used by processes which have exited."""
    busiest_thread_share: float = 0.0
    """For how much of the time one thread ran or waited for a CPU. It is 0 below 0.1 cores."""
    disk_read_rate: float = 0.0
    disk_write_rate: float = 0.0
    """Writes count when they reach the page cache. Small ones are estimated."""
    tcp_rate: float = 0.0
    """Bytes to and from other hosts. Short connections are missed."""
    start_rate: float = 0.0
    """New processes. They are seen only if perf samples the whole machine."""
    throttled_share: float = 0.0
    """The periods in which its cgroup ran out of quota, if it is the busiest service there."""
    quota_cores: float = 0.0
    brief_pids: tuple[int, ...] = ()
    """Its processes that perf has sampled, but that have exited."""

    @property
    def disk_rate(self) -> float:
        """Reads and writes together."""
        return self.disk_read_rate + self.disk_write_rate

    @property
    def is_idle(self) -> bool:
        """Whether it used nothing but memory."""
        return not (
            self.cpu_cores or self.disk_rate or self.tcp_rate or self.start_rate or self.brief_pids
        )
