"""Compares metrics such as throughput, latency and CPU per operation."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Literal

from msgspec import Struct
from msgspec.structs import replace

from kvtop.compare.model import (
    CPU,
    CPU_TIME,
    ERRORS,
    FDATASYNC_P99,
    LATENCIES,
    MEMORY,
    OPS,
    RUN_TIME,
    Block,
    Pair,
    Run,
)
from kvtop.model.events import ThreadState
from kvtop.model.profile.statistics import Difference, Estimate, Observation, difference, estimate
from kvtop.util.formatting import duration_text, number, percent_text, size_text

MIN_WAIT_SHARE = 0.05
"""Thread states with less of the time, and smaller changes of one, are not worth reporting."""
_IGNORED_STATES = ThreadState.ON_CPU, ThreadState.RUNNABLE, ThreadState.GIL
"""On-CPU time is compared by function. Waits for a CPU or the GIL depend on what else runs."""

Observer = Callable[[Block], Observation | None]
"""Reads a metric from a block, or returns None if the block did not measure it."""


class Metric(Struct, frozen=True):
    """A value that can be compared. ``name`` is what ``--fail-on`` conditions use."""

    name: str
    observe: Observer
    better: Literal["lower", "higher"] | None = "lower"
    format: Callable[[float], str] = number
    needs_several_runs: bool = False
    """Whether it varies between runs but hardly within one, so that blocks hide its noise."""
    is_wait: bool = False
    """Whether it is the share of time in a thread state."""
    show_if_zero: bool = False

    @property
    def is_duration(self) -> bool:
        """Whether its values are seconds."""
        return self.format is duration_text

    def observations(self, blocks: Iterable[Block]) -> list[Observation]:
        """Return the observations from those blocks that measured the metric."""
        return [observation for block in blocks if (observation := self.observe(block))]


class MetricChange(Struct, frozen=True):
    """How one metric changed."""

    metric: Metric
    change: Difference
    is_shown_by_work: bool = False
    """For a command's time: whether its own work shows a change that the runs alone cannot."""

    def is_beyond_noise(self, alpha: float) -> bool | None:
        """Return whether the change is more than noise, or None if nothing can tell."""
        if self.is_shown_by_work:
            return True
        return None if self.change.p is None else self.significant(alpha)

    def significant(self, alpha: float) -> bool:
        """Return whether the change was tested and its p-value is below ``alpha``."""
        return self.change.p is not None and self.change.p < alpha

    @property
    def is_worse(self) -> bool:
        """Whether the change is in the bad direction."""
        return self.change.delta < 0 if self.metric.better == "higher" else self.change.delta > 0


def metric_changes(pair: Pair, confidence: float) -> list[MetricChange]:
    """Compare every metric that both sides measured."""
    changes = []
    for metric in (*_STANDARD_METRICS, *_wait_metrics(pair), *_counter_metrics(pair)):
        before, after = (_estimate(metric, side, pair.independent) for side in pair.sides)
        if before is None or after is None:
            continue
        if before.value or after.value or metric.show_if_zero:
            change = difference(before, after, confidence, pair.independent)
            changes.append(MetricChange(_adapted(metric, pair), change))
    return changes


def _adapted(metric: Metric, pair: Pair) -> Metric:
    """Name a metric for the kind of run. A server's clients set its rate, so none is better."""
    if pair.counts_requests and metric is _THROUGHPUT:
        metric = replace(metric, better=None)
    return replace(metric, name=pair.term_for(metric.name))


def _estimate(metric: Metric, side: Sequence[Run], independent: bool) -> Estimate | None:
    runs = metric.observations(run.whole for run in side)
    if not runs:
        return None
    if independent:
        return estimate(runs, independent=True)
    blocks = metric.observations(side[0].blocks)
    if not blocks:
        return None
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


_THROUGHPUT = Metric("ops/s", _per_second(OPS), better="higher")
_STANDARD_METRICS = (
    _THROUGHPUT,
    *(Metric(name, _gauge(name), format=duration_text) for name in LATENCIES),
    Metric("errors/op", _ratio(ERRORS, OPS), show_if_zero=True),
    Metric("cpu/op", _ratio(CPU, OPS), format=duration_text),
    Metric("cpu", _per_second(CPU), format=lambda cores: f"{number(cores)} cores"),
    Metric("ipc", _ratio("instructions", "cycles"), better="higher"),
    Metric(RUN_TIME, _gauge(RUN_TIME), format=duration_text, needs_several_runs=True),
    Metric(CPU_TIME, _gauge(CPU_TIME), format=duration_text, needs_several_runs=True),
    Metric(MEMORY, _gauge(MEMORY), format=size_text, needs_several_runs=True),
    Metric(FDATASYNC_P99, _gauge(FDATASYNC_P99), format=duration_text),
)


def _wait_metrics(pair: Pair) -> list[Metric]:
    states = dict.fromkeys(
        state
        for run in pair.runs
        for state, share in (run.whole.waits or {}).items()
        if share >= MIN_WAIT_SHARE and state not in _IGNORED_STATES
    )
    return [
        Metric(state, _wait_share(state), format=percent_text, is_wait=True) for state in states
    ]


def _counter_metrics(pair: Pair) -> list[Metric]:
    names = dict.fromkeys(
        name for run in pair.runs for block in run.blocks for name in block.totals
    )
    metrics = []
    for name in names:
        if name not in (OPS, CPU, ERRORS):
            metrics.append(Metric(f"{name}/op", _ratio(name, OPS)))
            # A rate also rises with throughput, so neither direction is better.
            metrics.append(Metric(f"{name}/s", _per_second(name), better=None))
    return metrics
