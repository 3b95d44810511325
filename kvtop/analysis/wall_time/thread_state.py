"""Decides whether a blocked thread is idle, or waits for something that delays its work.

`wait_classifier` says what a wait is for, but not whether anybody minds. The stack and the
process's counters decide that:

    wait            evidence                                         result
    socket read     a handler has called a database                  waits for a response
    socket read     a worker asks a job queue for its next job       idle
    sleep           it is in a server's request handler              sleeps
    sleep           a plain loop that computes for 40% of its time   sleeps
    sleep           a plain loop that computes for 1% of its time    idle

A wait's ``channel`` is its class of system call, and `StackTraits` are the facts that its stack
implies. `process_time` calls `thread_state` for each combination of these in each thread. Later
steps correct the result where other threads or waiting clients prove it wrong.

``wait.call`` is the channel, corrected where a runtime polls in place of the usual call. PEER is a
read of a response, EVENTS is epoll or select, POLL is poll(2), and OTHER is any other wait. The
state THREAD is a wait for another thread, and WAITING is one whose object is unknown.
"""

from __future__ import annotations

from kvtop.analysis.wall_time.process_totals import ProcessTotals, ThreadTotals
from kvtop.analysis.wall_time.stack_traits import StackTraits
from kvtop.analysis.wall_time.wait_classifier import WaitEvidence, blocks_in_builtin, classify_wait
from kvtop.model.events import KernelState, OnFile, WaitObject
from kvtop.model.events import ThreadState as ThreadState
from kvtop.model.profile.code_origin import CodeOrigin
from kvtop.model.profile.languages.language import CONDITION_WAITS

MIN_BUSY_SHARE = 0.3
"""Fraction of its time, excluding run-queue delay, that a thread must compute for its sleeps to
count as delays without other evidence. A thread that works less may be a daemon with periodic
tasks.
"""
MIN_SPAWNS_PER_SECOND = 3.0
"""Rate of starting child processes at which they count as part of a program's work rather than as
supervised workers."""
MIN_CORES_OF_WORKING_CHILDREN = 0.05
"""Minimum CPU usage, in cores, for a process's children to count as working."""
MIN_SHARE_OF_SECONDS_WITH_SPAWN = 0.3
"""Fraction of one-second intervals in which a process must start a child to count as regularly
running commands. This also detects commands that use no CPU.
"""
MIN_SHARE_OF_DORMANT_THREAD = 0.99
"""Fraction of the time range, measured in polling intervals, in which a thread must not have run at
all to count as dormant. It is below 1 to allow for rounding."""


def thread_state(
    channel: KernelState,
    stack: StackTraits,
    process: ProcessTotals,
    thread: ThreadTotals,
    waits_on: WaitObject | None = None,
    waker: int = 0,
) -> ThreadState:
    """Return what a blocked thread waits for, or `ThreadState.IDLE` if that delays no work.

    The result is `ThreadState.UNOBSERVED` if the evidence is ambiguous. ``waker`` is the TID of the
    thread that ended the wait, or 0 if none was seen.
    """
    calls_servers = bool(process.sends_requests or process.upstream_wait_share)
    wait = WaitEvidence(channel, waits_on, stack, waker, calls_servers=calls_servers)
    state = classify_wait(wait)
    if not _delays_work(state, wait, process, thread):
        return ThreadState.UNOBSERVED if _hides_its_purpose(wait) else ThreadState.IDLE
    if is_dormant(thread) and _may_be_standing_by(state, wait):
        return ThreadState.IDLE
    return state


def is_dormant(thread: ThreadTotals) -> bool:
    """Return whether a thread has not run at all in the time range of its totals."""
    return thread.dormant_seconds >= MIN_SHARE_OF_DORMANT_THREAD * thread.seconds


def _delays_work(
    state: ThreadState, wait: WaitEvidence, process: ProcessTotals, thread: ThreadTotals
) -> bool:
    stack = wait.stack
    if state is ThreadState.SLEEP:
        return _sleep_delays_work(stack, process, thread)
    if stack.awaits_latch:
        return True
    match wait.call:
        case KernelState.CHILD:
            return _child_delays_work(stack, process)
        case KernelState.PEER:
            return not _reads_next_request(stack, process)
        case KernelState.FUTEX | KernelState.FUTEX_TIMED:
            return _futex_delays_work(state, stack)
        case KernelState.EVENTS if process.is_server and not wait.calls_servers:
            return False
        case KernelState.EVENTS | KernelState.POLL | KernelState.OTHER:
            return state is ThreadState.UPSTREAM
    return True


def _hides_its_purpose(wait: WaitEvidence) -> bool:
    """Return whether the evidence cannot tell an idle wait from one that delays work."""
    stack = wait.stack
    if stack.function is not None and stack.awaits_work:
        return False
    if wait.call in CONDITION_WAITS:
        return stack.is_raw_call
    # If Python code polls by itself, only the polled file descriptor could tell whether it waits
    # for a response or for new work.
    is_python_application = stack.hides_builtins and stack.origin is CodeOrigin.APPLICATION
    return wait.call is KernelState.POLL and is_python_application and not stack.callee_path


def _may_be_standing_by(state: ThreadState, wait: WaitEvidence) -> bool:
    """Return whether a thread that never ran may just be idle, waiting to be notified."""
    stack = wait.stack
    # A thread in the middle of a request or a job is stuck, and not standing by.
    if stack.is_callback or stack.in_worker or stack.in_event_loop:
        return False
    if state in (ThreadState.THREAD, ThreadState.WAITING):
        return "barrier" not in stack.callee_path.lower()
    has_called = wait.channel is KernelState.PEER or (
        stack.is_client and not isinstance(wait.waits_on, OnFile)
    )
    return state is ThreadState.UPSTREAM and not has_called


def spawns_frequently(process: ProcessTotals) -> bool:
    """Return whether a process starts several child processes every second."""
    return process.children_started_per_second >= MIN_SPAWNS_PER_SECOND


def has_working_children(process: ProcessTotals) -> bool:
    """Return whether a process has children that use significant CPU, or often starts children.

    A process that does neither is assumed to be supervising idle children.
    """
    if process.children_cpu_cores >= MIN_CORES_OF_WORKING_CHILDREN:
        return True
    return _spawns_regularly(process)


def _spawns_regularly(process: ProcessTotals) -> bool:
    share = process.rate(lambda interval: min(1, interval.child_processes.started))
    return share >= MIN_SHARE_OF_SECONDS_WITH_SPAWN


def _is_idle_worker(stack: StackTraits) -> bool:
    return stack.awaits_work or stack.function is None


def _reads_next_request(stack: StackTraits, process: ProcessTotals) -> bool:
    if stack.origin is CodeOrigin.SYSTEM and not process.is_server:
        return False  # A stripped client, such as psql, has no frame that could tell.
    runs_no_handler = stack.origin is CodeOrigin.LIBRARY and not stack.in_request
    return stack.awaits_work or (process.is_server and runs_no_handler)


def _child_delays_work(stack: StackTraits, process: ProcessTotals) -> bool:
    """Distinguish waiting for a command's result from supervising long-lived children."""
    blocks_event_loop = stack.in_event_loop and stack.function is not None
    if blocks_event_loop or spawns_frequently(process):
        return True
    if stack.origin < CodeOrigin.LIBRARY:
        return False
    # A thread that only supervises long-lived workers is idle however busy they are.
    return _spawns_regularly(process) if stack.awaits_work else has_working_children(process)


def _sleep_delays_work(stack: StackTraits, process: ProcessTotals, thread: ThreadTotals) -> bool:
    """Distinguish a sleep that delays work from a pause between two rounds of work."""
    if _is_idle_worker(stack):
        return False
    schedulable_seconds = thread.seconds - thread.run_queue_seconds
    is_busy = thread.cpu_seconds >= MIN_BUSY_SHARE * schedulable_seconds
    handles_request = process.is_server and (stack.is_callback or stack.in_handshake)
    # In C, a plain pause goes through a library as well, such as APR or GLib.
    library_backs_off = stack.in_library and (stack.is_managed or stack.is_client)
    return any((is_busy, library_backs_off, handles_request, stack.in_event_loop))


def is_unknown_futex_wait(state: ThreadState, channel: KernelState) -> bool:
    """Return whether a wait is on a futex that could be either a lock or an idle wait for work."""
    is_futex = channel in (KernelState.FUTEX, KernelState.FUTEX_TIMED)
    return is_futex and state is ThreadState.UNOBSERVED


def _futex_delays_work(state: ThreadState, stack: StackTraits) -> bool:
    """Distinguish a wait for a lock, a result or queue space from a worker's wait for a job."""
    if state is ThreadState.QUEUE or stack.enters_monitor:
        return True
    if _is_idle_worker(stack):
        return False
    if state in (ThreadState.THREAD, ThreadState.WAITING):
        # A program's own workers wait for jobs on a condition variable, with no library in between.
        # A thread that is blocked inside a library is waiting for that call to return.
        return stack.awaits_result or (stack.in_library and not blocks_in_builtin(stack))
    return True
