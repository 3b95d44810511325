"""Finds where the wall time goes: in which function, and in which thread state."""

from __future__ import annotations

from collections.abc import Sequence
from functools import cached_property

from msgspec import Struct
from msgspec.structs import replace

from kvtop.analysis.app_frames import AppFunction, dominant_function
from kvtop.analysis.hot_path import MIN_SELF_SHARE, HotPath
from kvtop.analysis.kernel_time import kernel_stack
from kvtop.analysis.requests.table import Row
from kvtop.analysis.wall_time.slices import (
    Slice,
    main_state,
    majority,
    microseconds_by_stack,
    seconds_by,
    total_seconds,
    waiter_count,
)
from kvtop.analysis.wall_time.stack_traits import StackTraits
from kvtop.diagnosis.metrics import ProgramMetrics
from kvtop.diagnosis.snapshot import MIN_RELEVANT_SHARE, Snapshot
from kvtop.diagnosis.thresholds import ratio
from kvtop.model.events import ThreadState
from kvtop.model.profile.code_origin import CodeOrigin, code_origin, is_placeholder
from kvtop.model.profile.frames import Frame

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

MIN_SELF_SHARE_TO_LOCATE = 0.05
"""Source lines take a while to resolve, so they are requested before a function stands out."""
INCUMBENT_ADVANTAGE = 1.25
"""Whatever was shown first stays first until something else costs this many times as much."""
MIN_UNATTRIBUTED_SHARE = 0.5
"""Time outside of application functions is reported if it is the larger part."""
MIN_SHARE_TO_OWN_HELPER_THREADS = 0.7
"""A function with this much of the unattributed time is assumed to be what causes it."""


class Bottleneck(Struct, frozen=True, dict=True):
    """A large part of the wall time, spent in one thread state."""

    function: AppFunction | None
    """None if the time belongs to no single function, as in an idle event loop."""
    state: ThreadState
    slices: tuple[Slice, ...]
    """The time in `state`."""
    inclusive_slices: tuple[Slice, ...]
    """The time in the function and its callees, in any state."""
    share: float
    """The share of `Snapshot.work` that `inclusive_slices` take; for ``main``, its own part."""
    program: ProgramMetrics
    """The processes whose counters may explain it."""
    is_primary: bool = True
    """Whether counters may explain it. They are per process, so they describe only the top one."""
    hot_path: HotPath | None = None
    """Where the CPU time goes from `function` on, which may be into an installed package."""
    row: Row | None = None
    """Set if it is the thread time behind a row of a slow route's table."""

    @property
    def blamed(self) -> AppFunction | None:
        """The function that a finding names."""
        return self.function if self.hot_path is None else self.hot_path.end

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

    def weight(bottleneck: Bottleneck) -> float:
        is_incumbent = bottleneck.blamed is not None and bottleneck.blamed.frame == incumbent
        return bottleneck.share * (INCUMBENT_ADVANTAGE if is_incumbent else 1.0)

    bottlenecks = [
        _function_bottleneck(snapshot, function) for function in _large_functions(snapshot)
    ]
    return sorted(_follow_hot_paths(snapshot, bottlenecks), key=weight, reverse=True)


def _large_functions(snapshot: Snapshot) -> list[AppFunction]:
    """Return the application functions with a large share of the work, in any thread state."""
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
    return [function for function in (main, *others) if not is_placeholder(function.frame)]


def _follow_hot_paths(snapshot: Snapshot, bottlenecks: Sequence[Bottleneck]) -> list[Bottleneck]:
    """Give each CPU bottleneck its hot path, and add the program's own if none of them has it."""
    on_cpu = [piece for piece in snapshot.work if piece.state is ThreadState.ON_CPU]
    counts = microseconds_by_stack(on_cpu)
    overall = snapshot.stacks.hot_paths.find(counts)
    if overall is None:
        return list(bottlenecks)

    waits = [other for other in bottlenecks if other.state is not ThreadState.ON_CPU]
    candidates = []
    for bottleneck in bottlenecks:
        path = None
        if bottleneck.state is ThreadState.ON_CPU:
            among = microseconds_by_stack(bottleneck.slices)
            path = snapshot.stacks.hot_paths.find(counts, among)
        if path is not None and not path.is_flat:
            candidates.append(_with_hot_path(snapshot, bottleneck, path))
        elif path is None or _is_application_function(bottleneck):
            candidates.append(bottleneck)
        elif overall.is_flat:
            # `main` or a package's entry point has the time, but its name would say nothing.
            candidates.append(_with_hot_path(snapshot, bottleneck, overall))

    if not overall.is_flat:
        candidates += _bottleneck_at_end(snapshot, overall, waits)
    elif snapshot.ran_to_exit and not candidates:
        candidates += _flat_bottleneck(snapshot, overall, on_cpu)
    return _one_for_each_function(candidates)


def _is_application_function(bottleneck: Bottleneck) -> bool:
    function = bottleneck.function
    return function is not None and code_origin(function.frame) is CodeOrigin.APPLICATION


def _with_hot_path(snapshot: Snapshot, bottleneck: Bottleneck, path: HotPath) -> Bottleneck:
    """Attach a hot path, with the source locations of its functions."""
    locator = snapshot.stacks.locator
    locator.request(path.end.frame)
    *callers, end = locator.locate(path.functions, microseconds_by_stack(bottleneck.slices))
    function = bottleneck.function
    if function is not None and function.frame == end.frame:
        end = end._replace(within=end.within or function.within)
        if path.ends_in_entry_point and not path.is_flat:
            share = bottleneck.share * end.self_share / end.total_share
            bottleneck = replace(bottleneck, share=share)
    return replace(bottleneck, hot_path=replace(path, functions=(*callers, end)))


def _bottleneck_at_end(
    snapshot: Snapshot, path: HotPath, waits: Sequence[Bottleneck]
) -> list[Bottleneck]:
    """Return the end of a hot path as a bottleneck, unless it is small or part of a wait's."""
    bottleneck = _function_bottleneck(snapshot, path.end)
    if bottleneck.state is not ThreadState.ON_CPU or bottleneck.share < MIN_SELF_SHARE:
        return []
    reported = {piece.stack for wait in waits for piece in wait.inclusive_slices}
    if majority(bottleneck.slices, lambda piece: piece.stack in reported):
        return []
    return [_with_hot_path(snapshot, bottleneck, path)]


def _flat_bottleneck(
    snapshot: Snapshot, path: HotPath, on_cpu: Sequence[Slice]
) -> list[Bottleneck]:
    """Return the CPU time of all functions as one bottleneck, unless most of the time is waits."""
    if main_state(snapshot.work) is not ThreadState.ON_CPU:
        return []
    named = [piece for piece in on_cpu if piece.traits.function is not None]
    bottleneck = replace(_program_bottleneck(snapshot, named), function=path.end)
    return [_with_hot_path(snapshot, bottleneck, path)]


def _one_for_each_function(bottlenecks: Sequence[Bottleneck]) -> list[Bottleneck]:
    """Keep the first bottleneck that blames each function, at the highest share of any."""
    kept: dict[Frame | None, Bottleneck] = {}
    for bottleneck in bottlenecks:
        frame = bottleneck.blamed.frame if bottleneck.blamed else None
        first = kept.get(frame, bottleneck)
        kept[frame] = replace(first, share=max(first.share, bottleneck.share))
    return list(kept.values())


def select_bottlenecks(
    snapshot: Snapshot, hot_functions: Sequence[Bottleneck], clients_wait: bool
) -> list[Bottleneck]:
    """Return what is reported if the program is too slow, the most important first."""
    if total_seconds(snapshot.work) < snapshot.min_relevant_seconds:
        return []
    if clients_wait:
        hot_functions = _request_path_first(hot_functions)
    relevant = [function for function in hot_functions if function.share >= MIN_RELEVANT_SHARE]
    selected = list(relevant)

    unattributed = _unattributed_work(snapshot)
    share = total_seconds(unattributed) / total_seconds(snapshot.work)
    largest_function_share = max((function.share for function in relevant), default=0.0)
    has_owner = largest_function_share >= MIN_SHARE_TO_OWN_HELPER_THREADS * share
    if share > MIN_UNATTRIBUTED_SHARE and not has_owner:
        selected.insert(0, _program_bottleneck(snapshot, unattributed))
    if clients_wait and not selected:
        selected.append(_program_bottleneck(snapshot, snapshot.work))
    return selected[:1] + [replace(other, is_primary=False) for other in selected[1:]]


def kernel_bottleneck(snapshot: Snapshot) -> Bottleneck | None:
    """Return the time in the kernel if perf may not sample it, and it is most of the work."""
    kernel = kernel_stack(snapshot.profile.table)
    if not majority(snapshot.work, lambda piece: piece.stack == kernel):
        return None
    return _program_bottleneck(snapshot, [each for each in snapshot.work if each.stack == kernel])


def bottleneck_in(
    snapshot: Snapshot, states: Sequence[ThreadState], function: AppFunction | None
) -> Bottleneck:
    """Return the time in the main one of some states, of a function or of the whole program."""
    work = snapshot.work if function is None else snapshot.stacks.within(function, snapshot.work)
    in_states = [piece for piece in work if piece.state in states]
    state = main_state(in_states) if in_states else next(iter(states), ThreadState.IDLE)
    slices = tuple(piece for piece in in_states if piece.state is state)
    share = ratio(total_seconds(slices), total_seconds(snapshot.work))
    return Bottleneck(function, state, slices, tuple(work), share, snapshot.program)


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
        case [background, handler, *rest] if handler.state is ThreadState.THREAD:
            return [replace(handler, share=background.share), background, *rest]
        case [background, handler, *rest] if handler.state is ThreadState.LOCK:
            if _handles_requests(handler) and not _handles_requests(background):
                return [replace(handler, share=background.share), background, *rest]
    return hot_functions


def _handles_requests(bottleneck: Bottleneck) -> bool:
    return any(piece.traits.is_callback for piece in bottleneck.inclusive_slices)
