"""The samples that a screen shows now, and what they say of one function: callers and lines."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from functools import cache
from typing import NamedTuple

from kvtop.analysis.merge_stacks import Named, named_fold
from kvtop.profile.frames import Frame, Kind
from kvtop.profile.labels import object_name
from kvtop.profile.owners import Owner, owner
from kvtop.profile.stacks import StackTable
from kvtop.state.sources import SourceIndex
from kvtop.util.formatting import percent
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
    return f"{percent(100 * weight / (total or 1))}%"


def location(viewer: Viewer, frame: Frame) -> str:
    """Return ``file:line`` if it is known without a new lookup, or else the object's name."""
    store = viewer.store
    source = store.source_of(frame)
    if source:
        return source.rpartition("/")[2]
    return place(store.sources, store.table.shown(frame))


def samples(viewer: Viewer) -> Named:
    """Stack id -> samples on the CPU, with Python's functions wherever somebody knows them."""
    ring = viewer.store.ring
    return named_fold(
        ring, viewer.store.spied, viewer.scope.filter(viewer.store.newest, viewer.label)
    )


class Caller(NamedTuple):
    """Who calls a function; the line is that of the most frequent path."""

    frame: Frame
    weight: int
    callers: tuple[Frame, ...]
    """Who calls the caller most, the nearest first."""


class Function(NamedTuple):
    """A function in a fold; ``own`` is its weight without what it calls."""

    own: int
    total: int
    total_of_all: int
    """The weight of all stacks, whether the function is on them or not."""
    callers: list[Caller]
    lines: Mapping[int, int]
    """Line number -> weight, where lines are known."""


def function_in(table: StackTable, counts: Mapping[int, int], function: Frame) -> Function:
    """Add up a function's weight, callers and lines in a fold (stack id -> weight).

    In a stack ``main → handle → parse`` the function ``handle`` has the caller ``main``, and the
    line that called ``parse``. If a function called itself, the callers are those of the outermost
    call, the line is that of the innermost. Callers in the interpreter and the system are left out.
    """
    function = function.function
    min_owner = min(owner(function), Owner.LIBRARY)

    @cache
    def is_function(frame: int) -> bool:
        return table.frame(frame).function == function

    paths, lines = Counter[tuple[int, ...]](), Counter[int]()
    own = 0
    for stack, weight in counts.items():
        frames = table.frames(stack)
        depths = [depth for depth, frame in enumerate(frames) if is_function(frame)]
        if not depths:
            continue
        outermost, innermost = depths[0], depths[-1]
        callers = (f for f in frames[:outermost] if owner(table.frame(f)) >= min_owner)
        paths[tuple(callers)] += weight
        lines[table.frame(frames[innermost]).line] += weight
        if innermost == len(frames) - 1:
            own += weight
    del lines[0]  # the samples without a known line
    return Function(own, paths.total(), sum(counts.values()), _callers(table, paths), lines)


def _callers(table: StackTable, paths: Mapping[tuple[int, ...], int]) -> list[Caller]:
    """``paths`` are the callers of each call, the outermost first, with their weights. The last one
    called the function; whoever called that one most is shown as well."""
    by_caller: dict[Frame, list[tuple[int, tuple[int, ...]]]] = {}
    for path, weight in paths.items():
        if path:
            by_caller.setdefault(table.frame(path[-1]).function, []).append((weight, path))
    callers = []
    for weighted_paths in by_caller.values():
        _, heaviest = max(weighted_paths)
        nearest, *others = map(table.frame, reversed(heaviest))
        callers.append(Caller(nearest, sum(weight for weight, _ in weighted_paths), tuple(others)))
    return sorted(callers, key=lambda caller: -caller.weight)


def place(sources: SourceIndex, frame: Frame, full: bool = False) -> str:
    """Where a frame's code is: ``file:line``, or the object where no source is known."""
    name = frame.file if full and frame.file else object_name(frame.object)
    if frame.file and not full and frame.kind is Kind.NATIVE:  # Its object is the whole program.
        name = frame.file.rpartition("/")[2]
    line = sources.line_number(frame) if frame.file else 0
    return f"{name}:{line}" if line else name
