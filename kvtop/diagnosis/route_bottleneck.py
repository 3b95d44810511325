"""Turns the largest row of a slow route into a bottleneck, so that the usual rules explain it."""

from __future__ import annotations

from collections.abc import Sequence

from msgspec.structs import replace

from kvtop.analysis.app_frames import AppFunction
from kvtop.analysis.outline.model import Doing
from kvtop.analysis.requests.outline import TaskWaits
from kvtop.analysis.requests.slow_route import SlowRoute
from kvtop.analysis.requests.stages import Phase
from kvtop.analysis.requests.table import Row
from kvtop.analysis.wall_time.slices import microseconds_by_stack
from kvtop.diagnosis.bottleneck import Bottleneck, bottleneck_in
from kvtop.diagnosis.snapshot import Snapshot
from kvtop.model.events import ThreadState

_OF_TASKS = (
    ThreadState.TASK,
    ThreadState.SLEEP,
    ThreadState.LOCK,
    ThreadState.CONNECTION,
    ThreadState.QUEUE,
    ThreadState.UPSTREAM,
    ThreadState.OUTPUT,
    ThreadState.CHILD,
    ThreadState.TRANSACTION,
)
"""The kernel sees only an idle thread while a coroutine or goroutine waits in one of these."""
_ON_TIMELINE = {
    ThreadState.INPUT: (ThreadState.UPSTREAM, ThreadState.CHILD, ThreadState.CLIENT),
    ThreadState.KERNEL: (ThreadState.LOCK, ThreadState.DISK),
    ThreadState.OUTPUT: (ThreadState.OUTPUT, ThreadState.QUEUE),
    ThreadState.IDLE: _OF_TASKS,
}
"""The timeline also reads stacks, and so can tell more about these states."""


def route_bottleneck(
    snapshot: Snapshot, route: SlowRoute, of_threads: Sequence[Bottleneck]
) -> Bottleneck | None:
    """Return the thread time behind a route's largest row; None if the targets have none.

    ``of_threads`` are the bottlenecks of all thread time, the largest first.
    """
    row = explained_row(route)
    states, function = _wanted(row, route.is_tail)
    matches = [each for each in of_threads if each.state in states and _has(each, function)]
    if matches:
        bottleneck = matches[0]
    elif function is not None or row.phase is Phase.CALLING:
        bottleneck = bottleneck_in(snapshot, states, function)
    else:
        return None
    # Counters describe the whole program, and so not what only a few of its requests wait for.
    is_primary = not route.is_tail or any(bottleneck is each for each in of_threads[:1])
    return replace(bottleneck, row=row, is_primary=is_primary) if states else None


def task_waits(bottleneck: Bottleneck) -> TaskWaits | None:
    """Return the stacks of the tasks that wait during a bottleneck's row, if tasks do."""
    if bottleneck.row is None or not bottleneck.has_tasks:
        return None
    stacks = microseconds_by_stack(bottleneck.slices)
    return TaskWaits(bottleneck.row, Doing(bottleneck.state), stacks)


def explained_row(route: SlowRoute) -> Row:
    """Return the largest row, unless the requests only wait for the likes of their own work."""
    own, row = route.own_row, route.row
    if own is None:
        return row
    if row.state is ThreadState.RUNNABLE:  # No rule has found other programs at fault.
        return own
    queues_behind_itself = row.phase is Phase.QUEUED and row.behind in ("", route.name)
    return own if queues_behind_itself and own.phase is Phase.CALLING and own.is_chatty else row


def _wanted(row: Row, is_tail: bool) -> tuple[Sequence[ThreadState], AppFunction | None]:
    """Return the states and the function that the targets' threads have during a row."""
    reason = row.main_reason(is_tail)
    if row.phase in (Phase.CALLING, Phase.CONNECTING) or row.hops:
        return [ThreadState.UPSTREAM], row.function if len(row.hops) == 1 else None
    if reason is None or reason.is_garbage_collection or row.phase is Phase.CLIENT:
        return (), None
    if reason.is_safepoint:
        return (), None  # It stops a thread anywhere, so no rule about locks applies.
    if row.phase is Phase.BLOCKED and row.function is not None and row.state is not None:
        return [row.state], row.function
    if row.phase in (Phase.AWAITING_TURN, Phase.BLOCKED):
        return [state for state in _OF_TASKS if state is not ThreadState.UPSTREAM], None
    if reason.hops:
        return [ThreadState.UPSTREAM], None
    if reason.state in (ThreadState.RUNNABLE, ThreadState.STOPPED, ThreadState.UNOBSERVED):
        return (), None
    if row.phase is Phase.QUEUED and reason.state is ThreadState.INPUT:
        return [ThreadState.CHILD, ThreadState.CLIENT], None  # A call would have hops.
    if reason.state is ThreadState.IDLE and reason.function is not None:
        return (), None  # An idle thread is no bottleneck, even if requests wait for it.
    return _ON_TIMELINE.get(reason.state, [reason.state]), reason.function


def _has(bottleneck: Bottleneck, function: AppFunction | None) -> bool:
    """Return whether a bottleneck is about a function. Any is, if that is unknown."""
    if function is None:
        return True
    chain = bottleneck.part.chain if bottleneck.part else ()
    return any(each.frame == function.frame for each in (*chain, bottleneck.function) if each)
