"""The application's functions by CPU time and by waiting time.

Screens, ``--once`` and the diagnosis all take their percentages from these two tables, so that one
thing never has two numbers.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from functools import cached_property

from kvtop.analysis.app_frames import AppFunction, AppStacks
from kvtop.analysis.merge_stacks import merged_stacks
from kvtop.analysis.source_locations import SourceLocator
from kvtop.analysis.wall_time.breakdown import AccountEntry, entries
from kvtop.analysis.wall_time.slices import Slice, microseconds, totals, with_reliable_stacks
from kvtop.analysis.wall_time.wait_state import State
from kvtop.profile.frames import Frame
from kvtop.profile.ring import SampleFilter
from kvtop.state.run_state import RunState


@dataclass(frozen=True)
class CpuFunctions:
    """The application's functions in the CPU samples of a time range."""

    functions: tuple[AppFunction, ...]
    """Highest self share first. ``own`` is the self share, and ``total`` includes callees."""
    samples: int
    counts: Mapping[int, int]
    """The samples by stack."""
    runtime_sampled_share: float
    """The share of samples whose stacks come from a runtime's sampler."""
    runtime_samples: int = 0
    """How many stacks that sampler really read for them."""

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
    state: State
    share: float
    """Of the active time of all threads: on a CPU or blocked, but neither idle nor runnable."""
    seconds: float
    threads: int


def cpu_functions(
    state: RunState, stacks: AppStacks, locator: SourceLocator, samples: SampleFilter
) -> CpuFunctions:
    """Attribute the CPU samples that match a filter to the application's functions."""
    named = merged_stacks(state.ring, state.runtime_samples, samples)
    functions = locator.locate(stacks.functions(named.counts), named.counts)
    samples_named = sum(named.counts.values())
    return CpuFunctions(
        tuple(functions), samples_named, named.counts, named.replaced_share, named.runtime_samples
    )


def wait_functions(slices: Iterable[Slice], locator: SourceLocator) -> tuple[WaitFunction, ...]:
    """Return the off-CPU rows of a wall-time breakdown, the longest wait first."""
    active = [piece for piece in slices if piece.state not in (State.REST, State.NO_CPU)]
    groups = defaultdict[tuple[Frame, State], list[Slice]](list)
    for piece in active:
        if piece.summary.function is not None and piece.state is not State.COMPUTES:
            groups[piece.summary.function.function, piece.state].append(piece)

    def function_of(entry: AccountEntry) -> AppFunction | None:
        if entry.function is None:
            return None
        waits = with_reliable_stacks(groups[entry.function.function, entry.state])
        frame = next(iter(totals(waits, lambda piece: piece.summary.function))) or entry.function
        function = AppFunction(frame.function, frame.file, frame.line)
        return locator.locate([function], microseconds(waits))[0]

    return tuple(
        WaitFunction(function_of(entry), entry.state, entry.share, entry.seconds, entry.threads)
        for entry in entries(active)
        if entry.state is not State.COMPUTES
    )
