"""Finds the code that waits for a worker pool, and so is responsible for the pool's work.

A worker's stack begins at the pool, and does not show who submitted the job. But the submitter
waits in a stack of its own, as a suspended task or as a thread that is blocked on a future:

    samples   waiting stack                       cut to
    85        serve > count_facets > query        serve > count_facets
    15        serve > load_page > query           serve > load_page

Both wait in ``query``, which therefore says nothing about whose work it is. So each stack is cut
below the function that tells it apart from the others. A waiting stack is never joined to a
worker's, because no sample shows which worker has which job.
"""

from __future__ import annotations

import re
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import NamedTuple

from msgspec.structs import replace

from kvtop.analysis.wall_time.job_waits import join_symbols
from kvtop.analysis.wall_time.slices import Slice, seconds_by, total_seconds
from kvtop.analysis.wall_time.task_waits import TaskStack
from kvtop.model.events import ThreadState
from kvtop.model.profile.code_origin import CodeOrigin, code_origin
from kvtop.model.profile.frames import Frame
from kvtop.model.profile.languages import language_of
from kvtop.model.profile.stacks import StackTable

_MAX_CALLS_TO_POOL = 2
"""The number of calls within which the application must reach the pool, as in ``wait_for >
to_thread``. If there are more, a framework has submitted the job, and the application's function
is only a middleware."""


class PoolWait(NamedTuple):
    """What a stack shows of a wait for a pool's job."""

    depths: tuple[int, ...]
    """The indices of the application's frames, innermost first. Empty if the job was not submitted
    by the application."""
    is_queued: bool
    """Whether no worker has taken the job yet. Only a task's stack can show that."""


def pool_wait(table: StackTable, stack: int) -> PoolWait | None:
    """Return None unless a stack waits for a pool's job. Call this through `StackTable.cached`."""
    frames = table.resolved(stack)
    own = [i for i, frame in enumerate(frames) if code_origin(frame) >= CodeOrigin.ENTRY_POINT]
    if not frames:
        return None
    waits = language_of(frames[own[-1] if own else 0]).waits
    callees = frames[own[-1] + 1 :] if own else frames
    path = join_symbols(callees)
    awaits_result = re.search(waits.results, path) is not None
    if not awaits_result and not re.search(waits.delegation, path):
        return None
    is_direct = awaits_result or re.search(
        waits.delegation, join_symbols(callees[:_MAX_CALLS_TO_POOL])
    )
    is_queued = re.search(waits.queued_jobs, path) is not None
    return PoolWait(tuple(reversed(own)) if is_direct else (), is_queued)


def submits_job(table: StackTable, stack: int | None) -> bool:
    """Return whether the application waits in a stack for a job that it has submitted."""
    wait = None if stack is None else table.cached(pool_wait)(stack)
    return wait is not None and bool(wait.depths)


def runs_job(table: StackTable, stack: int) -> bool:
    """Return whether a stack is that of a pool's job. Call this through `StackTable.cached`."""
    return any(frame in language_of(frame).waits.job_runners for frame in table.resolved(stack))


def cut_stacks(table: StackTable, stacks: Iterable[int]) -> dict[int, int]:
    """Map each stack in which the application waits for a job to that stack without its helpers.

    A helper is a function through which different callers reach the pool.
    """
    paths: dict[int, tuple[Frame, ...]] = {}
    depths: dict[int, Sequence[int]] = {}
    callers = defaultdict[tuple[Frame, ...], set[Frame]](set)
    for stack in stacks:
        if (wait := table.cached(pool_wait)(stack)) and wait.depths:
            frames, depths[stack] = table.resolved(stack), wait.depths
            path = paths[stack] = tuple(frames[depth].function for depth in wait.depths)
            for count in range(1, len(path)):
                callers[path[:count]].add(path[count])
    cut = {}
    for stack, path in paths.items():
        helpers = max((n for n in range(1, len(path)) if len(callers[path[:n]]) > 1), default=0)
        kept = table.frames(stack)[: depths[stack][helpers] + 1]
        cut[stack] = table.stack_id(kept) if helpers else stack
    return cut


def without_helpers(table: StackTable, weights: Mapping[int, int]) -> Counter[int]:
    """Return weights by stack ID, with the stacks that wait for a job cut by `cut_stacks`."""
    cut, merged = cut_stacks(table, weights), Counter[int]()
    for stack, weight in weights.items():
        merged[cut.get(stack, stack)] += weight
    return merged


def with_cut_stacks(table: StackTable, slices: Sequence[Slice]) -> list[Slice]:
    """Return the slices, with the stacks of waits for a job cut by `cut_stacks`."""
    waits = (piece.stack for piece in slices if piece.state is ThreadState.THREAD)
    cut = cut_stacks(table, {stack for stack in waits if stack is not None})
    return [
        replace(piece, stack=cut[piece.stack]) if piece.stack in cut else piece for piece in slices
    ]


def reveal_pool_waits(
    table: StackTable,
    in_loop: Sequence[Slice],
    other: Sequence[Slice],
    tasks: Sequence[TaskStack],
    seconds: float,
) -> list[Slice]:
    """Return a process's slices, with its waits for a busy pool as `ThreadState.THREAD`.

    ``in_loop`` is the time in which an event loop waits for events, and ``other`` all other time.
    ``seconds`` is the length of the time range.
    """

    def awaits_job(waiter: Slice | TaskStack) -> bool:
        # An entry point such as main only waits for the workers to finish.
        return waiter.traits.origin is CodeOrigin.APPLICATION and submits_job(table, waiter.stack)

    waiting = list(filter(awaits_job, tasks))
    blocked = {piece for piece in other if piece.state is ThreadState.IDLE and awaits_job(piece)}
    if not waiting and not blocked:
        return [*other, *in_loop]
    waiters = {piece.tid for piece in (*in_loop, *blocked)}
    busy_seconds = total_seconds(
        piece for piece in other if piece.state.is_active and piece.tid not in waiters
    )
    # A job that never does anything, such as one that waits for input, delays nobody.
    if busy_seconds < max(seconds_by(blocked, lambda piece: piece.tid).values(), default=0) / 2:
        blocked = set()
    threads = [
        replace(piece, state=ThreadState.THREAD) if piece in blocked else piece for piece in other
    ]
    task_seconds = seconds * min(1.0, sum(task.task_count for task in waiting))
    return [*threads, *_with_waiting_tasks(in_loop, waiting, min(task_seconds, busy_seconds))]


def _with_waiting_tasks(
    in_loop: Sequence[Slice], waiting: Sequence[TaskStack], seconds: float
) -> list[Slice]:
    """Give up to ``seconds`` of an event loop's unexplained time to the ``waiting`` tasks."""

    def is_unexplained(piece: Slice) -> bool:
        return piece.state in (ThreadState.IDLE, ThreadState.TASK)

    unexplained = list(filter(is_unexplained, in_loop))
    total, tasks = total_seconds(unexplained), sum(task.task_count for task in waiting)
    if not seconds or not total:
        return list(in_loop)
    share = min(1.0, seconds / total)
    slices = [
        replace(piece, seconds=(1 - share) * piece.seconds) if is_unexplained(piece) else piece
        for piece in in_loop
    ]
    templates = {piece.tid: piece for piece in unexplained}
    for tid, of_thread in seconds_by(unexplained, lambda piece: piece.tid).items():
        slices += (
            replace(
                templates[tid],
                state=ThreadState.THREAD,
                seconds=share * of_thread * task.task_count / tasks,
                stack=task.stack,
                traits=task.traits,
                task_count=task.task_count * of_thread / total,
                waker=0,
            )
            for task in waiting
        )
    return [piece for piece in slices if piece.seconds]


def with_awaiting_functions(
    table: StackTable,
    slices: Sequence[Slice],
    more_stacks: Callable[[], Iterable[int]],
) -> list[Slice]:
    """Report each wait for a pool under the function that `cut_stacks` leaves as its innermost.

    The slices keep their whole stacks. ``more_stacks`` gives further evidence of helpers.
    """
    waits = (piece.stack for piece in slices if piece.state is ThreadState.THREAD)
    stacks = {stack for stack in waits if stack is not None and submits_job(table, stack)}
    cut = cut_stacks(table, {*stacks, *more_stacks()}) if stacks else {}

    def named(piece: Slice) -> Slice:
        if piece.stack not in stacks or cut[piece.stack] == piece.stack:
            return piece
        function = table.resolved(cut[piece.stack])[-1]
        return replace(piece, traits=replace(piece.traits, function=function))

    return list(map(named, slices))
