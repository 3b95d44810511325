"""Attributes the idle time of an event loop to its *tasks*: asyncio tasks or goroutines.

While all tasks are suspended, the thread's own stack shows only epoll. Samples of the tasks' stacks
show what they wait for, so the time is divided among the tasks that delay something. For 10 s in
epoll, throughout which clients wait:

    tasks   suspended in          result
    9       a lock                9 s waiting for a lock
    1       a call to a server    1 s waiting for a response
    1       a heartbeat's sleep   nothing, because it delays nobody

If clients waited for only half of the time, the first two would get half as much. The other 5 s
would be idle time, with the heartbeat's stack.

The timeline passes in the loop's slices, and gets back slices with the tasks' stacks and the same
total. Before that, `false_idle` has estimated from the sockets alone how much of the loop's time
only looks idle. That estimate is used for tasks whose stacks do not show whether they delay
anybody. These tasks either sleep or await a *bare future*, which is not part of a known lock, pool
or client.

A task counts as a request handler if a library or a server has called its application code
(`StackTraits.is_callback`). Other tasks are *background* tasks.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterable, Sequence

from msgspec import Struct
from msgspec.structs import replace

from kvtop.analysis.wall_time.false_idle import HiddenWait, unexplained_wait_share
from kvtop.analysis.wall_time.process_totals import ProcessTotals
from kvtop.analysis.wall_time.slices import (
    Slice,
    concurrent_tasks,
    main_state,
    seconds_by,
    total_seconds,
)
from kvtop.analysis.wall_time.stack_traits import StackTraits
from kvtop.analysis.wall_time.thread_state import has_working_children
from kvtop.model.events import ThreadState
from kvtop.model.profile.code_origin import CodeOrigin
from kvtop.model.profile.frames import Frame

MIN_SLOW_REQUEST_SHARE = 0.1
"""Minimum fraction of time with slow responses for a server to count as keeping its clients
waiting. The length of the clients' wait then determines how much of the event loop's time is
attributed to tasks.
"""
MIN_TASKS_TO_EXPLAIN_CLIENTS = 0.5
"""Minimum mean number of blocked coroutines or goroutines needed to blame them for slow
responses.
"""
MAX_TASKS_OF_SINGLETON = 1.5
"""Threshold on the mean number of tasks that share a stack. Below it, the stack may belong to a
single background task rather than to concurrent requests.
"""
MAX_CORES_OF_IDLE_PROCESS = 0.005
"""CPU usage, in cores, below which a process counts as idle. Heartbeats and timers alone use
less."""
MAX_UPSTREAM_SHARE_OF_SUBSCRIBER = 0.1
"""Threshold on the fraction of time that a process awaits responses. Below it, a background task
that reads from a server is assumed to be a subscriber waiting for a push.
"""

_BACKOFF = re.compile(r"retry|backoff|limit", re.IGNORECASE)
_WAITS_INSIDE_POOL = "Queue.get", "wait_for", "Condition.wait"
"""The calls in which a task waits for a pool to have a free connection."""
_STREAMING_STATES = ThreadState.SLEEP, ThreadState.OUTPUT, ThreadState.QUEUE, ThreadState.CHILD
"""The states in which a request handler is assumed to be streaming events to its client, rather
than delaying a response. This applies only if hardly any client waits for a slow response.
"""
_MILLITASKS_PER_TASK = 1000


class TaskStack(Struct, frozen=True):
    """A stack in which coroutines or goroutines were found suspended."""

    stack: int
    traits: StackTraits
    task_count: float
    """The mean number of tasks with this stack per sample."""
    samples: int = 0
    """The number of times that a task was found with this stack."""


class _Blame(Struct, frozen=True):
    """The tasks that delay work, and the share of the event loop's idle time charged to them."""

    tasks: list[Slice]
    share: float


def attribute_to_tasks(
    loop_slices: list[Slice], task_stacks: Iterable[TaskStack], process: ProcessTotals
) -> list[Slice]:
    """Divide the time that a process spends in epoll among its coroutines or goroutines.

    ``loop_slices`` hold the time in epoll. They are returned unchanged if none of that time can be
    attributed to a task.
    """
    tasks = _make_task_slices(loop_slices, task_stacks, process)
    if not tasks:
        return loop_slices
    loop_seconds = total_seconds(loop_slices)
    # A process may have further loops without tasks, so the tasks get the time of only one.
    seconds = min(loop_seconds, process.seconds)
    blame = _assign_blame(tasks, process, _summarize_hidden_waits(loop_slices, seconds))
    if blame is None:
        return loop_slices

    blamed_stacks = {task.stack for task in blame.tasks}
    idle_tasks = [
        task for task in tasks if task.state is ThreadState.IDLE and task.stack not in blamed_stacks
    ]
    if not idle_tasks and not blame.tasks and not process.is_server:
        # It is unknown whether these waits on channels or futures delay anything. Count them as
        # idle, but keep their stacks.
        awaiting = (task for task in tasks if task.state is ThreadState.TASK)
        idle_tasks = [replace(task, state=ThreadState.IDLE) for task in awaiting]
    attributed = _distribute(seconds * blame.share, blame.tasks)
    attributed += _distribute(seconds * (1 - blame.share), idle_tasks)
    if not attributed:
        return loop_slices
    remaining_share = 1 - total_seconds(attributed) / loop_seconds
    return _spread_over_threads(attributed, loop_slices) + [
        replace(piece, state=ThreadState.IDLE, seconds=remaining_share * piece.seconds)
        for piece in loop_slices
    ]


def _spread_over_threads(tasks: Sequence[Slice], loop_slices: Sequence[Slice]) -> list[Slice]:
    """Divide the tasks' slices among an event loop's threads, preserving each thread's total time.

    In Go, the loop has several threads, which take turns to wait in epoll.
    """
    total = total_seconds(loop_slices)
    by_thread = seconds_by(loop_slices, lambda piece: piece.tid)
    return [
        replace(
            task,
            tid=tid,
            thread_count=seconds / total,
            seconds=task.seconds * seconds / total,
            task_count=task.task_count * seconds / total,
        )
        for task in tasks
        for tid, seconds in by_thread.items()
        if seconds > 0
    ]


def _make_task_slices(
    loop_slices: Sequence[Slice], task_stacks: Iterable[TaskStack], process: ProcessTotals
) -> list[Slice]:
    template = replace(loop_slices[0], thread_count=1.0, seconds=0.0)
    tasks = []
    for task in task_stacks:
        if task.traits.origin < CodeOrigin.ENTRY_POINT:
            continue
        state = classify_task(task.traits, process)
        if _is_standing_by(task, state, process):
            state = ThreadState.IDLE
        tasks.append(
            replace(
                template,
                state=state,
                stack=task.stack,
                traits=task.traits,
                task_count=task.task_count,
            )
        )
    return tasks


def _summarize_hidden_waits(loop_slices: Iterable[Slice], seconds: float) -> HiddenWait:
    """Return the event loop's main non-idle state, and its non-idle share of ``seconds``.

    The loop's non-idle waits were inferred from the process's sockets.
    """
    waits = [piece for piece in loop_slices if piece.state is not ThreadState.IDLE]
    if not waits:
        return HiddenWait(ThreadState.TASK, 0.0)
    return HiddenWait(main_state(waits), min(1.0, total_seconds(waits) / seconds))


def _distribute(seconds: float, tasks: Sequence[Slice]) -> list[Slice]:
    total = concurrent_tasks(tasks)
    return [replace(task, seconds=seconds * task.task_count / total) for task in tasks]


# What each task waits for


def classify_task(stack: StackTraits, process: ProcessTotals) -> ThreadState:
    """Return what a suspended coroutine or goroutine waits for.

    The result is `ThreadState.TASK` for a plain future, event or channel. Such a wait may either
    delay work or be idle time.
    """
    if stack.awaits_thread:
        return ThreadState.IDLE  # `pool_waits` corrects this if the pool is busy.
    for pattern, state in stack.waits.task_states.items():
        if re.search(pattern, stack.callee_path):
            return state
    if stack.sleeps:
        return ThreadState.SLEEP if _sleep_delays_work(stack, process) else ThreadState.IDLE
    if stack.awaits_work and not stack.callee_path.endswith("Queue.get"):
        return ThreadState.IDLE
    if stack.awaits_connection and stack.callee_path.endswith(_WAITS_INSIDE_POOL):
        return ThreadState.CONNECTION
    if stack.is_client:
        return ThreadState.UPSTREAM
    # In a server, the same read may be waiting for the next request.
    if not process.is_server and re.search(stack.waits.stream_reads, stack.callee_path):
        return ThreadState.UPSTREAM
    return ThreadState.TASK


def _sleep_delays_work(stack: StackTraits, process: ProcessTotals) -> bool:
    """Return whether a task's sleep is a library's backoff, or is inside a request handler."""
    if stack.is_client or (stack.in_library and _BACKOFF.search(stack.callee_path)):
        return True
    return process.is_server and stack.is_callback


def _is_standing_by(task: TaskStack, state: ThreadState, process: ProcessTotals) -> bool:
    if task.traits.is_callback:
        return False
    is_process_idle = process.cpu_cores < MAX_CORES_OF_IDLE_PROCESS
    match state:
        case ThreadState.QUEUE:
            # A single producer is merely working ahead. A slow consumer would show up in its own
            # stack.
            return task.task_count < MAX_TASKS_OF_SINGLETON
        case ThreadState.LOCK:
            return is_process_idle and "Semaphore" in task.traits.callee_path
        case ThreadState.CHILD:
            return not has_working_children(process)
        case ThreadState.UPSTREAM:
            if process.upstream_wait_share >= MAX_UPSTREAM_SHARE_OF_SUBSCRIBER:
                return False
            return is_process_idle or _has_visible_upstream_traffic(process)
        case _:
            return False


def _has_visible_upstream_traffic(process: ProcessTotals) -> bool:
    """Return whether the process was seen to exchange any data with another server.

    Such traffic shows that kvtop is able to observe the process's calls.
    """
    if process.sends_requests:
        return True
    return any(interval.outbound.bytes_received for interval in process.intervals)


# Which tasks delay something


def _assign_blame(
    tasks: Sequence[Slice], process: ProcessTotals, hidden: HiddenWait
) -> _Blame | None:
    """Choose the tasks to which the event loop's waiting time is attributed.

    Return None to leave the loop's slices unchanged. If the result lists no tasks, all of the time
    goes to any idle tasks, even if the process's sockets suggested a real wait.
    """
    blocked = [task for task in tasks if task.state not in (ThreadState.IDLE, ThreadState.TASK)]
    # If clients are kept waiting, the length of their wait decides how much time is blamed.
    if process.slow_request_share >= MIN_SLOW_REQUEST_SHARE:
        if concurrent_tasks(blocked) >= MIN_TASKS_TO_EXPLAIN_CLIENTS:
            return _Blame(blocked, unexplained_wait_share(process))
        return _blame_likely_requests(tasks, hidden)

    # Hardly any client waits, so the blame depends on how much the tasks themselves are blocked.
    if process.is_server:
        blocked = [task for task in blocked if not _is_streaming(task)]
    if blocked:
        return _Blame(blocked, _highest_blocked_share(blocked, tasks))
    polls_for_jobs = any(task.traits.is_client and task.traits.awaits_work for task in tasks)
    if polls_for_jobs and hidden.state is ThreadState.UPSTREAM:
        return _Blame([], 0.0)  # The pending call that the sockets show is only the poll for jobs.
    on_futures = _tasks_on_futures(tasks, hidden)
    return _Blame(on_futures, hidden.share * concurrent_tasks(on_futures) / concurrent_tasks(tasks))


def _blame_likely_requests(tasks: Sequence[Slice], hidden: HiddenWait) -> _Blame | None:
    """Guess which tasks are handling the slow requests.

    This is the fallback when too few tasks are visibly blocked to explain the slow responses.
    """
    if not hidden.share:
        return _Blame([], 0.0)
    requests = [task for task in _tasks_on_futures(tasks, hidden) if task.traits.is_callback]
    requests += [
        replace(task, state=ThreadState.SLEEP)
        for task in tasks
        if task.traits.sleeps and _comes_and_goes(task)
    ]
    return _Blame(requests, hidden.share) if requests else None


def _tasks_on_futures(tasks: Iterable[Slice], hidden: HiddenWait) -> list[Slice]:
    if not hidden.share:
        return []
    return [replace(task, state=hidden.state) for task in tasks if task.state is ThreadState.TASK]


def _comes_and_goes(task: Slice) -> bool:
    """Return whether several tasks share this stack and vary in number, as request handlers do.

    Background tasks, such as heartbeats, are constant in number. ``task_count`` is a mean over
    samples, so it can only be a non-integer if the number has varied.
    """
    return task.task_count > MAX_TASKS_OF_SINGLETON and not task.task_count.is_integer()


def _is_streaming(task: Slice) -> bool:
    return task.traits.is_callback and task.state in _STREAMING_STATES


def _highest_blocked_share(blocked: Iterable[Slice], tasks: Iterable[Slice]) -> float:
    """Compute the share of time that each function's tasks spend blocked, and return the largest.

    If 30 tasks each spend 1 s in a call and then pause for 29 s, on average one is in a call. The
    program is still idle, because each task is blocked for only a thirtieth of its time.
    """
    totals = _millitasks_by_function(tasks)
    return max(
        count / max(_MILLITASKS_PER_TASK, totals[function])
        for function, count in _millitasks_by_function(blocked).items()
    )


def _millitasks_by_function(tasks: Iterable[Slice]) -> Counter[Frame | None]:
    counts = Counter[Frame | None]()
    for task in tasks:
        counts[task.traits.outermost_function] += round(_MILLITASKS_PER_TASK * task.task_count)
    return counts
