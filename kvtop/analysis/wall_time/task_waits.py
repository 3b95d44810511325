"""What an idle event loop waits for, by looks at its tasks: those of asyncio, and goroutines.

The loop's time is divided among the tasks that hold something up. With 9 tasks at a lock and one
that asks a server, 10 s of epoll are 9 s of waiting for the lock and 1 s for an answer.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Sequence

from kvtop.analysis.wall_time.process_totals import Activity
from kvtop.analysis.wall_time.slices import Slice
from kvtop.analysis.wall_time.stack_traits import StackSummary
from kvtop.analysis.wall_time.wait_state import State, children_work, unexplained
from kvtop.profile.frames import Frame

_STATE_BY_CALLS = (
    # SQLAlchemy's pool has its own functions in a greenlet, which is not seen.
    (
        r"wait_for_\w*connection|greenlet_spawn>wait_for|sql\.\(\*DB\)\.conn>\w+\.sel",
        State.CONNECTION,
    ),
    (r"(Lock|Semaphore|Limiter)\.acquire|sync\.\(\*(RW)?Mutex", State.LOCK),
    (r"Queue\.put|runtime\.chansend", State.QUEUE),
    (r"drain(_helper)?$|poll\.\(\*FD\)\.Write", State.OUTPUT),
    (r"Process\.(wait|communicate)|exec\.\(\*Cmd\)", State.CHILD),
)
_WAITS_IN_POOL = "Queue.get", "wait_for", "Condition.wait"
_OF_STREAMS = State.SLEEP, State.OUTPUT, State.QUEUE, State.CHILD
"""Where no client waits, a request that waits so is a stream of news."""


def _state(stack: StackSummary, process: Activity) -> State:
    """TASK where it awaits a future, an event or a channel: that may be work, or rest."""
    if stack.awaits_thread:
        return State.REST  # That thread has its own place in the account.
    for calls, state in _STATE_BY_CALLS:
        if re.search(calls, stack.below):
            return state
    if stack.sleeps:
        is_told_to = stack.is_client or re.search(r"(?i)retry|backoff|limit", stack.below)
        is_work = is_told_to or (process.serves and stack.is_called_back)
        return State.SLEEP if is_work else State.REST
    if stack.awaits_work and not stack.below.endswith("Queue.get"):
        return State.REST
    if stack.awaits_connection and stack.below.endswith(_WAITS_IN_POOL):
        return State.CONNECTION
    # A server that reads by itself may wait for the next request.
    reads = not process.serves and re.search(r"StreamReader|netFD\)\.Read", stack.below)
    return State.ANSWER if stack.is_client or reads else State.TASK


def divide_loop(
    found: Sequence[Slice], process: Activity, seconds: float, hidden: State, part: float
) -> list[Slice]:
    """The tasks with their parts of the loop's idle ``seconds``; [] leaves these to the loop.

    By its sockets alone, the loop would be in the state ``hidden`` for that ``part`` of the time.
    """
    tasks = [one._replace(state=_state(one.summary, process)) for one in found]
    tasks = [one._replace(state=State.REST) if _stands_by(one, process) else one for one in tasks]
    waiting = [one for one in tasks if one.state not in (State.REST, State.TASK)]
    vague = [one._replace(state=hidden) for one in tasks if one.state is State.TASK]
    streams = {t.stack for t in tasks if t.state in _OF_STREAMS and t.summary.is_called_back}
    if process.clients_wait >= 0.1 and _number(waiting) >= 0.5:
        part = unexplained(process)
    elif process.clients_wait >= 0.1:
        # Requests wait for something that shows no more than a future does, or they are own tasks.
        waiting = [one for one in vague if one.summary.is_called_back and part]
        # Heartbeats are as many at each look.
        sleeps = (t for t in tasks if t.summary.sleeps and t.tasks > 1.5 and t.tasks % 1)
        waiting += [one._replace(state=State.SLEEP) for one in sleeps if part]
        if part and not waiting:
            return []
    elif waiting := [one for one in waiting if not (process.serves and one.stack in streams)]:
        part = _busiest(waiting, tasks)
    else:
        waiting = vague if part else []
        part *= _number(waiting) / _number(tasks)
    chosen = {one.stack for one in waiting}
    resting = [one for one in tasks if one.stack not in chosen and one.state is State.REST]
    return [
        one._replace(seconds=seconds * share * one.tasks / _number(group))
        for group, share in ((waiting, part), (resting, 1 - part))
        for one in group
    ]


def _stands_by(waiting: Slice, process: Activity) -> bool:
    """Whether they are no requests, and wait only since there is nothing to do."""
    is_idle = process.ran < 0.005
    uses_tcp = process.total(lambda one: one.outbound.packets_sent + one.outbound.bytes_received)
    return not waiting.summary.is_called_back and {
        State.QUEUE: waiting.tasks < 1.5,  # It makes things ahead; who takes them is told if slow.
        State.LOCK: is_idle and "Semaphore" in waiting.summary.below,
        State.CHILD: not children_work(process),
        State.ANSWER: process.awaits_response < 0.1 and bool(uses_tcp or is_idle),  # a subscriber
    }.get(waiting.state, False)


def _number(tasks: Sequence[Slice]) -> float:
    return sum(one.tasks for one in tasks)


def _busiest(waiting: Sequence[Slice], tasks: Sequence[Slice]) -> float:
    """The greatest part (0..1) of their time that tasks of one kind are ``waiting``.

    Of 30 tasks that each ask for a moment and then pause, one asks at all times: they are idle.
    """
    waits, all_of = Counter[Frame | None](), Counter[Frame | None]()
    for sums, some in (waits, waiting), (all_of, tasks):
        for one in some:
            sums[one.summary.outermost] += round(1000 * one.tasks)
    return max(number / max(1000, all_of[function]) for function, number in waits.items())
