"""Compares metrics such as throughput, latency and CPU per operation."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from enum import Enum, StrEnum, auto
from math import floor, inf, log10
from typing import Literal

from msgspec import Struct
from msgspec.structs import replace

from kvtop.commands.diff.functions import MAX_DRIFT
from kvtop.commands.diff.model import (
    CPU,
    CPU_PER_OPERATION,
    CPU_TIME,
    ERRORS,
    FAILED,
    FAILED_OPERATIONS,
    FDATASYNC_P99,
    MEMORY,
    NODES_DOWN,
    OPS,
    RUN_TIME,
    Block,
    Pair,
    Run,
)
from kvtop.commands.diff.ranks import by_separation, can_rank, difference_of_medians
from kvtop.model.events import ThreadState
from kvtop.model.profile.statistics import Difference, Estimate, Observation, difference, estimate
from kvtop.util.formatting import duration_text, number, percent_text, size_text

_MIN_WAIT_SHARE = 0.05
"""Minimum share of time in a thread state, and minimum change in that share, that is worth
reporting."""
_IGNORED_STATES = ThreadState.ON_CPU, ThreadState.RUNNABLE, ThreadState.GIL
"""Thread states that get no wait metric. On-CPU time is compared by function instead, and waits for
a CPU or the GIL depend on what else is running."""
_ROUTINE_COUNTERS = "context-switches", "cpu-migrations", "page-faults"
"""perf counters that are printed only with ``--full``, because they follow from the load and the
scheduler and seldom suggest a fix."""
MIN_NOTABLE_RATIO = 1.1
"""A metric's change is notable only if the larger value divided by the smaller exceeds this ratio.
A smaller change may be run-to-run variation, which one run per side cannot measure.
"""
MAJOR_FAILURE = 0.05
"""Change in the share of failed requests at which two runs no longer count as doing the same work.
One more node being down also exceeds this threshold."""
_MIN_CHANGE_OF_FAILURES = 0.001
"""Smallest change in failures per request that counts, unless there were none before."""
_MIN_CHANGE_OF_BYTES = 32e6
"""Smallest change in memory use that is reported. Less may be noise, because a runtime's heap grows
in steps of up to this size, and a short run is measured while still starting.
"""
_MIN_BLOCKS_FAR_APART = 3
"""Minimum number of time blocks per run that `_are_far_apart` requires. Two are not enough, because
a single stall could distort both.
"""

Observer = Callable[[Block], Observation | None]
"""Reads a metric from a block, or returns None if the block did not measure it."""


class Role(Enum):
    """The category of a metric, which decides how prominently it is reported."""

    FAILURE = auto()
    TIME = auto()
    THROUGHPUT = auto()
    COST = auto()
    """CPU time or memory."""
    DETAIL = auto()
    """A metric that is printed if it changed, but never makes the result better or worse."""
    EXTRA = auto()
    """A metric that is printed only with ``--full``."""

    @property
    def is_outcome(self) -> bool:
        """Whether users notice the metric directly: failures, time or throughput."""
        return self in (Role.FAILURE, Role.TIME, Role.THROUGHPUT)


class Judgment(StrEnum):
    """The verdict on how one metric, or a whole comparison, changed."""

    BETTER = "better"
    WORSE = "worse"
    CHANGED = "changed"
    """The change exceeds the noise, but is not clearly better or worse."""
    UNCLEAR = "unclear"
    """The values differ, but noise or a busier host could explain the difference."""
    SAME = "same"

    @property
    def is_certain(self) -> bool:
        """Whether the metric changed by more than noise."""
        return self not in (Judgment.UNCLEAR, Judgment.SAME)


class Metric(Struct, frozen=True):
    """A value that can be compared. ``name`` is what ``--fail-on`` conditions use."""

    name: str
    observe: Observer
    role: Role
    better: Literal["lower", "higher"] | None = "lower"
    format: Callable[[float], str] = number
    needs_several_runs: bool = False
    """Whether the metric varies between runs but hardly within one, so that a single run cannot
    show its noise."""
    is_wait: bool = False
    """Whether the metric is the share of time in a thread state."""
    min_change: float = 0.0
    """Absolute changes below this value are ignored, however large their ratio."""

    @property
    def is_duration(self) -> bool:
        """Whether the metric's values are in seconds."""
        return self.format is duration_text

    def observations(self, blocks: Iterable[Block]) -> list[Observation]:
        """Return the observations from those blocks that measured the metric."""
        return [observation for block in blocks if (observation := self.observe(block))]


class MetricChange(Struct, frozen=True):
    """How one metric changed."""

    metric: Metric
    change: Difference
    is_shown_by_work: bool = False
    """Whether a change in a command's run time or CPU time is confirmed by its work (CPU time plus
    known waits). See `with_evidence_of_work`.
    """
    is_far_apart: bool = False
    """Whether every time block of one run differs from every block of the other by more than a
    factor of `MAX_DRIFT`."""
    change_of_means: Difference | None = None
    """The difference of the means. Set only if there are enough runs for ``change`` to compare
    medians instead."""
    judgment: Judgment = Judgment.SAME
    """The verdict on this change, which `kvtop.commands.diff.judge` sets later."""

    def without_direction(self) -> MetricChange:
        """Return a copy for which neither a rise nor a drop is better."""
        return replace(self, metric=replace(self.metric, better=None))

    def judged(self, judgment: Judgment) -> MetricChange:
        """Return a copy with a judgment, and without a confidence interval that contradicts it.

        A change can be certain although the t-test, which gives the interval, is too weak for it:
        see `is_far_apart` and `is_shown_by_work`.
        """
        change = self.change
        if judgment.is_certain and change.may_be_zero:
            change = replace(change, low=None, high=None)
        return replace(self, change=change, judgment=judgment)

    def is_beyond_noise(self, alpha: float) -> bool | None:
        """Return whether the change exceeds the noise, or None if it cannot be tested."""
        if self.is_shown_by_work or self.is_far_apart:
            return True
        return None if self.change.p is None else self.significant(alpha)

    def significant(self, alpha: float) -> bool:
        """Return whether the change was tested and its p-value is below ``alpha``."""
        return self.change.p is not None and self.change.p < alpha

    @property
    def is_worse(self) -> bool:
        """Whether the change is in the direction that is bad, all else being equal."""
        delta = self.change.delta
        return delta < 0 if self.metric.role is Role.THROUGHPUT else delta > 0

    @property
    def direction(self) -> Judgment:
        """The judgment (better, worse or changed) that applies if the change is not noise."""
        if self.metric.better is None:
            return Judgment.CHANGED
        return Judgment.WORSE if self.is_worse else Judgment.BETTER

    @property
    def ratio(self) -> float:
        """The larger value divided by the smaller one."""
        low, high = sorted((self.change.before.value, self.change.after.value))
        if low == high:
            return 1.0
        return high / low if low > 0 else inf

    @property
    def is_new_failure(self) -> bool:
        """Whether failures rose from zero. That is always shown, however few they are."""
        before, after = self.change.before.value, self.change.after.value
        return self.metric.role is Role.FAILURE and before == 0 < after

    @property
    def is_major_failure(self) -> bool:
        """Whether one side failed so much more that it cannot have done the same work."""
        return self.metric.role is Role.FAILURE and abs(self.change.delta) >= MAJOR_FAILURE


def metric_changes(pair: Pair, confidence: float) -> list[MetricChange]:
    """Compare every metric that both sides measured, the most important first."""
    changes = []
    for metric in (*_STANDARD_METRICS, *_wait_metrics(pair), *_counter_metrics(pair)):
        before, after = (_estimate(metric, side, pair.independent) for side in pair.sides)
        if before is None or after is None:
            continue
        is_bound = any(metric.name in run.possible_excess for run in pair.runs)
        if before.value or after.value or (metric.role is Role.FAILURE and not is_bound):
            change = difference(before, after, confidence, pair.independent)
            blocks = _values_of_blocks(metric, pair)
            row = MetricChange(_adapted(metric, pair), change, is_far_apart=_are_far_apart(*blocks))
            if row.ratio > MAX_DRIFT and not row.significant(1 - confidence):
                row = replace(row, change=by_separation(change, *blocks, 1 - confidence))
            changes.append(_by_ranks(row, pair, 1 - confidence))
    return changes


def _values_of_blocks(metric: Metric, pair: Pair) -> tuple[list[float], list[float]]:
    """Return a metric's value in each time block of two runs; none if a side has several runs."""
    if pair.independent or metric.needs_several_runs:
        return [], []
    before, after = (
        [block.amount / block.exposure for block in metric.observations(side[0].blocks)]
        for side in pair.sides
    )
    return before, after


def _are_far_apart(before: Sequence[float], after: Sequence[float]) -> bool:
    """Return whether two runs differ by over a factor of `MAX_DRIFT` in all their time blocks.

    This check exists because a short recording has too few blocks for any test to confirm even a
    tenfold change. Two runs of the same program hardly ever differ this much.
    """
    if min(len(before), len(after)) < _MIN_BLOCKS_FAR_APART:
        return False
    return min(before) > MAX_DRIFT * max(after) or min(after) > MAX_DRIFT * max(before)


def _by_ranks(row: MetricChange, pair: Pair, alpha: float) -> MetricChange:
    """Return ``row`` with medians compared instead of means, if there are enough runs.

    Failure metrics keep their means, because a failed run must not be ignored as an outlier.
    """
    before, after = (
        [one.amount / one.exposure for one in row.metric.observations(run.whole for run in side)]
        for side in pair.sides
    )
    if row.metric.role is Role.FAILURE or not can_rank(len(before), len(after), alpha):
        return row
    return replace(row, change=difference_of_medians(before, after), change_of_means=row.change)


def _adapted(metric: Metric, pair: Pair) -> Metric:
    if not _has_direction(metric, pair):
        metric = replace(metric, better=None)
    # When operations are counted, cores only repeat the CPU cost per operation, and wait shares
    # include idle threads.
    counts_work = pair.per_run or all(run.whole.totals.get(OPS) for run in pair.runs)
    if counts_work and (metric.name == _CORES.name or metric.is_wait):
        metric = replace(metric, role=Role.EXTRA)
    return replace(metric, name=pair.term_for(metric.name))


def _has_direction(metric: Metric, pair: Pair) -> bool:
    if not pair.can_be_ranked:
        return False
    if metric.role is Role.THROUGHPUT:  # For other clients, `LoadChange` decides.
        return not pair.has_other_load and all(run.offered_loads for run in pair.runs)
    # Under a higher load, more operations share each batch and the fixed costs.
    return not (metric.role is Role.COST and pair.has_other_load)


def _estimate(metric: Metric, side: Sequence[Run], independent: bool) -> Estimate | None:
    runs = metric.observations(run.whole for run in side)
    if not runs:
        return None
    if independent:
        return estimate(runs, independent=True)
    blocks = metric.observations(side[0].blocks)
    if not blocks:  # Rare requests may all lie outside of the time that the blocks cover.
        return estimate(runs, independent=False) if metric.role is Role.FAILURE else None
    # The value is the whole run's, as in other commands. The blocks only provide its error.
    from_blocks = estimate(blocks, independent=False)
    value = runs[0].amount / runs[0].exposure
    error = None if metric.needs_several_runs else from_blocks.error
    if error is not None and min(value, from_blocks.value) > 0:
        error *= value / from_blocks.value
    return replace(from_blocks, value=value, error=error)


def _observation(amount: float | None, exposure: float | None) -> Observation | None:
    return Observation(amount, exposure) if amount is not None and exposure else None


def _ratio(numerator: str, denominator: str) -> Observer:
    return lambda block: _observation(block.totals.get(numerator), block.totals.get(denominator))


def _per_second(name: str) -> Observer:
    return lambda block: _observation(block.totals.get(name), block.seconds)


def _gauge(name: str) -> Observer:
    return lambda block: _observation(*block.gauges.get(name, (None, None)))


def _wait_share(state: str) -> Observer:
    return lambda block: None if block.waits is None else Observation(block.waits.get(state, 0), 1)


def _failure_share_text(share: float) -> str:
    """Format a share with as many decimals as it needs not to look like zero."""
    return percent_text(share, max(1, -floor(log10(100 * share))) if share > 0 else 1)


def _count_text(mean: float) -> str:
    return f"{mean:.3g}"


_CORES = Metric("cpu", _per_second(CPU), Role.COST, None, lambda cores: f"{number(cores)} cores")
_STANDARD_METRICS = (
    Metric(NODES_DOWN, _gauge(NODES_DOWN), Role.FAILURE, format=_count_text),
    Metric(
        FAILED,
        _gauge(FAILED),
        Role.FAILURE,
        format=_failure_share_text,
        min_change=_MIN_CHANGE_OF_FAILURES,
    ),
    Metric(
        FAILED_OPERATIONS, _ratio(ERRORS, OPS), Role.FAILURE, min_change=_MIN_CHANGE_OF_FAILURES
    ),
    Metric(RUN_TIME, _gauge(RUN_TIME), Role.TIME, format=duration_text, needs_several_runs=True),
    Metric("p50", _gauge("p50"), Role.TIME, format=duration_text),
    Metric("ops/s", _per_second(OPS), Role.THROUGHPUT, "higher"),
    Metric("p99", _gauge("p99"), Role.TIME, format=duration_text),
    Metric("p99.9", _gauge("p99.9"), Role.EXTRA, format=duration_text),
    Metric(CPU_TIME, _gauge(CPU_TIME), Role.COST, format=duration_text, needs_several_runs=True),
    Metric(CPU_PER_OPERATION, _ratio(CPU, OPS), Role.COST, format=duration_text),
    _CORES,
    Metric(
        MEMORY,
        _gauge(MEMORY),
        Role.COST,
        format=size_text,
        needs_several_runs=True,
        min_change=_MIN_CHANGE_OF_BYTES,
    ),
    Metric("ipc", _ratio("instructions", "cycles"), Role.DETAIL, better=None),
    Metric("ipc:u", _ratio("instructions:u", "cycles:u"), Role.DETAIL, better=None),
    Metric(FDATASYNC_P99, _gauge(FDATASYNC_P99), Role.DETAIL, format=duration_text),
)
"""The built-in metrics, the most important first."""


def _wait_metrics(pair: Pair) -> list[Metric]:
    if pair.per_run:  # A command's waits are compared in seconds, with their functions.
        return []
    states = dict.fromkeys(
        state
        for run in pair.runs
        for state, share in (run.whole.waits or {}).items()
        if share >= _MIN_WAIT_SHARE and state not in _IGNORED_STATES
    )
    return [
        Metric(
            state,
            _wait_share(state),
            Role.DETAIL,
            None,
            percent_text,
            is_wait=True,
            min_change=_MIN_WAIT_SHARE,
        )
        for state in states
    ]


def _counter_metrics(pair: Pair) -> list[Metric]:
    names = dict.fromkeys(
        name for run in pair.runs for block in run.blocks for name in block.totals
    )
    metrics = []
    for name in names:
        if name not in (OPS, CPU, ERRORS):
            role = Role.EXTRA if name.startswith(_ROUTINE_COUNTERS) else Role.DETAIL
            metrics.append(Metric(f"{name}/op", _ratio(name, OPS), role, better=None))
            metrics.append(Metric(f"{name}/s", _per_second(name), Role.EXTRA, better=None))
    return metrics
