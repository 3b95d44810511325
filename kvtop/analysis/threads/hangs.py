"""Finds the threads that are stuck, and follows who waits for whom as far as that was observed.

The input is one `ThreadStack` for each thread, and for each group of equal tasks. A thread is
*stuck* if it is still (see `stacks`), and its wait is in the middle of some work. Following the
`Holder` of each wait gives chains:

    A --lock--> B --lock--> C, in fsync        a hang with the end C, and the waiters A and B
    D --lock--> E --lock--> D                  a deadlock with the ends D and E

Two kinds of hang have no holders, and are recognized by their stacks: waits for a result that no
worker is left to produce, and waits for a class whose initializer stands still. Where workers are
concerned, as in `_has_no_task`, a task is a job in a pool, and not a coroutine.

The diagnosis and the thread dump use this module.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Sequence
from enum import StrEnum

from msgspec import Struct

from kvtop.analysis.threads.stacks import ThreadStack, is_monitor
from kvtop.analysis.wall_time.wait_classifier import waits_for_mutex
from kvtop.model.events import KernelState, OnSocket, ThreadState
from kvtop.model.profile.code_origin import CodeOrigin

MAX_CHAIN_LENGTH = 64
"""The most threads that are followed in one chain of waits."""
WAITS_DURING_WORK = (
    ThreadState.DISK,
    ThreadState.FILE_LOCK,
    ThreadState.UPSTREAM,
    ThreadState.TRANSACTION,
    ThreadState.OUTPUT,
    ThreadState.LOCK,
    ThreadState.QUEUE,
    ThreadState.CONNECTION,
    ThreadState.KERNEL,
    # A condition or a barrier waits for whatever else is stuck.
    ThreadState.THREAD,
    ThreadState.WAITING,
)
"""The states in which a thread can be stuck, the most likely root cause first. Waits for the world
outside lead, because waits for locks and threads are more often their victims."""
MAX_CORES_OF_IDLE_RUNTIME = 0.05
"""The most CPU use of a process that counts as idle. The timers of an idle JVM use far less, but
CPU time is counted in steps of 10 ms."""
_FUTEX_WAITS = KernelState.FUTEX, KernelState.FUTEX_TIMED
_READS_STREAM = re.compile(r"\.(stream|iter_lines|watch)\b")
"""Matches the calls with which a client library follows a stream, which may be silent for long."""


class Awaited(StrEnum):
    """What a thread waits for, where the kernel sees only a wait like that of an idle worker."""

    RESULT = "a result"
    THREAD = "another thread"
    INITIALIZATION = "a class's initialization"


class Hang(Struct, frozen=True):
    """The end of some chains of waits, and the threads on those chains."""

    ends: tuple[ThreadStack, ...]
    """The members of a cycle in their order, or else the threads at which the chains end."""
    waiters: tuple[ThreadStack, ...]
    """The other threads on the chains. With `Awaited.INITIALIZATION`, these are instead the threads
    that stand still in an initializer, and for which the ``ends`` may be waiting."""
    is_deadlock: bool = False
    awaited: Awaited | None = None
    """What the ``ends`` wait for, if their state does not say it."""


def find_hangs(stacks: Sequence[ThreadStack]) -> list[Hang]:
    """Return the hangs, the most likely cause of the others first.

    Only the first kind that is found is returned: waits without a worker, chains, or initializers.
    """
    if hang := _without_worker(stacks):
        return [hang]
    return _chains_of_waits(stacks) or _behind_initializers(stacks)


def _without_worker(stacks: Sequence[ThreadStack]) -> Hang | None:
    """Find waits for results or threads, if no thread is left that could end any of them.

    A task was lost with its worker, or all workers wait for tasks that are queued behind them.
    """
    waiting = [stack for stack in stacks if stack.traits.awaits_result or stack.traits.joins_thread]
    if not waiting or not all(stack.is_still and not stack.is_task for stack in waiting):
        return None
    managed_pids = {stack.pid for stack in stacks if stack.traits.is_managed}
    others = [stack for stack in stacks if stack not in waiting]
    if not all(stack.pid in managed_pids and _has_no_task(stack) for stack in others):
        return None
    awaits_processes = any(stack.channel not in _FUTEX_WAITS for stack in others)
    if awaits_processes and len(managed_pids) == 1:
        return None  # The workers are not watched.
    # A thread that has a task is nearer to the cause than the one that gave it the task.
    waiting.sort(key=lambda stack: (stack.tid == stack.pid, -stack.traits.origin))
    if ends := tuple(stack for stack in waiting if stack.traits.awaits_result):
        joining = tuple(stack for stack in waiting if stack not in ends)
        return Hang(ends, joining, awaited=Awaited.RESULT)
    return Hang(tuple(waiting), (), awaited=Awaited.THREAD)


def _has_no_task(stack: ThreadStack) -> bool:
    """Return whether a thread is out of work, so that it will produce no result."""
    if stack.traits.is_managed:
        return stack.is_still and stack.traits.is_without_task
    # A runtime's native threads wake up for their timers.
    return stack.channel in _FUTEX_WAITS and stack.process.cpu_cores <= MAX_CORES_OF_IDLE_RUNTIME


def _behind_initializers(stacks: Sequence[ThreadStack]) -> list[Hang]:
    """Find threads that block outside of any blocking call, while an initializer stands still."""
    still = [stack for stack in stacks if stack.is_still and stack.traits.is_managed]
    initializers = [stack for stack in still if stack.traits.in_initializer]
    pids = {stack.pid for stack in initializers}
    blocked = [
        stack
        for stack in still
        if stack.pid in pids and stack.channel is KernelState.FUTEX and not stack.traits.blocks_in
    ]
    blocked.sort(key=lambda stack: not stack.traits.in_initializer)
    others = tuple(stack for stack in initializers if stack not in blocked)
    return [Hang(tuple(blocked), others, awaited=Awaited.INITIALIZATION)] if blocked else []


def _chains_of_waits(stacks: Sequence[ThreadStack]) -> list[Hang]:
    """Follow the holders from each still thread. Chains that end alike become one hang."""
    graph = _WaitGraph(stacks)
    chains = defaultdict[object, list[tuple[list[ThreadStack], list[ThreadStack]]]](list)
    for first in (stack for stack in stacks if stack.is_still):
        path, cycle = graph.follow(first)
        if not cycle and graph.has_reader(path[-1]):
            continue
        if any(map(is_stuck, path)) or _is_closed(cycle, graph):
            end = path[-1]
            key = frozenset(cycle) or (end.state, end.traits.function, end.waits_on is None)
            chains[key].append((path, cycle))

    hangs = []
    for alike in chains.values():
        cycle = alike[0][1]
        ends = dict.fromkeys(cycle or (path[-1] for path, _ in alike))
        waiters = dict.fromkeys(stack for path, _ in alike for stack in path if stack not in ends)
        waiters = dict.fromkeys(sorted(waiters, key=lambda stack: not is_stuck(stack)))
        hangs.append(Hang(tuple(ends), tuple(waiters), _is_deadlock(cycle, graph)))
    return sorted(hangs, key=_rank)


def is_stuck(stack: ThreadStack) -> bool:
    """Return whether a thread or task stands still in the middle of some work."""
    if not stack.is_still or stack.state not in WAITS_DURING_WORK:
        return False
    if stack.is_task:
        return _is_task_stuck(stack)
    if stack.traits.awaits_result:
        return False  # Its worker may be busy. `_without_worker` looks at that.
    if stack.state is ThreadState.UPSTREAM and (_polls(stack) or not _has_sent_request(stack)):
        return False
    is_certain = stack.state in (ThreadState.DISK, ThreadState.FILE_LOCK, ThreadState.OUTPUT)
    # A server's workers may queue for an accept mutex, whose owner cannot be read.
    is_certain |= _waits_for_mutex(stack) and (stack.traits.is_managed or stack.holder is not None)
    return is_certain or not _may_be_background(stack)


def _is_task_stuck(task: ThreadStack) -> bool:
    """Return whether a task that stands still is held up in the application's work.

    Even idle programs have tasks that read from a connection, or offer the next item of a series.
    """
    if task.traits.origin < CodeOrigin.ENTRY_POINT:
        return False
    if task.state is ThreadState.LOCK:
        return "Semaphore" not in task.traits.callee_path
    if task.state is ThreadState.UPSTREAM and not task.process.upstream_wait_share:
        return False
    return not _may_be_background(task)


def _polls(stack: ThreadStack) -> bool:
    """Return whether a thread's process gives up calls and starts over, as a long poll does.

    The result is also True if one of the process's servers accepts no connections.
    """
    return any(reading.outbound.unresponsive_server for reading in stack.process.intervals)


def _has_sent_request(stack: ThreadStack) -> bool:
    """Return whether a thread that reads a socket is owed a response, unlike a subscriber.

    A Unix socket does not show who has sent last. Nor does one with TLS, whose server sends its
    session tickets after the request: there the client library says it, unless it reads a stream.
    """
    if stack.traits.is_client and _READS_STREAM.search(stack.traits.callee_path) is None:
        return True
    is_tcp = isinstance(stack.waits_on, OnSocket) and ":" in stack.waits_on.peer
    is_pending = stack.channel is KernelState.PEER or (
        stack.channel is KernelState.POLL and stack.process.upstream_wait_share > 0
    )
    return is_pending and (is_tcp or _serves_somebody(stack))


def _waits_for_mutex(stack: ThreadStack) -> bool:
    is_mutex = stack.holder is not None or waits_for_mutex(stack.traits)
    return stack.state is ThreadState.LOCK and is_mutex


def _may_be_background(stack: ThreadStack) -> bool:
    """Return whether a thread may be a server's helper, which waits while nothing happens."""
    process = stack.process
    is_server = process.is_server or process.has_unix_listener
    return is_server and not _serves_somebody(stack) and not process.slow_request_share


def _serves_somebody(stack: ThreadStack) -> bool:
    """Return whether a stack is in a callback or a worker's job, or blocks an event loop."""
    blocks_loop = stack.traits.in_event_loop and not stack.is_task
    return stack.traits.is_callback or stack.traits.in_worker or blocks_loop


def _is_deadlock(cycle: Sequence[ThreadStack], graph: _WaitGraph) -> bool:
    """Return whether there is a cycle, which no timeout or outside thread may end."""
    for stack in cycle:
        has_timeout = stack.channel is KernelState.FUTEX_TIMED and not is_monitor(stack.traits)
        if has_timeout or stack.state is ThreadState.UPSTREAM:
            return False
    # Any thread may release one of Python's locks, so programs use them as signals.
    is_signal = len(cycle) == 1 and cycle[0].traits.hides_builtins
    return bool(cycle) and not (is_signal and len(graph.threads_of(cycle[0].pid)) > 1)


def _is_closed(cycle: Sequence[ThreadStack], graph: _WaitGraph) -> bool:
    """Return whether waits that look idle form a cycle, and no other thread could end one."""
    processes = (stack.process for stack in cycle)
    return bool(cycle) and all(
        not process.is_server and len(graph.threads_of(process.pid)) == 1 for process in processes
    )


def _rank(hang: Hang) -> tuple[bool, int, int]:
    """Return a sort key: deadlocks first, then by the state at the end, then the fewest threads.

    An end that is not stuck itself, such as a holder that computes, comes before any that is.
    """
    end = hang.ends[0]
    order = WAITS_DURING_WORK.index(end.state) if is_stuck(end) else -1
    return not hang.is_deadlock, order, sum(stack.count for stack in hang.ends)


class _WaitGraph:
    """Knows for each thread the one that it waits for."""

    def __init__(self, stacks: Sequence[ThreadStack]) -> None:
        self._by_pid = defaultdict[int, list[ThreadStack]](list)
        for stack in stacks:
            self._by_pid[stack.pid].append(stack)
        self._by_tid = {stack.tid: stack for stack in stacks if stack.tid > 0}

    def threads_of(self, pid: int) -> list[ThreadStack]:
        """Return a process's threads and tasks."""
        return self._by_pid.get(pid, [])

    def has_reader(self, stack: ThreadStack) -> bool:
        """Return whether a full pipe's other end may be reading, too slowly to wake the writer.

        Any bytes that the process at the other end has read or written count, on whichever file.
        """
        is_writer = stack.state is ThreadState.OUTPUT and stack.holder is not None
        readers = self.threads_of(stack.holder.pid) if is_writer and stack.holder else []
        return any(
            reader.process.total(lambda reading: reading.io.total_bytes) for reader in readers[:1]
        )

    def follow(self, first: ThreadStack) -> tuple[list[ThreadStack], list[ThreadStack]]:
        """Return the chain from a thread on, and the part of it that is a cycle."""
        path = [first]
        while len(path) < MAX_CHAIN_LENGTH and (awaited := self._awaited_by(path[-1])):
            if awaited in path:
                return path, path[path.index(awaited) :]
            path.append(awaited)
        return path, []

    def _awaited_by(self, stack: ThreadStack) -> ThreadStack | None:
        """Return the next thread in a chain of waits, or None if the chain ends at ``stack``."""
        holder = stack.holder
        if holder is None:
            return None
        if holder.tid:
            awaited = self._by_tid.get(holder.tid)
            # What a joined thread does is of interest only if that is stuck as well.
            is_relevant = awaited is not None and (is_stuck(stack) or awaited.is_still)
            return awaited if is_relevant else None
        # Only the holder's process is known, so one of its threads has to be chosen.
        is_peer = stack.state is ThreadState.UPSTREAM
        if is_peer and holder.pid == stack.pid:
            return None  # Its other threads are as likely to wait for this one.
        others = [thread for thread in self.threads_of(holder.pid) if thread is not stack]
        for other in others:
            if is_stuck(other) or other.state is ThreadState.STOPPED:
                return other
        # Any of that process's threads may end the wait, unless the main one waits for another.
        main = self._by_tid.get(holder.pid)
        return main if main in others and main.holder is not None and not is_peer else None
