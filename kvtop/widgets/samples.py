"""The samples that a viewer shows, and the weight, callers and location of a function in them."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from functools import cache

from msgspec import Struct

from kvtop.analysis.function_tables import shown_stacks
from kvtop.analysis.profiles import Measure, profile_of
from kvtop.model.profile.categories import Category, category
from kvtop.model.profile.code_origin import CodeOrigin, code_origin
from kvtop.model.profile.frames import Frame, FrameKind
from kvtop.model.profile.labels import object_name
from kvtop.model.profile.model import Profile
from kvtop.model.profile.stacks import StackTable
from kvtop.model.state.sources import SourceIndex
from kvtop.util.formatting import percent_text
from kvtop.widgets.viewer import Viewer

MIN_SAMPLES_FOR_PERCENTAGES = 10
"""With fewer samples, a single one is worth more than ten percentage points."""


def has_too_few_samples(total: int, unit: str = "samples") -> bool:
    """Return whether percentages of ``total`` would suggest more than was measured."""
    return unit == "samples" and total < MIN_SAMPLES_FOR_PERCENTAGES


def share_text(weight: int, total: int, unit: str = "samples") -> str:
    """Format a share as "60.6%", or as "2 of 3" if there are too few samples."""
    if has_too_few_samples(total, unit):
        return f"{weight} of {total}"
    return percent_text(weight / (total or 1))


def shown_profile(viewer: Viewer, measure: Measure = Measure.CPU) -> Profile:
    """Return the CPU samples of the viewer's target and time window."""
    state = viewer.state
    window = viewer.scope.filter(state.sampled_until, viewer.label)
    return profile_of(state, window, measure)


class Caller(Struct, frozen=True):
    """A direct caller. The line of ``frame`` is that of its heaviest call path."""

    frame: Frame
    weight: int
    callers: tuple[Frame, ...]
    """The rest of that path, innermost first."""


class FunctionWeights(Struct, frozen=True):
    """The weights of one function in a profile."""

    total: int
    profile_total: int
    """The weight of all stacks, with or without the function."""
    callers: list[Caller]
    lines: Mapping[int, int]
    """Line number -> weight, for the samples that have a line."""


def function_in(table: StackTable, counts: Mapping[int, int], function: Frame) -> FunctionWeights:
    """Sum a function's weights, callers and lines over stack counts (stack ID -> weight).

    In a recursion, the callers are those of the outermost call and the line is that of the
    innermost. Runtime and system frames are skipped as callers of application and library code.
    """
    function = function.function
    min_owner = min(code_origin(function), CodeOrigin.LIBRARY)

    frames_by_stack = {stack: table.frames(stack) for stack in counts}
    calls = {
        frame
        for frame in set[int]().union(*frames_by_stack.values())
        if table.frame(frame).symbol == function.symbol and table.frame(frame).function == function
    }

    @cache
    def is_listed_as_caller(frame: int) -> bool:
        return (
            frame not in table.interpreter_frames and code_origin(table.frame(frame)) >= min_owner
        )

    paths, lines = Counter[tuple[int, ...]](), Counter[int]()
    for stack, weight in counts.items():
        frames = frames_by_stack[stack]
        if calls.isdisjoint(frames):
            continue
        depths = [depth for depth, frame in enumerate(frames) if frame in calls]
        outermost, innermost = depths[0], depths[-1]
        paths[tuple(filter(is_listed_as_caller, frames[:outermost]))] += weight
        lines[table.frame(frames[innermost]).line] += weight
    del lines[0]  # samples without a line
    return FunctionWeights(paths.total(), sum(counts.values()), _callers(table, paths), lines)


def self_stacks(
    table: StackTable, counts: Mapping[int, int], function: Frame, all_frames: bool
) -> dict[int, int]:
    """Return the stacks that are a function's self time, as the table that lists it counts them."""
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
    """Group weighted call paths (outermost frame first) by their last frame, heaviest first."""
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


def function_name(table: StackTable, frame: Frame) -> str:
    """Return a function's name in a table. Module-level code is named after its file."""
    frame = table.display_frame(frame)
    return object_name(frame.object) if frame.symbol == "<module>" else frame.symbol


def place(sources: SourceIndex, frame: Frame, full: bool = False) -> str:
    """Return ``file:line`` if the frame names a source file, or else the name of its object."""
    name = frame.file if full and frame.file else object_name(frame.object)
    if (
        frame.file and not full and frame.kind is FrameKind.NATIVE
    ):  # Its object is the whole program.
        name = frame.file.rpartition("/")[2]
    line = sources.line_number(frame) if frame.file else 0
    return f"{name}:{line}" if line else name


def has_source(viewer: Viewer, frame: Frame) -> bool:
    """Return whether a function's source file is known. A compiled one's may be found later."""
    return bool(frame.file or viewer.source_of(frame))


def open_label(viewer: Viewer, frame: Frame) -> str:
    """Return the word for what `Viewer.show_function` opens."""
    return "source" if has_source(viewer, frame) else "callers"


def location(viewer: Viewer, frame: Frame, detailed: bool = False) -> str:
    """Return a frame's `place`, or its source line from debug information once that is known.

    Each lookup runs addr2line, so tables look up application functions only. ``detailed`` is for
    a single selected frame: it looks up any function, and returns the full path.
    """
    if detailed or category(frame) is Category.APPLICATION:
        source = viewer.source_of(frame)
    else:
        source = viewer.state.source_of(frame)
    if source:
        return source if detailed else source.rpartition("/")[2]
    return place(viewer.state.sources, viewer.state.table.display_frame(frame), full=detailed)
