"""Classifies a blocked thread as either idle or waiting for something that delays its work.

The kernel reports only the kind of system call, which is ambiguous. A thread that reads from a
socket may be waiting for a database's response, or for its next request. The stack and the
process's counters decide between the two.
"""

from __future__ import annotations

from kvtop.analysis.wall_time.process_totals import ProcessTotals, ThreadTotals
from kvtop.analysis.wall_time.stack_traits import StackTraits
from kvtop.model.events import KernelState, OnFile, OnSocket, WaitObject
from kvtop.model.events import ThreadState as ThreadState
from kvtop.model.profile.code_origin import CodeOrigin
from kvtop.model.profile.languages.language import (
    CHILD_LOOP_WAITS,
    CONDITION_WAITS,
    LOCK_WAITS,
    SERVER_CALL_WAITS,
)

MIN_BUSY_SHARE = 0.3
"""A thread that works for less of its time is a daemon with periodic tasks."""
MIN_SPAWNS_PER_SECOND = 3.0
"""Starting processes at this rate is part of a program's work, and not supervision."""
MIN_CORES_OF_WORKING_CHILDREN = 0.05
"""Child processes that use less CPU than this are idle."""
MIN_SHARE_OF_SECONDS_WITH_SPAWN = 0.3
"""A program that starts a process this regularly runs commands, even if they use no CPU."""
MIN_SHARE_OF_DORMANT_THREAD = 0.99
"""Of its time, in seconds in which it did not run at all. The rest allows for rounding."""

_POLLS = KernelState.POLL, KernelState.EVENTS
_UNAMBIGUOUS_STATES = {
    KernelState.FILE_LOCK: ThreadState.FILE_LOCK,
    KernelState.TRANSACTION: ThreadState.TRANSACTION,
    KernelState.SYNC: ThreadState.DISK,
    KernelState.DISK: ThreadState.DISK,
    KernelState.GIL: ThreadState.GIL,
    KernelState.RUNNING: ThreadState.ON_CPU,
    KernelState.RUNNABLE: ThreadState.RUNNABLE,
    KernelState.STOPPED: ThreadState.STOPPED,
    KernelState.UNOBSERVED: ThreadState.UNOBSERVED,
}


def classify_wait(
    channel: KernelState,
    stack: StackTraits,
    process: ProcessTotals,
    thread: ThreadTotals,
    waits_on: WaitObject | None = None,
) -> ThreadState:
    """Return the state of a thread that was seen in a kernel state with a given stack."""
    state = _classify(channel, stack, process, thread, waits_on)
    if is_dormant(thread) and _may_be_standing_by(state, channel, stack, waits_on):
        return ThreadState.IDLE
    return state


def is_dormant(thread: ThreadTotals) -> bool:
    """Return whether a thread has not run at all."""
    return thread.dormant_seconds >= MIN_SHARE_OF_DORMANT_THREAD * thread.seconds


def waits_for_mutex(stack: StackTraits) -> bool:
    """Return False for a condition or a semaphore, on which a thread may also wait for work."""
    is_bare_lock = stack.hides_builtins and not stack.blocks_in
    states = tuple(each for each in stack.blocks_in if each not in _POLLS)  # Ruby may poll in one.
    return states == LOCK_WAITS or is_bare_lock


def _may_be_standing_by(
    state: ThreadState, channel: KernelState, stack: StackTraits, waits_on: WaitObject | None
) -> bool:
    """Return whether a wait that never ends is as likely that for a signal or a notification."""
    if stack.is_callback or stack.in_worker or stack.in_event_loop:
        return False
    if state is ThreadState.THREAD:
        return True  # As with other futures, the thread that does the work has slices of its own.
    if state is ThreadState.LOCK:
        is_barrier = "barrier" in stack.callee_path.lower()
        return channel is not KernelState.MUTEX and not waits_for_mutex(stack) and not is_barrier
    has_called = channel is KernelState.PEER or (
        stack.is_client and not isinstance(waits_on, OnFile)
    )
    return state is ThreadState.UPSTREAM and not has_called


def _classify(
    channel: KernelState,
    stack: StackTraits,
    process: ProcessTotals,
    thread: ThreadTotals,
    waits_on: WaitObject | None,
) -> ThreadState:
    if channel in _UNAMBIGUOUS_STATES:
        return _UNAMBIGUOUS_STATES[channel]
    if channel in _POLLS and {channel, KernelState.FUTEX} <= set(stack.blocks_in):
        channel = KernelState.FUTEX  # It waits for a thread or a time, and watches for signals.
    if stack.blocks_in == CHILD_LOOP_WAITS and channel in CHILD_LOOP_WAITS:
        channel = KernelState.CHILD
    match channel:
        case KernelState.PIPE:
            return ThreadState.QUEUE if "Queue.put" in stack.callee_path else ThreadState.OUTPUT
        case KernelState.MUTEX:
            return ThreadState.LOCK
        case KernelState.PEER:
            return _classify_socket_read(stack, process)
        case KernelState.CHILD:
            return _classify_child_wait(stack, process)
        case KernelState.SLEEP:
            return _classify_sleep(stack, process, thread)
        case KernelState.FUTEX | KernelState.FUTEX_TIMED if stack.sleeps:  # As in Java and Ruby.
            return _classify_sleep(stack, process, thread)
        case KernelState.FUTEX | KernelState.FUTEX_TIMED:
            return _classify_futex(channel, stack, process, waits_on)
        case KernelState.OTHER if waits_on is None and _blocks_loop_during_call(stack, process):
            return ThreadState.UPSTREAM
        case _:
            return _classify_poll(channel, stack, process, waits_on)


def spawns_frequently(process: ProcessTotals) -> bool:
    """Return whether a process starts several child processes every second."""
    return process.children_started_per_second >= MIN_SPAWNS_PER_SECOND


def has_working_children(process: ProcessTotals) -> bool:
    """Return whether a process's children work for it. A supervisor of idle children is idle."""
    if process.children_cpu_cores >= MIN_CORES_OF_WORKING_CHILDREN:
        return True
    return _spawns_regularly(process)


def _spawns_regularly(process: ProcessTotals) -> bool:
    share = process.rate(lambda interval: min(1, interval.child_processes.started))
    return share >= MIN_SHARE_OF_SECONDS_WITH_SPAWN


def _only_serves(process: ProcessTotals) -> bool:
    """Return whether a server was never seen to call another one, so that it awaits no response."""
    return process.is_server and not (process.sends_requests or process.upstream_wait_share)


def _is_idle_worker(stack: StackTraits) -> bool:
    """Return whether a thread waits for its next job, or runs nothing but runtime code."""
    return stack.awaits_work or stack.function is None


def _blocks_loop_during_call(stack: StackTraits, process: ProcessTotals) -> bool:
    """Return whether an event loop's callback blocks, while a server owes the process a response.

    A sampler cannot classify a read from a socket that is newer than its table of sockets.
    """
    is_callback = stack.in_event_loop and stack.origin is CodeOrigin.APPLICATION
    return is_callback and not stack.awaits_work and process.upstream_wait_share > 0


def _classify_socket_read(stack: StackTraits, process: ProcessTotals) -> ThreadState:
    if stack.awaits_work:
        return ThreadState.IDLE
    if process.is_server and stack.origin is CodeOrigin.LIBRARY and not stack.in_request:
        return ThreadState.IDLE  # No application function runs, so it reads the next request.
    return ThreadState.UPSTREAM


def _classify_child_wait(stack: StackTraits, process: ProcessTotals) -> ThreadState:
    blocks_event_loop = stack.in_event_loop and stack.function is not None
    if blocks_event_loop or spawns_frequently(process):
        return ThreadState.CHILD
    if stack.origin < CodeOrigin.LIBRARY:
        return ThreadState.IDLE
    # A thread that joins long-lived workers is idle however busy they are.
    is_working = _spawns_regularly(process) if stack.awaits_work else has_working_children(process)
    return ThreadState.CHILD if is_working else ThreadState.IDLE


def _classify_sleep(
    stack: StackTraits, process: ProcessTotals, thread: ThreadTotals
) -> ThreadState:
    """Distinguish a sleep that delays work from a pause between two rounds of work."""
    if _is_idle_worker(stack):
        return ThreadState.IDLE
    schedulable_seconds = thread.seconds - thread.run_queue_seconds
    is_busy = thread.cpu_seconds >= MIN_BUSY_SHARE * schedulable_seconds
    handles_request = process.is_server and (stack.is_callback or stack.in_handshake)
    # In C, a plain pause goes through a library as well, such as APR or GLib.
    library_backs_off = stack.in_library and (stack.is_managed or stack.is_client)
    delays_work = any((is_busy, library_backs_off, handles_request, stack.in_event_loop))
    return ThreadState.SLEEP if delays_work else ThreadState.IDLE


def is_unknown_futex_wait(state: ThreadState, channel: KernelState) -> bool:
    """Return whether a wait was seen, but not whether it is for a lock or for work."""
    is_futex = channel in (KernelState.FUTEX, KernelState.FUTEX_TIMED)
    return is_futex and state is ThreadState.UNOBSERVED


def _classify_futex(
    channel: KernelState, stack: StackTraits, process: ProcessTotals, waits_on: WaitObject | None
) -> ThreadState:
    if stack.awaits_queue_space:
        return ThreadState.QUEUE
    if stack.enters_monitor:
        return ThreadState.LOCK
    without_reason = ThreadState.UNOBSERVED if stack.is_raw_call else ThreadState.IDLE
    if _is_idle_worker(stack):
        return ThreadState.IDLE if stack.function else without_reason
    if stack.awaits_connection:
        return ThreadState.CONNECTION
    if stack.is_client and (process.upstream_wait_share or process.sends_requests):
        return ThreadState.UPSTREAM  # The library's I/O thread reads the response.
    if stack.awaits_result:
        return ThreadState.THREAD
    if stack.in_library and stack.blocks_in == CONDITION_WAITS and not stack.is_managed:
        return ThreadState.THREAD  # A condition variable is no lock, whoever wraps it.
    if stack.hides_builtins and not stack.blocks_in:
        # Python's conditions, events and queues wait in ``Condition.wait``; a lock has no frame.
        may_be_gil = channel is KernelState.FUTEX_TIMED and waits_on is None
        is_lock = stack.origin >= CodeOrigin.ENTRY_POINT and not may_be_gil
    else:
        is_lock = stack.blocks_in == LOCK_WAITS or stack.in_library
    return ThreadState.LOCK if is_lock else without_reason


def _classify_poll(
    channel: KernelState, stack: StackTraits, process: ProcessTotals, waits_on: WaitObject | None
) -> ThreadState:
    """Classify epoll, poll or an unrecognized call. Sockets with a timeout read through these."""
    if _is_idle_worker(stack):
        return ThreadState.IDLE
    if channel is KernelState.EVENTS and waits_on is None and _only_serves(process):
        return ThreadState.IDLE
    is_poll = channel is KernelState.POLL
    is_on_socket = KernelState.PEER in stack.blocks_in or isinstance(waits_on, OnSocket)
    managed_code_reads = stack.is_managed and is_on_socket
    client_library_reads = stack.is_client and is_poll
    if not (managed_code_reads or client_library_reads):
        # If Python code polls by itself, only the file could tell a response from new work.
        polls_itself = (
            stack.hides_builtins
            and stack.origin is CodeOrigin.APPLICATION
            and not stack.callee_path
        )
        return ThreadState.UNOBSERVED if is_poll and polls_itself else ThreadState.IDLE
    # A read is a wait for a response only if the thread has sent a request before.
    application_polls = is_poll and stack.origin is CodeOrigin.APPLICATION
    calls_server = stack.blocks_in == SERVER_CALL_WAITS
    has_sent_request = any((stack.in_library, stack.in_event_loop, calls_server, application_polls))
    return ThreadState.UPSTREAM if has_sent_request else ThreadState.IDLE
