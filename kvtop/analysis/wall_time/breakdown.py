"""Builds the wall-time breakdown of a run: every second of every thread, by state and stack."""

from __future__ import annotations

import re
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from math import inf

from kvtop.analysis.cpu_profile import cpu_profile
from kvtop.analysis.merge_stacks import StacksByThread, ThreadId, runtime_threads
from kvtop.analysis.runtime_coverage import gap_seconds
from kvtop.analysis.stack_cache import StackCache
from kvtop.analysis.wall_time.hidden_waits import reveal_hidden_waits
from kvtop.analysis.wall_time.library_calls import name_calls_below
from kvtop.analysis.wall_time.process_totals import (
    OTHER_THREADS,
    ProcessTotals,
    ThreadTotals,
    sum_intervals,
)
from kvtop.analysis.wall_time.slices import Slice, seconds_by, total_seconds
from kvtop.analysis.wall_time.stack_traits import StackTraits, inspect_stack
from kvtop.analysis.wall_time.task_waits import TaskStack, attribute_to_tasks
from kvtop.analysis.wall_time.thread_state import ThreadState
from kvtop.analysis.wall_time.thread_time import ThreadSlicer
from kvtop.events import ON_CPU, TASKS, WALL_CLOCK, Role, WaitState
from kvtop.profile.frames import Frame, FrameKind
from kvtop.profile.inlined import with_inlined
from kvtop.profile.ring import GroupKey, Origin, SampleFilter
from kvtop.profile.scope import shown_event_other_than_time
from kvtop.state.run_state import RunState

MAX_SEPARATE_POOL_THREADS = 16
"""More threads whose names differ only by a number would crowd a flamegraph, so they are merged."""


@dataclass(frozen=True)
class Breakdown:
    """The wall time of some processes."""

    seconds: float = 0.0
    """The sum of the lifetimes of all threads."""
    slices: tuple[Slice, ...] = ()
    """They add up to `seconds`."""

    @property
    def active(self) -> tuple[Slice, ...]:
        """The slices that are not idle."""
        return tuple(piece for piece in self.slices if piece.state.is_active)


class BreakdownBuilder:
    """Builds breakdowns for one run. Reuse an instance: it caches the traits of each stack."""

    def __init__(self, state: RunState) -> None:
        self._state = state
        self._table = state.table
        self._traits = StackCache(state, self._source_line, inspect_stack)

    def build(
        self, processes: Sequence[ProcessTotals], start: float, end: float, native: bool = False
    ) -> Breakdown:
        """Return the breakdown of processes whose totals cover the time from start to end.

        With ``native``, waits get perf's native and kernel stacks where those were recorded,
        instead of the runtime sampler's Python or Java stacks.
        """
        samples = SampleFilter(start, end, pids=frozenset(process.pid for process in processes))
        listed = {
            (process.pid, tid): thread
            for process in processes
            for tid, thread in process.threads.items()
        }
        running = self._running_stacks(samples, listed)
        blocked = self._blocked_stacks(samples, listed, native)
        gaps = {} if native else gap_seconds(self._state.runtime_samples, samples)
        longest_lifetime = max((process.seconds for process in processes), default=0.0)

        slices: list[Slice] = []
        for process in processes:
            measured = self._slice_threads(process, running, blocked, gaps.get(process.pid, 0.0))
            loop_slices, other_slices = reveal_hidden_waits(process, measured)
            if loop_slices:
                task_stacks = self._task_stacks(process, samples)
                loop_slices = attribute_to_tasks(loop_slices, task_stacks, process)
            slices += _correct_thread_counts(other_slices + loop_slices, process, longest_lifetime)
        threads = (thread for process in processes for thread in process.threads.values())
        return Breakdown(sum(thread.seconds for thread in threads), tuple(slices))

    def traits(self, stack: int | None) -> StackTraits:
        """Return the traits of a stack, or the defaults for None."""
        if stack is None:
            return StackTraits()
        return self._traits.get(stack)

    def calls_below(self, stack: int, depth: int) -> tuple[str, ...]:
        """Return the library calls of the function at an index of a stack, outermost first."""
        frames = [self._table.frame(frame_id) for frame_id in self._table.frames(stack)]
        return name_calls_below(frames, depth, self._source_line(frames[depth]) or "")

    def slices_within(self, function: Frame, slices: Collection[Slice]) -> list[Slice]:
        """Return the slices that have a function anywhere on their stack, at any line."""
        table = self._table
        stacks = {piece.stack for piece in slices if piece.stack is not None}
        frames_by_stack = {stack: table.frames(stack) for stack in stacks}
        matching_frames = {
            frame_id
            for frame_id in set[int]().union(*frames_by_stack.values())
            # Comparing names first is much faster, because `Frame.function` creates a frame.
            if table.frame(frame_id).symbol == function.symbol
            if table.frame(frame_id).function == function
        }
        matching_stacks = {
            stack for stack in stacks if not matching_frames.isdisjoint(frames_by_stack[stack])
        }
        return [piece for piece in slices if piece.stack in matching_stacks]

    def seconds_by_state(self, function: Frame, samples: SampleFilter) -> dict[ThreadState, float]:
        """Return the time in a function and its callees by state, in descending order."""
        _, breakdown = self._build_for_filter(samples, native=False)
        return seconds_by(self.slices_within(function, breakdown.slices), lambda piece: piece.state)

    def nanoseconds_by_stack(
        self,
        samples: SampleFilter,
        key: GroupKey | None,
        waits_only: bool,
        include_idle: bool,
        native: bool = False,
    ) -> dict[str, dict[int, int]]:
        """Return the data for a wall-clock or off-CPU flamegraph: {group: {stack: nanoseconds}}.

        Without a ``key``, the only group is "". Time without a stack gets a single frame that
        names its state. See `build` for ``native``.
        """
        processes, breakdown = self._build_for_filter(samples, native)
        group_names = {} if key is None else self._group_names(processes, key)
        groups = defaultdict[str, dict[int, int]](dict)
        for piece in breakdown.slices if include_idle else breakdown.active:
            if waits_only and piece.state is ThreadState.ON_CPU:
                continue
            stack = self._placeholder_stack(piece.state) if piece.stack is None else piece.stack
            counts = groups[group_names.get((piece.pid, piece.tid), "")]
            counts[stack] = counts.get(stack, 0) + round(1e9 * piece.seconds)
        return dict(sorted(groups.items()))

    def _build_for_filter(
        self, samples: SampleFilter, native: bool
    ) -> tuple[list[ProcessTotals], Breakdown]:
        start, end = samples.start or -inf, samples.end or inf
        processes = [
            process
            for intervals in self._state.activity.processes.values()
            if samples.labels is None or intervals[-1].label in samples.labels
            if (process := sum_intervals(intervals, start, end)) is not None
        ]
        return processes, self.build(processes, start, end, native)

    def _slice_threads(
        self,
        process: ProcessTotals,
        running: StacksByThread,
        blocked: StacksByThread,
        seconds_in_gaps: float,
    ) -> list[Slice]:
        others = process.pid, OTHER_THREADS
        blocked = blocked | {others: _blocked_stacks_of_other_threads(process, blocked)}
        slices = []
        for thread in process.threads.values():
            thread_id = process.pid, thread.tid
            # A short-lived thread may have no samples. Assume that it does what its peers do.
            fallback = others if thread.seconds < process.seconds else thread_id
            running_stacks = running.get(thread_id) or running.get(fallback) or Counter()
            blocked_stacks = blocked.get(thread_id) or blocked.get(fallback) or Counter()
            slicer = ThreadSlicer(
                process, thread, running_stacks, blocked_stacks, self.traits, seconds_in_gaps
            )
            slices += slicer.slices()
        return slices

    def _running_stacks(
        self, samples: SampleFilter, listed: Collection[ThreadId]
    ) -> StacksByThread:
        """Return on-CPU stacks from perf, or else from the runtime sampler.

        The weights of different threads may therefore have different units.
        """
        from_runtime = runtime_threads(self._state.runtime_samples, samples, ON_CPU)
        if shown_event_other_than_time(self._state.ring):
            return _group_by_thread(from_runtime, listed)
        from_perf = cpu_profile(self._state, samples).counts_by_thread
        return _group_by_thread(from_runtime, listed) | _group_by_thread(from_perf, listed)

    def _blocked_stacks(
        self, samples: SampleFilter, listed: Mapping[ThreadId, ThreadTotals], native: bool
    ) -> StacksByThread:
        """Return off-CPU stacks. The weights of different threads may have different units."""
        blocked = self._current_perf_waits(samples, listed)
        on_cpu = runtime_threads(self._state.runtime_samples, samples, ON_CPU)
        wall_clock = runtime_threads(self._state.runtime_samples, samples, WALL_CLOCK)
        running = _group_by_thread(on_cpu, listed)
        for thread_id, counts in _group_by_thread(wall_clock, listed).items():
            if native and thread_id in blocked:
                continue
            # Wall-clock samples include the time on a CPU.
            blocked[thread_id] = (counts - running.get(thread_id, Counter())) or counts
        return blocked

    def _current_perf_waits(
        self, samples: SampleFilter, listed: Mapping[ThreadId, ThreadTotals]
    ) -> StacksByThread:
        """Return the off-CPU stacks from perf that can describe a time range.

        perf records waits only in occasional bursts, so stacks from before the range are used as
        well, unless they show a kind of wait in which the thread is no longer found.
        """
        of_any_age = self._perf_waits(replace(samples, start=None), listed)
        in_range = self._perf_waits(samples, listed)
        current: StacksByThread = {}
        for thread_id, weights in of_any_age.items():
            for stack, weight in weights.items():
                is_old = stack not in in_range.get(thread_id, ())
                if is_old and self._has_stopped_waiting_in(stack, listed.get(thread_id)):
                    continue
                current.setdefault(thread_id, Counter())[stack] = weight
        return current

    def _perf_waits(self, samples: SampleFilter, listed: Collection[ThreadId]) -> StacksByThread:
        waits = replace(samples, events=frozenset([WaitState.BLOCKED]))
        weights = self._state.waits.ring.stack_counts_by_origin(waits, "period")
        return _group_by_thread(with_inlined(self._table, weights), listed)

    def _has_stopped_waiting_in(self, stack: int, thread: ThreadTotals | None) -> bool:
        """Return whether no poll found a thread in the kind of wait that a stack shows."""
        traits = self.traits(stack)
        if thread is None or not traits.identifies_wait:
            return False
        return not any(channel in thread.wait_channels for channel in traits.possible_waits)

    def _task_stacks(self, process: ProcessTotals, samples: SampleFilter) -> list[TaskStack]:
        tasks = replace(samples, pids=frozenset([process.pid]), events=frozenset([TASKS]))
        counts = self._state.runtime_samples.stack_counts(tasks)
        if not counts:
            return []
        snapshots = len(set(self._state.runtime_samples.times(tasks)))
        return [
            TaskStack(stack, self.traits(stack), count / snapshots)
            for stack, count in counts.items()
        ]

    def _source_line(self, frame: Frame) -> str | None:
        return self._state.sources.line(frame.file, frame.line, frame.symbol)

    def _placeholder_stack(self, state: ThreadState) -> int:
        frame = Frame(f"[{state}]", "", FrameKind.UNKNOWN)
        return self._table.stack_id([self._table.intern(frame)])

    def _group_names(
        self, processes: Iterable[ProcessTotals], key: GroupKey
    ) -> dict[ThreadId, str]:
        origins = {}
        for process in processes:
            target = self._state.targets.get(process.label)
            role = Role.OTHER if target is None else target.role
            for tid, thread in process.threads.items():
                origin = Origin(process.pid, tid, thread.name, "", process.label, role)
                origins[process.pid, tid] = origin
        names = {thread_id: origin.group(key) for thread_id, origin in origins.items()}
        if key is GroupKey.THREAD:
            names |= _thread_pool_names(origins)
        return names


def _group_by_thread(
    stack_counts: Mapping[Origin, dict[int, int]] | StacksByThread, listed: Collection[ThreadId]
) -> StacksByThread:
    """Merge stack counts by thread. Threads that are not ``listed`` go to `OTHER_THREADS`."""
    grouped: StacksByThread = {}
    for (pid, tid, *_), counts in stack_counts.items():
        thread_id = (pid, tid) if (pid, tid) in listed else (pid, OTHER_THREADS)
        grouped.setdefault(thread_id, Counter()).update(counts)
    return grouped


def _blocked_stacks_of_other_threads(
    process: ProcessTotals, blocked: StacksByThread
) -> Counter[int]:
    """Return the stacks of `OTHER_THREADS`, including threads that were part of it for a while.

    The collector lists a thread by itself only while it is among the busiest.
    """
    stacks = Counter(blocked.get((process.pid, OTHER_THREADS), ()))
    for tid, thread in process.threads.items():
        unlisted_share = 1 - thread.seconds / process.seconds
        if tid == OTHER_THREADS or unlisted_share <= 0:
            continue
        weights = blocked.get((process.pid, tid), Counter()).items()
        stacks += Counter({stack: round(unlisted_share * weight) for stack, weight in weights})
    return stacks


def _correct_thread_counts(
    slices: Iterable[Slice], process: ProcessTotals, longest_lifetime: float
) -> list[Slice]:
    """Make `Slice.thread_count` the number of threads that are involved at the same time."""
    corrected, active_others = list[Slice](), list[Slice]()
    for piece in slices:
        is_active_other = piece.tid == OTHER_THREADS and piece.state is not ThreadState.IDLE
        (active_others if is_active_other else corrected).append(piece)
    # The idle members of a thread pool take no part in what the active ones do.
    active_count = total_seconds(active_others) / process.seconds
    corrected += [piece._replace(thread_count=active_count) for piece in active_others]

    # Ten processes that run one after the other count as one.
    lifetime_share = process.seconds / longest_lifetime
    if lifetime_share == 1:
        return corrected
    return [piece._replace(thread_count=lifetime_share * piece.thread_count) for piece in corrected]


def _thread_pool_names(origins: Mapping[ThreadId, Origin]) -> dict[ThreadId, str]:
    """Return a common name, such as ``worker-N × 40``, for each thread of a large pool."""
    patterns = {thread: re.sub(r"\d+", "N", origin.comm) for thread, origin in origins.items()}
    sizes = Counter(patterns.values())
    return {
        thread: f"{pattern} × {sizes[pattern]}"
        for thread, pattern in patterns.items()
        if sizes[pattern] > MAX_SEPARATE_POOL_THREADS
    }
