"""Aggregates throughput, latency and CPU use over a time range.

Reports, comparisons and the diagnosis of clusters share these functions. A *target* is a profiled
process, and its *label* is its name, such as "node0". The *stress clients* are kvtop's own load
generators for a cluster, which report their totals at regular intervals.

Times are monotonic seconds. By default, the range is the whole run.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from itertools import pairwise, takewhile
from math import inf
from statistics import fmean, median

from msgspec import Struct

from kvtop.model.events import TASK_CLOCK, StressStats
from kvtop.model.profile.series import Cumulative
from kvtop.model.state.run_state import RunState


class ClientLoad(Struct, frozen=True):
    """The load in a time range, measured by stress clients or at the server. Times are in seconds.

    The percentiles of several intervals cannot be merged, so each one here is their median. For a
    traced server, `routes.measure_traffic` has the percentiles of all requests together.
    """

    seconds: float
    """The total length of the intervals that were added up."""
    operations: int
    errors: int
    """For a traced server, these are the abandoned requests, and not its error responses."""
    reads: int
    writes: int
    min_rate: float
    """Operations per second in the slowest interval."""
    max_rate: float
    p50: float | None
    p99: float | None
    p999: float | None
    worst_p99: float | None
    """The highest p99 of any interval."""
    worst_at: float | None
    """The end of the interval with the highest p99."""

    @property
    def rate(self) -> float:
        """The mean number of operations per second."""
        return self.operations / self.seconds if self.seconds else 0.0


def median_of_known(values: Iterable[float | None]) -> float | None:
    """Return the median of the values that are not None, or None if there are none."""
    known = [value for value in values if value is not None]
    return median(known) if known else None


def load_intervals(state: RunState, start: float, end: float) -> list[StressStats]:
    """Return the reports on the load that lie wholly in a time range, oldest first."""
    newest_first = reversed(state.throughput.intervals)
    recent = takewhile(lambda stats: stats.time - stats.interval >= start, newest_first)
    return [stats for stats in recent if stats.interval > 0 and stats.time <= end][::-1]


def client_totals(state: RunState, start: float = -inf, end: float = inf) -> ClientLoad | None:
    """Add up the reports on the load that lie wholly in a range; None if there are none."""
    intervals = load_intervals(state, start, end)
    if not intervals:
        return None
    worst = max(intervals, key=lambda stats: stats.p99 or 0.0)
    return ClientLoad(
        seconds=sum(stats.interval for stats in intervals),
        operations=sum(stats.operations for stats in intervals),
        errors=sum(stats.errors for stats in intervals),
        reads=sum(stats.reads for stats in intervals),
        writes=sum(stats.writes for stats in intervals),
        min_rate=min(stats.rate for stats in intervals),
        max_rate=max(stats.rate for stats in intervals),
        p50=median_of_known(stats.p50 for stats in intervals),
        p99=median_of_known(stats.p99 for stats in intervals),
        p999=median_of_known(stats.p999 for stats in intervals),
        worst_p99=worst.p99,
        worst_at=None if worst.p99 is None else worst.time,
    )


def cpu_cores(
    state: RunState, labels: Collection[str], start: float = -inf, end: float = inf
) -> float | None:
    """Return the mean number of cores that some targets use together; None if not measured.

    The value comes from perf's task-clock counter, which includes child processes, or else from
    /proc.
    """
    milliseconds_per_second = event_rate(state, labels, TASK_CLOCK, start, end)
    if milliseconds_per_second is not None:
        return milliseconds_per_second / 1000
    return own_cpu_cores(state, labels, start, end)


def own_cpu_cores(
    state: RunState, labels: Collection[str], start: float = -inf, end: float = inf
) -> float | None:
    """Return the mean cores that some targets use together by /proc, without child processes."""
    histories = state.processes.usage_over_time
    readings = {
        label: [(time, percent) for time, percent in history.cpu.since(start) if time <= end]
        for label, history in histories.items()
    }
    cpu_seconds = [
        (percent or 0.0) / 100 * (time - previous_time)
        for label in labels
        for (previous_time, _), (time, percent) in pairwise(readings.get(label, ()))
    ]
    seconds = _span([time for series in readings.values() for time, _ in series])
    return sum(cpu_seconds) / seconds if cpu_seconds and seconds > 0 else None


def event_rate(
    state: RunState, labels: Iterable[str], event: str, start: float = -inf, end: float = inf
) -> float | None:
    """Return how often per second a perf event occurs in some targets; None if not counted.

    Clock events count milliseconds.
    """
    counters = [counter for label in labels if (counter := state.counters.total(label, event))]
    return combined_rate(counters, start, end)


def combined_rate(
    counters: Collection[Cumulative], start: float = -inf, end: float = inf
) -> float | None:
    """Return the increase of several counters per second, over the measured part of a range."""
    seconds = _span([time for counter in counters for time in counter.known_ends(start, end)])
    if seconds <= 0:
        return None
    increases = (counter.known(start, end) for counter in counters)
    return sum(increase for increase, _ in increases) / seconds


def fdatasync_p99(
    state: RunState, nodes: Collection[str], start: float = -inf, end: float = inf
) -> float | None:
    """Return the p99 of fdatasync in seconds: the median over time, averaged over some nodes."""
    medians = (
        median_of_known(p99 for time, p99 in series.since(start) if time <= end)
        for node, series in state.cluster.fdatasync_p99.items()
        if node in nodes
    )
    known = [p99 for p99 in medians if p99 is not None]
    return fmean(known) if known else None


def _span(times: Collection[float]) -> float:
    return max(times) - min(times) if times else 0.0
