"""Describes a bottleneck, whatever its cause: who waits, and for whom."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass
from enum import StrEnum

from msgspec import Struct

from kvtop.analysis.app_frames import AppFunction
from kvtop.analysis.kernel_time import kernel_stack
from kvtop.analysis.wall_time.process_totals import most_common_name
from kvtop.analysis.wall_time.slices import Slice, main_state, majority, seconds_by, total_seconds
from kvtop.diagnosis.bottleneck import Bottleneck
from kvtop.diagnosis.metrics import ProgramMetrics, command_name
from kvtop.diagnosis.snapshot import Snapshot
from kvtop.diagnosis.unnamed_code import busiest_own_threads, identify_unnamed_code
from kvtop.model.events import KernelState, OnSocket, ThreadState
from kvtop.model.profile.code_origin import CodeOrigin, code_origin
from kvtop.model.profile.frames import UNSAMPLED_KERNEL, Frame
from kvtop.model.profile.labels import object_name
from kvtop.model.profile.languages import language_of

LOCK_STATES = (ThreadState.LOCK, ThreadState.CONNECTION, ThreadState.GIL)

MIN_CPU_SHARE_OF_HOLDER = 0.3
"""Every thread computes a little on its way to a lock. Less than this share of the wait is that."""
MIN_SHARE_OF_HOLDER = 0.3
"""What takes less than this share of the wait does not explain it, and may have preceded it."""
MAX_CONCURRENT_HOLDERS = 1.2
"""A lock has one holder. If clearly more threads work in the function, they are outside of it."""
MIN_OVERLAP_OF_BLOCKER = 0.7
"""A function elsewhere may hold the lock only if it runs for about as long as a waiter waits."""


class Wait(Struct, frozen=True):
    """A thread state, with the other party if that is known."""

    state: ThreadState
    counterpart: str = ""
    """The server that owes a response, or the process that holds a file lock."""


class Relation(StrEnum):
    """What was observed about a thread that may be the reason for a wait."""

    HOLDER = "holder"
    """It woke the waiters of a lock, and so had held it."""
    WAKER = "waker"
    """It ended another kind of wait."""
    CONCURRENT = "concurrent"
    """It was merely busy in the same time range."""


class Blocker(Struct, frozen=True):
    """The activity of the thread that blocks the others."""

    wait: Wait
    function: AppFunction | None
    call: str = ""
    relation: Relation = Relation.CONCURRENT


@dataclass(frozen=True)
class Context:
    """The details that a finding's message gives about its bottleneck."""

    wait: Wait
    function: AppFunction | None = None
    process: str = ""
    """Without a function: the process concerned, unless it is the whole program."""
    code: str = ""
    """Without a function: the runtime or the file that uses the CPU."""
    code_cpu_share: float = 0.0
    """The share of CPU time outside of application functions."""
    code_row: Frame | None = None
    """The row of perf top that stands for `code`, if there is one. Its share is quoted instead."""
    blocker: Blocker | None = None


def describe(snapshot: Snapshot, bottleneck: Bottleneck) -> Context:
    """Return the context of a bottleneck."""
    function, state = bottleneck.function, bottleneck.state
    wait = _describe_wait(snapshot, state, bottleneck.slices)
    if state is ThreadState.ON_CPU:
        is_unnamed = function is None and bottleneck.is_outside_application
        return (
            _describe_unnamed_code(snapshot, bottleneck) if is_unnamed else Context(wait, function)
        )
    if function is not None:
        return Context(wait, function, blocker=_find_blocker(snapshot, bottleneck, function))
    caller = _find_client_function(snapshot) if state is ThreadState.UPSTREAM else None
    return Context(wait, caller, _process_name(snapshot, bottleneck.pids))


def _describe_unnamed_code(snapshot: Snapshot, bottleneck: Bottleneck) -> Context:
    wait, active = Wait(ThreadState.ON_CPU), snapshot.whole_breakdown.active
    on_cpu = (piece for piece in active if piece.state is ThreadState.ON_CPU)
    cpu_share = total_seconds(bottleneck.slices) / total_seconds(on_cpu)
    if (threads := busiest_own_threads(snapshot, bottleneck.slices)) is not None:
        runtime = f"The {language_of(threads).native.name} itself"
        return Context(wait, code=runtime, code_cpu_share=cpu_share)
    kernel = kernel_stack(snapshot.profile.table)
    if majority(bottleneck.slices, lambda piece: piece.stack == kernel):
        code = "The kernel (sudo shows where)"
        return Context(wait, code=code, code_cpu_share=cpu_share, code_row=UNSAMPLED_KERNEL)
    unnamed = identify_unnamed_code(snapshot)
    if unnamed.is_language:
        return Context(wait, code=unnamed.name, code_cpu_share=cpu_share)
    if bottleneck.part is None:
        return Context(wait)
    code = unnamed.name
    if unnamed.is_stripped:
        code = f"{object_name(code)}, which has no symbols,"
    return Context(wait, code=code, code_cpu_share=cpu_share)


def _describe_wait(snapshot: Snapshot, state: ThreadState, slices: Collection[Slice]) -> Wait:
    program = snapshot.program.only({piece.pid for piece in slices})
    if state is ThreadState.UPSTREAM:
        return Wait(state, _peer_of(program, slices))
    if state is ThreadState.FILE_LOCK:
        return Wait(state, program.lock_holder)
    return Wait(state)


def _peer_of(program: ProgramMetrics, waits: Collection[Slice]) -> str:
    """Return the server that most of some waits were seen to be for, or "" if there is none."""
    socket = majority(waits, lambda piece: piece.waits_on)
    if isinstance(socket, OnSocket):
        return socket.peer
    if majority(waits, lambda piece: piece.channel is KernelState.PEER):
        return ""
    # An event loop waits on all of its sockets. These are the ones that owed it a response.
    return most_common_name(interval.outbound.upstream for interval in program.intervals)


def _process_name(snapshot: Snapshot, pids: Collection[int]) -> str:
    """Return the label or the common command of some processes; empty if they are all of them."""
    processes = snapshot.program.processes
    if len(pids) == len(processes):
        return ""
    labels = {process.label for process in processes if process.pid in pids}
    names = labels if len(labels) == 1 else set(map(command_name, labels))
    return names.pop() if len(names) == 1 else ""


def _find_client_function(snapshot: Snapshot) -> AppFunction | None:
    """Return the function that calls other servers, judging by its CPU time in client libraries.

    An event loop waits for the responses in epoll, where no application function is on the stack.
    """
    in_client_library = [piece for piece in snapshot.work if piece.traits.is_client]
    function = snapshot.stacks.main_function(in_client_library)
    if function is None or code_origin(function.frame) < CodeOrigin.APPLICATION:
        return None
    return function


def _find_blocker(
    snapshot: Snapshot, bottleneck: Bottleneck, function: AppFunction
) -> Blocker | None:
    """Return what the holder of a lock, or the consumer of a full queue, is doing."""
    if waker := _find_waker(snapshot, bottleneck, function):
        return waker
    if bottleneck.state is ThreadState.QUEUE:
        return _find_concurrent_work(snapshot, function, wait_seconds=0.0)
    if bottleneck.state not in LOCK_STATES or not bottleneck.slices:
        return None
    longest_wait = max(seconds_by(bottleneck.slices, lambda piece: piece.tid).values())
    # Tasks share their thread's time.
    wait_seconds = longest_wait / max(1.0, sum(piece.task_count for piece in bottleneck.slices))
    holding = _slices_past_the_lock(snapshot, bottleneck, function, longest_wait)
    if holding and total_seconds(holding) >= MIN_SHARE_OF_HOLDER * wait_seconds:
        return _describe_blocker(snapshot, holding, function, Relation.CONCURRENT)
    return _find_concurrent_work(snapshot, function, wait_seconds)


def _find_waker(
    snapshot: Snapshot, bottleneck: Bottleneck, function: AppFunction
) -> Blocker | None:
    """Return what the threads that ended the waits did during them, if that was seen."""
    state, waits = bottleneck.state, bottleneck.slices
    if state not in (*LOCK_STATES, ThreadState.QUEUE, ThreadState.THREAD) or bottleneck.has_tasks:
        return None
    during = snapshot.stacks.timeline.wakers_during(snapshot.span, waits, snapshot.breakdown.slices)
    if total_seconds(during) < total_seconds(waits) / 2:
        return None
    # Before its turn, the waker stood in the same queue.
    own_turn = [piece for piece in during if piece.state is not state]
    delaying = list(filter(_may_delay_others, own_turn))
    if total_seconds(delaying) <= total_seconds(own_turn) / 2:
        return None
    relation = Relation.HOLDER if state in LOCK_STATES else Relation.WAKER
    return _describe_blocker(snapshot, delaying, function, relation)


def _may_delay_others(piece: Slice) -> bool:
    if piece.state in (*LOCK_STATES, ThreadState.RUNNABLE):
        return False
    return piece.state.is_active or piece.is_sleep


def _slices_past_the_lock(
    snapshot: Snapshot, bottleneck: Bottleneck, function: AppFunction, longest_wait: float
) -> list[Slice]:
    """Return what other threads do in the function that waits, unless too many do it at once."""
    is_mutex = bottleneck.state is ThreadState.LOCK
    candidates = snapshot.work
    if is_mutex:
        # Idle time is included, because a holder that sleeps counts as idle.
        candidates = snapshot.stacks.within(function, snapshot.breakdown.slices)
    holding = [piece for piece in candidates if _may_delay_others(piece)]
    waiters = {piece.tid for piece in bottleneck.slices}
    if len(waiters) == 1 and not bottleneck.has_tasks:  # It does nothing else while it waits.
        holding = [piece for piece in holding if piece.tid not in waiters]

    cpu_seconds = total_seconds(piece for piece in holding if piece.state is ThreadState.ON_CPU)
    # An event loop computes for all of its tasks, not just for the holder.
    has_tasks = any(piece.task_count for piece in holding)
    if has_tasks or cpu_seconds < MIN_CPU_SHARE_OF_HOLDER * longest_wait:
        holding = [piece for piece in holding if piece.state is not ThreadState.ON_CPU]
    if is_mutex and total_seconds(holding) > MAX_CONCURRENT_HOLDERS * snapshot.program.seconds:
        return []
    return holding


def _describe_blocker(
    snapshot: Snapshot, holding: Sequence[Slice], waiting_function: AppFunction, relation: Relation
) -> Blocker:
    state = main_state(holding)
    slices = [piece for piece in holding if piece.state is state]
    wait = _describe_wait(
        snapshot, ThreadState.SLEEP if state is ThreadState.IDLE else state, slices
    )
    stack = next(iter(seconds_by(slices, lambda piece: piece.traits)))
    frame, call = stack.function, stack.calls[-1] if stack.calls else ""
    # The waiting function is named already, so its library call says more.
    if frame is None or (call and frame.function == waiting_function.frame):
        return Blocker(wait, None, call, relation)
    function = AppFunction(frame.function, frame.file, frame.line)
    return Blocker(wait, snapshot.stacks.locate(function, slices), relation=relation)


def _find_concurrent_work(
    snapshot: Snapshot, waiting_function: AppFunction, wait_seconds: float
) -> Blocker | None:
    working = [piece for piece in snapshot.work if piece.state not in LOCK_STATES]
    inside = set(snapshot.stacks.within(waiting_function, working))
    function = snapshot.stacks.main_function(piece for piece in working if piece not in inside)
    if function is None:
        return None
    slices = snapshot.stacks.within(function, working)
    if total_seconds(slices) <= MIN_OVERLAP_OF_BLOCKER * wait_seconds:
        return None
    return Blocker(_describe_wait(snapshot, main_state(slices), slices), function)
