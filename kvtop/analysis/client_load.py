"""Assesses how well a cluster serves kvtop's stress clients.

The results are rounded, and depend on the previous result, so that noise does not change them.
"""

from __future__ import annotations

from collections.abc import Sequence
from statistics import median

from msgspec import Struct

from kvtop.model.events import StressStats
from kvtop.model.state.run_state import RunState
from kvtop.util.formatting import significant

MIN_INTERVALS = 3
"""The median of three ignores one bad interval, such as the first after the clients connect."""
MIN_SHARE_OF_TARGET = 0.9
RECOVERED_SHARE_OF_TARGET = 0.97
"""Below the first share of the target rate a cluster is overloaded, until it reaches the second."""
RATE_TOLERANCE = 0.2
"""A rounded rate stays until the measured one differs by this share."""
LATENCY_BOUNDS = (0.001, 0.002, 0.005, 0.01, 0.02, 0.05, 0.1, 0.2, 0.5, 1.0, 2.0, 5.0, 10.0)
BOUND_HEADROOM = 2.0
"""A new latency bound is at least this many times the measured value, so that it lasts."""
MAX_BOUND_SLACK = 8.0
"""A bound that is this many times the measured value says too little, and is lowered."""
MIN_SLOW_BOUND = 0.2
"""This bound takes a p99 of at least 25 ms, ten times that of a healthy local cluster."""

SPIKE_SECONDS = 0.025
"""An interval with a higher p99 has a spike. Scheduling noise on a desktop stays below it."""
MIN_SPIKE_SHARE = 0.2
RECOVERED_SPIKE_SHARE = 0.05
"""Spikes matter from the first share of intervals on, until they fall below the second."""
MIN_STALL_SECONDS = 0.2
"""A stall of this length matters even if it happens once: it is close to an election timeout."""


class LoadSummary(Struct, frozen=True):
    """The throughput and latency that the stress clients get, rounded for display."""

    target_rate: float
    """Operations per second; 0 is unlimited."""
    rate: float
    """The measured rate, to two significant digits."""
    is_overloaded: bool
    p99_bound: float | None
    """Most intervals had a p99 below this many seconds."""

    @property
    def p99_floor(self) -> float | None:
        """The typical p99 is above this many seconds, or `p99_bound` would have been lowered."""
        return None if self.p99_bound is None else self.p99_bound / MAX_BOUND_SLACK

    @property
    def is_slow(self) -> bool:
        """Whether the typical p99 is far above that of a healthy cluster."""
        return self.p99_bound is not None and self.p99_bound >= MIN_SLOW_BOUND


def client_intervals(state: RunState, start: float, end: float) -> list[StressStats]:
    """Return the reports of kvtop's stress clients that lie within a time range, newest first."""
    intervals = []
    for stats in reversed(state.throughput.intervals):
        if stats.time - stats.interval < start:
            break
        if stats.time <= end and stats.interval > 0 and stats.target_rate is not None:
            intervals.append(stats)
    return intervals


def summarize_load(
    intervals: Sequence[StressStats], previous: LoadSummary | None = None
) -> LoadSummary | None:
    """Summarize the intervals that have the newest target rate; None if there are too few."""
    target = intervals[0].target_rate if intervals else None
    intervals = [stats for stats in intervals if stats.target_rate == target]
    if target is None or len(intervals) < MIN_INTERVALS:
        return None
    if previous is not None and previous.target_rate != target:
        previous = None
    rate = median(stats.rate for stats in intervals)
    was_overloaded = previous is not None and previous.is_overloaded
    needed_share = RECOVERED_SHARE_OF_TARGET if was_overloaded else MIN_SHARE_OF_TARGET
    # At a low rate, whether one more operation falls into an interval is a matter of rounding.
    rounding = intervals[0].clients / sum(stats.interval for stats in intervals)
    best_rate = max(rate, _mean_rate(intervals) + rounding)
    return LoadSummary(
        target_rate=target,
        rate=_steady_rate(rate, previous),
        is_overloaded=best_rate < needed_share * target,
        p99_bound=_steady_p99_bound(intervals, previous),
    )


def _mean_rate(intervals: Sequence[StressStats]) -> float:
    seconds = sum(stats.interval for stats in intervals)
    return sum(stats.operations for stats in intervals) / seconds


def _steady_rate(rate: float, previous: LoadSummary | None) -> float:
    if previous is not None and abs(rate - previous.rate) <= RATE_TOLERANCE * rate:
        return previous.rate
    return significant(rate, 2)


def _steady_p99_bound(
    intervals: Sequence[StressStats], previous: LoadSummary | None
) -> float | None:
    p99s = [stats.p99 for stats in intervals if stats.p99 is not None]
    if not p99s:
        return None
    p99 = median(p99s)
    if all((stats.p50 or 0.0) >= SPIKE_SECONDS for stats in intervals[:MIN_INTERVALS]):
        # A queue is building up. The median of all intervals would show that only much later.
        p99 = max(p99, median(p99s[:MIN_INTERVALS]))
    bound = previous.p99_bound if previous else None
    if bound is not None and p99 < bound < MAX_BOUND_SLACK * p99:
        return bound
    return next((bound for bound in LATENCY_BOUNDS if bound >= BOUND_HEADROOM * p99), None)


def has_latency_problem(intervals: Sequence[StressStats], had_problem: bool) -> bool:
    """Return whether the clients saw a long stall or frequent spikes.

    Some requests are always the slowest. Without this test, the diagnosis of a healthy cluster
    would follow every hiccup of the machine.
    """
    if any((stats.p999 or 0.0) >= MIN_STALL_SECONDS for stats in intervals):
        return True
    spikes = sum((stats.p99 or 0.0) >= SPIKE_SECONDS for stats in intervals)
    if spikes < MIN_INTERVALS:
        return False
    needed_share = RECOVERED_SPIKE_SHARE if had_problem else MIN_SPIKE_SHARE
    return spikes >= needed_share * len(intervals)
