"""Aggregates client throughput, client latency and fdatasync times over a time range.

Reports, comparisons and the diagnosis of clusters share these functions. The stress clients report
their totals at regular intervals, as `StressStats`.

Times are monotonic seconds. By default, the range is the whole run.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from itertools import takewhile
from math import inf
from statistics import fmean, median

from msgspec import Struct

from kvtop.model.events import StressStats
from kvtop.model.state.run_state import RunState


class ClientLoad(Struct, frozen=True):
    """Throughput and latency over a time range, measured by stress clients or at the server.

    Times are in seconds. Percentiles cannot be merged, so each is the median of the per-interval
    values. For a traced server, `routes.measure_traffic` gives true overall percentiles.
    """

    seconds: float
    """The total length of the reporting intervals that these numbers cover."""
    operations: int
    errors: int
    """The number of failures that clients or the kernel saw. See also `failed_operations`."""
    reads: int
    writes: int
    min_rate: float
    """Operations per second in the slowest interval."""
    max_rate: float
    p50: float | None
    p99: float | None
    p999: float | None
    worst_p99: float | None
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
    """Return the throughput reports that lie entirely within a time range, oldest first."""
    newest_first = reversed(state.throughput.intervals)
    recent = takewhile(lambda stats: stats.time - stats.interval >= start, newest_first)
    return [stats for stats in recent if stats.interval > 0 and stats.time <= end][::-1]


def client_totals(state: RunState, start: float = -inf, end: float = inf) -> ClientLoad | None:
    """Sum the throughput reports that lie entirely within a range; None if there are none."""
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


def failed_operations(state: RunState, start: float = -inf, end: float = inf) -> int | None:
    """Return how many operations of a store failed in a range, or None if nobody counts them.

    The count is that of kvtop's own clients, or else that of the nodes.
    """
    intervals = state.throughput.intervals
    if any(stats.clients for stats in intervals):
        return sum(stats.errors for stats in intervals if start < stats.time <= end)
    failures = state.cluster.failures.values()
    return round(sum(total.known(start, end)[0] for total in failures)) if failures else None


def fdatasync_p99(
    state: RunState, nodes: Collection[str], start: float = -inf, end: float = inf
) -> float | None:
    """Return the mean across ``nodes`` of each node's median fdatasync p99, in seconds."""
    medians = (
        median_of_known(p99 for time, p99 in series.since(start) if time <= end)
        for node, series in state.cluster.fdatasync_p99.items()
        if node in nodes
    )
    known = [p99 for p99 in medians if p99 is not None]
    return fmean(known) if known else None
