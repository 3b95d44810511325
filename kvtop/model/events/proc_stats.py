"""What processes, their threads and the machine did in one interval, according to /proc.

Unless a field says otherwise, counts and seconds are the increase during the interval. ``time`` is
the end of the interval in monotonic seconds, and ``interval`` is its length. A *poll* is one
reading of a process's sockets, threads or memory. An interval can have several polls.
"""

from __future__ import annotations

from enum import StrEnum

from msgspec import Struct

from kvtop.model.events.services import ServiceActivity

FROZEN = "frozen"
"""The status of a process in a frozen cgroup. /proc has no such state."""
MAX_AGE_OF_THREAD_NAME = 5.0
"""Seconds for which a collector caches a thread's name."""


class ProcessUsage(Struct, frozen=True):
    """The CPU and memory usage of a target, as top(1) would show it.

    The /proc collector emits one per live target, normally once a second.
    """

    time: float
    label: str
    pid: int
    cpu_percent: float | None
    """Percent of one core since the previous reading, or None for the first reading."""
    rss: int
    """The current resident set size in bytes."""
    threads: int
    status: str
    """The state of the process, such as "stopped", or `FROZEN`."""
    shared_bytes: int = 0
    """RSS minus PSS (proc(5)): the part of ``rss`` that is attributed to other processes sharing
    the pages. It is measured only when several targets run the same program, since they may be
    forks.
    """


class ThreadActivity(Struct, frozen=True):
    """The scheduler statistics of one thread.

    The entry with ``tid`` 0 aggregates all threads that are not listed individually: those that
    exited during the interval, and the least busy ones beyond a limit.
    """

    tid: int
    name: str
    """The thread's name, cached for up to `MAX_AGE_OF_THREAD_NAME`. Empty for threads in a large
    idle group, whose names are not reread."""
    cpu_seconds: float
    run_queue_seconds: float
    timeslices: int
    thread_count: float = 1.0
    """The mean number of live threads that this entry aggregates."""


class CpuActivity(Struct, frozen=True):
    """The CPU time of a process, and the CPU quota of its cgroup."""

    user_seconds: float = 0.0
    system_seconds: float = 0.0
    quota_cores: float = 0.0
    """The number of cores that the cgroup may use, or 0 without a quota."""
    throttled_seconds: float = 0.0
    """The total length of the CFS periods in which the cgroup used up its CPU quota. This
    overstates the time throttled, because the cgroup ran for part of each period.
    """
    is_quota_hidden: bool = False
    """Whether kvtop cannot see the process's cgroup, which may therefore have an unknown CPU
    quota."""
    allowed_cpus: int = 0
    """The number of CPUs on which the threads that waited for a CPU may run, if their affinity or
    cpuset excludes some of the machine's CPUs. Otherwise 0."""


class MemoryLimit(StrEnum):
    """The kinds of limit on the memory of a process. The values are stored in recordings."""

    HOST = "host"
    """The host's available memory, without swap."""
    CGROUP = "cgroup"
    ADDRESS_SPACE = "address space"
    """``RLIMIT_AS``, which ``ulimit -v`` sets."""


class MemoryActivity(Struct, frozen=True):
    """The memory of a process, and the memory pressure in its cgroup."""

    rss: int = 0
    """The current resident bytes without shared memory and mapped files, unlike
    `ProcessUsage.rss`."""
    major_faults: int = 0
    """Pages that had to be read from disk again because the cgroup is at its memory limit."""
    reached_limit: int = 0
    """The cgroup's memory limit in bytes if it is nearly reached, otherwise 0. It is read only
    after an interval in which the process had major faults."""
    headroom: int | None = None
    """The bytes left below ``nearest_limit``, the closest memory limit. It is read only if ``rss``
    grew by at least 500 kB in the interval."""
    nearest_limit: MemoryLimit = MemoryLimit.HOST
    malloc_heap: int | None = None
    """The size of malloc's main heap, which brk(2) extends. It is read only if ``rss`` grew by at
    least 500 kB in the interval."""
    lowest_rss: int | None = None
    """The lowest ``rss`` that polls found in the interval. None unless ``rss`` changed by at least
    500 kB in the previous interval."""
    exceeded_high: int = 0
    """The ``memory.high`` in bytes that the cgroup is above, otherwise 0. It is read only after an
    interval in which a poll found a thread in an uninterruptible wait."""


class HeapActivity(Struct, frozen=True):
    """The heap of a JVM, according to its performance counters."""

    old_bytes: int
    """The lowest old-generation usage, in bytes, that any poll found during the interval."""
    max_old_bytes: int
    full_collections: int
    pause_seconds: float
    """The total duration of the young and full garbage collections that ended in the interval."""
    lacks_space: bool = True
    """Whether a poll saw a full GC caused by lack of heap space, rather than by ``System.gc``."""


class IoActivity(Struct, frozen=True):
    """The reads, writes and file descriptors of a process. None means not readable."""

    calls: int | None = None
    """Read and write system calls, on any kind of file descriptor."""
    total_bytes: int | None = None
    """The bytes that the read and write system calls transferred."""
    disk_read_bytes: int = 0
    """Bytes read from disk, as opposed to the page cache."""
    disk_written_bytes: int | None = None
    """The bytes written toward a disk, counted when a page becomes dirty rather than when it is
    synced."""
    open_files: int | None = None
    max_open_files: int | None = None
    """The soft ``RLIMIT_NOFILE``."""


class ChildActivity(Struct, frozen=True):
    """The child processes of a process."""

    started: int = 0
    """The number of new children. Without perf, most short-lived ones are missed."""
    cpu_seconds: float = 0.0
    """The CPU time of known children's main threads, plus the lifetime CPU time of children reaped
    in this interval. A long-lived child can therefore count twice."""
    present_seconds: float = 0.0
    """The estimated time during which the process had at least one child. Children are polled only
    while the process is waiting.
    """


class InboundActivity(Struct, frozen=True):
    """A process's activity as a server, as seen from its sockets."""

    polls: int = 0
    """How many times kvtop polled the sockets. It stays 0 unless the process listens on a TCP port,
    or serves connections on one, as a forked worker does."""
    polls_with_backlog: int = 0
    """How many of the ``polls`` found unaccepted connections or unread requests."""
    slow_clients: int = 0
    """The number of concurrent clients that had waited at least 50 ms for a response."""
    slow_latency: float = 0.0
    """The mean latency of the ``slow_clients``, in seconds. Only waits that had ended by the next
    poll count. It is 0 if there were none.
    """
    packets_received: int = 0
    """The number of data packets received from clients. This shows activity, but is not a request
    count."""
    dropped_connections: int = 0
    """Connections that did not fit into the accept queue."""
    has_unix_listener: bool = False
    """Whether the process listens on a Unix socket, whose clients kvtop's polling cannot see."""


class OutboundActivity(Struct, frozen=True):
    """A process's activity as a client of other servers.

    A server is named ``ADDRESS:PORT``, or ``PROGRAM at ADDRESS:PORT`` for a recognized program on
    loopback.
    """

    peer: str = ""
    """The server that the process waited for most, or else the one that sent it the most data."""
    upstream: str = ""
    """The server that the process was waiting for while its own clients waited for slow responses.

    For a process that serves no TCP port, this is the server that it is waiting for now.
    """
    pending_calls: int = 0
    """The number of connections, from any local process, waiting at once for the ``upstream``
    server.
    """
    packets_sent: int = 0
    """The number of data packets sent to servers. This shows activity, but is not a call count."""
    bytes_received: int = 0
    new_connections: int = 0
    """The number of connections opened to servers. Most short-lived connections, and their packets,
    are missed."""
    unresponsive_server: str = ""
    """A server that accepts no connections, or that did not answer before the process gave up
    waiting.
    """
    cannot_connect: bool = False
    """Whether ``unresponsive_server`` accepts no connections."""
    blocked_polls: int = 0
    """How many polls found a thread blocked on a connection to a server."""


class ProcessActivity(Struct, frozen=True):
    """Everything that one process did in the ``interval`` seconds before ``time``.

    The /proc collector emits one per target, except for kvtop's own load generators. It does so
    once a second, more often at the start, and as rarely as every 15 s if reading is expensive. A
    process whose threads are all idle `QuietThreads` is normally read every 10 s.
    """

    time: float
    interval: float
    label: str
    pid: int
    threads: tuple[ThreadActivity, ...] = ()
    """Up to 1,000 threads, the busiest first, and then one entry for the others, if any."""
    thread_count: int = 1
    threads_started: int | None = None
    """The number of threads started in the interval, or None without perf."""
    cpu: CpuActivity = CpuActivity()
    memory: MemoryActivity = MemoryActivity()
    io: IoActivity = IoActivity()
    child_processes: ChildActivity = ChildActivity()
    inbound: InboundActivity = InboundActivity()
    outbound: OutboundActivity = OutboundActivity()
    nagle_delays: int = 0
    """How many polls found Nagle's algorithm holding back a small segment, in either direction."""
    query: str = ""
    """The SQL statement that a busy or blocked database process runs, or that a client awaits."""
    lock_holder: str = ""
    """The process that blocks one of this process's threads with a file lock or a transaction, such
    as ``rsync (PID 12)``.
    """
    heap: HeapActivity | None = None
    """The Java heap, or None unless the process is a JVM whose counters can be read."""
    is_idle_in_transaction: bool = False

    @property
    def run_queue_length(self) -> float:
        """The mean number of threads that were runnable but waiting for a CPU."""
        return sum(thread.run_queue_seconds for thread in self.threads) / self.interval


class UpstreamActivity(Struct, frozen=True):
    """The counters of a server that is not a target, but that the targets' slow requests wait for.

    A server that the targets call, such as their database, is an *upstream*.
    `kvtop.collectors.proc.upstreams` emits one event per such process, every 1 to 10 s.
    """

    time: float
    process: ProcessActivity


class MachineActivity(Struct, frozen=True):
    """The load on the whole machine in one interval. Rates are per second, and sizes in bytes.

    The /proc collector emits this along with `ProcessActivity`, normally once a second. If the
    machine itself is the target, the machine collector does so instead. Only the machine collector
    measures ``memory_total`` and the fields after it, except for those of the disks.
    """

    time: float
    interval: float
    busy_cores: float
    """The mean number of CPUs in use, including ``steal_cores``."""
    cpus: int
    top_program: str = ""
    """The busiest program other than the targets and kvtop, as "name" or "name(pid)".

    It is looked up every 8 s while the CPUs are over 90% busy, and never by the machine collector.
    """
    top_program_cores: float = 0.0
    """The mean number of CPUs that ``top_program`` used between the last two lookups."""
    steal_cores: float = 0.0
    swap_in_rate: float = 0.0
    """Pages per second read back from swap."""
    retransmit_rate: float = 0.0
    """TCP retransmissions per second in the first target's network namespace, excluding spurious
    ones. The machine collector leaves this and ``segment_rate`` at 0."""
    segment_rate: float = 0.0
    """TCP segments per second sent for the first time."""
    system_cores: float = 0.0
    """The part of ``busy_cores`` in the kernel, including interrupts."""
    iowait_cores: float = 0.0
    """The mean number of CPUs in iowait. They do not count toward ``busy_cores``."""
    fork_rate: float = 0.0
    """New processes and threads per second."""
    context_switch_rate: float = 0.0

    memory_total: int = 0
    memory_used: int = 0
    """The bytes that are not available to new programs, as free(1) counts them."""
    memory_cached: int = 0
    swap_used: int = 0
    disk: str = ""
    """The name of the busiest disk."""
    disk_busy_share: float = 0.0
    """The share of the time (0..1) in which ``disk`` had a request: the %util of iostat(1)."""
    disk_read_rate: float = 0.0
    """Bytes per second read from all disks."""
    disk_write_rate: float = 0.0
    """Bytes per second written to all disks."""
    receive_rate: float = 0.0
    """Bytes per second received from the network."""
    send_rate: float = 0.0
    """Bytes per second sent to the network."""
    link_rate: float = 0.0
    """The bytes per second that the interfaces can carry in each direction; 0 if unknown."""
    own_cores: float = 0.0
    """The part of ``busy_cores`` that kvtop and its helpers use. No service includes it."""
    services: tuple[ServiceActivity, ...] = ()
    """The services (programs with their workers) that were active, are new or have changed.
    Unlisted services were idle."""
    ended_services: tuple[int, ...] = ()
    """The main PIDs of the services that have ended since the previous event."""
    lists_all_services: bool = False
    """Whether ``services`` includes the idle ones, so that any service not listed has ended."""

    @property
    def user_cores(self) -> float:
        """The part of ``busy_cores`` in user space."""
        return max(0.0, self.busy_cores - self.system_cores - self.steal_cores)


class Overhead(Struct, frozen=True):
    """The resources that kvtop itself uses. Percentages are of one core.

    The /proc collector emits this along with `ProcessUsage`, normally once a second.
    """

    time: float
    cpu_percent: float
    """kvtop's total CPU use in percent of one core, including perf and the other helper
    processes."""
    rss: int
    perf_cpu_percent: float
    """The part of ``cpu_percent`` used by perf and the other helpers, except the runtime
    sampler."""
    sampler_cpu_percent: float = 0.0
    """The CPU use of the helper that reads runtimes' stacks, averaged over the last minute."""
