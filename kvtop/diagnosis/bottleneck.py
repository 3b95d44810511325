"""Finds where the wall time goes: in which function, and in which thread state."""

from __future__ import annotations

from collections.abc import Sequence
from functools import cached_property

from msgspec import Struct
from msgspec.structs import replace

from kvtop.analysis.app_frames import AppFunction
from kvtop.analysis.kernel_time import kernel_stack
from kvtop.analysis.outline.causes import causes
from kvtop.analysis.outline.model import Part, portions_in
from kvtop.analysis.outline.tree import outline_of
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
from kvtop.diagnosis.snapshot import Snapshot
from kvtop.diagnosis.thresholds import ratio
from kvtop.model.events import ThreadState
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

INCUMBENT_ADVANTAGE = 1.25
"""Whatever was shown first stays first until something else costs this many times as much."""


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
    """Of `Snapshot.work`."""
    program: ProgramMetrics
    """The processes whose counters may explain it."""
    is_primary: bool = True
    """Whether counters may explain it. They are per process, so they describe only the top one."""
    part: Part | None = None
    """The part of the program's outline that it is, if one stands out."""
    row: Row | None = None
    """Set if it is the thread time behind a row of a slow route's table."""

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


def find_causes(snapshot: Snapshot, incumbent: Frame | None) -> list[Bottleneck]:
    """Return the parts of the program's outline that stand out, the costliest first.

    ``incumbent`` is the function that the previous diagnosis showed first.
    """

    def weight(bottleneck: Bottleneck) -> float:
        is_incumbent = bottleneck.function is not None and bottleneck.function.frame == incumbent
        return bottleneck.share * (INCUMBENT_ADVANTAGE if is_incumbent else 1.0)

    outline = outline_of(snapshot.profile.table, portions_in(snapshot.work))
    by_subject: dict[object, Bottleneck] = {}
    for part in causes(outline):
        share = part.weight / outline.total
        if part.function is None and part.state is not ThreadState.ON_CPU and share <= 1 / 2:
            continue  # It is a supervisor's or a helper's wait for those that do the work.
        bottleneck = _bottleneck_of(snapshot, part, share)
        by_subject.setdefault(part.function.frame if part.function else part.state, bottleneck)
    return sorted(by_subject.values(), key=weight, reverse=True)


def select_bottlenecks(
    snapshot: Snapshot, found: Sequence[Bottleneck], clients_wait: bool
) -> list[Bottleneck]:
    """Return what is reported if the program is too slow, the most important first."""
    if total_seconds(snapshot.work) < snapshot.min_relevant_seconds:
        return []
    selected = list(_request_path_first(found) if clients_wait else found)
    if not selected and (clients_wait or _is_mostly_unnamed(snapshot)):
        selected.append(program_bottleneck(snapshot, snapshot.work))
    return selected[:1] + [replace(other, is_primary=False) for other in selected[1:]]


def kernel_bottleneck(snapshot: Snapshot) -> Bottleneck | None:
    """Return the time in the kernel if perf may not sample it, and it is most of the work."""
    kernel = kernel_stack(snapshot.profile.table)
    if not majority(snapshot.work, lambda piece: piece.stack == kernel):
        return None
    return program_bottleneck(snapshot, [each for each in snapshot.work if each.stack == kernel])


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


def _bottleneck_of(snapshot: Snapshot, part: Part, share: float) -> Bottleneck:
    if part.function is None:
        unnamed = [piece for piece in snapshot.work if piece.traits.function is None]
        in_state = [
            piece for piece in unnamed or snapshot.work if part.state in (None, piece.state)
        ]
        return replace(program_bottleneck(snapshot, in_state or snapshot.work), part=part)
    inclusive = snapshot.stacks.within(part.function, snapshot.work)
    state = part.state or main_state(inclusive)
    if state is ThreadState.GIL and _cpu_seconds(inclusive) > _cpu_seconds(snapshot.work) / 2:
        # Its threads wait for each other, so its own CPU time is the cause.
        state = ThreadState.ON_CPU
    slices = tuple(piece for piece in inclusive if piece.state is state)
    program = snapshot.program
    if state is ThreadState.UPSTREAM:
        # The program's other processes may be talking to other servers.
        program = program.only({piece.pid for piece in slices})
    function = snapshot.stacks.locator.with_line(part.function, microseconds_by_stack(slices))
    return Bottleneck(function, state, slices, tuple(inclusive), share, program, part=part)


def program_bottleneck(snapshot: Snapshot, candidates: Sequence[Slice]) -> Bottleneck:
    """Return the time in the main state of some slices, in whichever function."""
    state = main_state(candidates)
    slices = tuple(piece for piece in candidates if piece.state is state)
    share = ratio(total_seconds(slices), total_seconds(snapshot.work))
    return Bottleneck(None, state, slices, slices, share, snapshot.program)


def _cpu_seconds(slices: Sequence[Slice]) -> float:
    return total_seconds(piece for piece in slices if piece.state is ThreadState.ON_CPU)


def _is_mostly_unnamed(snapshot: Snapshot) -> bool:
    """Return whether most of the work is in an interpreter, or in other code without names."""
    # Without a single sample, CPU time is not unnamed but unmeasured.
    is_unnamed = majority(snapshot.work, lambda piece: piece.traits.function is None)
    return bool(is_unnamed and snapshot.profile.objects)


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
