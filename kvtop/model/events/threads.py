"""Observations of threads: when they lived, what state they were in, and what they waited for.

They carry no stacks. A stack sample belongs to the interval of its thread that contains its time.

Collectors report a `KernelState`, which is what they can see. The analysis later derives a
`ThreadState`, which is what the time means, with the help of the stack:

    KernelState   stack           ThreadState
    FUTEX         Lock.acquire    LOCK
    FUTEX         Queue.get       IDLE

Points in time are monotonic seconds.
"""

from __future__ import annotations

from enum import StrEnum

from msgspec import Struct

OTHER_THREADS = 0
"""The pseudo TID for a process's threads that are not tracked individually."""
QUIET_THREADS = -1
"""The pseudo TID for the combined time of a process's large groups of idle threads
(`QuietThreads`)."""
_ROUNDING_SECONDS = 2e-6
"""The tolerance when durations are compared. Recordings have whole microseconds."""


class KernelState(StrEnum):
    """What the kernel does with a thread, or the class of system call that it is blocked in."""

    RUNNING = "running"
    """The thread is on a CPU. In a sampled interval it may also be runnable, because /proc does not
    distinguish the two."""
    RUNNABLE = "runnable"
    MUTEX = "mutex"
    """A wait for a contended mutex (pthreads or Rust), judging by the arguments of futex(2)."""
    UNINTERRUPTIBLE = "uninterruptible"
    """A sleep inside the kernel (state D) that is not for a disk."""
    FUTEX = "futex"
    """A futex wait without a timeout, on a condition variable or semaphore. Idle workers and
    Python's locks wait this way."""
    FUTEX_TIMED = "futex with timeout"
    """A futex wait with a timeout, usually on a condition variable."""
    GIL = "gil"
    """A futex wait for CPython's or Ruby's global lock. Only the runtime sampler can identify that
    futex."""
    SYNC = "sync"
    DISK = "disk"
    """An uninterruptible wait for I/O, or in a system call on a regular file. Examples are reads,
    writes and page faults.
    """
    EVENTS = "events"
    """A wait in epoll, select or io_uring_enter, where an idle event loop sleeps."""
    POLL = "poll"
    """A wait in poll(2). Polling a child's pipe counts as `CHILD` instead, and polling a single
    network socket counts as a read (`PEER` or `OTHER`).
    """
    SLEEP = "sleep"
    FILE_LOCK = "file lock"
    CHILD = "child"
    """A wait for the exit or the output of a child process."""
    PEER = "peer"
    """A wait for a response on a connection that the process opened, or in connect(2)."""
    PIPE = "pipe"
    """A wait for space in a full pipe or socket whose reader is slow."""
    TRANSACTION = "transaction"
    """A wait for a database lock that another transaction holds."""
    STOPPED = "stopped"
    """The thread was stopped by a signal or a debugger, or its cgroup is frozen."""
    OTHER = "other"
    """Any other wait, such as in accept(2) or for input."""
    UNOBSERVED = "unobserved"


class ThreadState(StrEnum):
    """What a thread does with its time. The values appear in tables and in JSON output."""

    ON_CPU = "on CPU"
    RUNNABLE = "waits for a CPU"
    LOCK = "waits for a lock"
    GIL = "waits for the GIL"
    CONNECTION = "waits for a free pool connection"
    FILE_LOCK = "waits for a file lock"
    TRANSACTION = "waits for another transaction's lock"
    DISK = "waits for disk I/O"
    UPSTREAM = "waits for a response"
    CHILD = "waits for a child process"
    OUTPUT = "waits for its output to be read"
    QUEUE = "waits for space in a full queue"
    THREAD = "waits for another thread"
    SLEEP = "sleeps"
    TASK = "waits for a timer or another task"
    """A coroutine or goroutine is waiting, which may be either a delay or idle time."""
    CLIENT = "waits for one client while others queue"
    KERNEL = "is blocked in the kernel"
    INPUT = "waits for input"
    """The thread is blocked in a read that delays a request or the profiled command."""
    TIMER = "waits for a timer"
    """A request is held up until a timer fires, such as the timeout of an event loop's wait."""
    WAITING = "waits"
    """The thread is blocked for an unknown reason."""
    IDLE = "idle"
    """The thread waits for work, which delays nobody."""
    STOPPED = "is stopped"
    """The thread was stopped by a signal or a debugger, or its cgroup is frozen."""
    UNOBSERVED = "not observed"
    """No collector observed the thread, or kvtop cannot tell whether its wait is idle time or a
    delay.
    """

    @property
    def is_active(self) -> bool:
        """Whether the thread is known to work, or to wait for something that delays its work."""
        return self not in _INACTIVE_STATES

    @property
    def has_function(self) -> bool:
        """Whether the function that a thread is in can be to blame for its time in this state."""
        return self not in (ThreadState.RUNNABLE, ThreadState.STOPPED, ThreadState.UNOBSERVED)


_INACTIVE_STATES = frozenset((ThreadState.IDLE, ThreadState.STOPPED, ThreadState.UNOBSERVED))


class Precision(StrEnum):
    """Whether a thread interval was traced exactly or estimated by sampling."""

    TRACED = "traced"
    """The scheduler reported each change of state."""
    SAMPLED = "sampled"
    """The thread was seen in this state at the interval's end, and is assumed to have been in it
    throughout."""


class OnFutex(Struct, frozen=True):
    """A wait on a lock, a condition variable or a semaphore."""

    address: int


class OnSocket(Struct, frozen=True):
    """A wait on a connection that the process opened."""

    peer: str
    """The peer's ``ADDRESS:PORT`` or path, preceded by ``PROGRAM at`` if the program is known."""

    @property
    def address(self) -> str:
        """The peer's address or path, without the program name that only some collectors know."""
        return self.peer.rpartition(" at ")[2]


class OnFile(Struct, frozen=True):
    """A wait on a file, a pipe, a terminal, or a socket that the process did not connect."""

    name: str


class OnChild(Struct, frozen=True):
    """A wait for a child process."""

    pid: int


class OnTimer(Struct, frozen=True):
    """A sleep, or an event loop's wait that lasted until its timeout."""

    seconds: float
    """The duration that the thread asked for."""


WaitObject = OnFutex | OnSocket | OnFile | OnChild | OnTimer


class ThreadInterval(Struct, frozen=True):
    """A thread spent ``seconds`` of the time from ``start`` to ``end`` in one state.

    Normally ``seconds`` equals ``end - start``. If the thread changed state too often to report
    each change, several intervals share the same start and end, and divide that time among them. A
    long wait is reported in consecutive parts, so that it is known before it ends.
    """

    pid: int
    tid: int
    start: float
    end: float
    seconds: float
    state: KernelState
    precision: Precision
    waits_on: WaitObject | None = None
    """What the thread waited on, or None if that was not observed for this particular wait."""
    waker: int = 0
    """The TID that ended the wait; 0 for a timer or a device, or if it was not seen."""
    longest_delay: float = 0.0
    """The longest single run-queue wait in seconds. Set only for traced, runnable intervals."""

    @property
    def is_sum(self) -> bool:
        """Whether ``seconds`` is a sum of short periods, and so is less than ``end - start``."""
        return self.end - self.start - self.seconds > _ROUNDING_SECONDS

    @property
    def is_at_work(self) -> bool:
        """Whether the thread is running, runnable or waiting for a disk."""
        wants_cpu = self.state in (KernelState.RUNNING, KernelState.RUNNABLE)
        return wants_cpu or self.state in (KernelState.SYNC, KernelState.DISK)

    @property
    def ends_with_timeout(self) -> bool:
        """Whether an event loop's wait has lasted until its timeout."""
        return self.awaits_events and isinstance(self.waits_on, OnTimer)

    @property
    def is_on_futex(self) -> bool:
        """Whether the thread is in futex(2), be it for a lock, for a condition or for work."""
        if self.state is KernelState.MUTEX:
            # Version 3.0 recorded uninterruptible sleeps as MUTEX too, but without a futex.
            return isinstance(self.waits_on, OnFutex)
        return self.state in (KernelState.FUTEX, KernelState.FUTEX_TIMED)

    @property
    def is_reading(self) -> bool:
        """Whether the thread waits for data from one particular file or socket."""
        if self.state is KernelState.POLL:
            return isinstance(self.waits_on, OnSocket)
        if self.state is KernelState.OTHER:
            return isinstance(self.waits_on, OnSocket | OnFile)
        return self.state is KernelState.PEER

    @property
    def awaits_events(self) -> bool:
        """Whether the thread waits for any incoming event, as in epoll_wait(2) or accept(2)."""
        may_await_any = self.state in (KernelState.EVENTS, KernelState.POLL, KernelState.OTHER)
        return may_await_any and not self.is_reading


def with_range(interval: ThreadInterval, start: float, end: float) -> ThreadInterval:
    """Return a copy of an interval with a new start and end.

    If either one changes, ``seconds`` becomes ``end - start``, even if `ThreadInterval.is_sum` was
    true, and ``longest_delay`` is reset to 0.
    """
    if start == interval.start and end == interval.end:
        return interval
    cause = interval.state, interval.precision, interval.waits_on, interval.waker
    return ThreadInterval(interval.pid, interval.tid, start, end, end - start, *cause)


class ThreadStart(Struct, frozen=True):
    """A thread was created, or was found alive. It is a process if ``tid`` equals ``pid``."""

    time: float
    pid: int
    tid: int
    name: str
    creator: int = 0
    """The thread that called clone(2), or 0 if that was not seen."""


class ThreadRename(Struct, frozen=True):
    """A thread changed its name, or its process called execve(2)."""

    time: float
    pid: int
    tid: int
    name: str
    command: str = ""
    """The redacted command line after execve(2), if it could be read."""
    gains_privileges: bool = False
    """Whether this is the execve(2) of a program such as a setuid one. Only perf reports that."""


class ThreadExit(Struct, frozen=True):
    """A thread ended."""

    time: float
    pid: int
    tid: int
    wait_status: int | None = None
    """The exit status in the format of waitpid(2), or None if unknown."""


LifeEvent = ThreadStart | ThreadRename | ThreadExit


class ThreadObservations(Struct, frozen=True):
    """What one collector has seen of some threads since its previous report.

    The BPF scheduler tracer (traced intervals) and the /proc collector (sampled intervals) emit
    this about once a second. The runtime sampler emits it along with its stacks, and the perf
    collector as it learns of starts, renames and exits.
    """

    time: float
    intervals: tuple[ThreadInterval, ...] = ()
    life_events: tuple[LifeEvent, ...] = ()


class QuietThreads(Struct, frozen=True):
    """The set of idle threads that kvtop now tracks only as a total, to limit its overhead.

    A thread is *quiet* while it is one of many that idle in the same wait with the same stack.
    `kvtop.collectors.quiet_threads` updates the set once a second. It emits this event if the set
    has changed or threads are newly blocked, and repeats it every 10 s while any thread is quiet.
    """

    time: float
    since: float
    """The time since which none of these idle threads has used notable CPU time or entered a
    different wait."""
    tids: tuple[int, ...] = ()
    newly_blocked: int = 0
    """The number of previously idle threads that were just found stuck in a wait that delays
    work."""


class Holder(Struct, frozen=True):
    """The thread or process that can end a wait, such as a lock's owner or a pipe's other end."""

    waiter: int
    """The TID of the thread that waits."""
    pid: int
    """The PID of the process that can end the wait; 0 if a lock's owner no longer exists."""
    tid: int = 0
    """The TID of the thread that can end the wait; 0 if only the process is known."""
    name: str = ""
    """The name of the process that can end the wait. That process need not be a target. The name
    may be empty if `tid` is known.
    """


class OwnerSample(Struct, frozen=True):
    """A poll found threads waiting for a glibc mutex, and read which thread owned the mutex."""

    time: float
    pid: int
    mutex: OnFutex
    waiters: int
    owner: int
    state: KernelState
    """The state of the owner while it held the mutex."""
    waits_on: WaitObject | None = None
    """The futex or timer that the mutex's owner was itself waiting on. Files and sockets are
    omitted."""


class WaitHolders(Struct, frozen=True):
    """The threads and processes that long-blocked threads are waiting for.

    The /proc collector and the runtime sampler emit this about once a second while the waits last.
    """

    time: float
    holders: tuple[Holder, ...]
    owners: tuple[OwnerSample, ...] = ()
    """Samples of mutex owners since the previous event. Unlike the rest of this event, they also
    cover short waits.
    """
