"""Finds the waits of threads that look idle although somebody is waiting for them.

An asynchronous web server sits in epoll both when it has no requests and when all of its requests
wait for a database:

    s            0                        6           10
    its thread   | epoll                              |
    clients      | wait for responses     |
    database     | owes a response        |
    result       | waits for a response   | idle      |

The clients wait for 60% of the time, and the process wants no CPU time, which would be subtracted.
So 60% of the idle time is a *hidden wait*. Only such shares are compared, and not exact times. If
the visible waits of its threads cover half of the clients' wait, there is no hidden wait at all.

`ProcessTotals.slow_request_share` is the share of the time in which clients wait. It is measured
where requests are traced, and is otherwise estimated from periodic readings of the sockets.

The timeline applies this correction to each process's slices, including those of the pseudo TIDs
`OTHER_THREADS` and `QUIET_THREADS`.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence, Set
from typing import NamedTuple

from msgspec import Struct
from msgspec.structs import replace

from kvtop.analysis.wall_time.process_totals import ProcessTotals, ThreadTotals
from kvtop.analysis.wall_time.slices import Slice, seconds_by, total_seconds
from kvtop.analysis.wall_time.stack_traits import StackTraits
from kvtop.analysis.wall_time.thread_state import spawns_frequently
from kvtop.model.events import OTHER_THREADS, QUIET_THREADS, KernelState, ThreadState
from kvtop.model.profile.code_origin import CodeOrigin
from kvtop.model.profile.languages.language import CONDITION_WAITS

MIN_RELIABLE_SLOW_REQUEST_SHARE = 0.7
"""Minimum fraction of time with slow responses for that measurement to be trusted. A smaller
fraction rests on few readings. In that case, the server's CPU time is accepted as an explanation
for the slow responses, in addition to its blocked time.
"""
MAX_BLOCKED_SHARE_OF_EVENT_LOOP = 0.1
"""Maximum fraction of its time that an event loop's thread may block outside the loop. A thread
that blocks more is assumed to handle one request at a time, so its idle time is really idle."""
MIN_SPAWNS_PER_SECOND_OF_LAUNCHER = 0.5
"""Rate of starting child processes at which an event loop that serves no requests is assumed to be
waiting for its children."""
MIN_UPSTREAM_COVERAGE = 0.75
"""Fraction of the clients' wait that calls to other servers must cover for the whole wait to be
attributed to those calls. Otherwise none of it is."""
MIN_RELATIVE_CPU_OF_MAIN_LOOP = 0.1
"""Minimum CPU time of a server's event loop, as a fraction of the busiest thread's. A loop with
less is a helper thread of the runtime."""

_NOT_BLOCKED = ThreadState.ON_CPU, ThreadState.RUNNABLE


class HiddenWait(Struct, frozen=True):
    """The true state of a thread during part of its apparently idle time."""

    state: ThreadState
    share: float
    """The fraction of the apparently idle time that is really this wait."""


_TRULY_IDLE = HiddenWait(ThreadState.IDLE, 0.0)


class RevealedSlices(NamedTuple):
    """A process's time slices, after waits that only looked idle have been reclassified."""

    event_loop: list[Slice]
    """The slices in epoll or a similar call that originally looked idle, whether or not they were
    reclassified. They may later be attributed to the event loop's tasks. Background threads are
    excluded, and so are threads that often block outside of an event loop.
    """
    other: list[Slice]


def reveal_hidden_waits(
    process: ProcessTotals, slices: Sequence[Slice], background_tids: Set[int]
) -> RevealedSlices:
    """Split each idle slice into a wait that really delays work, and truly idle time.

    ``background_tids`` are threads that no request waits for. Their idle time is left unchanged.
    """
    blocked = [
        piece for piece in slices if piece.state.is_active and piece.state not in _NOT_BLOCKED
    ]
    is_explained = _explains_slow_requests(process, total_seconds(blocked))
    exempt_tids = _find_synchronous_threads(process, blocked) | background_tids

    revealed = RevealedSlices([], [])
    for piece in slices:
        if piece.state is not ThreadState.IDLE or piece.tid in exempt_tids:
            revealed.other.append(piece)
            continue
        hidden = _TRULY_IDLE if is_explained else _find_hidden_wait(piece, process)
        group = revealed.event_loop if piece.channel is KernelState.EVENTS else revealed.other
        group.extend(_split(piece, hidden) if hidden.share else [piece])
    return revealed


def unexplained_wait_share(process: ProcessTotals, idle_share: float = 1.0) -> float:
    """Return the fraction of a thread's idle time in which clients were kept waiting.

    The process's CPU time and run-queue time are first subtracted from the clients' wait, because
    they already explain that part. ``idle_share`` is the fraction of wall time in which the thread
    was neither running nor runnable.
    """
    unexplained = process.slow_request_share - process.cpu_cores - process.runnable_threads
    return min(1.0, max(0.0, unexplained) / idle_share) if idle_share > 0 else 0.0


def _explains_slow_requests(process: ProcessTotals, blocked_seconds: float) -> bool:
    """Return whether a server's known waits explain at least half of its clients' waiting time.

    CPU time may count too; see `MIN_RELIABLE_SLOW_REQUEST_SHARE`.
    """
    slow_seconds = process.slow_request_share * process.seconds
    if not process.is_server or slow_seconds <= 0:
        return False
    visible_seconds = blocked_seconds
    if process.slow_request_share < MIN_RELIABLE_SLOW_REQUEST_SHARE:
        visible_seconds += process.cpu_cores * process.seconds
    return visible_seconds >= slow_seconds / 2


def _find_synchronous_threads(process: ProcessTotals, blocked: Sequence[Slice]) -> set[int]:
    outside_loop = (piece for piece in blocked if not piece.traits.in_event_loop)
    return {
        tid
        for tid, seconds in seconds_by(outside_loop, lambda piece: piece.tid).items()
        if seconds > MAX_BLOCKED_SHARE_OF_EVENT_LOOP * process.threads[tid].seconds
    }


def _split(idle: Slice, hidden: HiddenWait) -> Iterator[Slice]:
    wait = replace(idle, state=hidden.state, seconds=hidden.share * idle.seconds)
    if hidden.state is ThreadState.CHILD and idle.traits.origin is CodeOrigin.LIBRARY:
        wait = wait.without_stack()  # A library's loop is not to blame for what its children do.
    remainder = replace(idle, seconds=idle.seconds - wait.seconds)
    return (piece for piece in (wait, remainder) if piece.seconds)


def _find_hidden_wait(idle: Slice, process: ProcessTotals) -> HiddenWait:
    """Return what an idle slice may really be waiting for, judging by its system call."""
    # Idle workers wait on condition variables. Request handlers that also do are found by `wakers`.
    if idle.channel in CONDITION_WAITS and not idle.traits.sleeps:
        return _TRULY_IDLE
    thread = process.threads[idle.tid]
    share = unexplained_wait_share(process, 1 - thread.cpu_demand_seconds / thread.seconds)
    # A thread that never wakes up, like many main threads, is not serving requests.
    wakes_up = thread.cpu_seconds and (
        idle.tid not in (OTHER_THREADS, QUIET_THREADS) or idle.channel is KernelState.SLEEP
    )
    if idle.is_sleep and not idle.traits.awaits_work and wakes_up:
        return HiddenWait(ThreadState.SLEEP, share)
    match idle.channel:
        case KernelState.OTHER if _is_stuck_on_one_client(idle.traits, process):
            return HiddenWait(ThreadState.CLIENT, share)
        case KernelState.EVENTS if _is_launcher(process):
            return HiddenWait(ThreadState.CHILD, _share_with_children(process))
        case KernelState.EVENTS | KernelState.POLL:
            return _find_hidden_wait_of_loop(idle.traits, process, thread, share)
        case _:
            return _TRULY_IDLE


def _is_stuck_on_one_client(stack: StackTraits, process: ProcessTotals) -> bool:
    """Return whether a server reads from one client while the requests of others stay unread."""
    if not process.unread_request_share:
        return False
    return process.receives_requests or KernelState.PEER in stack.blocks_in


def _is_launcher(process: ProcessTotals) -> bool:
    only_listens = bool(process.unread_request_share) and not process.receives_requests
    if process.is_server and not only_listens:
        return False
    return process.children_started_per_second >= MIN_SPAWNS_PER_SECOND_OF_LAUNCHER


def _share_with_children(process: ProcessTotals) -> float:
    """Estimate the share of time spent waiting for child processes."""
    share = process.children_cpu_cores
    if spawns_frequently(process):
        share = max(share, process.rate(lambda interval: interval.child_processes.present_seconds))
    return min(1.0, share)


def _find_hidden_wait_of_loop(
    stack: StackTraits, process: ProcessTotals, thread: ThreadTotals, share: float
) -> HiddenWait:
    """Return what a thread that looks idle in epoll or poll is really waiting for.

    ``share`` is the fraction of that idle time in which clients were kept waiting.
    """
    has_function = stack.function is not None
    if has_function and stack.awaits_work:
        return _TRULY_IDLE
    # A program without clients is itself the one that waits for the responses.
    if process.upstream_wait_share and not process.is_server:
        return HiddenWait(ThreadState.UPSTREAM, process.upstream_wait_share)
    # Calls to other servers account for most of the clients' wait.
    if process.clients_upstream_share > MIN_UPSTREAM_COVERAGE * share:
        return HiddenWait(ThreadState.UPSTREAM, share)
    if has_function and not stack.in_event_loop:
        return _TRULY_IDLE
    if not _handles_requests(process, thread):
        return _TRULY_IDLE
    # A loop that keeps starting children is taken to wait for them, as that of Node.js does.
    return HiddenWait(ThreadState.CHILD if spawns_frequently(process) else ThreadState.TASK, share)


def _handles_requests(process: ProcessTotals, thread: ThreadTotals) -> bool:
    if not process.receives_requests:
        return False
    busiest = max(other.cpu_seconds for other in process.threads.values())
    return thread.cpu_seconds >= MIN_RELATIVE_CPU_OF_MAIN_LOOP * busiest
