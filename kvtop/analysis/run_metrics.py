"""The figures of a run over all of its time, or a part: the same in every output."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from dataclasses import dataclass
from itertools import pairwise
from math import inf
from statistics import median

from kvtop.events import TASK_CLOCK
from kvtop.profile.series import Cumulative
from kvtop.state.run_state import RunState


def median_of_known(values: Iterable[float | None]) -> float | None:
    known = [value for value in values if value is not None]
    return median(known) if known else None


@dataclass(frozen=True, slots=True)
class ClientLoad:
    """The clients' figures over a stretch; latencies are those of its intervals, seconds.

    Percentiles of intervals cannot be merged: ``p99`` is the median of theirs.
    """

    seconds: float
    operations: int
    errors: int
    reads: int
    writes: int
    min_rate: float
    """Operations a second of the worst interval."""
    max_rate: float
    p50: float | None
    p99: float | None
    p999: float | None
    worst_p99: float | None
    worst_at: float | None
    """The end of the interval that had it, monotonic."""

    @property
    def rate(self) -> float:
        return self.operations / self.seconds if self.seconds else 0.0


def client_totals(state: RunState, start: float = -inf, end: float = inf) -> ClientLoad | None:
    """Of the intervals that lie in the stretch; None without any."""
    stats = [
        one
        for one in state.stress.intervals
        if one.interval > 0 and one.time - one.interval >= start and one.time <= end
    ]
    if not stats:
        return None
    rates = [one.rate for one in stats]
    worst = max(stats, key=lambda one: one.p99 or 0.0)
    return ClientLoad(
        sum(one.interval for one in stats),
        sum(one.operations for one in stats),
        sum(one.errors for one in stats),
        sum(one.reads for one in stats),
        sum(one.writes for one in stats),
        min(rates),
        max(rates),
        median_of_known(one.p50 for one in stats),
        median_of_known(one.p99 for one in stats),
        median_of_known(one.p999 for one in stats),
        worst.p99,
        None if worst.p99 is None else worst.time,
    )


def cpu_cores(
    state: RunState, labels: Collection[str], start: float = -inf, end: float = inf
) -> float | None:
    """CPU seconds a second of these together; None where nobody counted them."""
    if (milliseconds := event_rate(state, labels, TASK_CLOCK, start, end)) is not None:
        return milliseconds / 1e3
    usage = state.cluster.usage_over_time
    series = {label: one.cpu.since(start) for label, one in usage.items()}
    used = [
        (share or 0.0) / 100 * (time - before)
        for label in labels
        for (before, _), (time, share) in pairwise(series.get(label, ()))
    ]
    times = [time for points in series.values() for time, _ in points]
    return sum(used) / (max(times) - min(times)) if used and max(times) > min(times) else None


def event_rate(
    state: RunState, labels: Iterable[str], event: str, start: float = -inf, end: float = inf
) -> float | None:
    """Events a second (ms, of clocks) of these together, while one of them was counted."""
    totals = [one for label in labels if (one := state.counters.total(label, event))]
    return combined_rate(totals, start, end)


def combined_rate(
    totals: Iterable[Cumulative], start: float = -inf, end: float = inf
) -> float | None:
    """What all of them counted a second, from the first that began to the last that ended."""
    totals = list(totals)
    times = [time for one in totals for time in one.ends(start, end)]
    seconds = max(times, default=0.0) - min(times, default=0.0)
    return sum(one.known(start, end)[0] for one in totals) / seconds if seconds > 0 else None


def fdatasync_p99(
    state: RunState, nodes: Collection[str], start: float = -inf, end: float = inf
) -> float | None:
    """Seconds, the median over time, and the mean of these nodes."""
    series = [one for node, one in state.cluster.fdatasync_p99.items() if node in nodes]
    medians = [
        median_of_known(value for time, value in one.since(start) if time <= end) for one in series
    ]
    known = [one for one in medians if one is not None]
    return sum(known) / len(known) if known else None
