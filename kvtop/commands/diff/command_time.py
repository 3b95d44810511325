"""Works out where the time of a whole run went: on a CPU, and waiting, by stack.

CPU time counts in all threads and processes. Waiting counts only on the command's critical path.
Otherwise every idle thread of a pool would add the whole run time.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping

from msgspec.structs import replace

from kvtop.analysis.command.family import Family
from kvtop.analysis.command.path_slices import finished_command, path_slices
from kvtop.analysis.profiles import Measure, profile_of
from kvtop.analysis.rates import command_cpu_time
from kvtop.analysis.stacks.extension_functions import extension_weights
from kvtop.analysis.timeline import timeline_of
from kvtop.analysis.wall_time.slices import microseconds_by_stack, total_seconds
from kvtop.commands.diff.model import MICROSECONDS_PER_SECOND, NOT_SAMPLED, Block, Timing
from kvtop.formats.model import measures_cpu_time
from kvtop.model.events import WALL_CLOCK, ThreadState
from kvtop.model.profile.code_origin import CodeOrigin, code_origin
from kvtop.model.profile.model import Profile, Split, total_weight
from kvtop.model.profile.ring import ALL_SAMPLES, Origin
from kvtop.model.profile.scope import is_clock_event, shown_event, shown_event_other_than_time
from kvtop.model.profile.stacks import StackTable, merge_counts
from kvtop.model.profile.units import NANOSECONDS_PER_UNIT, apportion
from kvtop.model.state.run_state import RunState

_NOT_WAITS = ThreadState.ON_CPU, ThreadState.RUNNABLE, ThreadState.GIL, ThreadState.UNOBSERVED
"""Thread states that do not count as waits. GIL waits are already counted as another thread's CPU
time."""
_MIN_MICROSECONDS = 10_000
"""The nominal sampling interval. Each such interval of waiting counts as one sample when the
precision of a run's times is estimated.
"""
_CPU_TIME_TOLERANCE = 0.05
"""Fraction by which the thread timeline's CPU time may exceed the kernel's count through
measurement error alone.
"""
_MIN_NAMED_SHARE = 0.5
"""A child of a runtime like Python is a system tool unless more than this fraction of its samples
have symbols.
"""

_Seconds = dict[int, float]
"""Seconds by stack ID."""


def command_timing(state: RunState, native_stacks_only: bool) -> Timing | None:
    """Return where a recorded command's time went, or None if it did not run to completion."""
    command, family = state.command_exit, finished_command(state)
    if command is None or family is None:
        return None
    cpu_seconds = command_cpu_time(state, command).seconds
    other_event = shown_event_other_than_time(state.perf)
    by_origin: dict[Origin, _Seconds] = {}
    cpu_samples, extension_seconds = 0, {}
    if not other_event:
        by_origin, cpu_samples = _cpu_by_origin(state, cpu_seconds, native_stacks_only)
        extension_seconds = {} if native_stacks_only else _extension_seconds(state, cpu_seconds)
    by_origin = _limited_to(_measured_cpu_seconds(state, family, cpu_seconds), by_origin)
    tools = set() if native_stacks_only else _system_tools(state, family, by_origin)
    family.leave_out(tools)
    path = path_slices(state, family)
    waits = [piece for piece in path if piece.state not in _NOT_WAITS and not native_stacks_only]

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

    wait_weights = microseconds_by_stack(waits)
    weights = merge_counts([_microseconds(on_cpu), wait_weights])
    block = Block(command.wall_seconds, Profile.from_counts(state.table, weights, "us"))
    samples = cpu_samples + round(sum(wait_weights.values()) / _MIN_MICROSECONDS)
    block.samples_per_weight = max(samples, 1) / max(block.samples, _MIN_MICROSECONDS)
    return Timing(
        block,
        wait_weights,
        sample_count=profile_of(state, ALL_SAMPLES, Measure.NATIVE).total or cpu_samples,
        cpu_seconds=cpu_seconds,
        run_queue_seconds=total_seconds(one for one in path if one.state is ThreadState.RUNNABLE),
        extension_seconds=extension_seconds,
        other_event=other_event,
    )


def profile_timing(profile: Profile) -> Timing | None:
    """Treat a profile as one whole run. Return None if it has no time measurements."""
    if profile.is_time:
        weights, seconds_per_weight = profile.groups(Split.NONE), _unit_seconds(profile.meta.unit)
    else:
        weights, seconds_per_weight = profile.nanosecond_groups(Split.NONE), _unit_seconds("ns")
    seconds = {stack: weight * seconds_per_weight for stack, weight in weights.get("", {}).items()}
    if not seconds:
        return None
    block = Block(
        sum(seconds.values()), Profile.from_counts(profile.table, _microseconds(seconds), "us")
    )
    block.samples_per_weight = profile.sample_count / max(block.samples, 1)
    is_cpu_only = measures_cpu_time(profile.meta.event)
    return Timing(block, sample_count=profile.sample_count, is_cpu_only=is_cpu_only)


def _unit_seconds(unit: str) -> float:
    return NANOSECONDS_PER_UNIT[unit] / NANOSECONDS_PER_UNIT["s"]


def _microseconds(seconds: Mapping[int, float]) -> dict[int, int]:
    return apportion({"": seconds}, round(sum(seconds.values()) * MICROSECONDS_PER_SECOND))[""]


def _cpu_by_origin(
    state: RunState, cpu_seconds: float, native_stacks_only: bool
) -> tuple[dict[Origin, _Seconds], int]:
    """Return the CPU seconds of each thread's stacks, and the number of samples behind them."""
    measure = Measure.NATIVE if native_stacks_only and len(state.perf) else Measure.CPU
    profile = profile_of(state, ALL_SAMPLES, measure, "period")
    from_perf = total_weight(profile.samples_by_thread) * (1 - profile.runtime.share)
    factor = _unit_seconds("ns") if profile.is_time else _seconds_per_event(state, cpu_seconds)
    samples = round(from_perf) + profile.runtime.effective_samples
    return _scaled(profile.counts_by_thread, factor), samples


def _measured_cpu_seconds(state: RunState, family: Family, reaped_seconds: float) -> float:
    """Return a run's CPU time, including the unreaped processes that wait4(2) misses."""
    slices = timeline_of(state).slices(family.samples)
    observed = total_seconds(piece for piece in slices if piece.state is ThreadState.ON_CPU)
    return observed if observed > (1 + _CPU_TIME_TOLERANCE) * reaped_seconds else reaped_seconds


def _limited_to(cpu_seconds: float, by_origin: dict[Origin, _Seconds]) -> dict[Origin, _Seconds]:
    sampled = sum(sum(stacks.values()) for stacks in by_origin.values())
    return _scaled(by_origin, cpu_seconds / sampled) if sampled > cpu_seconds > 0 else by_origin


def _seconds_per_event(state: RunState, cpu_seconds: float) -> float:
    if is_clock_event(shown_event(state.perf)):
        return _unit_seconds("ns")
    total_cycles = profile_of(state, ALL_SAMPLES, Measure.NATIVE, "period").total
    return cpu_seconds / max(total_cycles, 1)


def _extension_seconds(state: RunState, cpu_seconds: float) -> dict[str, float]:
    """Return the CPU seconds of extension modules' functions, by function name.

    File names are ignored, because they change between versions.
    """
    native = profile_of(state, ALL_SAMPLES, Measure.NATIVE, "period")
    weights = extension_weights(state.table, native.counts)
    factor = _seconds_per_event(state, cpu_seconds)
    seconds = defaultdict[str, float](float)
    for function, weight in weights.items():
        seconds[function.name] += weight * factor
    return seconds


def _scaled(weights: Mapping[Origin, Mapping[int, float]], factor: float) -> dict[Origin, _Seconds]:
    return {
        origin: {stack: weight * factor for stack, weight in counts.items()}
        for origin, counts in weights.items()
    }


def _system_tools(
    state: RunState, family: Family, by_origin: Mapping[Origin, _Seconds]
) -> set[int]:
    """Return the PIDs of a language runtime's children that mostly lack symbols, such as gzip.

    Their time is attributed to the call that waits for them.
    """
    wall_clock = replace(ALL_SAMPLES, events=frozenset([WALL_CLOCK]))
    with_runtime = {
        one.pid for one in profile_of(state, wall_clock, Measure.NATIVE).counts_by_thread
    }
    total, named = defaultdict[int, float](float), defaultdict[int, float](float)
    for origin, stacks in by_origin.items():
        for stack, seconds in stacks.items():
            total[origin.pid] += seconds
            if _has_named_function(state.table, stack):
                named[origin.pid] += seconds
    tools: set[int] = set()
    for pid, member in family.members.items():
        parent = member.parent.pid if member.parent else 0
        has_names = pid in with_runtime or named[pid] > _MIN_NAMED_SHARE * total[pid]
        if not has_names and (parent in with_runtime or parent in tools):
            tools.add(pid)
    return tools


def _has_named_function(table: StackTable, stack: int) -> bool:
    frames = table.resolved(stack)
    return any(code_origin(frame) >= CodeOrigin.LIBRARY for frame in frames)
