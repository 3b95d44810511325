"""Works out where the time of a whole run went: on a CPU, and waiting, by stack.

CPU time counts in all threads and processes. Waiting counts only where it delays the command: in
the main thread, while nothing else works. Otherwise every idle thread of a pool would add the whole
run time, and a thread that joins a worker would be blamed for the worker's time.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Collection, Mapping
from dataclasses import replace
from math import inf
from signal import Signals

from kvtop.analysis.merge_stacks import merged_stacks
from kvtop.analysis.wall_time.breakdown import BreakdownBuilder
from kvtop.analysis.wall_time.process_totals import ProcessTotals, sum_intervals
from kvtop.analysis.wall_time.thread_state import ThreadState
from kvtop.compare.model import MICROSECONDS_PER_SECOND, NOT_SAMPLED, Block, Timing
from kvtop.events import ON_CPU, WALL_CLOCK, CommandExit
from kvtop.formats.model import Profile, Split, measures_cpu_time
from kvtop.formats.units import NANOSECONDS_PER_UNIT, apportion
from kvtop.profile.code_origin import CodeOrigin, code_origin
from kvtop.profile.ring import ALL_SAMPLES, Origin
from kvtop.profile.scope import is_clock_event, shown_event
from kvtop.profile.stacks import StackTable, merge_counts
from kvtop.state.run_state import RunState

_STOP_SIGNALS = frozenset(
    signal.name for signal in (Signals.SIGINT, Signals.SIGTERM, Signals.SIGKILL, Signals.SIGHUP)
)
"""Somebody stopped such a command, so its run time says nothing about its speed."""
_WINDOW_SECONDS = 0.1
"""Waits are matched with other threads' work in windows of ten samples at the default rate."""
_MIN_WORKING_SHARE = 0.2
"""A worker on a saturated host still gets this share of a window. Background threads use less."""
_MIN_MICROSECONDS = 10_000
"""One sampling interval. A shorter run is known no more precisely than that."""
_MIN_NAMED_SHARE = 0.5
"""A child process with fewer samples in named functions is a system tool, such as gzip."""

_Seconds = dict[int, float]
"""By stack ID."""


def command_timing(state: RunState, native_stacks_only: bool) -> Timing | None:
    """Return the time of a recorded command; None unless it ran until it ended by itself."""
    command = state.command_exit
    if command is None or command.signal in _STOP_SIGNALS:
        return None
    cpu_seconds = command.user_seconds + command.system_seconds
    processes = [
        process
        for intervals in state.activity.processes.values()
        if (process := sum_intervals(intervals, -inf, inf)) is not None
    ]
    by_origin, samples = _cpu_by_origin(state, cpu_seconds, native_stacks_only)
    tools = set() if native_stacks_only else _system_tools(state, by_origin)
    waits = {} if native_stacks_only else _waits(state, processes, tools)

    on_cpu = defaultdict[int, float](float)
    tool_seconds = 0.0
    for origin, stacks in by_origin.items():
        if origin.pid in tools:
            tool_seconds += sum(stacks.values())
            continue
        for stack, seconds in stacks.items():
            on_cpu[stack] += seconds
    not_sampled = cpu_seconds - tool_seconds - sum(on_cpu.values())
    if not_sampled > 0:
        on_cpu[state.table.stack_id([state.table.intern(NOT_SAMPLED)])] = not_sampled

    wait_weights = _microseconds(waits)
    block = Block(command.wall_seconds, merge_counts([_microseconds(on_cpu), wait_weights]))
    if waits:
        samples += _count_blocked_samples(state, waits)
    block.samples_per_weight = max(samples, 1) / max(block.samples, _MIN_MICROSECONDS)
    return Timing(
        block,
        wait_weights,
        cpu_seconds=cpu_seconds,
        run_queue_seconds=_run_queue_seconds(processes, command),
        exit_status=command.exit_status,
    )


def profile_timing(profile: Profile) -> Timing | None:
    """Take a profile for one whole run. Return None if it does not say how long anything took."""
    if profile.is_time:
        weights, seconds_per_weight = profile.groups(Split.NONE), _unit_seconds(profile.meta.unit)
    else:
        weights, seconds_per_weight = profile.nanosecond_groups(Split.NONE), _unit_seconds("ns")
    seconds = {stack: weight * seconds_per_weight for stack, weight in weights.get("", {}).items()}
    if not seconds:
        return None
    block = Block(sum(seconds.values()), _microseconds(seconds))
    block.samples_per_weight = profile.sample_count / max(block.samples, 1)
    return Timing(block, is_cpu_only=measures_cpu_time(profile.meta.event))


def _unit_seconds(unit: str) -> float:
    return NANOSECONDS_PER_UNIT[unit] / NANOSECONDS_PER_UNIT["s"]


def _microseconds(seconds: Mapping[int, float]) -> dict[int, int]:
    return apportion({"": seconds}, round(sum(seconds.values()) * MICROSECONDS_PER_SECOND))[""]


def _cpu_by_origin(
    state: RunState, cpu_seconds: float, native_stacks_only: bool
) -> tuple[dict[Origin, _Seconds], int]:
    """Return the CPU seconds of each thread's stacks, and the number of samples behind them."""
    ring, runtime = state.ring, state.runtime_samples
    if not len(ring):
        running = replace(ALL_SAMPLES, events=frozenset([ON_CPU]))
        weights = runtime.stack_counts_by_origin(running, "period")
        return _scaled(weights, _unit_seconds("ns")), len(runtime.times(running))

    samples = len(ring.times())
    if native_stacks_only:
        weights = ring.stack_counts_by_origin(ALL_SAMPLES, "period")
    else:
        merged = merged_stacks(ring, runtime, ALL_SAMPLES, "period")
        weights = merged.threads
        samples = round(samples * (1 - merged.replaced_share)) + merged.effective_samples
    if is_clock_event(shown_event(ring)):
        return _scaled(weights, _unit_seconds("ns")), samples
    total_cycles = sum(sum(counts.values()) for counts in weights.values())
    return _scaled(weights, cpu_seconds / max(total_cycles, 1)), samples


def _scaled(weights: Mapping[Origin, Mapping[int, int]], factor: float) -> dict[Origin, _Seconds]:
    return {
        origin: {stack: weight * factor for stack, weight in counts.items()}
        for origin, counts in weights.items()
    }


def _system_tools(state: RunState, by_origin: Mapping[Origin, _Seconds]) -> set[int]:
    """Return the processes without named functions whose time counts for the call that waits."""
    wall_clock = replace(ALL_SAMPLES, events=frozenset([WALL_CLOCK]))
    spans = state.runtime_samples.time_spans(wall_clock)
    total, named = defaultdict[int, float](float), defaultdict[int, float](float)
    for origin, stacks in by_origin.items():
        for stack, seconds in stacks.items():
            total[origin.pid] += seconds
            if _has_named_function(state.table, stack):
                named[origin.pid] += seconds
    return {
        pid
        for pid, (first, last) in state.ring.time_spans().items()
        if pid not in spans
        if named[pid] < _MIN_NAMED_SHARE * total[pid]
        if any(start <= first and last <= end + _WINDOW_SECONDS for start, end in spans.values())
    }


def _has_named_function(table: StackTable, stack: int) -> bool:
    frames = map(table.frame, table.frames(stack))
    return any(code_origin(frame) >= CodeOrigin.LIBRARY for frame in frames)


def _waits(
    state: RunState, processes: Collection[ProcessTotals], tools: Collection[int]
) -> _Seconds:
    """Return the seconds in which the command was blocked, by the stack of its main thread."""
    windows = _blocked_by_window(state)
    if not windows:
        return _native_waits(state, processes)
    working = defaultdict[int, Counter[int]](Counter)
    sample_seconds = _seconds_per_sample(state)
    for sample, _, _ in state.ring.iter_samples():
        if sample.pid not in tools:
            working[_window(sample.time)][sample.tid] += 1

    waits = defaultdict[int, float](float)
    for window, (main_thread, nanoseconds) in windows.items():
        samples_of_others = working[window].total() - working[window][main_thread]
        if samples_of_others * sample_seconds >= _MIN_WORKING_SHARE * _WINDOW_SECONDS:
            continue
        for stack, weight in nanoseconds.items():
            waits[stack] += weight * _unit_seconds("ns")
    return waits


def _window(time: float) -> int:
    return int(time / _WINDOW_SECONDS)


def _seconds_per_sample(state: RunState) -> float:
    if is_clock_event(shown_event(state.ring)):
        nanoseconds = sum(state.ring.stack_counts(weight="period").values())
        return nanoseconds * _unit_seconds("ns") / max(len(state.ring.times()), 1)
    frequency = 0 if state.pipeline is None else state.pipeline.frequency
    return 1 / frequency if frequency else _WINDOW_SECONDS


def _blocked_by_window(state: RunState) -> dict[int, tuple[int, Counter[int]]]:
    """Return each window's oldest sampled main thread, and its blocked nanoseconds by stack."""
    signs = {WALL_CLOCK: 1, ON_CPU: -1}  # Wall-clock samples include the time on a CPU.
    order_of_start: dict[int, int] = {}
    windows = defaultdict[int, defaultdict[int, Counter[int]]](lambda: defaultdict(Counter))
    for sample, _, _ in state.runtime_samples.iter_samples():
        if sample.tid == sample.pid and sample.event in signs:
            order_of_start.setdefault(sample.tid, len(order_of_start))
            stacks = windows[_window(sample.time)][sample.tid]
            stacks[sample.stack] += signs[sample.event] * sample.period
    blocked = {}
    for window, threads in windows.items():
        oldest = min(threads, key=order_of_start.__getitem__)
        blocked[window] = oldest, +threads[oldest]
    return blocked


def _native_waits(state: RunState, processes: Collection[ProcessTotals]) -> _Seconds:
    """Return the main thread's waits as far as polls of /proc and off-CPU samples cover them."""
    if not processes:
        return {}
    command = max(processes, key=lambda process: process.seconds)
    slices = BreakdownBuilder(state).build(list(processes), -inf, inf).slices
    waits = defaultdict[int, float](float)
    work_of_others = 0.0
    for piece in slices:
        is_working = piece.state in (ThreadState.ON_CPU, ThreadState.RUNNABLE)
        if piece.tid != command.pid:
            if is_working:
                work_of_others += piece.seconds
        elif not is_working and piece.stack is not None:
            waits[piece.stack] += piece.seconds
    total = sum(waits.values())
    if total <= work_of_others:
        return {}
    return {stack: seconds * (1 - work_of_others / total) for stack, seconds in waits.items()}


def _count_blocked_samples(state: RunState, stacks: Collection[int]) -> int:
    def count(event: str) -> int:
        counts = state.runtime_samples.stack_counts(replace(ALL_SAMPLES, events=frozenset([event])))
        return sum(counts.get(stack, 0) for stack in stacks)

    return max(count(WALL_CLOCK) - count(ON_CPU), 0)


def _run_queue_seconds(processes: Collection[ProcessTotals], command: CommandExit) -> float:
    """Return the longest wait of a thread for a CPU. The last second of the run may be missing."""
    threads = (thread for process in processes for thread in process.threads.values())
    longest = max((thread.run_queue_seconds for thread in threads), default=0.0)
    return min(longest, command.wall_seconds)
