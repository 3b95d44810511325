"""The application's functions by CPU time and by waiting time.

Screens, ``--once`` and the diagnosis all take their percentages from these two tables, so that one
thing never has two numbers.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from functools import cached_property

from kvtop.analysis.app_frames import AppFunction, AppStacks
from kvtop.analysis.hot_path import HotPathFinder
from kvtop.analysis.profiles import profile_of
from kvtop.analysis.source_locations import SourceLocator
from kvtop.analysis.wall_time.rows import BreakdownRow, breakdown_rows
from kvtop.analysis.wall_time.slices import (
    Slice,
    microseconds_by_stack,
    seconds_by,
    with_reliable_stacks,
)
from kvtop.analysis.wall_time.thread_state import ThreadState
from kvtop.profile.code_origin import CodeOrigin, code_origin
from kvtop.profile.frames import Frame
from kvtop.profile.ring import SampleFilter
from kvtop.state.run_state import RunState


@dataclass(frozen=True)
class CpuFunctions:
    """The application's functions in the CPU samples of a time range."""

    functions: tuple[AppFunction, ...]
    """Highest self share first."""
    samples: int
    counts: Mapping[int, int]
    """The samples by stack."""
    runtime_sampled_share: float
    """The share of samples whose stacks come from a runtime's sampler."""
    runtime_samples: int = 0
    """How many stacks that sampler really read for them."""
    missed_share: float = 0.0
    """The share of samples from times that the sampler missed. They keep their native stacks."""

    def find(self, frame: Frame) -> AppFunction | None:
        """Return the row of a function."""
        return self._by_frame.get(frame)

    @cached_property
    def _by_frame(self) -> dict[Frame, AppFunction]:
        return {function.frame: function for function in self.functions}


@dataclass(frozen=True)
class WaitFunction:
    """The time that threads are blocked in one application function, in one state."""

    function: AppFunction | None
    """The innermost application function; None if there is none, or if no stack was recorded."""
    state: ThreadState
    share: float
    """The share of all threads' active time, which excludes idle and runnable time."""
    seconds: float
    threads: int


def listed_functions(
    stacks: AppStacks, hot_paths: HotPathFinder, counts: Mapping[int, int]
) -> list[AppFunction]:
    """Return the rows of a table of functions, in descending order of self share.

    Time in packages and anonymous functions counts for the application function that calls them.
    A hot one gets a row of its own instead, because a diagnosis may name it.
    """
    rows = {function.frame: function for function in stacks.functions(counts)}
    added = {
        function.frame: function
        for function in hot_paths.hot_functions(counts)
        if function.frame not in rows or code_origin(function.frame) < CodeOrigin.APPLICATION
    }
    self_weights = Counter({frame: function.samples for frame, function in rows.items()})
    for frame, moved in hot_paths.split_by_innermost(counts, added).items():
        self_weights.subtract({row.frame: row.samples for row in stacks.functions(moved)})
        self_weights[frame] += sum(moved.values())
    total = sum(counts.values())
    functions = [
        function._replace(samples=self_weights[frame], self_share=self_weights[frame] / total)
        for frame, function in (rows | added).items()
    ]
    return sorted(functions, key=lambda function: function.samples, reverse=True)


def cpu_functions(
    state: RunState,
    stacks: AppStacks,
    hot_paths: HotPathFinder,
    locator: SourceLocator,
    samples: SampleFilter,
) -> CpuFunctions:
    """Attribute the CPU samples that match a filter to the application's functions."""
    merged = profile_of(state, samples)
    functions = locator.locate(listed_functions(stacks, hot_paths, merged.counts), merged.counts)
    sample_count = sum(merged.counts.values())
    return CpuFunctions(
        tuple(functions),
        sample_count,
        merged.counts,
        merged.runtime.share,
        merged.runtime.samples,
        merged.runtime.missed_share,
    )


def wait_functions(slices: Iterable[Slice], locator: SourceLocator) -> tuple[WaitFunction, ...]:
    """Return the off-CPU rows of a wall-time breakdown, the longest wait first."""
    active = [
        piece for piece in slices if piece.state not in (ThreadState.IDLE, ThreadState.RUNNABLE)
    ]
    groups = defaultdict[tuple[Frame, ThreadState], list[Slice]](list)
    for piece in active:
        if piece.traits.function is not None and piece.state is not ThreadState.ON_CPU:
            groups[piece.traits.function.function, piece.state].append(piece)

    def locate_function(row: BreakdownRow) -> AppFunction | None:
        if row.function is None:
            return None
        waits = with_reliable_stacks(groups[row.function.function, row.state])
        frame = next(iter(seconds_by(waits, lambda piece: piece.traits.function))) or row.function
        function = AppFunction(frame.function, frame.file, frame.line)
        return locator.locate([function], microseconds_by_stack(waits))[0]

    return tuple(
        WaitFunction(locate_function(row), row.state, row.share, row.seconds, row.threads)
        for row in breakdown_rows(active)
        if row.state is not ThreadState.ON_CPU
    )
