"""Compares the time of runs that ended by themselves, and judges whether it really changed."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from statistics import fmean
from typing import NamedTuple

from msgspec import Struct
from msgspec.structs import replace

from kvtop.commands.diff.functions import FunctionChange, Normalizer
from kvtop.commands.diff.metrics import MetricChange
from kvtop.commands.diff.model import CPU_TIME, RUN_TIME, Pair, Timing
from kvtop.model.profile.statistics import USUAL_RUN_DIFFERENCE

MIN_NOTABLE_SECONDS = 0.02
"""Absolute changes in run time up to this size count as noise. Process start-up alone varies by
about this much.
"""


class Seconds(NamedTuple):
    """The mean time per run, before and after."""

    before: float
    after: float

    @property
    def delta(self) -> float:
        """The seconds added per run: after minus before."""
        return self.after - self.before

    @property
    def is_notable(self) -> bool:
        """Whether the before and after times differ by more than normal run-to-run noise."""
        return abs(self.delta) > max(USUAL_RUN_DIFFERENCE * min(self), MIN_NOTABLE_SECONDS)


class RunTimeChange(Struct, frozen=True):
    """How the time of a whole run changed."""

    elapsed: Seconds
    work: Seconds
    """CPU time plus known waits. Unlike elapsed time, this sum does not grow on a busy host."""
    run_queue: Seconds
    is_established: bool
    """Whether repeated runs show the change, or it is too large for run-to-run noise."""

    @property
    def unexplained_seconds(self) -> float:
        """The change in elapsed time that CPU time and known waits do not explain."""
        return self.elapsed.delta - self.work.delta


def run_time_change(
    normalizer: Normalizer, metrics: Sequence[MetricChange], alpha: float
) -> RunTimeChange:
    """Return how the elapsed time, work and run-queue delay of whole runs changed."""
    pair = normalizer.pair
    work = Seconds(normalizer.before.rate, normalizer.after.rate)
    if pair.independent:
        times = (row for row in metrics if row.metric.name in (RUN_TIME, CPU_TIME))
        is_established = any(row.significant(alpha) for row in times)
    else:
        is_established = work.is_notable and normalizer.drift == 1
    return RunTimeChange(
        _means(pair, lambda timing: timing.block.seconds),
        work,
        _means(pair, lambda timing: timing.run_queue_seconds),
        is_established,
    )


def with_evidence_of_work(
    metrics: Sequence[MetricChange],
    run_time: RunTimeChange,
    functions: Sequence[FunctionChange],
    alpha: float,
) -> list[MetricChange]:
    """Return ``metrics`` with `is_shown_by_work` set where measured work confirms a change.

    Work is CPU time plus known waits. Run times often cannot be tested: one run per side has no
    variance, and on a busy host a few runs vary too much. But a busy host cannot make a function
    take 1.8 s of CPU time instead of 0.2 s. The metrics table, the findings and ``--fail-on`` all
    read this flag, so that they agree.
    """
    cpu_time = next((row for row in metrics if row.metric.name == CPU_TIME), None)
    has_work_changed = run_time.is_established or any(
        function.self_time.significant(alpha) for function in functions
    )

    def is_shown_by_work(row: MetricChange) -> bool:
        time = Seconds(row.change.before.value, row.change.after.value)
        if row.metric.name in (RUN_TIME, CPU_TIME) and row.change.p is None:
            return has_work_changed and _changed_alike(time, run_time.work)
        if row.metric.name == RUN_TIME and cpu_time is not None and cpu_time.significant(alpha):
            return _changed_alike(time, Seconds(time.before, time.before + cpu_time.change.delta))
        return False

    return [replace(row, is_shown_by_work=is_shown_by_work(row)) for row in metrics]


def _changed_alike(time: Seconds, work: Seconds) -> bool:
    return time.is_notable and work.is_notable and (time.delta > 0) == (work.delta > 0)


def _means(pair: Pair, seconds: Callable[[Timing], float]) -> Seconds:
    means = (fmean(seconds(run.timing) for run in side if run.timing) for side in pair.sides)
    return Seconds(*means)
