"""Describes a bottleneck, whatever its cause: who waits, for whom, and in which calls."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Sequence
from dataclasses import dataclass, field
from enum import StrEnum

from msgspec import Struct

from kvtop.analysis.app_frames import AppFunction, dominant_function
from kvtop.analysis.extension_functions import ExtensionFunction, extension_weights
from kvtop.analysis.hot_path import MIN_SELF_SHARE, HotPath
from kvtop.analysis.kernel_time import kernel_stack
from kvtop.analysis.wall_time.process_totals import most_common_name
from kvtop.analysis.wall_time.slices import Slice, main_state, majority, seconds_by, total_seconds
from kvtop.diagnosis.bottleneck import Bottleneck
from kvtop.diagnosis.metrics import ProgramMetrics, command_name
from kvtop.diagnosis.snapshot import Snapshot
from kvtop.diagnosis.thresholds import ratio
from kvtop.diagnosis.unnamed_code import busiest_own_threads, identify_unnamed_code
from kvtop.model.events import KernelState, OnSocket, ThreadState
from kvtop.model.profile.code_origin import CodeOrigin, code_origin
from kvtop.model.profile.frames import UNSAMPLED_KERNEL, Frame, FrameKind
from kvtop.model.profile.languages import language_of

LOCK_STATES = (ThreadState.LOCK, ThreadState.CONNECTION, ThreadState.GIL)

MIN_SELF_SHARE_OF_WAIT = 0.7
"""Below this, a function's row in the table of waits would understate what its callees wait."""
MIN_CPU_SHARE_OF_HOLDER = 0.3
"""Every thread computes a little on its way to a lock. Less than this share of the wait is that."""
MIN_SHARE_OF_HOLDER = 0.3
"""What takes less than this share of the wait does not explain it, and may have preceded it."""
MAX_CONCURRENT_HOLDERS = 1.2
"""A lock has one holder. If clearly more threads work in the function, they are outside of it."""
MIN_OVERLAP_OF_BLOCKER = 0.7
"""A function elsewhere may hold the lock only if it runs for about as long as a waiter waits."""
MIN_SHARE_OF_EXTENSION = 0.5
"""A native function with less, relative to the end of the hot path, does not explain its time."""


class Waiter(StrEnum):
    """The kind of thing that is waiting."""

    THREAD = "thread"
    TASK = "task"
    GOROUTINE = "goroutine"


class Wait(Struct, frozen=True):
    """A thread state, with the other party if that is known."""

    state: ThreadState
    counterpart: str = ""
    """The server that owes a response, or the process that holds a file lock."""


@dataclass(frozen=True)
class LibraryCalls:
    """The library calls in which most of a function's time is spent."""

    entry_points: tuple[str, ...] = ()
    """The call that takes most of the time, or two that do so together."""
    innermost: str = field(default="", compare=False)
    """The deepest call below it that still does. It flips often, so hysteresis ignores it."""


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


class NativeHotspot(Struct, frozen=True):
    """The hottest function below an extension module, and its share of all CPU samples."""

    function: ExtensionFunction
    share: float


@dataclass(frozen=True)
class Context:
    """The details that a finding's message gives about its bottleneck."""

    wait: Wait
    function: AppFunction | None = None
    process: str = ""
    """Without a function: the process concerned, unless it is the whole program."""
    code: str = ""
    """Without a function: the runtime, file or library function that uses the CPU."""
    code_is_part: bool = False
    """Whether `code` is just the largest part of the code outside of application functions."""
    code_cpu_share: float = 0.0
    """The share of CPU time outside of application functions."""
    code_row: Frame | None = None
    """The row of perf top that stands for `code`, if there is one. Its share is quoted instead."""
    waiters: int = 1
    mean_waiting: float | None = field(default=None, compare=False)
    """How many of `waiters` wait at a time. None for tasks, whose number is a mean already."""
    waiter: Waiter = Waiter.THREAD
    waits_itself: bool = True
    """Whether the wait is in the function itself, as opposed to application functions it calls."""
    calls: LibraryCalls = LibraryCalls()
    calls_are_from_source: bool = field(default=False, compare=False)
    """Whether `calls` were read from source lines, whose other work may be what takes the time."""
    hot_path: HotPath | None = None
    """The calls that lead to `function`, if it uses the CPU."""
    native: NativeHotspot | None = None
    blocker: Blocker | None = None


def describe(snapshot: Snapshot, bottleneck: Bottleneck) -> Context:
    """Return the context of a bottleneck."""
    if bottleneck.hot_path is not None:
        return _describe_hot_path(snapshot, bottleneck, bottleneck.hot_path)
    if bottleneck.function is not None:
        return _describe_function(snapshot, bottleneck, bottleneck.function)
    if bottleneck.state is ThreadState.ON_CPU and bottleneck.is_outside_application:
        return _describe_unnamed_code(snapshot, bottleneck)
    caller = _find_client_function(snapshot) if bottleneck.state is ThreadState.UPSTREAM else None
    return Context(
        wait=_describe_wait(snapshot, bottleneck.state, bottleneck.slices),
        function=caller,
        process=_process_name(snapshot, bottleneck.pids),
        waits_itself=_is_mostly_in(caller, bottleneck.slices),
    )


def find_calls(bottleneck: Bottleneck) -> LibraryCalls:
    """Return the library calls in which a function spends most of its time."""
    if bottleneck.function is None:
        return LibraryCalls()
    if bottleneck.state is ThreadState.OUTPUT and not bottleneck.stack.in_library:
        # The source line names the wrong call: json.dumps in print(json.dumps(row)).
        return LibraryCalls()
    slices = bottleneck.slices
    if _dominant_calls(slices):
        return _main_calls(slices)

    # If the hot function belongs to a library itself, its callees are not listed as calls.
    innermost = majority(slices, lambda piece: piece.traits.function)
    is_library = innermost is not None and code_origin(innermost) is CodeOrigin.LIBRARY
    if innermost and is_library and innermost.function != bottleneck.function.frame:
        return LibraryCalls((innermost.symbol,))
    return _main_calls(slices)


def _main_calls(slices: Collection[Slice]) -> LibraryCalls:
    """Return the one or two library calls that take most of the time of some slices."""
    if chain := _dominant_calls(slices):
        return LibraryCalls((chain[0],), chain[-1] if len(chain) > 1 else "")
    seconds = seconds_by(slices, lambda piece: "".join(piece.traits.calls[:1]))
    top_two = [call for call in list(seconds)[:2] if call]
    if sum(seconds[call] for call in top_two) > total_seconds(slices) / 2:
        return LibraryCalls(tuple(sorted(top_two)))
    return LibraryCalls()


def _describe_hot_path(snapshot: Snapshot, bottleneck: Bottleneck, path: HotPath) -> Context:
    slices = snapshot.stacks.within(path.end, bottleneck.slices)
    calls = _main_calls(snapshot.stacks.with_innermost_calls(slices))
    native = _find_native_hotspot(snapshot, path.end) if bottleneck.is_primary else None
    return Context(
        Wait(ThreadState.ON_CPU),
        path.end,
        calls=calls,
        calls_are_from_source=_stacks_end_in_managed(snapshot, path.end, slices),
        hot_path=path,
        native=native,
    )


def _stacks_end_in_managed(
    snapshot: Snapshot, function: AppFunction, slices: Collection[Slice]
) -> bool:
    """Return whether a managed function is the leaf for most of the time, so no callee was seen."""
    table = snapshot.stacks.app_stacks.table

    def ends_in_function(piece: Slice) -> bool:
        if piece.stack is None:
            return False
        leaf = table.frame(table.frames(piece.stack)[-1])
        return leaf.kind is FrameKind.MANAGED and leaf.function == function.frame

    return bool(majority(slices, ends_in_function))


def _find_native_hotspot(snapshot: Snapshot, end: AppFunction) -> NativeHotspot | None:
    counts = snapshot.profile.counts
    weights = extension_weights(snapshot.stacks.app_stacks.table, counts)
    if not weights:
        return None
    [(function, weight)] = weights.most_common(1)
    share = weight / sum(counts.values())
    if function.name == end.symbol:
        return None
    if share < max(MIN_SELF_SHARE, MIN_SHARE_OF_EXTENSION * end.total_share):
        return None
    return NativeHotspot(function, share)


def _describe_function(
    snapshot: Snapshot, bottleneck: Bottleneck, function: AppFunction
) -> Context:
    wait = _describe_wait(snapshot, bottleneck.state, bottleneck.slices)
    calls = find_calls(bottleneck)
    if bottleneck.state is ThreadState.ON_CPU:
        from_source = _stacks_end_in_managed(snapshot, function, bottleneck.slices)
        return Context(wait, function, calls=calls, calls_are_from_source=from_source)
    waiter, mean_waiting = Waiter.THREAD, None
    if bottleneck.has_tasks:
        waiter = Waiter.TASK if bottleneck.stack.is_managed else Waiter.GOROUTINE
    else:
        mean_waiting = ratio(total_seconds(bottleneck.slices), snapshot.program.seconds)
    return Context(
        wait,
        function,
        waiters=bottleneck.waiters,
        mean_waiting=mean_waiting,
        waiter=waiter,
        waits_itself=_is_mostly_in(function, bottleneck.slices),
        calls=calls,
        blocker=_find_blocker(snapshot, bottleneck, function),
    )


def _describe_unnamed_code(snapshot: Snapshot, bottleneck: Bottleneck) -> Context:
    on_cpu = (
        piece for piece in snapshot.whole_breakdown.active if piece.state is ThreadState.ON_CPU
    )
    cpu_share = total_seconds(bottleneck.slices) / total_seconds(on_cpu)
    if (threads := busiest_own_threads(snapshot, bottleneck.slices)) is not None:
        runtime = f"The {language_of(threads).native.name} itself"
        return Context(Wait(ThreadState.ON_CPU), code=runtime, code_cpu_share=cpu_share)
    kernel = kernel_stack(snapshot.profile.table)
    if majority(bottleneck.slices, lambda piece: piece.stack == kernel):
        code = "The kernel (sudo shows where)"
        wait = Wait(ThreadState.ON_CPU)
        return Context(wait, code=code, code_cpu_share=cpu_share, code_row=UNSAMPLED_KERNEL)
    unnamed = identify_unnamed_code(snapshot)
    code = unnamed.name or _generic_name(bottleneck.slices)
    call = majority(bottleneck.slices, lambda piece: "".join(piece.traits.calls))
    return Context(
        Wait(ThreadState.ON_CPU),
        code=code,
        code_is_part=bool(unnamed.name) and not unnamed.is_language,
        code_cpu_share=cpu_share,
        calls=LibraryCalls((call,)) if call and call != code else LibraryCalls(),
    )


def _generic_name(slices: Collection[Slice]) -> str:
    if majority(slices, lambda piece: piece.traits.in_event_loop):
        return "The event loop"
    if majority(slices, lambda piece: piece.traits.origin is CodeOrigin.RUNTIME):
        return "The interpreter"
    return "Code outside the application"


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


def _is_mostly_in(function: AppFunction | None, slices: Collection[Slice]) -> bool:
    """Return whether this is the innermost application function for most of the time."""
    seconds = seconds_by(slices, lambda piece: (frame := piece.traits.function) and frame.function)
    self_seconds = seconds.get(function.frame if function else None, 0.0)
    return self_seconds >= MIN_SELF_SHARE_OF_WAIT * total_seconds(slices)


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
    function = dominant_function(snapshot.stacks.functions(in_client_library))
    if function is None or code_origin(function.frame) < CodeOrigin.APPLICATION:
        return None
    return function


def _dominant_calls(slices: Collection[Slice]) -> list[str]:
    """Return the calls that are on the stack more than half of the time, outermost first."""
    seconds, depths = defaultdict[str, float](float), defaultdict[str, int](int)
    for piece in slices:
        for depth, call in enumerate(piece.traits.calls):
            seconds[call] += piece.seconds
            depths[call] = max(depth, depths[call])
    half = total_seconds(slices) / 2
    return sorted((call for call in seconds if seconds[call] > half), key=depths.__getitem__)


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
    functions = snapshot.stacks.functions(working, without=waiting_function)
    if not functions:
        return None
    slices = snapshot.stacks.within(functions[0], working)
    if total_seconds(slices) <= MIN_OVERLAP_OF_BLOCKER * wait_seconds:
        return None
    return Blocker(_describe_wait(snapshot, main_state(slices), slices), functions[0])
