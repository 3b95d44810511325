"""Services: the processes that a user thinks of as one program.

These types are parts of `MachineActivity`. When kvtop watches a whole machine, the machine
collector emits that about once a second.
"""

from __future__ import annotations

from msgspec import Struct

MACHINE_COLLECTOR = "machine"
"""The name of the collector that measures the machine's services."""


class Service(Struct, frozen=True):
    """A main process with its workers and helpers. No process belongs to two services.

    kvtop and its helpers belong to none. Strings are sanitized and redacted.
    """

    name: str
    """The program, and the script or module that it runs: "postgres", "python3 export.py"."""
    pid: int
    """The PID of the main process, which identifies the service."""
    pids: tuple[int, ...]
    """All processes of the service, the main one first."""
    command: str = ""
    user: str = ""
    ports: tuple[int, ...] = ()
    """The TCP ports on which the service listens, as far as kvtop's user may see them."""
    unit: str = ""
    container: str = ""
    """The name of the service's container, or else the short ID; empty outside of a container."""
    started: float = 0.0
    """When the main process started, in seconds since boot, for detecting PID reuse."""
    screen_command: str = ""
    """The command line with all arguments but recognized secrets. No file or report has it."""

    @property
    def shown_command(self) -> str:
        """The most complete command line that is known. Only for the screen."""
        return self.screen_command or self.command


class ServiceActivity(Struct, frozen=True):
    """What a service used in one interval. Rates are per second, and sizes are in bytes."""

    service: Service
    memory: int = 0
    """Estimated resident bytes: ``private_memory``, plus the largest amount of shared and
    file-backed memory in any one process."""
    private_memory: int = 0
    """The part of ``memory`` that is anonymous. A page that forks share counts once."""
    has_io: bool = True
    """Whether kvtop's user may see the service's disk I/O and sockets."""
    cpu_cores: float = 0.0
    exited_cores: float = 0.0
    """The part of ``cpu_cores`` that was used by processes which have exited."""
    busiest_thread_share: float = 0.0
    """The fraction of the interval in which the service's busiest thread was running or runnable.
    Only processes that use at least 0.1 cores are examined, up to 500 threads on the whole machine.
    It is 0 if the service has no such process."""
    disk_read_rate: float = 0.0
    disk_write_rate: float = 0.0
    """The bytes written per second, counted when pages become dirty. This is an estimate, because
    the kernel charges a whole folio even for a small write.
    """
    tcp_rate: float = 0.0
    """Bytes per second to and from other hosts. Short connections are missed, and it is 0 while the
    machine's traffic is under 100 kB/s."""
    start_rate: float = 0.0
    """New processes per second. They are seen only if perf samples the whole machine."""
    throttled_share: float = 0.0
    """The share of CFS periods in which the service's cgroup ran out of CPU quota. It is set only
    for the busiest service in the cgroup.
    """
    quota_cores: float = 0.0
    """The CPU quota of the service's cgroup, or 0 if there is none. It is set only for the busiest
    service in the cgroup.
    """
    brief_pids: tuple[int, ...] = ()
    """The PIDs of the service's short-lived processes, which perf sampled but which have exited."""

    @property
    def disk_rate(self) -> float:
        """The bytes per second of disk reads and writes together."""
        return self.disk_read_rate + self.disk_write_rate

    @property
    def is_idle(self) -> bool:
        """Whether the service used nothing but memory."""
        return not (
            self.cpu_cores or self.disk_rate or self.tcp_rate or self.start_rate or self.brief_pids
        )
