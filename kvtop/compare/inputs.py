"""Opens what is compared: the runs that kvtop recorded, and every profile that it reads.

Each file becomes a `Run` with its figures, for all of its time and for each block of 2 s or more.
For functions the blocks may be longer, so that each has samples of Python's stacks.
In the end the same function has the same id in all runs.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from fnmatch import fnmatchcase
from itertools import pairwise
from math import inf, nextafter
from pathlib import Path

from kvtop.analysis.app_frames import AppStacks
from kvtop.analysis.merge_stacks import MergedStacks, merged_stacks, runtime_threads
from kvtop.analysis.requests.blocking_thread import explain_slow_requests
from kvtop.analysis.run_metrics import (
    client_totals,
    combined_rate,
    cpu_cores,
    fdatasync_p99,
    median_of_known,
)
from kvtop.analysis.wall_time import process_totals as activity
from kvtop.analysis.wall_time.breakdown import BreakdownBuilder
from kvtop.analysis.wall_time.thread_state import ThreadState
from kvtop.compare.model import (
    CPU,
    ERRORS,
    FDATASYNC,
    FDATASYNC_P99,
    LATENCIES,
    MEMORY,
    OPS,
    RUN_TIME,
    Block,
    Choice,
    Pair,
    Run,
    edges,
)
from kvtop.config.settings import UsageError
from kvtop.diagnosis.messages import requests as request_messages
from kvtop.events import ON_CPU, MarkerKind, SampleBatch, StackSample
from kvtop.formats.model import Profile, ReadOptions, Split
from kvtop.formats.read import open_run
from kvtop.formats.units import SAMPLES_UNIT, common_unit
from kvtop.profile.code_origin import MAX_NAME_LENGTH
from kvtop.profile.frames import Frame, FrameKind
from kvtop.profile.matching import match_stacks, move_stacks
from kvtop.profile.ring import SampleFilter, SampleRing
from kvtop.profile.scope import is_clock_event
from kvtop.profile.series import Cumulative
from kvtop.profile.stacks import StackTable, merge_counts
from kvtop.state.run_state import RunInfo, RunState
from kvtop.util.sanitize import safe_text

_MIN_NAMED_SHARE = 0.8


def open_pair(before: Sequence[str], after: Sequence[str], choice: Choice) -> Pair:
    """Open the files of both sides, and give the same functions the same ids in all of them."""
    table = StackTable()
    sides = [[_open(name, table, choice) for name in names] for names in (before, after)]
    runs = [*sides[0], *sides[1]]
    _to_one_unit(runs)
    own = AppStacks(table)
    # Functions are compared without their lines; the busiest line of each is kept apart.
    frames = map(table.frame, {f for stack in _stacks(runs) for f in table.frames(stack)})
    lines = {replace(frame, line=0): frame.line for frame in frames if frame.line}
    functions = (f for side in sides for f in own.functions(_whole(side)))
    lines |= {replace(f.frame, line=0): f.line for f in functions if f.line}
    _remap(runs, match_stacks(table, _stacks(sides[0]), _stacks(sides[1])))
    nameless = (0.0, 0.0)
    if not choice.everything:
        # On each stack only the program's own functions stay. Some stacks are in blocks alone.
        weights = dict.fromkeys(_stacks(runs), 0) | _whole(runs)
        _remap(runs, own.map_stacks(weights))
        nameless = _nameless(table, sides[0]), _nameless(table, sides[1])
    return Pair(sides[0], sides[1], table, lines, choice.everything, nameless)


def _whole(runs: Iterable[Run]) -> dict[int, int]:
    return merge_counts(run.whole.counts for run in runs)


def _stacks(runs: Iterable[Run]) -> set[int]:
    return {stack for run in runs for stack in run.stacks}


def _remap(runs: Iterable[Run], ids: Mapping[int, int]) -> None:
    for run in runs:
        run.remap(ids)


def _to_one_unit(runs: Sequence[Run]) -> None:
    units = {run.unit for run in runs if run.samples} or {SAMPLES_UNIT}
    if common_unit(units) is None:
        for run in runs:
            if run.unit == SAMPLES_UNIT and run.period and is_clock_event(run.event):
                run.scale(run.period, "ns")
        units = {run.unit for run in runs if run.samples}
    common = common_unit(units)
    if common is None:
        first, second, *_ = sorted(units)
        raise UsageError(
            f"one of the profiles counts {first}, another {second}: they cannot be compared."
        )
    unit, factors = common
    for run in runs:
        run.scale(factors.get(run.unit, 1), unit)


def _nameless(table: StackTable, runs: Sequence[Run]) -> float:
    """The part of what ran that is in no function with a name."""
    whole = _whole(runs)
    leaves = ((table.frames(stack)[-1:], n) for stack, n in whole.items())  # perf may have none
    nameless = sum(n for leaf, n in leaves if not leaf or _is_nameless(table.frame(leaf[0])))
    return nameless / max(sum(whole.values()), 1)


def _is_nameless(frame: Frame) -> bool:
    """Without symbols, or an interpreter whose functions nobody named."""
    return frame.kind is FrameKind.UNKNOWN or (
        frame.kind is not FrameKind.MANAGED and "python" in frame.object
    )


def _open(name: str, table: StackTable, choice: Choice) -> Run:
    samples: list[StackSample] = []
    profile = open_run(name, ReadOptions(event=choice.event), samples.extend)
    if profile.is_difference:
        raise UsageError(
            f"{safe_text(name, 200)} is a difference: compare the profiles that it was made of."
        )
    if choice.targets and profile.state is None:
        raise UsageError(
            f"--target chooses in recordings, which know their targets; "
            f"{safe_text(name, 200)} is a profile."
        )
    state = profile.state or _state_of(profile, samples)
    if state is not None:
        run = _read_store(name, profile, state, choice)
    elif choice.skip:
        raise UsageError(
            f"--skip needs times, which {safe_text(name, 200)} does not have: leave it out."
        )
    else:
        whole = Block(profile.duration, dict(profile.groups(Split.NONE).get("", {})))
        run = Run(Path(name).name, whole, [whole], [replace(whole)], notes=profile.notes)
    meta = profile.meta
    run.unit, run.event, run.period = meta.unit, meta.event, profile.period
    run.host, run.kernel = meta.host, meta.kernel
    if choice.everything:
        frames_of = profile.table.frames
        shown = {
            f for counts in profile.counts_by_thread.values() for s in counts for f in frames_of(s)
        }
        compared = {f for stack in run.stacks for f in frames_of(stack)}
        run.hidden_python = {profile.table.frame(frame).symbol for frame in shown - compared}
    run.remap(move_stacks(profile.table, table, run.stacks))
    return run


def _state_of(profile: Profile, samples: list[StackSample]) -> RunState | None:
    """Put the samples of a perf.data file into a store; None where they have no times."""
    samples = [sample for sample in samples if sample.event == profile.meta.event]
    if profile.meta.unit != SAMPLES_UNIT or len({sample.time for sample in samples}) < 2:
        return None
    info = RunInfo(profile.meta.title, "", "", "", "", 0.0, 0.0, has_cluster=False)
    state = RunState(info, SampleRing(profile.table, inf, len(samples)))
    state.apply(SampleBatch(tuple(samples)))
    return state


def _read_store(name: str, profile: Profile, state: RunState, choice: Choice) -> Run:
    """Make a run of a store: its figures of all time, and those of each block."""
    recording = profile.recording
    begin, last = _common_span(state, 0.0) if recording is None else recording.span
    start, end = _common_span(state, choice.skip)
    if max(start, begin + choice.skip) >= min(end, last):
        remedy = "skip less" if choice.skip else "record for longer"
        raise UsageError(f"{safe_text(name, 200)} holds nothing that can be compared: {remedy}.")
    figures = _StoreFigures(state, choice, profile.meta.event)
    gaps = [m.time for m in state.markers.items if m.kind is MarkerKind.GAP and not m.label]
    times, sampled_times = edges(start, end), figures.edges_of_sampled(start, end)
    block_of = {
        part: figures.block(*part)
        for part in {*pairwise(times), *pairwise(sampled_times)}
        if not any(part[0] <= gap <= part[1] for gap in gaps)
    }
    blocks = [block_of[part] for part in pairwise(times) if part in block_of]
    sampled = [block_of[part] for part in pairwise(sampled_times) if part in block_of]
    if not blocks or not sampled:
        raise UsageError(
            f"{safe_text(name, 200)} has a gap in its samples in every block: record again."
        )
    notes = list(profile.notes if recording is None else recording.notes)
    if evidence := explain_slow_requests(state, start, end).evidence:
        text = request_messages.describe(evidence).headline
        notes.append(text)
    if left_out := len(times) - 1 - len(blocks):
        notes.append(f"{left_out} of {len(times) - 1} blocks have gaps in their samples")
    whole = figures.whole(begin + choice.skip, last)
    run = Run(Path(name).name, whole, blocks, sampled, notes=notes)
    run.waiting, run.places, run.sources = figures.waiting, state.locations, state.sources
    return run


def _common_span(state: RunState, skip: float) -> tuple[float, float]:
    """The time in which clients, samples and CPU time were all measured, without the first seconds
    to skip."""
    busy = [interval for interval in state.stress.intervals if interval.operations]
    spans = [(busy[0].time - busy[0].interval, state.stress.intervals[-1].time)] if busy else []
    first, last = state.ring.first_time, state.ring.last_time
    if first is not None and last is not None:
        spans.append((first, max(last, state.pipeline.time if state.pipeline else last)))
    totals = (state.counters.total(label, CPU) for label in state.counters.labels)
    cpu_times = [times for total in totals if total and (times := total.ends(-inf, inf))]
    if cpu_times:
        spans.append((min(times[0] for times in cpu_times), max(times[-1] for times in cpu_times)))
    start = max((start for start, _ in spans), default=0.0)
    return start + skip, min((end for _, end in spans), default=0.0)


class _StoreFigures:
    """Reads the figures of the chosen targets from a store, for any part of its time.

    `whole` is for all of it, `block` for a part. They differ in how a gap counts: a block has no
    figure that was not measured from its beginning to its end.
    """

    def __init__(self, state: RunState, choice: Choice, event: str) -> None:
        def is_wanted(label: str) -> bool:
            globs = choice.targets
            return not globs or any(fnmatchcase(label, glob) for glob in globs)

        self._state = state
        self._is_wanted = is_wanted
        self._breakdown_builder = BreakdownBuilder(state)
        self._waiters: defaultdict[tuple[str, str], float] = defaultdict(float)
        """(state, function) -> the seconds that threads spent there."""
        # Which samples count, by label and event; None stands for all.
        wanted = frozenset(o.label for o in state.ring.origins if is_wanted(o.label))
        self._labels = wanted if choice.targets else None
        self._events = None if choice.event is None else frozenset((event,))
        self._everything = choice.everything or choice.event is not None
        self._counted = [label for label in state.counters.labels if is_wanted(label)]
        self._rss = [
            usage.rss for label, usage in state.cluster.usage_over_time.items() if is_wanted(label)
        ]
        self._nodes = [name for name in state.cluster.nodes if is_wanted(name)]
        # What is counted, such as cycles or operations: a counter for each target that has it.
        self._amounts: dict[str, list[Cumulative]] = {
            event: [t for n in self._counted if (t := state.counters.total(n, event))]
            for event in state.counters.events
        }
        self._by_samples = CPU not in self._amounts and is_clock_event(event)
        """Whether CPU time is known only from the periods of samples."""
        calls = [total for node, total in state.cluster.fdatasyncs.items() if is_wanted(node)]
        if calls:
            self._amounts[FDATASYNC] = calls
        if state.stress.intervals:
            errors = Cumulative(len(state.stress.intervals) + 1)
            for interval in state.stress.intervals:
                errors.add(interval.time - interval.interval, interval.time, interval.errors)
            self._amounts |= {OPS: [state.stress.operations], ERRORS: [errors]}

    def whole(self, start: float, end: float) -> Block:
        """The figures as other commands show them: each of all the time in which it is known."""
        state, seconds = self._state, end - start
        block = Block(seconds, self._named(start, end).counts)
        rates = {name: combined_rate(totals, start, end) for name, totals in self._amounts.items()}
        rates[CPU] = cpu_cores(state, self._counted, start, end)
        if (clients := client_totals(state, start, end)) is not None:
            rates |= {OPS: clients.rate, ERRORS: clients.errors / clients.seconds}
            latencies = zip(LATENCIES, (clients.p50, clients.p99, clients.p999), strict=True)
            block.levels = {name: (value, 1.0) for name, value in latencies if value is not None}
        block.amounts = {name: r * seconds for name, r in rates.items() if r is not None}
        self._add_common_figures(block, start, end)
        return block

    def edges_of_sampled(self, start: float, end: float) -> list[float]:
        """The edges of blocks in each of which nearly all processes have runtime samples.

        At a low sampling rate, such a block may span several of `edges`.
        """
        times, chosen = edges(start, end), [0]
        parts = (SampleFilter(*part, self._labels) for part in pairwise(times))
        pids = [
            {pid for pid, _ in runtime_threads(self._state.runtime_samples, part, ON_CPU)}
            for part in parts
        ]
        min_pids = _MIN_NAMED_SHARE * len(set[int]().union(*pids))
        for index in range(1, len(pids)):
            before, after = pids[chosen[-1] : index], pids[index:]
            if min(len(set[int]().union(*side)) for side in (before, after)) >= min_pids:
                chosen.append(index)
        return [*(times[index] for index in chosen), end]

    def block(self, start: float, end: float) -> Block:
        named = self._named(start, nextafter(end, -inf))
        block = Block(end - start, named.counts)
        if named.replaced_share:
            # Runtime samples per perf sample; a program that waits for a CPU has more.
            block.looks = named.effective_samples / (named.replaced_share * block.samples)
        for name, totals in self._amounts.items():
            amount = _amount(totals, start, end)
            if amount is not None:
                block.amounts[name] = amount / 1e3 if name == CPU else amount
        inside = [s for s in self._state.stress.intervals if start <= s.time - s.interval / 2 < end]
        for name, field in zip(LATENCIES, ("p50", "p99", "p999"), strict=True):
            latencies = [(getattr(s, field), s.operations) for s in inside if getattr(s, field)]
            if operations := sum(n for _, n in latencies):
                block.levels[name] = sum(value * n for value, n in latencies), operations
        self._add_common_figures(block, start, end)
        return block

    def _named(self, start: float, end: float) -> MergedStacks:
        chosen = SampleFilter(start, end, self._labels, events=self._events)
        if self._everything:
            return MergedStacks(self._state.ring.stack_counts_by_origin(chosen))
        return merged_stacks(self._state.ring, self._state.runtime_samples, chosen)

    def _add_waits(self, block: Block, start: float, end: float) -> None:
        processes = [
            process
            for intervals in self._state.activity.processes.values()
            if self._is_wanted(intervals[-1].label)
            if (process := activity.sum_intervals(intervals, start, end)) is not None
        ]
        account = self._breakdown_builder.build(processes, start, end)
        if account.seconds:
            block.waits = dict.fromkeys(map(str, ThreadState), 0.0)
            for time in account.active:
                block.waits[time.state] += time.seconds / account.seconds
                if time.traits.function is not None and time.traits.possible_waits:
                    name = safe_text(time.traits.function.symbol, MAX_NAME_LENGTH)
                    self._waiters[str(time.state), name] += time.seconds

    @property
    def waiting(self) -> dict[str, str]:
        """ThreadState of threads -> the function that is in it most."""
        return dict(sorted(self._waiters, key=self._waiters.__getitem__))

    def _add_common_figures(self, block: Block, start: float, end: float) -> None:
        self._add_waits(block, start, end)
        if self._by_samples:
            chosen = SampleFilter(start, end, self._labels, events=self._events)
            periods = self._state.ring.stack_counts(chosen, "period").values()
            # The text of perf script may have no periods.
            if (nanoseconds := sum(periods)) > block.samples:
                block.amounts[CPU] = nanoseconds / 1e9
        medians = (
            median_of_known(n for time, n in rss.since(start) if time < end) for rss in self._rss
        )
        if sizes := [size for size in medians if size is not None]:
            block.levels[MEMORY] = sum(sizes), 1.0
        ring = self._state.ring
        if self._state.ended is not None and ring.first_time is not None and ring.last_time:
            block.levels[RUN_TIME] = ring.last_time - ring.first_time, 1.0
        if (p99 := fdatasync_p99(self._state, self._nodes, start, end)) is not None:
            block.levels[FDATASYNC_P99] = p99, 1.0


def _amount(totals: Iterable[Cumulative], start: float, end: float) -> float | None:
    """What several counters counted in this time; None where part of it is not known.

    A counter adds nothing before it began and after it ended, but one of them must have run.
    """
    spans = [(total, times[0], times[-1]) for total in totals if (times := total.ends(-inf, inf))]
    if not spans or start < min(s[1] for s in spans) or end > max(s[2] for s in spans):
        return None
    amounts = [
        total.between(max(start, first), min(end, last))
        for total, first, last in spans
        if max(start, first) < min(end, last)
    ]
    known = [amount for amount in amounts if amount is not None]
    return sum(known) if len(known) == len(amounts) else None
