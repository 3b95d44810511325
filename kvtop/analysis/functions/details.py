"""One function's time, callers, callees and lines, for its screen and for ``--function``.

For the function ``price``:

    samples   stack
    6         checkout > price, line 10 > tax       total 10, of which 4 are self time
    3         checkout > price, line 12             callers: checkout 9, preview 1
    1         preview > price, line 12              lines: 6 in line 10, 4 in line 12

A function whose main state is a wait is measured in wall-clock time instead of CPU samples. One
that has no time in the profiled processes is looked up in the upstream servers.

``all_frames`` is the user's choice to see library, kernel and interpreter frames as well as the
application's.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping
from functools import cache

from msgspec import Struct
from msgspec.structs import replace

from kvtop.analysis.functions.tables import shown_stacks
from kvtop.analysis.profiles import Measure, profile_of, upstream_counts, upstream_profile
from kvtop.analysis.stacks.trim_stacks import is_hidden, trim_stacks
from kvtop.analysis.timeline import timeline_of
from kvtop.analysis.wall_profile import WaitOptions
from kvtop.analysis.wall_time.slices import seconds_by, slices_within
from kvtop.model.events import ThreadState
from kvtop.model.profile.code_origin import (
    CodeOrigin,
    code_origin,
    is_in_standard_library,
    is_placeholder,
)
from kvtop.model.profile.frames import (
    Frame,
    FrameKind,
    is_interpreter_call,
    unsymbolized_address,
    whole_object,
)
from kvtop.model.profile.model import Profile
from kvtop.model.profile.neighbors import neighbors
from kvtop.model.profile.ring import SampleFilter
from kvtop.model.profile.stacks import StackTable, pack
from kvtop.model.state.run_state import RunState

_MIN_SECONDS_IN_STATE = 1e-6
"""Thread states with less time than this are omitted, as rounding errors from dividing a wait among
states."""


class Caller(Struct, frozen=True):
    """A direct caller of a function. ``frame`` has the line number from the heaviest call path."""

    frame: Frame
    weight: int
    callers: tuple[Frame, ...]
    """The indirect callers on the heaviest call path, innermost first."""


class FunctionWeights(Struct, frozen=True):
    """One function's weight (samples or time) in a profile: in total, by caller and by line."""

    total: int
    """The weight of the stacks that contain the function."""
    profile_total: int
    """The weight of all stacks, with or without the function."""
    callers: list[Caller]
    lines: Mapping[int, int]
    """The weight of each source line, keyed by line number. Samples without a line are omitted."""


class FunctionDetails(Struct, frozen=True):
    """A function's total time, callers and lines.

    They are measured in CPU time, or in wall-clock time if the function mostly waits.
    """

    weights: FunctionWeights = FunctionWeights(0, 0, [], {})
    self_weights: FunctionWeights = FunctionWeights(0, 0, [], {})
    counts: Mapping[int, int] = {}
    """The whole profile in which the function was looked up, as a map from stack ID to weight."""
    wait_seconds: Mapping[ThreadState, float] = {}
    """The function's seconds in each thread state except run-queue delay, the longest first. Empty
    if the function spends more time on a CPU than in any one kind of wait.
    """
    upstream: Measure | None = None
    """Set only if the function was found in an upstream server rather than in the profiled
    processes. The value says whether the weights are CPU time or wall-clock time.
    """

    @property
    def unit(self) -> str:
        """The unit of all weights."""
        return "ns" if self.wait_seconds else "samples"


def function_details(
    state: RunState,
    frame: Frame,
    window: SampleFilter,
    sampled: Callable[[Measure], Profile],
    all_frames: bool = False,
) -> FunctionDetails:
    """Return a function's weights, callers and lines. ``sampled`` supplies the CPU samples."""
    table = state.table
    within = slices_within(table, frame.function, timeline_of(state).slices(window))
    not_queued = (piece for piece in within if piece.state is not ThreadState.RUNNABLE)
    by_state = seconds_by(not_queued, lambda piece: piece.state)
    wait_seconds = {
        thread_state: time
        for thread_state, time in by_state.items()
        if time >= _MIN_SECONDS_IN_STATE
    }
    # The states are sorted by time, so the first one is the function's main state.
    if next(iter(wait_seconds), ThreadState.ON_CPU) is ThreadState.ON_CPU:
        wait_seconds = {}
        counts = _cpu_counts(table, frame, sampled, all_frames)
    else:
        like_the_states = WaitOptions(includes_idle=True, includes_run_queue=False)
        counts = profile_of(state, window, Measure.WALL, waits=like_the_states).counts
    weights, upstream = function_in(table, counts, frame, all_frames), None
    if not weights.total:
        of_all = replace(window, labels=None)
        for measure, stacks in (
            (Measure.WALL, upstream_counts(state, of_all)),
            (Measure.CPU, upstream_profile(state, of_all).counts),
        ):
            if (in_upstream := function_in(table, stacks, frame, all_frames)).total:
                weights, upstream, counts = in_upstream, measure, stacks
                break
    return FunctionDetails(
        weights,
        function_in(table, self_stacks(table, counts, frame, all_frames), frame),
        counts,
        wait_seconds,
        upstream,
    )


def _cpu_counts(
    table: StackTable, frame: Frame, sampled: Callable[[Measure], Profile], all_frames: bool
) -> Mapping[int, int]:
    """Return the CPU stack counts in which to look up a function.

    The counts have either a language runtime's function names or perf's native frames, depending on
    where the function is found.
    """
    named = sampled(Measure.CPU).counts
    if frame.kind is FrameKind.MANAGED:
        return named
    native = sampled(Measure.NATIVE).counts
    in_native = function_in(table, native, frame).total
    is_symbol = all_frames and in_native > 0
    return native if is_symbol or in_native > function_in(table, named, frame).total else named


def callees_of(
    table: StackTable, counts: Mapping[int, int], frame: Frame, all_frames: bool = False
) -> Counter[int]:
    """Return the weights of the named functions that a function calls, by frame ID."""
    trimmed = trim_stacks(table, counts, all_frames or is_hidden(frame))
    function = table.intern(frame.function)
    named = Counter[int]()
    for stack, weight in trimmed.items():
        frames = dict.fromkeys(table.frames(stack))  # A recursion is one frame.
        if function in frames:
            kept = [
                frame_id
                for frame_id in frames
                if frame_id == function or _is_named(table, frame_id)
            ]
            named[table.packed_id(pack(kept))] += weight
    return neighbors(table, named, function).callees


def _is_call_of(function: Frame, frame: Frame) -> bool:
    """Return whether a frame is in a function. ``[libz.so.1]`` has all unnamed code of libz."""
    if frame.symbol == function.symbol:
        return frame.function == function
    return unsymbolized_address(frame.symbol) is not None and whole_object(frame) == function


def _is_named(table: StackTable, frame_id: int) -> bool:
    return frame_id not in table.interpreter_frames and not is_placeholder(table.frame(frame_id))


def function_in(
    table: StackTable, counts: Mapping[int, int], function: Frame, all_frames: bool = False
) -> FunctionWeights:
    """Sum a function's weights, callers and lines over stack counts (stack ID -> weight).

    In a recursion, the callers come from the outermost call, and the line from the innermost call.

    Unless ``all_frames`` is set, frames that merely pass a call on are not listed as callers.
    Interpreter frames are always such frames. For an application or library function, so are the
    frames of the runtime, of system libraries and of the C++ or Rust standard library.
    """
    function = function.function
    min_origin = min(code_origin(function), CodeOrigin.LIBRARY)

    frames_by_stack = {stack: table.frames(stack) for stack in counts}
    calls = {
        frame
        for frame in set[int]().union(*frames_by_stack.values())
        if _is_call_of(function, table.frame(frame))
    }

    @cache
    def is_listed_as_caller(frame: int) -> bool:
        if not table.frame(frame).symbol:
            return False
        if all_frames:
            return True
        if is_interpreter_call(table.frame(frame)):
            return False
        if min_origin is CodeOrigin.LIBRARY and is_in_standard_library(table.frame(frame)):
            return is_in_standard_library(function)
        return code_origin(table.frame(frame)) >= min_origin

    paths, lines = Counter[tuple[int, ...]](), Counter[int]()
    for stack, weight in counts.items():
        frames = frames_by_stack[stack]
        if calls.isdisjoint(frames):
            continue
        depths = [depth for depth, frame in enumerate(frames) if frame in calls]
        outermost, innermost = depths[0], depths[-1]
        callers = tuple(filter(is_listed_as_caller, frames[:outermost]))
        paths[callers if all_frames else _without_unnamed(table, callers)] += weight
        lines[table.frame(frames[innermost]).line] += weight
    del lines[0]  # samples without a line
    return FunctionWeights(paths.total(), sum(counts.values()), _callers(table, paths), lines)


def _without_unnamed(table: StackTable, callers: tuple[int, ...]) -> tuple[int, ...]:
    kept: list[int] = []
    for frame_id in callers:
        if kept and is_placeholder(frame := table.frame(frame_id)):
            caller = table.frame(kept[-1])
            if caller.object == frame.object and not is_placeholder(caller):
                continue
        kept.append(frame_id)
    return tuple(kept)


def self_stacks(
    table: StackTable, counts: Mapping[int, int], function: Frame, all_frames: bool
) -> dict[int, int]:
    """Return the stacks that count as a function's self time in the function table."""
    function_id = table.intern(function.function)
    shown = shown_stacks(table, counts)
    if all_frames or not any(function_id in table.frames(stack) for stack in set(shown.values())):
        without_lines = table.cached(StackTable.without_lines)
        shown = {stack: without_lines(stack) for stack in counts}
    return {
        stack: weight
        for stack, weight in counts.items()
        if table.frames(shown[stack])[-1:] == (function_id,)
    }


def _callers(table: StackTable, paths: Mapping[tuple[int, ...], int]) -> list[Caller]:
    by_caller: dict[Frame, list[tuple[int, tuple[int, ...]]]] = {}
    for path, weight in paths.items():
        if path:
            by_caller.setdefault(table.frame(path[-1]).function, []).append((weight, path))
    callers = []
    for weighted_paths in by_caller.values():
        _, heaviest = max(weighted_paths)
        direct, *indirect = map(table.frame, reversed(heaviest))
        total = sum(weight for weight, _ in weighted_paths)
        callers.append(Caller(direct, total, tuple(indirect)))
    return sorted(callers, key=lambda caller: -caller.weight)
