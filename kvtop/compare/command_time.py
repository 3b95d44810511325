"""Works out where the time of a whole run went: on a CPU, and waiting, by stack.

CPU time counts in all threads and processes. Waiting counts only where it delays the command: in
the main thread, while nothing else works. Otherwise every idle thread of a pool would add the whole
run time, and a thread that joins a worker would be blamed for the worker's time.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field, replace
from math import inf
from signal import Signals

from kvtop.analysis.extension_functions import extension_weights
from kvtop.analysis.profiles import Measure, profile_of
from kvtop.analysis.requests.blocking_thread import explain_slow_requests
from kvtop.analysis.requests.evidence import MeasuredCause
from kvtop.analysis.requests.routes import measure_traffic
from kvtop.analysis.timeline import timeline_of
from kvtop.analysis.wall_time.process_totals import ProcessTotals
from kvtop.analysis.wall_time.thread_state import ThreadState
from kvtop.compare.model import MICROSECONDS_PER_SECOND, NOT_SAMPLED, Block, Timing
from kvtop.events import ON_CPU, WALL_CLOCK, CommandExit
from kvtop.formats.model import measures_cpu_time
from kvtop.profile.code_origin import CodeOrigin, code_origin
from kvtop.profile.model import Profile, Split, total_weight
from kvtop.profile.ring import ALL_SAMPLES, Origin, SampleFilter
from kvtop.profile.scope import is_clock_event, shown_event
from kvtop.profile.stacks import StackTable, merge_counts
from kvtop.profile.units import NANOSECONDS_PER_UNIT, apportion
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


@dataclass(slots=True)
class _Window:
    """A thread's runtime samples in one window of time, in seconds by stack ID."""

    wall_clock: defaultdict[int, float] = field(default_factory=lambda: defaultdict(float))
    """It includes the time on a CPU."""
    on_cpu: defaultdict[int, float] = field(default_factory=lambda: defaultdict(float))

    def blocked(self, on_cpu_factor: float) -> _Seconds:
        """Return the time off the CPU, if each on-CPU second stands for this many active ones.

        The two kinds of samples may be taken at different moments, as in Node.js. A stack's
        surplus of wall-clock time is then often just another stack's deficit.
        """
        surplus = {
            stack: difference
            for stack, seconds in self.wall_clock.items()
            if (difference := seconds - on_cpu_factor * self.on_cpu.get(stack, 0.0)) > 0
        }
        net_seconds = sum(self.wall_clock.values()) - on_cpu_factor * sum(self.on_cpu.values())
        return _limited(surplus, net_seconds)


def command_timing(state: RunState, native_stacks_only: bool) -> Timing | None:
    """Return the time of a recorded command; None unless it ran until it ended by itself."""
    command = state.command_exit
    if command is None or command.signal in _STOP_SIGNALS:
        return None
    cpu_seconds = command.user_seconds + command.system_seconds
    processes = [process for process in timeline_of(state).processes() if process.intervals]
    by_origin, samples = _cpu_by_origin(state, cpu_seconds, native_stacks_only)
    tools = set() if native_stacks_only else _system_tools(state, by_origin)
    waits: _Seconds = {}
    if not native_stacks_only:
        waits = _waits(state, processes, tools, _off_cpu_seconds(command, by_origin, processes))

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
        extension_seconds={} if native_stacks_only else _extension_seconds(state, cpu_seconds),
        slow_requests=_slow_requests(state, command),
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
    measure = Measure.NATIVE if native_stacks_only and len(state.ring) else Measure.CPU
    profile = profile_of(state, ALL_SAMPLES, measure, "period")
    from_perf = total_weight(profile.samples_by_thread) * (1 - profile.runtime.share)
    factor = _unit_seconds("ns") if profile.is_time else _seconds_per_event(state, cpu_seconds)
    samples = round(from_perf) + profile.runtime.effective_samples
    return _scaled(profile.counts_by_thread, factor), samples


def _seconds_per_event(state: RunState, cpu_seconds: float) -> float:
    """Return the CPU time that a period of 1 stands for in perf's samples."""
    if is_clock_event(shown_event(state.ring)):
        return _unit_seconds("ns")
    total_cycles = sum(state.ring.stack_counts(weight="period").values())
    return cpu_seconds / max(total_cycles, 1)


def _extension_seconds(state: RunState, cpu_seconds: float) -> dict[str, float]:
    """Return the CPU time of extension modules' functions. File names change between versions."""
    weights = extension_weights(state.table, state.ring.stack_counts(weight="period"))
    factor = _seconds_per_event(state, cpu_seconds)
    seconds = defaultdict[str, float](float)
    for function, weight in weights.items():
        seconds[function.name] += weight * factor
    return seconds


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


def _off_cpu_seconds(
    command: CommandExit, by_origin: Mapping[Origin, _Seconds], processes: Collection[ProcessTotals]
) -> defaultdict[int, float]:
    """Return, by TID, the part of the run in which a thread neither ran nor waited for a CPU."""
    seconds = defaultdict[int, float](lambda: command.wall_seconds)
    for origin, stacks in by_origin.items():
        seconds[origin.tid] -= sum(stacks.values())
    for process in processes:
        for tid, thread in process.threads.items():
            seconds[tid] -= thread.run_queue_seconds
    return seconds


def _waits(
    state: RunState,
    processes: Collection[ProcessTotals],
    tools: Collection[int],
    off_cpu_seconds: defaultdict[int, float],
) -> _Seconds:
    """Return the seconds in which the command was blocked, by the stack of its main thread."""
    main_threads = _windows_of_main_threads(state)
    if not main_threads:
        return _native_waits(state, processes)
    working = defaultdict[int, Counter[int]](Counter)
    sample_seconds = _seconds_per_sample(state)
    for sample, _, _ in state.ring.iter_samples():
        if sample.pid not in tools:
            working[_window(sample.time)][sample.tid] += 1

    waits = defaultdict[int, float](float)
    for tid, windows in main_threads.items():
        alone = []
        for index, window in windows.items():
            samples_of_others = working[index].total() - working[index][tid]
            if samples_of_others * sample_seconds < _MIN_WORKING_SHARE * _WINDOW_SECONDS:
                alone.append(window)
        for stack, seconds in _thread_waits(alone, max(off_cpu_seconds[tid], 0.0)).items():
            waits[stack] += seconds
    return waits


def _thread_waits(windows: Collection[_Window], max_seconds: float) -> _Seconds:
    """Return a thread's waits, which together take no more than the time that is left for them.

    Any excess is run-queue delay or on-CPU samples that were lost, so it is taken from the stacks
    that ran.
    """
    wall_clock = sum(sum(window.wall_clock.values()) for window in windows)
    on_cpu = sum(sum(window.on_cpu.values()) for window in windows)
    on_cpu_factor = max(1.0, (wall_clock - max_seconds) / on_cpu) if on_cpu else 1.0
    waits = defaultdict[int, float](float)
    for window in windows:
        for stack, seconds in window.blocked(on_cpu_factor).items():
            waits[stack] += seconds
    return _limited(waits, max_seconds)


def _limited(seconds_by_stack: _Seconds, max_seconds: float) -> _Seconds:
    """Scale all stacks down, if that is needed to keep their sum within a limit."""
    if max_seconds <= 0:
        return {}
    total = sum(seconds_by_stack.values())
    if total <= max_seconds:
        return seconds_by_stack
    return {stack: seconds * max_seconds / total for stack, seconds in seconds_by_stack.items()}


def _window(time: float) -> int:
    return int(time / _WINDOW_SECONDS)


def _seconds_per_sample(state: RunState) -> float:
    if is_clock_event(shown_event(state.ring)):
        nanoseconds = sum(state.ring.stack_counts(weight="period").values())
        return nanoseconds * _unit_seconds("ns") / max(len(state.ring.times()), 1)
    frequency = 0 if state.pipeline is None else state.pipeline.frequency
    return 1 / frequency if frequency else _WINDOW_SECONDS


def _windows_of_main_threads(state: RunState) -> dict[int, dict[int, _Window]]:
    """Return, by TID and window, the samples of each window's oldest sampled main thread."""
    order_of_start: dict[int, int] = {}
    windows = defaultdict[int, defaultdict[int, _Window]](lambda: defaultdict(_Window))
    for sample, _, _ in state.runtime_samples.iter_samples():
        if sample.tid == sample.pid and sample.event in (WALL_CLOCK, ON_CPU):
            order_of_start.setdefault(sample.tid, len(order_of_start))
            window = windows[_window(sample.time)][sample.tid]
            stacks = window.on_cpu if sample.event == ON_CPU else window.wall_clock
            stacks[sample.stack] += sample.period * _unit_seconds("ns")
    by_thread = defaultdict[int, dict[int, _Window]](dict)
    for index, threads in windows.items():
        oldest = min(threads, key=order_of_start.__getitem__)
        by_thread[oldest][index] = threads[oldest]
    return by_thread


def _native_waits(state: RunState, processes: Collection[ProcessTotals]) -> _Seconds:
    """Return the main thread's waits as far as polls of /proc and off-CPU samples cover them."""
    if not processes:
        return {}
    command = max(processes, key=lambda process: process.seconds)
    slices = timeline_of(state).slices(SampleFilter(pids=frozenset(each.pid for each in processes)))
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


def _slow_requests(state: RunState, command: CommandExit) -> MeasuredCause | None:
    traffic = measure_traffic(state, command.started_at, inf)
    if traffic is None:
        return None
    evidence = explain_slow_requests(state, command.started_at, inf, traffic).evidence
    return evidence if isinstance(evidence, MeasuredCause) else None


def _run_queue_seconds(processes: Collection[ProcessTotals], command: CommandExit) -> float:
    """Return the longest wait of a thread for a CPU. The last second of the run may be missing."""
    threads = (thread for process in processes for thread in process.threads.values())
    longest = max((thread.run_queue_seconds for thread in threads), default=0.0)
    return min(longest, command.wall_seconds)
