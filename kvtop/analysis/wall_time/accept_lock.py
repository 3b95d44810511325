"""Recognizes a pool whose workers take turns to wait for work, by holding a lock meanwhile.

One worker holds the lock and waits in ``accept`` or for a queue. The others wait for the lock in
the same function, and are as idle as it is.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence

from msgspec.structs import replace

from kvtop.analysis.wall_time.process_totals import ProcessTotals
from kvtop.analysis.wall_time.slices import Slice, slices_within
from kvtop.analysis.wall_time.thread_state import is_dormant
from kvtop.model.events import Holder, KernelState, ThreadState
from kvtop.model.profile.stacks import StackTable

_LOCKS = ThreadState.LOCK, ThreadState.FILE_LOCK


def with_accept_lock_waiters_idle(
    table: StackTable,
    slices: list[Slice],
    processes: Mapping[int, ProcessTotals],
    holders: Callable[[], Mapping[int, Holder]],
) -> list[Slice]:
    """Return the slices of a time range, in which such waits for a lock are idle."""

    def never_ran(piece: Slice) -> bool:
        thread = processes[piece.pid].threads.get(piece.tid)
        return thread is not None and is_dormant(thread)

    waits = [piece for piece in slices if piece.state in _LOCKS and never_ran(piece)]
    if not waits or any(process.slow_request_share for process in processes.values()):
        return slices
    by_waiter = holders()
    idle = [each for each in slices if _awaits_work(each) and each.tid not in by_waiter]
    idle = list(filter(never_ran, idle))
    functions = {each.traits.function.function for each in waits if each.traits.function}
    leaders = {function: slices_within(table, function, idle) for function in functions}
    in_line = {
        piece
        for piece in waits
        if (frame := piece.traits.function) is not None
        if _has_leader(leaders[frame.function], by_waiter.get(piece.tid))
    }
    return [replace(each, state=ThreadState.IDLE) if each in in_line else each for each in slices]


def _awaits_work(piece: Slice) -> bool:
    is_idle = piece.state is ThreadState.IDLE
    return is_idle and not piece.is_sleep and piece.channel is not KernelState.CHILD


def _has_leader(idle: Sequence[Slice], holder: Holder | None) -> bool:
    return any(
        holder is None or (piece.pid == holder.pid and holder.tid in (0, piece.tid))
        for piece in idle
    )
