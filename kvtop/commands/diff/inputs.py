"""Loads the files to compare: recordings, and profiles in any format that kvtop reads.

Each file becomes a `Run`. Afterwards, all runs use the same unit, and the same function has the
same ID in all of them.
"""

from __future__ import annotations

import os
from collections.abc import Iterable, Mapping, Sequence
from contextlib import closing
from functools import partial
from itertools import combinations, pairwise
from math import inf
from pathlib import Path

from msgspec.structs import replace

from kvtop.analysis.functions.stacks import functions_in
from kvtop.analysis.functions.tables import shown_stacks
from kvtop.analysis.outline.call_paths import is_application
from kvtop.analysis.requests.routes import measure_traffic
from kvtop.cli.loader import is_recording_input, load_profile
from kvtop.commands.diff.bounds import possible_excess
from kvtop.commands.diff.command_time import command_timing, profile_timing
from kvtop.commands.diff.diagnosed_cause import read_findings
from kvtop.commands.diff.fleet import load_fleet_run
from kvtop.commands.diff.host_load import read_host_load
from kvtop.commands.diff.model import (
    NOT_SAMPLED,
    OPS,
    Block,
    Pair,
    Run,
    Selection,
    Timing,
    are_command_and_service,
    total_counts,
)
from kvtop.commands.diff.parallel import count_workers, load_in_workers
from kvtop.commands.diff.route_inputs import match_ports, read_routes
from kvtop.commands.diff.time_blocks import (
    BlockReader,
    block_boundaries,
    measured_span,
    why_requests_are_ignored,
)
from kvtop.config.settings import UsageError
from kvtop.diagnosis.model import Severity
from kvtop.formats.model import ReadOptions, RecordedProfile, measures_cpu_time
from kvtop.formats.url import is_clickhouse_url
from kvtop.model.events import MarkerKind, SampleBatch, StackSample
from kvtop.model.profile.code_origin import (
    CodeOrigin,
    code_origin,
    is_compiled_python,
    is_package_code,
)
from kvtop.model.profile.frames import Frame, FrameKind, short_file_name
from kvtop.model.profile.hotspots import busiest_lines
from kvtop.model.profile.matching import match_stacks, move_stacks
from kvtop.model.profile.model import Profile
from kvtop.model.profile.ring import SampleRing
from kvtop.model.profile.stacks import StackTable, remap_counts
from kvtop.model.profile.units import SAMPLES_UNIT, common_unit
from kvtop.model.state.leadership import describe_election
from kvtop.model.state.run_state import RunInfo, RunState
from kvtop.util.sanitize import safe_text

_MAX_PERIOD_SPREAD = 1.05
"""Runs whose mean sampling periods differ by at most this factor count as having the same sampling
rate."""


def open_pair(
    before_paths: Sequence[str], after_paths: Sequence[str], selection: Selection
) -> Pair:
    """Load the files of both sides. Raises UsageError if one is unusable."""
    table = StackTable()
    paths = [*before_paths, *after_paths]
    selection = replace(
        selection,
        with_route_blocks=len(before_paths) == len(after_paths) == 1,
        with_diagnosis=not any(map(_is_plain_profile, paths)),
    )
    runs = _load_runs(paths, table, selection)
    before, after = runs[: len(before_paths)], runs[len(before_paths) :]
    if max(len(before), len(after)) > 1:
        for group in before, after, _recordings(runs):
            _require_distinct(group)
    _require_one_event(runs)
    match_ports(runs)
    per_run = _is_per_run(runs, selection)
    for run in runs:
        if per_run:
            run.use_timing()
        elif run.timing is not None:
            run.timing.waits = {}
    _convert_to_common_unit(runs, needs_time=any(map(_has_mixed_rates, (before, after))))
    shares_no_code = share_no_code(table, before, after)

    # Lines move between versions, so functions are matched without them.
    matched = match_stacks(table, _stacks(before), _stacks(after))
    old_lines = _hottest_lines(table, before, of_symbols=selection.everything)
    hottest_lines = (
        _by_matched_function(table, old_lines, matched),
        _hottest_lines(table, after, of_symbols=selection.everything),
    )
    _remap(runs, table, matched)
    whole_stacks = total_counts(before), total_counts(after)
    pair = Pair(before, after, table, hottest_lines, per_run=per_run, whole_stacks=whole_stacks)
    pair = replace(pair, shares_no_code=shares_no_code)
    if selection.everything:
        return replace(pair, everything=True)

    attributed = shown_stacks(table, dict.fromkeys(_stacks(runs), 0) | total_counts(runs))
    detailed = {stack: _detailed_stack(table, stack, new) for stack, new in attributed.items()}
    detailed_sides = [[run.remapped(table, detailed) for run in side] for side in (before, after)]
    _remap(runs, table, attributed)
    unsymbolized = _unsymbolized_share(table, before), _unsymbolized_share(table, after)
    pair = replace(pair, unsymbolized=unsymbolized)
    return replace(pair, detailed=replace(pair, before=detailed_sides[0], after=detailed_sides[1]))


def require_fit_for_gate(pair: Pair) -> None:
    """Raise UsageError if a command's recording is incomplete, or both sides have the same one."""
    if pair.has_incomplete_command:
        raise UsageError(f"cannot evaluate --fail-on: {pair.incompleteness}; record it again.")
    _require_distinct(_recordings(pair.runs))


def share_no_code(table: StackTable, before: Sequence[Run], after: Sequence[Run]) -> bool:
    """Return whether the two sides apparently ran different programs.

    They must have no file in common. A few names of functions, such as ``render``, may coincide.
    """
    sides = before, after
    frames = [list(map(table.frame, _frames(table, total_counts(side)))) for side in sides]
    own = [list(filter(is_application, side)) for side in frames]
    files = [{short_file_name(frame.file or frame.object) for frame in side} for side in own]
    if not all(files):  # A program has no symbols, or no samples.
        files = [{name for run in side for name in run.process_names} for side in sides]
    if not (all(files) and files[0].isdisjoint(files[1])):
        return False

    names = [
        {frame.symbol for frame in side if code_origin(frame) is CodeOrigin.APPLICATION}
        for side in own
    ]
    if not all(names):  # A script without functions is known by the packages that it calls.
        for symbols, side in zip(names, frames, strict=True):
            symbols.update(frame.symbol for frame in side if is_package_code(frame))
    if not all(names):  # Another file name alone may be another version of the same command.
        return are_command_and_service(before, after)
    return len(names[0] & names[1]) < min(map(len, names)) / 2


def _recordings(runs: Sequence[Run]) -> list[Run]:
    """Return the runs that must differ across the sides. Plain profiles can be equal by chance."""
    return [run for run in runs if run.is_recording]


def _require_distinct(runs: Sequence[Run]) -> None:
    """Raise UsageError if two inputs hold the same run, which would hide the noise between runs.

    The measurements are compared instead of the bytes, because a copy may be compressed or piped.
    """
    for first, second in combinations(runs, 2):
        if _measurements(first) == _measurements(second):
            raise UsageError(
                f"{safe_text(second.name, 200)} is a copy of {safe_text(first.name, 200)}; "
                "each run can only count once, so record another one."
            )


def _measurements(run: Run) -> tuple[object, ...]:
    whole, elapsed = run.whole, run.timing and run.timing.block.seconds
    return whole.seconds, elapsed, whole.totals, whole.gauges, whole.profile.counts


def _require_one_event(runs: Sequence[Run]) -> None:
    """Raise UsageError if perf has sampled different things, such as time and page faults."""
    events = {run.event.partition(":")[0] for run in runs if run.event and run.unit == SAMPLES_UNIT}
    kinds = {"CPU time" if measures_cpu_time(event) else event for event in events}
    if len(kinds) > 1:
        raise _incomparable(map(safe_text, kinds))


def _incomparable(quantities: Iterable[str]) -> UsageError:
    first, second, *_ = sorted(quantities)
    return UsageError(f"cannot compare a profile of {first} with a profile of {second}.")


def _detailed_stack(table: StackTable, stack: int, attributed: int) -> int:
    frames = table.resolved(stack)
    function_ids = [
        table.intern(frame.function)
        for frame in frames
        if frame.kind is FrameKind.MANAGED or is_package_code(frame)
    ]
    return table.stack_id(function_ids) if function_ids else attributed


def _is_per_run(runs: Sequence[Run], selection: Selection) -> bool:
    """Return whether to compare whole runs. Raises UsageError if that is wanted but impossible."""
    unfinished = [run for run in runs if run.timing is None]
    if selection.per_run is None:
        serves_requests = all(run.whole.totals.get(OPS) for run in runs)
        return not unfinished and not serves_requests
    if selection.per_run and unfinished:
        raise UsageError(
            f"--by run needs the time of a whole run, which {safe_text(unfinished[0].name)} lacks; "
            "record with kvtop --once -- COMMAND, and omit --skip, --target and --event."
        )
    return selection.per_run


def _stacks(runs: Iterable[Run]) -> set[int]:
    return {stack for run in runs for stack in run.stacks}


def _frames(table: StackTable, stacks: Iterable[int]) -> set[int]:
    return {frame_id for stack in stacks for frame_id in table.frames(stack)}


def _remap(runs: Iterable[Run], table: StackTable, new_ids: Mapping[int, int]) -> None:
    for run in runs:
        run.remap(table, new_ids)


def _hottest_lines(table: StackTable, side: list[Run], of_symbols: bool) -> dict[Frame, int]:
    """Return each function's most-sampled source line on one side of a comparison."""
    counts = total_counts(side)
    lines = busiest_lines(table, counts)
    # JavaScript's anonymous functions differ only by line. The hottest one comes last.
    for function in reversed(() if of_symbols else functions_in(table, counts)):
        if function.line:
            lines[replace(function.frame, line=0)] = function.line
    return lines


def _by_matched_function(
    table: StackTable, lines: Mapping[Frame, int], matched: Mapping[int, int]
) -> dict[Frame, int]:
    """Re-key ``lines`` from "before" functions to the matching "after" functions.

    A function's file path may differ between the two. ``matched`` maps old stack IDs to new ones.
    """
    frame_ids = {
        old: new
        for stack, new_stack in matched.items()
        for old, new in zip(table.frames(stack), table.frames(new_stack), strict=True)
    }
    functions = {
        replace(table.frame(old).function, line=0): table.frame(new)
        for old, new in frame_ids.items()
    }
    return {functions.get(function, function): line for function, line in lines.items()}


def _has_mixed_rates(side: Sequence[Run]) -> bool:
    """Return whether the runs differ in sampling period, so that their counts cannot be added."""
    periods = [run.period_ns for run in side if run.period_ns]
    return max(periods, default=0.0) > _MAX_PERIOD_SPREAD * min(periods, default=0.0)


def _convert_to_common_unit(runs: Sequence[Run], needs_time: bool) -> None:
    units = {run.unit for run in runs if run.samples} or {SAMPLES_UNIT}
    if needs_time or common_unit(units) is None:
        # Samples of a clock event can still be compared with a profile that measures time.
        for run in runs:
            if run.unit == SAMPLES_UNIT and run.period_ns:
                run.scale(run.period_ns, "ns")
        units = {run.unit for run in runs if run.samples}
    common = common_unit(units)
    if common is None:
        raise _incomparable(units)
    unit, factors = common
    for run in runs:
        run.scale(factors.get(run.unit, 1), unit)


def _unsymbolized_share(table: StackTable, runs: Sequence[Run]) -> float:
    counts = total_counts(runs)
    unsymbolized = sum(weight for stack, weight in counts.items() if _is_unsymbolized(table, stack))
    return unsymbolized / max(sum(counts.values()), 1)


def _is_unsymbolized(table: StackTable, stack: int) -> bool:
    """Return whether the leaf has no name, or is an interpreter with unknown Python frames."""
    frames = table.frames(stack)
    if not frames:
        return True
    leaf = table.frame(frames[-1])
    if leaf == NOT_SAMPLED or is_compiled_python(leaf):
        return False
    is_interpreter = leaf.kind is not FrameKind.MANAGED and "python" in leaf.object
    return leaf.kind is FrameKind.UNKNOWN or is_interpreter


def _is_plain_profile(path: str) -> bool:
    return os.access(path, os.R_OK) and Path(path).is_file() and not is_recording_input(path)


def _load_runs(paths: Sequence[str], table: StackTable, selection: Selection) -> list[Run]:
    if (workers := count_workers(paths)) == 1:
        return [_load_run(path, table, selection) for path in paths]
    load = partial(_load_run_alone, selection=selection)
    with closing(load_in_workers(load, paths, workers)) as loaded:
        return [_moved(run, own_table, table) for run, own_table in loaded]


def _load_run_alone(path: str, selection: Selection) -> tuple[Run, StackTable]:
    """Load a file into a stack table of its own, so that both can be pickled."""
    table = StackTable()
    return _load_run(path, table, selection), table


def _load_run(path: str, table: StackTable, selection: Selection) -> Run:
    if is_clickhouse_url(path):
        return load_fleet_run(path, table, selection)
    samples: list[StackSample] = []
    profile = load_profile(
        path, ReadOptions(event=selection.event), samples.extend, needs_samples=False
    )
    shown_path = safe_text(path, 200)
    if profile.is_difference:
        raise UsageError(f"{shown_path} is a differential profile; compare the original ones.")
    if selection.targets and not isinstance(profile, RecordedProfile):
        raise UsageError(f"--target only works with recordings, and {shown_path} is not one.")

    state = (
        profile.state
        if isinstance(profile, RecordedProfile)
        else _state_from_samples(profile, samples)
    )
    timing = _timing(profile, selection)
    if state is not None and (timing is None or _has_blocks(state)):
        run = _run_with_blocks(path, profile, state, selection)
    elif selection.skip:
        raise UsageError(f"--skip needs timestamps, which {shown_path} lacks; remove the option.")
    else:
        whole = Block(profile.duration, profile)
        whole.samples_per_weight = profile.sample_count / (whole.samples or 1)
        run = Run(Path(path).name, whole, [whole], [replace(whole)], notes=profile.notes)

    meta = profile.meta
    run.unit, run.event, run.period = meta.unit, meta.event, profile.period
    run.host, run.kernel = meta.host, meta.kernel
    if state is not None:
        labels = (target.label for target in state.all_targets.values())
        run.process_names = frozenset(label.partition("(")[0] for label in labels)
    if state is not None and state.command_exit is not None:
        run.command = state.info.title
        run.exit_status = state.command_exit.exit_status
    if selection.everything:
        run.hidden_managed = _functions_missing_from(run, profile)
    run.is_recording = isinstance(profile, RecordedProfile)
    if isinstance(profile, RecordedProfile):
        run.is_cut_off = bool(profile.recording.warning)
        findings = read_findings(profile.state, selection.skip) if selection.with_diagnosis else []
        run.warnings = [finding for finding in findings if finding.severity >= Severity.WARNING]
        if not (selection.is_partial or selection.everything):
            run.findings = findings
    if timing and (event := timing.other_event):
        run.notes = [*run.notes, f"its samples are not of time; for those, add --event {event}"]
    run.timing = timing
    return _moved(run, profile.table, table)


def _moved(run: Run, source: StackTable, table: StackTable) -> Run:
    """Move the stacks of a run and of its timing from ``source`` to ``table``, in place."""
    timing, run.timing = run.timing, None
    run.remap(table, move_stacks(source, table, run.stacks))
    if timing is not None:
        new_ids = move_stacks(source, table, timing.block.profile.counts)
        timing.block.profile = timing.block.profile.remapped(table, new_ids)
        timing.waits = remap_counts(timing.waits, new_ids)
        run.timing = timing
    return run


def _timing(profile: Profile, selection: Selection) -> Timing | None:
    if selection.is_partial or selection.per_run is False:
        return None
    if isinstance(profile, RecordedProfile):
        return command_timing(profile.state, native_stacks_only=selection.everything)
    if selection.per_run:
        return profile_timing(profile)
    return None


def _has_blocks(state: RunState) -> bool:
    start, end = measured_span(state)
    ranges = pairwise(block_boundaries(start, end))
    return start < end and not all(_has_gap(state, *time_range) for time_range in ranges)


def _functions_missing_from(run: Run, profile: Profile) -> set[str]:
    all_stacks = (stack for counts in profile.counts_by_thread.values() for stack in counts)
    missing = _frames(profile.table, all_stacks) - _frames(profile.table, run.stacks)
    return {profile.table.frame(frame_id).symbol for frame_id in missing}


def _state_from_samples(profile: Profile, samples: list[StackSample]) -> RunState | None:
    """Wrap a perf profile's samples in a `RunState`, or return None if they lack timestamps."""
    samples = [sample for sample in samples if sample.event == profile.meta.event]
    if profile.meta.unit != SAMPLES_UNIT or len({sample.time for sample in samples}) <= 1:
        return None
    info = RunInfo(profile.meta.title, "", "", "", 0.0, 0.0)
    state = RunState(info, SampleRing(profile.table, inf, len(samples)))
    state.apply(SampleBatch(tuple(samples)))
    return state


def _run_with_blocks(path: str, profile: Profile, state: RunState, selection: Selection) -> Run:
    recording = profile.recording if isinstance(profile, RecordedProfile) else None
    start, end = measured_span(state)
    run_start, run_end = (start, end) if recording is None else recording.span
    start, run_start = start + selection.skip, run_start + selection.skip
    if max(start, run_start) >= min(end, run_end):
        problem = f"{safe_text(path, 200)} has no data to compare"
        if recording is not None and recording.warning:
            raise UsageError(f"{problem}. {recording.warning}")
        advice = "reduce --skip" if selection.skip else "record for longer"
        raise UsageError(f"{problem}; {advice}.")

    reader = BlockReader(state, selection, profile.meta.event)
    ranges = list(pairwise(block_boundaries(start, end)))
    stack_ranges = list(pairwise(reader.stack_block_boundaries(start, end)))
    complete = {
        time_range: reader.block(*time_range)
        for time_range in {*ranges, *stack_ranges}
        if not _has_gap(state, *time_range)
    }
    no_stacks = Profile(StackTable())  # Metrics need none, and the recording's can then be freed.
    blocks = [replace(complete[times], profile=no_stacks) for times in ranges if times in complete]
    stack_blocks = [complete[time_range] for time_range in stack_ranges if time_range in complete]
    if not blocks or not stack_blocks:
        raise UsageError(
            f"{safe_text(path, 200)} has gaps throughout its samples; record it again."
        )

    notes = list(profile.notes if recording is None else recording.notes)
    election = state.cluster.leadership.election
    if election is not None and election.previous_leader and start <= election.time <= end:
        notes.append(describe_election(election))
    if reason := why_requests_are_ignored(state):
        notes.append(f"requests are not compared, because {reason}")
    if dropped := len(ranges) - len(blocks):
        notes.append(f"{dropped} of {len(ranges)} time intervals have gaps in their samples")
    whole = reader.whole(run_start, run_end)
    traffic = measure_traffic(state, run_start, run_end)
    routes = () if traffic is None else traffic.routes
    return Run(
        Path(path).name,
        whole,
        blocks,
        stack_blocks,
        notes=notes,
        cluster_options={
            flag: " and ".join(values) for flag, values in state.cluster.options.items()
        },
        top_waiters=reader.top_waiters(),
        sources=state.sources,
        counts_requests=reader.counts_requests,
        offered_loads=frozenset(
            (load.clients, load.target_rate) for load in state.throughput.intervals if load.clients
        ),
        host_load=read_host_load(state, start, end, whole.waits or {}),
        routes=read_routes(state, run_start, selection.with_route_blocks),
        possible_excess={} if traffic is None else possible_excess(traffic),
        port_routes=frozenset(route.name for route in routes if route.is_port),
        timed_routes=frozenset(route.name for route in routes if not route.is_long_poll),
        long_polls=frozenset(route.name for route in routes if route.is_long_poll),
    )


def _has_gap(state: RunState, start: float, end: float) -> bool:
    gaps = (marker for marker in state.markers.items if marker.kind is MarkerKind.GAP)
    return any(start <= gap.time <= end for gap in gaps)
