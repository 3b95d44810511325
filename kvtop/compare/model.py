"""What is compared: two sides, each with one or several runs, over one table of stacks.

Each run is cut into blocks of time. How much a figure differs from block to block, or between
several runs of one side, shows which changes are noise.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from math import sqrt
from typing import Literal

from kvtop.analysis.wall_time.thread_state import ThreadState
from kvtop.compare.statistics import Estimate, EstimatedDifference, Unit, difference, estimate
from kvtop.events import TASK_CLOCK, FunctionLocation
from kvtop.formats.units import SAMPLES_UNIT
from kvtop.profile.frames import Frame
from kvtop.profile.stacks import StackTable, merge_counts, remap_counts
from kvtop.state.sources import SourceIndex
from kvtop.util.sanitize import safe_text

OPS, SECONDS = "ops", "seconds"
CPU = TASK_CLOCK
"""CPU time by perf stat; its milliseconds are converted to seconds here."""
MIN_SECONDS_OF_BLOCK = 2.0
"""Figures come once a second, and neighbours are alike."""
MIN_SHARE_OF_WAIT = 0.05
_MAX_NAMED_DIFFERENCE = 0.25
_MAX_DETECTABLE_CHANGE = 0.25
"""Where only greater changes of a share would be found, no function is judged."""
MAX_BLOCKS = 20
"""Of one run; more blocks would not be more independent (Schmeiser: 10 to 30 are enough)."""


@dataclass(slots=True)
class Block:
    """A part of a run's time; figures that are not known for all of it are absent, and not 0."""

    seconds: float = 0.0
    """0 where the profile has no times."""
    counts: dict[int, int] = field(default_factory=dict)
    """Stack id -> weight in the run's unit."""
    amounts: dict[str, float] = field(default_factory=dict)
    """What was counted in the block: operations, seconds of CPU, events of perf stat."""
    levels: dict[str, tuple[float, float]] = field(default_factory=dict)
    """Latencies (s) and memory (bytes): the weighted sum of the values, and their weight."""
    waits: dict[str, float] | None = None
    """Share (0..1) of the threads' time by what they waited for; None where it was not recorded."""
    looks: float = 1.0
    """How many runtime samples stand behind each sample of perf in one of Python's functions."""

    @property
    def samples(self) -> int:
        return sum(self.counts.values())


@dataclass(slots=True)
class Run:
    """One file of a comparison."""

    name: str
    whole: Block
    """The figures of all its time, as other commands show them."""
    blocks: list[Block]
    """In time order: how they differ tells how much of a change is noise."""
    sampled: list[Block]
    """The same for functions, which may need longer blocks."""
    unit: str = "samples"
    event: str = ""
    period: float = 0.0
    """Mean event count of a sample; 0 where unknown."""
    host: str = ""
    kernel: str = ""
    notes: list[str] = field(default_factory=list)
    waiting: dict[str, str] = field(default_factory=dict)
    """ThreadState of threads -> the function that is in it most."""
    places: Mapping[tuple[str, str], FunctionLocation] = field(default_factory=dict)
    """(name, object) of a compiled function -> its source line."""
    sources: SourceIndex = field(default_factory=SourceIndex)
    hidden_python: set[str] = field(default_factory=set)
    """Python's functions that are missing because the interpreter's are compared."""

    @property
    def seconds(self) -> float:
        return self.whole.seconds

    @property
    def samples(self) -> int:
        return self.whole.samples

    @property
    def stacks(self) -> set[int]:
        return {stack for block in (self.whole, *self.sampled) for stack in block.counts}

    def scale(self, factor: float, unit: str) -> None:
        self.unit = unit
        for block in (self.whole, *self.sampled):
            block.counts = {stack: round(n * factor) for stack, n in block.counts.items()}

    def remap(self, ids: Mapping[int, int]) -> None:
        for block in (self.whole, *self.sampled):
            block.counts = remap_counts(block.counts, ids)


@dataclass(frozen=True, slots=True)
class Pair:
    """Both sides of a comparison, each with one or several runs.

    ``lines`` has the busiest line of functions. ``nameless`` is the share (0..1) of each side's
    samples that are in no function with a name.
    """

    before: Sequence[Run]
    after: Sequence[Run]
    table: StackTable
    lines: Mapping[Frame, int] = field(default_factory=dict)
    everything: bool = False
    nameless: tuple[float, float] = (0.0, 0.0)

    @property
    def sides(self) -> tuple[Sequence[Run], Sequence[Run]]:
        return self.before, self.after

    @property
    def why_unlike(self) -> str:
        """Why the functions of both sides cannot be compared; '' where they can."""
        if abs(self.nameless[0] - self.nameless[1]) < _MAX_NAMED_DIFFERENCE:
            return ""
        worse = self.before if self.nameless[0] > self.nameless[1] else self.after
        return (
            f"{safe_text(worse[0].name)} has no names for {100 * max(self.nameless):.0f} % of what "
            f"ran, the other side for {100 * min(self.nameless):.0f} %: record both in the same way"
        )

    @property
    def detectable_change(self) -> float:
        """By how much a function's share of 25 % must change to be found 4 times out of 5."""
        if any(run.unit != SAMPLES_UNIT for side in self.sides for run in side):
            return 0.0
        samples = [sum(b.samples * b.looks for b in self.repeated(side)) for side in self.sides]
        return 4 * sqrt(0.25 * 0.75 * sum(1 / n for n in samples)) if all(samples) else 0.0

    @property
    def why_too_few(self) -> str:
        """Why no function can be judged by so few samples; '' where they are enough."""
        if self.detectable_change < _MAX_DETECTABLE_CHANGE:
            return ""
        return (
            f"only changes of {100 * self.detectable_change:.0f} points would show in so few "
            "samples: record for longer, or start Python with -X perf_jit"
        )

    @property
    def independent(self) -> bool:
        """Whether a side has several runs: these, and not blocks, then show what is noise."""
        return max(len(self.before), len(self.after)) > 1

    @property
    def sampling(self) -> float:
        """How many samples of ``before`` one of ``after`` is worth; 0 where periods are unknown."""
        if any(run.unit != SAMPLES_UNIT for side in self.sides for run in side):
            return 1.0
        events = {run.event.partition(":")[0] for side in self.sides for run in side}
        before, after = map(_mean_period, self.sides)
        return after / before if len(events) == 1 and before and after else 0.0

    def repeated(self, side: Sequence[Run]) -> list[Block]:
        """The runs, or the blocks of the only one: how their functions differ is noise."""
        return [run.whole for run in side] if self.independent else side[0].sampled

    def whole(self, side: Sequence[Run]) -> dict[int, int]:
        return merge_counts(run.whole.counts for run in side)


def _mean_period(side: Sequence[Run]) -> float:
    samples = sum(run.samples for run in side)
    if not samples or not all(run.period for run in side if run.samples):
        return 0.0
    return sum(run.period * run.samples for run in side) / samples


def edges(start: float, end: float) -> list[float]:
    """The times at which equal blocks begin, and the end; one block where the time is short."""
    count = max(min(int((end - start) / MIN_SECONDS_OF_BLOCK), MAX_BLOCKS), 1)
    return [*(start + (end - start) / count * n for n in range(count)), end]


@dataclass(frozen=True, slots=True)
class Choice:
    """Which part of the files is compared."""

    targets: tuple[str, ...] = ()
    """Globs for the labels of targets; all where there is none."""
    skip: float = 0.0
    """Seconds to leave out at the beginning."""
    event: str | None = None
    everything: bool = False
    """Libraries, C, kernel and interpreter as well, not the program's functions alone."""


Better = Literal["less", "more", ""]
MetricUnit = Literal["count", "us", "ms", "s", "cores", "bytes", "percent"]

LATENCIES = ("p50", "p99", "p99.9")
MEMORY = "rss"
FDATASYNC = "fdatasync"
FDATASYNC_P99 = "fdatasync p99"
ERRORS = "errors"
RUN_TIME = "run time"
"""Of programs that ended by themselves while they were recorded."""


@dataclass(frozen=True, slots=True)
class Metric:
    """A figure of blocks, by the name that conditions use; ``scale`` turns SI units into ``unit``.

    It is the amount of ``of`` divided by that of ``by``, or a level or wait where ``by`` is ''.
    ``by_start``: it differs between starts of a program but little within a run, so that one run
    does not show its noise.
    """

    name: str
    of: str
    by: str
    better: Better
    unit: MetricUnit = "count"
    scale: float = 1.0
    by_start: bool = False

    def units(self, blocks: Iterable[Block]) -> list[Unit]:
        units = []
        for block in blocks:
            if self.by:
                amounts = {**block.amounts, SECONDS: block.seconds}
                amount, exposure = amounts.get(self.of), amounts.get(self.by)
            elif self.unit == "percent" and block.waits is not None:
                amount, exposure = block.waits.get(self.of, 0.0), 1.0
            else:
                amount, exposure = block.levels.get(self.of, (None, None))
            if amount is not None and exposure:
                units.append(Unit(amount, exposure))
        return units


@dataclass(frozen=True, slots=True)
class MetricChange:
    metric: Metric
    change: EstimatedDifference

    def significant(self, alpha: float) -> bool:
        return self.change.p is not None and self.change.p < alpha

    @property
    def worse(self) -> bool:
        return self.change.delta < 0 if self.metric.better == "more" else self.change.delta > 0


def measure(pair: Pair, confidence: float) -> list[MetricChange]:
    """The change of every figure that both sides have."""
    changes = []
    for metric in metrics(pair):
        before, after = (_estimate(metric, pair, side) for side in pair.sides)
        if before and after and (before.value or after.value or metric.of == ERRORS):
            change = difference(before, after, confidence, pair.independent)
            changes.append(MetricChange(metric, change))
    return changes


def _estimate(metric: Metric, pair: Pair, side: Sequence[Run]) -> Estimate | None:
    """The figure of one side, and how exactly it is known; None where it is not known at all."""
    if pair.independent:
        units = metric.units(run.whole for run in side)
        return estimate(units, independent=True) if units else None
    whole, blocks = metric.units([side[0].whole]), metric.units(side[0].blocks)
    if not whole or not blocks:
        return None
    # The blocks tell how exactly it is known; the value is that of the whole run.
    figure = estimate(blocks, independent=False)
    value = whole[0].amount / whole[0].exposure
    error = None if metric.by_start else figure.error
    if error is not None and figure.value > 0 and value > 0:
        error *= value / figure.value  # Keep the relative error that the blocks showed.
    return replace(figure, value=value, error=error)


def metrics(pair: Pair) -> list[Metric]:
    waits = dict.fromkeys(
        name
        for side in pair.sides
        for run in side
        for name, share in (run.whole.waits or {}).items()
        # Computing is compared by function; waits for a CPU or the GIL depend on what else runs.
        if share >= MIN_SHARE_OF_WAIT
        and name not in (ThreadState.ON_CPU, ThreadState.RUNNABLE, ThreadState.GIL)
    )
    blocks = [block for side in pair.sides for run in side for block in run.blocks]
    events = dict.fromkeys(name for block in blocks for name in block.amounts)
    metrics = [
        Metric("ops/s", OPS, SECONDS, "more"),
        *(Metric(name, name, "", "less", "ms", 1e3) for name in LATENCIES),
        Metric("errors/op", ERRORS, OPS, "less"),
        Metric("cpu/op", CPU, OPS, "less", "us", 1e6),
        Metric("cpu", CPU, SECONDS, "less", "cores"),
        Metric("ipc", "instructions", "cycles", "more"),
        Metric(RUN_TIME, RUN_TIME, "", "less", "s", by_start=True),
        Metric(MEMORY, MEMORY, "", "less", "bytes", by_start=True),
        Metric(FDATASYNC_P99, FDATASYNC_P99, "", "less", "ms", 1e3),
        *(Metric(name, name, "", "less", "percent", 100) for name in waits),
    ]
    for event in events:
        if event not in (OPS, CPU, ERRORS):
            metrics.append(Metric(f"{event}/op", event, OPS, "less"))
            metrics.append(Metric(f"{event}/s", event, SECONDS, ""))
    return metrics
