"""What a waiting thread waits for: work that costs time, or rest until there is something to do.

The kernel tells a system call, which can mean either. A thread that reads from a socket may wait
for a database's answer or for the next request: the stack and the process's clients decide.
"""

from __future__ import annotations

from enum import StrEnum

from kvtop.analysis.wall_time.process_totals import Activity, ThreadSums
from kvtop.analysis.wall_time.stack_traits import ASKS_SERVER, StackSummary
from kvtop.events import WaitChannel
from kvtop.profile.code_origin import CodeOrigin


class State(StrEnum):
    COMPUTES = "computes"
    NO_CPU = "waits for a CPU"
    LOCK = "waits for a lock"
    GIL = "waits for Python's GIL"
    CONNECTION = "waits for a free connection of its pool"
    FILE_LOCK = "waits for a file lock"
    TRANSACTION = "waits for another transaction's lock"
    DISK = "waits for the disk"
    ANSWER = "waits for an answer"
    CHILD = "waits for a process"
    OUTPUT = "waits until its output is read"
    QUEUE = "waits for room in a full queue"
    SLEEP = "sleeps"
    TASK = "waits for a timer or a task of its own"
    CLIENT = "waits for one client while others queue"
    REST = "at rest"
    """It waits for work, which counts as no active time."""


MIN_PROCESSES_A_SECOND = 3.0
MIN_BUSY = 0.3
"""The part of its time (0..1) from which on a thread has much to do."""


def state_of(
    doing: WaitChannel, stack: StackSummary, process: Activity, thread: ThreadSums
) -> State:
    expected = doing in stack.waits_for  # else the wait may be the interpreter's own
    match doing:
        case WaitChannel.FILE_LOCK:
            return State.FILE_LOCK
        case WaitChannel.TRANSACTION:
            return State.TRANSACTION
        case WaitChannel.SYNC | WaitChannel.DISK:
            return State.DISK
        case WaitChannel.PIPE:
            return State.QUEUE if "Queue.put" in stack.below else State.OUTPUT
        case WaitChannel.MUTEX:  # The GIL has a mutex inside.
            return State.GIL if stack.has_gil and not expected else State.LOCK
        case WaitChannel.PEER:
            # A server's library reads the next request while no function of the program runs.
            reads_next = process.serves and stack.owner is CodeOrigin.LIBRARY
            return State.REST if stack.awaits_work or reads_next else State.ANSWER
        case WaitChannel.CHILD if _starts_processes(process) or (
            stack.in_event_loop and stack.function
        ):
            return State.CHILD
        case WaitChannel.CHILD if stack.owner >= CodeOrigin.LIBRARY:
            return State.CHILD if children_work(process, stack.awaits_work) else State.REST
        case _ if stack.awaits_work or stack.function is None:  # A worker without work.
            return State.REST
        case WaitChannel.SLEEP:
            # A program that has little to do sleeps between two rounds of its work.
            works = thread.ran >= MIN_BUSY * (thread.seconds - thread.queued)
            called = stack.in_library or (stack.is_python and not expected)
            called |= process.serves and stack.is_called_back
            return State.SLEEP if works or called or stack.in_event_loop else State.REST
        case WaitChannel.FUTEX | WaitChannel.FUTEX_TIMED:
            if stack.awaits_connection:
                return State.CONNECTION
            is_timed = doing is WaitChannel.FUTEX_TIMED
            asks = process.awaits_response or process.total(lambda one: one.outbound.packets_sent)
            if stack.is_client and asks and (expected or not is_timed):
                return State.ANSWER  # Another thread reads it.
            if stack.has_gil and not expected:  # Waits for the GIL have a time-out.
                return State.GIL if is_timed else State.REST
            is_lock = WaitChannel.MUTEX in stack.waits_for or stack.in_library
            return State.LOCK if is_lock else State.REST
        case WaitChannel.EVENTS | WaitChannel.POLL | WaitChannel.OTHER:
            # Who reads in an event loop, or has a library do it, has asked for something.
            reads = stack.is_python and WaitChannel.PEER in stack.waits_for
            reads = reads or (stack.is_client and doing is WaitChannel.POLL)
            asks = stack.in_library or stack.in_event_loop or stack.waits_for == ASKS_SERVER
            asks = asks or (doing is WaitChannel.POLL and stack.owner is CodeOrigin.APPLICATION)
            return State.ANSWER if reads and asks else State.REST
    return State.REST


def hidden_wait(
    doing: WaitChannel, stack: StackSummary, process: Activity, thread: ThreadSums
) -> tuple[State, float]:
    """What a thread at rest waits for while others wait for it, and in which part of its rest.

    An event loop looks idle in epoll while its tasks wait for an answer or a timer: it is not at
    rest in the time that clients wait for this process, except where that computes.
    """
    not_at_rest = unexplained(process, rest=1 - (thread.ran + thread.queued) / thread.seconds)
    if doing is WaitChannel.SLEEP and not stack.awaits_work:
        return State.SLEEP, not_at_rest
    # The master of a server with workers only listens.
    answers = process.total(lambda one: one.inbound.packets_received) > 0
    if (
        doing is WaitChannel.OTHER
        and process.untaken
        and (answers or WaitChannel.PEER in stack.waits_for)
    ):
        return State.CLIENT, not_at_rest
    supervises = not process.serves or (process.untaken and not answers)
    if (
        doing is WaitChannel.EVENTS
        and supervises
        and process.rate(lambda one: one.child_processes.started) >= 0.5
    ):
        # Its processes end so soon that they have no place of their own in the account.
        waits = (
            process.rate(lambda one: one.child_processes.present_seconds)
            if _starts_processes(process)
            else 0.0
        )
        return State.CHILD, min(
            1.0, max(waits, process.rate(lambda one: one.child_processes.cpu_seconds))
        )
    in_program = stack.function is not None
    if doing not in (WaitChannel.EVENTS, WaitChannel.POLL) or (stack.awaits_work and in_program):
        return State.REST, 0.0
    if process.awaits_response and not process.serves:
        return State.ANSWER, process.awaits_response
    if process.awaits_response > 0.75 * not_at_rest:  # Else requests wait for something else, too.
        return State.ANSWER, not_at_rest
    # A runtime's own event loops hardly run.
    works = thread.ran >= 0.1 * max(one.ran for one in process.threads.values())
    if not answers or not works or (in_program and not stack.in_event_loop):
        return State.REST, 0.0
    # Node.js starts processes and waits for them in an event loop of its own.
    return State.CHILD if _starts_processes(process) else State.TASK, not_at_rest


def unexplained(process: Activity, rest: float = 1.0) -> float:
    """The part (0..1) of the ``rest`` in which clients wait while the process does not compute."""
    return min(1.0, max(0.0, process.clients_wait - process.ran - process.queued) / rest)


def children_work(process: Activity, only_new: bool = False) -> bool:
    """A supervisor, whose processes go on and on, rests if they do."""
    compute = process.rate(lambda one: one.child_processes.cpu_seconds) >= 0.05 and not only_new
    return compute or process.rate(lambda one: min(1, one.child_processes.started)) >= 0.3


def _starts_processes(process: Activity) -> bool:
    return process.rate(lambda one: one.child_processes.started) >= MIN_PROCESSES_A_SECOND
