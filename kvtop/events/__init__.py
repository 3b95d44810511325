"""Frozen data that travels from collectors to the stores; nothing here acts.

All times are ``CLOCK_MONOTONIC`` seconds (``time.monotonic()``, ``perf -k CLOCK_MONOTONIC``);
latencies are seconds; sizes are bytes. A figure that could not be measured is ``None``, never 0.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from enum import StrEnum
from typing import NamedTuple

from kvtop.events.trace import ToolReading
from kvtop.util.immutable import immutable

ENOUGH_SAMPLES = 200
"""Samples below which shares are not judged: 30% of 200 is known to ±6 points (95%)."""


PIDS_PER_HOST = 1 << 22
"""No Linux has higher PIDs (proc(5), pid_max). With several hosts, PIDs of host N (from 1 on) have
N times this number added, so that no two hosts have the same."""


def pid_on_host(pid: int) -> int:
    """The PID, or thread ID, that the process has on its own host."""
    return pid % PIDS_PER_HOST if pid >= PIDS_PER_HOST else pid


class Role(StrEnum):
    """What a profiled process is at one moment. ``OTHER`` is any process of ``--attach``."""

    LEADER = "leader"
    FOLLOWER = "follower"
    CANDIDATE = "candidate"
    CLIENT = "client"
    OTHER = "other"
    UNKNOWN = "unknown"


class NodeState(StrEnum):
    STARTING = "starting"
    UP = "up"
    PAUSED = "paused"
    DOWN = "down"
    SILENT = "silent"
    """It does not answer, and kvtop has not started it: it may be down."""


class MarkerKind(StrEnum):
    ELECTION = "election"
    KILL = "kill"
    PAUSE = "pause"
    RESUME = "resume"
    RESTART = "restart"
    EXIT = "exit"
    GAP = "gap"
    NOTE = "note"
    PARTITION = "partition"
    HEAL = "heal"
    SLOW_DISK = "slow disk"
    DISK_RESTORED = "disk restored"
    LOAD = "load"


class Health(StrEnum):
    STARTING = "starting"
    OK = "ok"
    DEGRADED = "degraded"
    UNAVAILABLE = "unavailable"


class StackSample(NamedTuple):
    """One sample of ``perf record``: who ran, when, and the interned stack it ran in.

    ``stack`` is an id of the ``profile.stacks.StackTable`` that parser and ring share;
    ``period`` is the event count the sample stands for (ns for cpu-clock, cycles for cycles).
    A tuple, because a frozen dataclass takes four times as long to make.
    """

    time: float
    pid: int
    tid: int
    comm: str
    event: str
    period: int
    stack: int


@immutable
class SampleBatch:
    samples: tuple[StackSample, ...]


class FlawKind(StrEnum):
    """What a sample's stack lacks."""

    BROKEN = "broken"
    """The stack does not reach its thread's start."""
    SKIPPED = "caller missing"
    """The caller of the library function that ran is not in the stack."""
    UNRESOLVED = "unresolved"
    """The leaf has no name."""
    UNNAMED = "caller unnamed"
    """The leaf has a name, but a function that was compiled at run time and called it has none."""
    LOST = "lost"
    """There is no sample: the kernel had no room for it."""

    @property
    def shown(self) -> str:
        """What the screen calls it; the value is what recordings hold."""
        return {"broken": "cut stacks", "unresolved": "no name"}.get(self.value, self.value)


@immutable
class Flaw:
    """The samples since the stream's start that one object spoils in one way, and the remedy."""

    kind: FlawKind
    object: str
    samples: int
    cause: str
    remedy: str
    runtime: str = ""
    """The name of the runtime that compiled the code, if ``object`` is a perf map."""


@immutable
class PipelineStats:
    """State of the sample stream since it started (cumulative counts).

    ``unresolved`` counts leaf frames without a name; ``broken`` counts stacks that do not reach
    a thread's start; ``flaws`` says why, the most frequent first. ``delay`` is the newest
    sample's age when it was parsed, in seconds.
    """

    time: float
    samples: int
    lost: int
    broken: int
    unresolved: int
    delay: float | None
    event: str
    frequency: int
    call_graph: str
    flaws: tuple[Flaw, ...] = ()
    copied: int = 0
    """Bytes of samples, stacks included. The targets do not run while the kernel copies them."""
    throttled: int = 0
    """How often the kernel stopped the sampling for a moment to spare the machine."""
    events: tuple[str, ...] = ()
    """The events that the present stream samples; ``event`` has all of them in one text."""
    period: int = 0
    """Events (or ns of a clock) between two samples; 0 if ``frequency`` decides."""
    sampled: float = 0.0
    """Seconds that the present stream has sampled so far."""
    every: int = 1
    """If CPU time is short, one in so many samples is unwound and counts for all of them."""

    @property
    def rate_text(self) -> str:
        """How often a sample is taken: "99 Hz", "every 1,000"."""
        return f"every {self.period:,}" if self.period else f"{self.frequency} Hz"


EVENT_MODIFIERS = re.compile(r":([ukhHGIpPSDWeb]+)$")
"""What may follow an event's name (perf-list(1)): `cycles:u` counts user space."""
TASK_CLOCK = "task-clock"
"""CPU time, in milliseconds as perf stat counts it."""
WALL_CLOCK = "wall clock"
"""Event of py-spy's samples of all threads, also of those that wait."""
TASKS = "tasks"
"""The event of looks at the tasks of an event loop: a sample of each task that waits."""


def is_cpu_time(event: str) -> bool:
    """Whether its samples are of time on a CPU, as py-spy's are, and not of cache misses."""
    return event.partition(":")[0] in ("cpu-clock", TASK_CLOCK, "cycles", "cpu-cycles")


@immutable
class SpiedBatch:
    """Samples of Python stacks by py-spy; their time is the middle of its recording."""

    samples: tuple[StackSample, ...]


class WaitState(StrEnum):
    """Why a thread is not on a CPU; the ``event`` of the samples in a WaitBatch."""

    BLOCKED = "blocked"
    """It waits for something: input, a lock, a timer."""
    READY = "ready"


@immutable
class WaitBatch:
    """Waits of threads: samples whose ``period`` is nanoseconds off the CPU.

    ``time`` is the end of the wait. A long one comes in pieces, each with its own end.
    """

    samples: tuple[StackSample, ...]


Batch = SampleBatch | SpiedBatch | WaitBatch


@immutable
class WaitStats:
    """How waits are recorded; rates are those of the last second."""

    time: float
    since: float
    """Time of the recording's first wait. New threads make another recording begin."""
    switches: float
    stacks: float
    """How often a second threads left a CPU, and how often that was recorded with its stack."""
    every: int
    """One in so many switches of busy threads is recorded with its stack."""
    threads: int
    lost: int
    """Records that the kernel dropped in this recording."""
    told: int = 0
    """Waits with stacks in this recording; ``flaws`` are of these."""
    flaws: tuple[Flaw, ...] = ()


@immutable
class CounterReading:
    """How often an event happened in one interval for one target.

    ``value`` is the count (ms for task-clock) in the interval; ``None`` with ``supported`` True
    means "not counted this time", with False "this machine has no such event".
    ``running`` is the share of the interval that the event was on the hardware, 0..1.
    """

    time: float
    interval: float
    label: str
    event: str
    value: float | None
    unit: str
    supported: bool = True
    running: float = 1.0


@immutable
class InlinedPath:
    """Samples of a compiled function that were in one part of it: its own or inlined code."""

    callee: str
    """What was called there; '' for nothing."""
    functions: tuple[str, ...]
    """The inlined functions from the outermost in; () for the function's own code."""
    samples: int


@immutable
class FunctionPlace:
    """The line of a compiled function that runs most, or its first until that is known."""

    time: float
    symbol: str
    object: str
    file: str
    line: int
    within: str = ""
    """The function into which it is inlined: samples name only that one. '' for none."""
    inlined: tuple[InlinedPath, ...] = ()


@immutable
class FunctionSource:
    """The text of a function when it was recorded, from line ``first`` of its file on."""

    time: float
    symbol: str
    file: str
    first: int
    lines: tuple[str, ...]


@immutable
class SourceExcerpt:
    """The parts of a source file that sampled stacks refer to."""

    time: float
    file: str
    lines: tuple[tuple[int, str], ...]
    """The number and text of each line."""
    first_lines: tuple[tuple[str, int], ...]
    """The qualified name of each Python function, and the line where it starts."""


@immutable
class Target:
    """A process under study: its label is the node's name ("node0"), "client0" or "comm(pid)"."""

    label: str
    pid: int
    role: Role
    command: str = ""
    python_frames: bool = False
    parent: int | None = None
    """PID of the target whose counters include this one's, as it descends from that."""
    executable: str = ""
    """The program's file name, if it was started by a link of another name."""
    started_as: str = ""
    """The name of that link."""


@immutable
class ListedProcess:
    """A process that the user may pick; names are raw, percentages are of one core."""

    pid: int
    user: str
    cpu_percent: float
    lacks_percent: float
    """Time in which its threads were ready and got no CPU."""
    rss: int | None
    name: str
    command: str


@immutable
class TargetsChanged:
    """The whole set of live targets, after a start, an exit, a restart or an election."""

    time: float
    targets: tuple[Target, ...]

    @property
    def object_aliases(self) -> dict[str, str]:
        """Names to show by file name, for programs that were started by a link."""
        return {t.executable: t.started_as for t in self.targets if t.started_as}


@immutable
class NodeStatus:
    """What one Raft node reports; if its ``state`` is DOWN or PAUSED, what is known of it."""

    time: float
    name: str
    pid: int | None
    state: NodeState
    role: Role = Role.UNKNOWN
    term: int | None = None
    leader: str | None = None
    commit: int | None = None
    applied: int | None = None
    last_index: int | None = None
    lag: int | None = None
    """Entries behind the leader's commit index."""
    fdatasync_p99: float | None = None
    fdatasyncs: int | None = None
    """Cumulative number of fdatasync calls."""
    keys: int | None = None
    error: str = ""
    db_size: int | None = None
    """Bytes of the state machine's file, of stores that keep one (etcd)."""
    fdatasync_buckets: tuple[tuple[int, int], ...] = ()
    """fdatasyncs of the last 5 to 10 s: bucket N counts what took 2**N to 2**(N+1) microseconds."""
    partitioned: bool = False
    """Whether kvtop has cut the node off from its peers."""
    disk_delay: float = 0.0
    """Seconds that kvtop adds to each fdatasync of the node."""
    fdatasync_seconds: float | None = None
    """Cumulative duration of the ``fdatasyncs``."""
    leader_seconds: float | None = None
    """For how long the node has been the leader, if it is and reports that."""


@immutable
class ProcessUsage:
    """One reading of /proc for a target; ``cpu_percent`` is of one core since the last reading."""

    time: float
    label: str
    pid: int
    cpu_percent: float | None
    rss: int
    threads: int
    status: str


class Doing(StrEnum):
    """What a thread was doing when kvtop looked: running, or waiting in some system call."""

    RUNNING = "running"
    MUTEX = "mutex"
    """A lock of C or C++ that another thread holds."""
    FUTEX = "futex"
    """A condition or a semaphore without a timeout: idle workers, and Python's locks."""
    FUTEX_TIMED = "futex with timeout"
    """A condition with a timeout; Python's threads wait for the GIL like this."""
    SYNC = "sync"
    """fsync and its like."""
    DISK = "disk"
    """A read from the disk: of a file, a page of a mapped file, a directory."""
    EVENTS = "events"
    """epoll or select, where event loops rest."""
    POLL = "poll"
    SLEEP = "sleep"
    FILE_LOCK = "file lock"
    CHILD = "child"
    PEER = "peer"
    """An answer through a connection that the process opened."""
    PIPE = "pipe"
    """Room in a full pipe or socket, as its reader is slow."""
    TRANSACTION = "transaction"
    """A lock of a database that another transaction holds."""
    OTHER = "other"


@immutable
class ThreadActivity:
    """One thread over the interval: seconds on a CPU, and ready without one (schedstat).

    ``tid`` 0 is all others together, of which there are ``alive`` at a time: those that began or
    ended meanwhile, as a server has for each request, and those that did least.
    """

    tid: int
    name: str
    ran: float
    queued: float
    runs: int
    doing: tuple[tuple[Doing, int], ...]
    """How often it was found doing what."""
    alive: float = 1.0


@immutable
class ProcessActivity:
    """What a process did in one interval, by /proc; ``threads`` are the busiest."""

    time: float
    interval: float
    label: str
    pid: int
    user: float
    system: float
    """CPU seconds in user space and in the kernel."""
    rss: int
    """Without shared memory, which belongs to no process alone."""
    thread_count: int
    files: int | None
    """Open files."""
    io_calls: int | None
    """Calls of read and write, of any kind."""
    io_bytes: int | None
    children: int
    """New child processes; without perf, most short-lived ones are missed."""
    children_cpu: float
    """CPU seconds of its children."""
    queue_looks: int
    """How often kvtop looked at the sockets on which it listens."""
    queue_full: int
    """At how many of these looks requests waited that it had not taken."""
    peer: str
    """The server that it waited for most, else that sent it most, as ADDRESS:PORT."""
    threads: tuple[ThreadActivity, ...]
    threads_started: int | None = None
    """New threads; None without perf."""
    client_waits: float = 0.0
    """Average seconds that slow clients waited for an answer; 0 if none was slow."""
    upstream: str = ""
    """The server that it waited for while these clients waited, as ADDRESS:PORT. If it has no
    clients, the server that it waits for now."""
    clients: int = 0
    """How many slow clients waited at the same time."""
    answered: int = 0
    """How many of these were answered until the next look, or have given up."""
    asked: int = 0
    """How many of its connections waited for ``upstream`` at the same time."""
    most_files: int | None = None
    """The limit on open files."""
    cpu_limit: float = 0.0
    """CPUs that its container or service may use, 0 without a limit."""
    limited: float = 0.0
    """Seconds of the interval in which that limit was reached."""
    held_back: int = 0
    """How often a small packet was held back until the one before it was confirmed (Nagle)."""
    disk_faults: int = 0
    """Pages that it read from the disk again, as its container or service has no more memory."""
    full_memory: int = 0
    """The memory limit in bytes of its container or service, if it is nearly reached, else 0."""
    requests: int = 0
    """Packets of data that its clients sent."""
    questions: int = 0
    """Packets of data that it sent to other servers."""
    query: str = ""
    """What a database's process runs, if it computes or waits for a transaction; of others the
    query for which they wait."""
    lock_holder: str = ""
    """Who holds the file or transaction that one of its threads waits for: ``rsync (PID 12)``."""
    fetched: int = 0
    """Bytes that servers sent it."""
    disk_read: int = 0
    """Bytes that it read from disks."""
    peer_ran: float = 0.0
    """CPU seconds of ``peer``, where it is a process of this machine."""
    dropped: int = 0
    """Connections that its listening sockets had no room for."""
    asked_at_once: int = 0
    """How many of ``clients`` had asked at once after the answer before."""
    with_children: float = 0.0
    """Seconds of the interval in which it had a child process, by looks while it waited."""
    connected: int = 0
    """New connections to other servers; most short-lived ones are missed, with their questions."""
    unanswered: str = ""
    """The server whose answer it has given up waiting for, or that takes no connection."""
    cannot_connect: bool = False
    """Whether ``unanswered`` is one that takes no connection."""

    @property
    def cpu_wait(self) -> float:
        """How many threads were ready and had no CPU, on average."""
        return sum(thread.queued for thread in self.threads) / self.interval


@immutable
class MachineActivity:
    """All CPUs together over one interval: ``busy`` of ``cpus`` were in use on average."""

    time: float
    interval: float
    busy: float
    cpus: int
    other: str = ""
    """The busiest program that is no target, if all CPUs are in use; may end with a PID."""
    other_busy: float = 0.0
    """How many CPUs that program used."""
    host: str = ""
    """The machine's name, if there are several."""
    stolen: float = 0.0
    """CPUs that a virtual machine wanted and did not get from its host."""
    swapped: float = 0.0
    """Pages a second that were read back from swap."""
    resent: float = 0.0
    """TCP packets a second that were lost and sent again, in the network of the targets."""
    packets: float = 0.0
    """TCP packets a second that were sent for the first time."""


@immutable
class OwnUsage:
    """What kvtop itself costs, its perf and py-spy included; percent of one core."""

    time: float
    cpu_percent: float
    rss: int
    perf_cpu_percent: float
    spy_cpu_percent: float = 0.0
    """Mean of the last minute: py-spy works in bursts."""


@immutable
class StressStats:
    """All stress clients together over one interval; latencies of acknowledged operations."""

    time: float
    interval: float
    operations: int
    errors: int
    reads: int
    writes: int
    p50: float | None
    p99: float | None
    p999: float | None
    clients: int
    total_operations: int
    total_errors: int
    target_rate: float | None = None
    """Operations per second that the clients aim for: 0 for unlimited, None if unknown."""

    @property
    def rate(self) -> float:
        return self.operations / self.interval if self.interval > 0 else 0.0


class HoldKind(StrEnum):
    """Why a thread, or a whole node, could not go on."""

    FDATASYNC = "fdatasync"
    GC = "garbage collection"
    APPLY = "apply"
    """The state machine applied writes."""
    SNAPSHOT = "snapshot"
    NO_CPU = "no CPU"
    NO_LEADER = "no leader"
    """As the node says that was elected then; ``loop`` has no meaning."""
    PAUSED = "paused"
    """A signal had stopped the process."""
    CODE = "other code"
    BLOCKED = "a blocking call"
    GIL = "the GIL"
    """Another thread of the process held it."""
    LARGE = "a large value"
    NETWORK = "the network"
    """Packets were lost and sent again; ``loop`` has no meaning."""
    STEP = "a step of the request"
    """A part of the request that the program has timed and named."""
    QUEUE = "other requests"


@immutable
class Hold:
    """A thread was held from ``began`` to ``ended``; what took under 2 ms is left out."""

    kind: HoldKind
    began: float
    ended: float
    loop: bool
    """Whether it was the event loop's thread: then no request is handled meanwhile."""


@immutable
class ClientRequest:
    """A request as its client saw it, retries included.

    ``port`` (the client's own) and ``number`` are those of the last attempt.
    """

    began: float
    ended: float
    write: bool
    port: int
    number: int
    sent: float
    """When the last attempt was sent."""
    problem: str = ""
    """Why the attempt before the last one failed; '' if there was only one."""

    @property
    def seconds(self) -> float:
        return self.ended - self.began


@immutable
class LeaderTurn:
    """The writes or reads that the leader took in one turn of its event loop, and when."""

    taken: float
    agreed: float
    """When a majority had the writes on disk, or had confirmed that this node leads."""
    answered: float
    completed_by: str
    """The node whose answer completed the majority."""
    write: bool
    requests: tuple[tuple[int, int, int], ...]
    """For each client: its port, and the numbers of its first and last request."""


@immutable
class Step:
    """A part of a request's time, named by the program."""

    name: str
    began: float
    ended: float
    thread: int = 0
    """The kernel's id of the thread that did it, 0 if unknown."""


@immutable
class TimedRequest:
    """A request that the program itself has timed; its steps do not overlap."""

    name: str
    began: float
    ended: float
    steps: tuple[Step, ...] = ()
    usual: float = 0.0
    """Median duration in seconds of the requests of this name, 0 if unknown."""


@immutable
class RequestTrace:
    """The slowest requests of a second, and a few others, as one process has seen them."""

    time: float
    label: str
    requests: tuple[ClientRequest, ...] = ()
    turns: tuple[LeaderTurn, ...] = ()
    holds: tuple[Hold, ...] = ()
    timed: tuple[TimedRequest, ...] = ()


@immutable
class Marker:
    time: float
    kind: MarkerKind
    text: str
    label: str = ""


@immutable
class LogLine:
    """A line of a log; ``level`` is debug, info, warning or error."""

    time: float
    source: str
    level: str
    text: str


@immutable
class CollectorStatus:
    """Whether a collector works; ``reason`` is one sentence with the remedy when it does not."""

    time: float
    collector: str
    health: Health
    reason: str = ""


@immutable
class HostStatus:
    """Whether one of several hosts is connected; ``reason`` is one sentence where it is not."""

    time: float
    host: str
    connected: bool
    clock_error: float
    """Seconds by which the times of its events are wrong at most."""
    reason: str = ""


Event = (
    Batch
    | PipelineStats
    | WaitStats
    | ToolReading
    | CounterReading
    | FunctionPlace
    | FunctionSource
    | SourceExcerpt
    | TargetsChanged
    | NodeStatus
    | ProcessUsage
    | ProcessActivity
    | MachineActivity
    | OwnUsage
    | StressStats
    | RequestTrace
    | Marker
    | LogLine
    | CollectorStatus
    | HostStatus
)
Emit = Callable[[Event], None]
