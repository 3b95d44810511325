"""Finds where the wall time goes: in which function, and in which thread state."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import cached_property

from kvtop.analysis.app_frames import AppFunction, dominant_function
from kvtop.analysis.wall_time.slices import (
    Slice,
    main_state,
    majority,
    seconds_by,
    total_seconds,
    waiter_count,
)
from kvtop.analysis.wall_time.stack_traits import StackTraits
from kvtop.analysis.wall_time.thread_state import ThreadState
from kvtop.diagnosis.metrics import ProgramMetrics
from kvtop.diagnosis.snapshot import MIN_RELEVANT_SHARE, Snapshot
from kvtop.profile.code_origin import CodeOrigin, code_origin
from kvtop.profile.frames import Frame

BLOCKING_STATES = frozenset(
    (
        ThreadState.SLEEP,
        ThreadState.UPSTREAM,
        ThreadState.DISK,
        ThreadState.CHILD,
        ThreadState.OUTPUT,
    )
)
"""The states of a thread that is in a blocking call, as opposed to waiting for another thread."""

MIN_SELF_SHARE = 0.2
"""A function with less self time does not stand out: at most five can have this much."""
MIN_SELF_SHARE_TO_LOCATE = 0.05
"""Source lines take a while to resolve, so they are requested before a function stands out."""
INCUMBENT_ADVANTAGE = 1.25
"""Whatever was shown first stays first until something else costs this many times as much."""
MIN_UNATTRIBUTED_SHARE = 0.5
"""Time outside of application functions is reported if it is the larger part."""
MIN_SHARE_TO_OWN_HELPER_THREADS = 0.7
"""A function with this much of the unattributed time is assumed to be what causes it."""


@dataclass(frozen=True)
class Bottleneck:
    """A large part of the wall time, spent in one thread state."""

    function: AppFunction | None
    """None if the time belongs to no single function, as in an idle event loop."""
    state: ThreadState
    slices: tuple[Slice, ...]
    """The time in `state`."""
    inclusive_slices: tuple[Slice, ...]
    """The time in the function and its callees, in any state."""
    share: float
    """The share of `Snapshot.work` that `inclusive_slices` take."""
    program: ProgramMetrics
    """The processes whose counters may explain it."""
    is_primary: bool = True
    """Whether counters may explain it. They are per process, so they describe only the top one."""

    @cached_property
    def stack(self) -> StackTraits:
        """The traits of the stack that takes the most time."""
        by_stack = seconds_by(self.slices, lambda piece: (piece.stack, piece.traits))
        return next((summary for _, summary in by_stack), StackTraits())

    @property
    def pids(self) -> set[int]:
        """The processes in which the time is spent."""
        return {piece.pid for piece in self.slices}

    @property
    def waiters(self) -> int:
        """The number of threads that are involved, or of tasks if `has_tasks`."""
        return waiter_count(self.slices)

    @property
    def has_tasks(self) -> bool:
        """Whether coroutines or goroutines wait, while their thread is free."""
        return any(piece.task_count for piece in self.slices)

    @property
    def is_outside_application(self) -> bool:
        """Whether most of the time has no named application function on the stack."""
        if self.function is not None or not self.slices:
            return False
        return not majority(self.slices, lambda piece: piece.traits.function is not None)

    @property
    def blocks_event_loop(self) -> bool:
        """Whether a function makes a blocking call on the thread of an event loop."""
        if self.function is None:
            return False
        return self.state in BLOCKING_STATES and self.stack.in_event_loop


def find_hot_functions(snapshot: Snapshot, incumbent: Frame | None) -> list[Bottleneck]:
    """Return the functions that stand out, the costliest first.

    ``incumbent`` is the function that the previous diagnosis showed first.
    """
    stacks = snapshot.stacks
    functions = stacks.functions(snapshot.work)
    for function in functions:
        if function.self_share >= MIN_SELF_SHARE_TO_LOCATE:
            stacks.locator.request(function.frame)

    large = (function for function in functions if function.self_share >= MIN_SELF_SHARE)
    main = dominant_function(functions) or next(large, None)
    if main is None or code_origin(main.frame) < CodeOrigin.LIBRARY:
        return []
    others = [
        function
        for function in stacks.functions(snapshot.work, without=main)
        if function.self_share >= MIN_SELF_SHARE
        and code_origin(function.frame) >= code_origin(main.frame)
    ]
    # A name such as "[libc]" stands for all code of a library that no application function calls.
    named = [function for function in (main, *others) if not function.symbol.startswith("[")]

    def weight(bottleneck: Bottleneck) -> float:
        is_incumbent = bottleneck.function is not None and bottleneck.function.frame == incumbent
        return bottleneck.share * (INCUMBENT_ADVANTAGE if is_incumbent else 1.0)

    bottlenecks = (_function_bottleneck(snapshot, function) for function in named)
    return sorted(bottlenecks, key=weight, reverse=True)


def select_bottlenecks(
    snapshot: Snapshot, hot_functions: Sequence[Bottleneck], clients_wait: bool
) -> list[Bottleneck]:
    """Return what is reported if the program is too slow, the most important first."""
    if total_seconds(snapshot.work) < snapshot.min_relevant_seconds:
        return []
    if clients_wait:
        hot_functions = _request_path_first(hot_functions)
    relevant = [function for function in hot_functions if function.share >= MIN_RELEVANT_SHARE]
    selected = relevant[:1] + [replace(function, is_primary=False) for function in relevant[1:]]

    unattributed = _unattributed_work(snapshot)
    share = total_seconds(unattributed) / total_seconds(snapshot.work)
    largest_function_share = max((function.share for function in relevant), default=0.0)
    has_owner = largest_function_share >= MIN_SHARE_TO_OWN_HELPER_THREADS * share
    if share > MIN_UNATTRIBUTED_SHARE and not has_owner:
        selected.insert(0, _program_bottleneck(snapshot, unattributed))
    if clients_wait and not selected:
        selected.append(_program_bottleneck(snapshot, snapshot.work))
    return selected


def _function_bottleneck(snapshot: Snapshot, function: AppFunction) -> Bottleneck:
    inclusive = snapshot.stacks.within(function, snapshot.work)
    state = main_state(inclusive)
    if state is ThreadState.GIL and _cpu_seconds(inclusive) > _cpu_seconds(snapshot.work) / 2:
        # Its threads wait for each other, so its own CPU time is the cause.
        state = ThreadState.ON_CPU
    slices = tuple(piece for piece in inclusive if piece.state is state)
    program = snapshot.program
    if state is ThreadState.UPSTREAM:
        # The program's other processes may be talking to other servers.
        program = program.only({piece.pid for piece in slices})
    return Bottleneck(
        function=snapshot.stacks.locate(function, slices),
        state=state,
        slices=slices,
        inclusive_slices=tuple(inclusive),
        share=total_seconds(inclusive) / total_seconds(snapshot.work),
        program=program,
    )


def _program_bottleneck(snapshot: Snapshot, candidates: Sequence[Slice]) -> Bottleneck:
    state = main_state(candidates)
    slices = tuple(piece for piece in candidates if piece.state is state)
    share = total_seconds(slices) / total_seconds(snapshot.work)
    return Bottleneck(None, state, slices, slices, share, snapshot.program)


def _cpu_seconds(slices: Sequence[Slice]) -> float:
    return total_seconds(piece for piece in slices if piece.state is ThreadState.ON_CPU)


def _unattributed_work(snapshot: Snapshot) -> list[Slice]:
    """Return the slices without an application function on the stack."""
    slices = [piece for piece in snapshot.work if piece.traits.function is None]
    if snapshot.profile.objects:
        return slices
    # Without a single sample, CPU time is not unattributed but unmeasured.
    return [piece for piece in slices if piece.state is not ThreadState.ON_CPU]


def _request_path_first(hot_functions: Sequence[Bottleneck]) -> Sequence[Bottleneck]:
    """Put a request handler that waits for a lock ahead of the background thread that holds it.

    The background thread takes more time, but it delays clients only through that lock.
    """
    match hot_functions:
        case [background, handler, *rest] if handler.state is ThreadState.LOCK:
            if _handles_requests(handler) and not _handles_requests(background):
                return [replace(handler, share=background.share), background, *rest]
    return hot_functions


def _handles_requests(bottleneck: Bottleneck) -> bool:
    return any(piece.traits.is_callback for piece in bottleneck.inclusive_slices)
