"""Compares the self time and total time of each function.

Suppose that a function has 20% of the samples before and 30% after, while CPU per operation rose
from 50 µs to 60 µs. Its rates are then 10 µs and 18 µs per operation. Its sample counts in each
block decide whether that change is significant.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence, Set
from enum import Enum, StrEnum, auto
from functools import cached_property
from math import inf, sqrt

from msgspec import Struct
from msgspec.structs import replace

from kvtop.commands.diff.model import (
    CPU,
    MICROSECONDS_PER_SECOND,
    OPS,
    Block,
    Pair,
    Run,
    total_counts,
)
from kvtop.model.profile.frames import Frame, FrameKind
from kvtop.model.profile.hotspots import Hotspot, hotspots
from kvtop.model.profile.modules import display_name
from kvtop.model.profile.statistics import (
    MIN_BLOCKS,
    Estimate,
    Observation,
    compare_counts,
    difference,
    estimate,
    median_dispersion,
    pool,
    q_values,
    weighted_p,
    with_run_noise,
)

_MIN_SAMPLES_PER_BLOCK = 5
"""Mean samples per time block that a function needs to be included in the noise estimate. This is
the usual minimum for a chi-square statistic.
"""
_MIN_OPERATIONS_PER_BLOCK = 5
"""With fewer operations in a time block, much of its CPU time is for those that end in the next."""
_START_UP_DISPERSION_RATIO = 2.0
"""The first time block of each run is ignored as startup if it raises the dispersion by more than
this factor."""
MAX_DRIFT = 1.5
"""The largest factor by which the same work's CPU time varies between runs on a shared host.

A single pair of runs cannot measure this variation, so a smaller change that affects all functions
alike may be noise.
"""


class Basis(StrEnum):
    """The denominator by which a function's time is normalized."""

    RUN = "run"
    OPERATION = "operation"
    SECOND = "second"
    SHARE = "share"


class Attribution(Enum):
    """Which samples count for a function."""

    SELF = auto()
    """Samples in which the function is the leaf."""
    TOTAL = auto()
    """Samples in which the function is anywhere on the stack."""


class SampleCounts(Struct, frozen=True):
    """A function's sample counts on one side of a comparison."""

    total: int
    per_block: Sequence[int]


class SampleChange(Struct, frozen=True):
    """The samples of a function on both sides: as counts, shares (0..1) and rates.

    A rate is CPU seconds (or samples, if CPU time is unknown) per operation or per second. With
    `Basis.RUN` it is seconds per run, including waits. With `Basis.SHARE` it equals the share.
    """

    before: int
    after: int
    before_share: float
    after_share: float
    before_rate: float
    after_rate: float
    p: float | None
    """The p-value, or None if the change cannot be tested, as when there are neither sample counts
    nor repeated runs.
    """
    dispersion: float
    """The variance between time blocks, relative to pure counting noise."""
    q: float | None = None
    """The p-value after correcting for the number of functions (false discovery rate)."""

    @property
    def delta(self) -> float:
        """The absolute change of the rate."""
        return self.after_rate - self.before_rate

    @property
    def relative(self) -> float | None:
        """The relative change of the rate, or None if the function is new."""
        return self.after_rate / self.before_rate - 1 if self.before_rate else None

    @property
    def samples(self) -> int:
        """The samples of both sides together."""
        return self.before + self.after

    def significant(self, alpha: float) -> bool:
        """Return whether the change is significant at this false discovery rate."""
        return self.q is not None and self.q < alpha


class FunctionChange(Struct, frozen=True):
    """How one function changed."""

    frame_id: int
    frame: Frame
    self_time: SampleChange
    total_time: SampleChange

    def by(self, attribution: Attribution) -> SampleChange:
        """Return the change in the function's self time or total time."""
        return self.self_time if attribution is Attribution.SELF else self.total_time

    @property
    def name(self) -> str:
        """The name that tables show. ``--fail-on`` accepts it as well as the symbol."""
        return display_name(self.frame).replace(".<locals>", "")


def default_basis(pair: Pair) -> Basis:
    """Choose how to normalize function times, as the first basis that the data supports.

    The order is per run, per operation, per second, and share of samples.
    """
    if pair.per_run:
        return Basis.RUN
    if _both_measured(pair, OPS):
        return Basis.OPERATION
    # Only a recording shows whether a busy host limited the CPU time per second.
    are_recordings = all(run.is_recording for run in pair.runs)
    if are_recordings and _both_measured(pair, CPU) and not pair.is_contended:
        return Basis.SECOND
    return Basis.SHARE


def function_changes(normalizer: Normalizer) -> list[FunctionChange]:
    """Compare every function of either side; the largest change of self time comes first."""
    pair = normalizer.pair
    self_times = _test_all_functions(normalizer, Attribution.SELF)
    total_times = _test_all_functions(normalizer, Attribution.TOTAL)
    changes = []
    for frame_id, self_time in self_times.items():
        frame = pair.table.frame(frame_id)
        # For a function that got faster, the old hottest line shows where the time was saved.
        old, new = (lines.get(frame) for lines in pair.hottest_lines)
        line = (old or new) if total_times[frame_id].delta < 0 else (new or old)
        line = line or pair.after[0].sources.line_number(frame)
        frame = pair.table.display_frame(replace(frame, line=line))
        changes.append(FunctionChange(frame_id, frame, self_time, total_times[frame_id]))
    return sorted(changes, key=_largest_change_first)


def _relative_sampling_rates(blocks: Sequence[Block]) -> list[float]:
    """Return the sampling rate of each block, as a multiple of the mean; 1 where it is unknown."""
    known = [block for block in blocks if block.period > 0]
    samples = sum(block.samples for block in known)
    if not samples:
        return [1.0] * len(blocks)
    mean_period = sum(block.period * block.samples for block in known) / samples
    return [mean_period / block.period if block.period > 0 else 1.0 for block in blocks]


def _largest_change_first(function: FunctionChange) -> tuple[float, float, str, str]:
    sizes = -abs(function.self_time.delta), -abs(function.total_time.delta)
    return *sizes, function.frame.symbol, function.frame.object


def _test_all_functions(
    normalizer: Normalizer, attribution: Attribution
) -> dict[int, SampleChange]:
    """Test each function's change, controlling the false discovery rate.

    P-values are weighted: a function with 10% of the samples gets 10% of the error probability.
    """
    before, after = (side.by_function(attribution) for side in normalizer.sides)
    changes = {}
    for frame_id in before.keys() | after.keys():
        changes[frame_id] = normalizer.compare(
            before.get(frame_id, normalizer.before.no_samples),
            after.get(frame_id, normalizer.after.no_samples),
            [frame_id],
        )
    tested = {
        frame_id: (change.p, change.samples)
        for frame_id, change in changes.items()
        if change.p is not None and change.samples
    }
    mean_samples = sum(samples for _, samples in tested.values()) / max(len(tested), 1)
    p_values = [weighted_p(p, samples / mean_samples) for p, samples in tested.values()]
    for frame_id, q in zip(tested, q_values(p_values), strict=True):
        changes[frame_id] = replace(changes[frame_id], q=q)
    return changes


def group_change(
    normalizer: Normalizer, frame_ids: Set[int], attribution: Attribution
) -> SampleChange:
    """Compare several functions as one. A sample counts once, even if it contains several."""
    before, after = _group_counts(normalizer, frame_ids, attribution)
    return normalizer.compare(before, after, frame_ids)


def group_rates(
    normalizer: Normalizer, frame_ids: Set[int], attribution: Attribution
) -> tuple[Estimate, Estimate]:
    """Return the rates that `group_change` compares, each with its standard error."""
    old, new = _group_counts(normalizer, frame_ids, attribution)
    return (
        normalizer.rate_with_error(normalizer.before, old, frame_ids),
        normalizer.rate_with_error(normalizer.after, new, frame_ids),
    )


def _group_counts(
    normalizer: Normalizer, frame_ids: Set[int], attribution: Attribution
) -> tuple[SampleCounts, SampleCounts]:
    table = normalizer.pair.table

    def matching_samples(counts: Mapping[int, int]) -> int:
        matching = 0
        for stack, weight in counts.items():
            frames = table.frames(stack)
            if not frame_ids.isdisjoint(frames[-1:] if attribution is Attribution.SELF else frames):
                matching += weight
        return matching

    before, after = (
        SampleCounts(
            matching_samples(side.counts),
            [matching_samples(block.profile.counts) for block in side.blocks],
        )
        for side in normalizer.sides
    )
    return before, after


class _Side(Struct, frozen=True, dict=True):
    pair: Pair
    counts: Mapping[int, int]
    blocks: Sequence[Block]
    rate: float
    """The total cost of all functions per unit of the `Basis`, such as CPU seconds per
    operation.
    """
    exposures: Sequence[float]
    """For each time block, the expected sample count of a function with a rate of 1."""

    @cached_property
    def samples(self) -> int:
        return max(sum(self.counts.values()), 1)

    @cached_property
    def no_samples(self) -> SampleCounts:
        return SampleCounts(0, [0] * len(self.blocks))

    @cached_property
    def rates_by_stack(self) -> dict[int, float]:
        return {stack: self.rate * weight / self.samples for stack, weight in self.counts.items()}

    def count_samples(self, weights: SampleCounts) -> float:
        """Convert a function's stack weights to the number of samples that were taken."""
        blocks = zip(self.blocks, weights.per_block, strict=True)
        return sum(weight * block.samples_per_weight for block, weight in blocks)

    def by_function(self, attribution: Attribution) -> dict[int, SampleCounts]:
        is_self = attribution is Attribution.SELF
        whole, *blocks = (
            {spot.frame_id: spot.self_weight if is_self else spot.total for spot in spots}
            for spots in self._hotspots
        )
        return {
            frame_id: SampleCounts(total, [block.get(frame_id, 0) for block in blocks])
            for frame_id, total in whole.items()
        }

    @cached_property
    def _hotspots(self) -> list[list[Hotspot]]:
        all_counts = (self.counts, *(block.profile.counts for block in self.blocks))
        return [hotspots(self.pair.table, counts) for counts in all_counts]


class Normalizer:
    """Converts sample counts to comparable rates, and tests their change."""

    def __init__(self, pair: Pair, basis: Basis) -> None:
        self.pair = pair
        self.basis = basis
        self.in_seconds = basis is not Basis.SHARE and (pair.per_run or _both_measured(pair, CPU))
        self._has_few_operations = basis is Basis.OPERATION and any(
            block.totals.get(OPS, inf) < _MIN_OPERATIONS_PER_BLOCK
            for side in pair.sides
            for block in pair.stack_observations(side)
        )
        self.before = self._make_side(pair.before, sample_weight=1.0)
        self.after = self._make_side(pair.after, sample_weight=pair.period_ratio or 1.0)
        self.sides = self.before, self.after
        self.has_counts = all(run.whole.samples_per_weight for run in pair.runs if run.samples)
        """Whether the number of samples is known. Without it, sampling noise is unknown."""
        fewest_blocks = min(len(side.blocks) for side in self.sides)
        self.has_repeats = pair.independent or fewest_blocks >= MIN_BLOCKS
        """Whether there are enough runs or time blocks to measure the variation between them."""

    def compare(
        self, before: SampleCounts, after: SampleCounts, frame_ids: Iterable[int]
    ) -> SampleChange:
        """Compare the before and after sample counts of the functions in ``frame_ids``."""
        before_share = before.total / self.before.samples
        after_share = after.total / self.after.samples
        p, dispersion = None, 1.0
        if all(sum(side.exposures) for side in self.sides):
            if self.has_counts:
                p, dispersion = self._test_counts(before, after, self._is_managed(frame_ids))
            elif self.pair.independent:
                p = self._test_runs(before, after)
        return SampleChange(
            before.total,
            after.total,
            before_share,
            after_share,
            before_rate=before_share * self.before.rate,
            after_rate=after_share * self.after.rate,
            p=p,
            dispersion=dispersion,
        )

    def rate_with_error(
        self, side: _Side, samples: SampleCounts, frame_ids: Iterable[int]
    ) -> Estimate:
        """Return the rate of some functions on one side, with its noise if that is known.

        The noise is the variation between runs or time blocks, or else that of counting samples.
        A single run of a command also has the usual noise of its run time.
        """
        share = samples.total / side.samples
        rate = share * side.rate
        if self.has_repeats:
            blocks = list(zip(samples.per_block, side.exposures, strict=True))
            steady = blocks[self._first_steady_block if self.has_counts else 0 :]
            observations = [Observation(count, exposure) for count, exposure in steady if exposure]
            if any(observation.amount for observation in observations):
                own = estimate(observations, self.pair.independent)
                return replace(own, value=rate, error=own.error and own.error * rate / own.value)
        elif self.has_counts:
            counted = pool(self._observations(side, samples, self._is_managed(frame_ids), 0))
            if counted.amount:
                variance = (1 - share if self.basis is Basis.SHARE else 1) / counted.amount
                sampled = Estimate(rate, rate * sqrt(variance), inf, 1)
                return with_run_noise(sampled) if self.pair.per_run else sampled
        return Estimate(rate, None if rate else 0.0, inf, len(side.blocks))

    @property
    def samples_per_weight(self) -> float:
        """The typical number of independent samples per unit of stack weight; 0 if unknown."""
        known = (run.whole.samples_per_weight for run in self.pair.runs if run.samples)
        return min(known, default=0.0) / self._steady_dispersion

    @cached_property
    def drift(self) -> float:
        """The factor by which a change in host speed may have scaled all function times.

        This is the ratio of the total rates, or 1 with repeated runs, rates per operation whose
        noise is known, or a ratio beyond `MAX_DRIFT`.
        """
        may_drift = self.basis in (Basis.RUN, Basis.SECOND) or self._has_few_operations
        if self.pair.independent or not may_drift:
            return 1.0
        if not self.before.rate:
            return 1.0
        ratio = self.after.rate / self.before.rate
        return ratio if 1 / MAX_DRIFT < ratio < MAX_DRIFT else 1.0

    def _test_counts(
        self, before: SampleCounts, after: SampleCounts, is_managed: bool
    ) -> tuple[float, float]:
        """Return the p-value and the dispersion of a change in sample counts.

        The p-value is low only if a uniformly faster or slower host (`drift`) cannot explain the
        change.
        """
        old = self._observations(self.before, before, is_managed, self._first_steady_block)
        new = self._observations(self.after, after, is_managed, self._first_steady_block)
        binomial, min_dispersion = self.basis is Basis.SHARE, self._steady_dispersion
        p, dispersion = compare_counts(old, new, binomial, min_dispersion)
        if self.drift == 1:
            return p, dispersion
        drifted = [replace(block, exposure=block.exposure * self.drift) for block in new]
        p_of_drift, _ = compare_counts(old, drifted, binomial, min_dispersion)
        return max(p, p_of_drift), dispersion

    def _test_runs(self, before: SampleCounts, after: SampleCounts) -> float | None:
        """Return a p-value based on the variation between runs, for use without sample counts."""
        estimates = []
        for side, weights in zip(self.sides, (before, after), strict=True):
            runs = zip(weights.per_block, side.exposures, strict=True)
            observations = [Observation(weight, exposure) for weight, exposure in runs if exposure]
            estimates.append(estimate(observations, independent=True))
        # The confidence affects only the interval, which is not used.
        return difference(estimates[0], estimates[1], confidence=0.5, independent=True).p

    def _make_side(self, runs: Sequence[Run], sample_weight: float) -> _Side:
        """Collect the samples of the "before" or the "after" runs.

        ``sample_weight`` converts their sample counts to the sampling frequency of the "before"
        runs.
        """
        counts, blocks = total_counts(runs), self.pair.stack_observations(runs)
        sampled = [run for run in runs if run.samples]
        if self.basis is Basis.SHARE:
            rate = 1.0 if sampled else 0.0
            return _Side(self.pair, counts, blocks, rate, [block.samples for block in blocks])
        if self.basis is Basis.RUN:
            seconds = sum(counts.values()) / MICROSECONDS_PER_SECOND / len(runs)
            exposures = [float(MICROSECONDS_PER_SECOND)] * len(blocks)
            return _Side(self.pair, counts, blocks, seconds, exposures)
        if self.in_seconds:
            cost = sum(run.whole.totals.get(CPU, 0.0) for run in sampled)
            # The rate is measured, because lost samples make it lower than the nominal frequency.
            measured = [block for block in blocks if CPU in block.totals]
            cpu_seconds = sum(block.totals[CPU] for block in measured) or inf
            samples_per_cost = sum(block.samples for block in measured) / cpu_seconds
        else:
            cost = sum(counts.values()) * sample_weight
            samples_per_cost = 1 / sample_weight
        divisor = sum(self._divisor(run.whole) for run in sampled)
        divisors = [self._divisor(block) for block in blocks]
        if self._has_few_operations and not self.pair.independent:
            # Count an operation in the blocks that worked on it, and not in the one where it ended.
            per_sample = divisor / max(sum(counts.values()), 1)
            divisors = [block.samples * per_sample for block in blocks]
        exposures = [
            amount * samples_per_cost * rate
            for amount, rate in zip(divisors, _relative_sampling_rates(blocks), strict=True)
        ]
        return _Side(self.pair, counts, blocks, cost / divisor if divisor else 0.0, exposures)

    def _divisor(self, block: Block) -> float:
        return block.seconds if self.basis is Basis.SECOND else block.totals.get(OPS, 0.0)

    def _is_managed(self, frame_ids: Iterable[int]) -> bool:
        frames = map(self.pair.table.frame, frame_ids)
        return any(frame.kind is FrameKind.MANAGED for frame in frames)

    def _observations(
        self, side: _Side, samples: SampleCounts, is_managed: bool, first_block: int
    ) -> list[Observation]:
        observations = []
        blocks = list(zip(side.blocks, side.exposures, samples.per_block, strict=True))
        for block, exposure, count in blocks[first_block:]:
            # The precision of a managed function depends on the runtime sampler, not on perf.
            scale = block.runtime_sample_ratio if is_managed else 1.0
            scale *= block.samples_per_weight
            if exposure > 0:
                observations.append(Observation(count * scale, exposure * scale))
        if observations and not self.has_repeats:
            return [pool(observations)]
        return observations

    @cached_property
    def _first_steady_block(self) -> int:
        """The index of the first time block to test: 1 if block 0 is startup, otherwise 0.

        Wrapper scripts and imports make startup unlike the rest. Counting that difference as noise
        would hide even a function whose time doubles.
        """
        if self.pair.independent or min(len(side.blocks) for side in self.sides) <= MIN_BLOCKS:
            return 0
        with_first, without_first = self._typical_dispersion(0), self._typical_dispersion(1)
        return 1 if with_first > _START_UP_DISPERSION_RATIO * without_first else 0

    @cached_property
    def _steady_dispersion(self) -> float:
        return self._typical_dispersion(self._first_steady_block)

    def _typical_dispersion(self, first_block: int) -> float:
        functions = [
            self._observations(side, samples, self._is_managed([frame_id]), first_block)
            for side in self.sides
            for frame_id, samples in side.by_function(Attribution.SELF).items()
            if side.count_samples(samples) >= _MIN_SAMPLES_PER_BLOCK * len(side.blocks)
        ]
        return median_dispersion(functions, binomial=self.basis is Basis.SHARE)


def _both_measured(pair: Pair, counter: str) -> bool:
    return all(any(run.whole.totals.get(counter, 0.0) > 0 for run in side) for side in pair.sides)
