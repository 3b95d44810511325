"""Notices, at almost no cost, that a target has begun to behave differently.

A metric has changed if all of its newest readings lie far outside the range of those before. So a
load that is noisy, or comes in regular bursts, does not count as a change again and again.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import pairwise
from math import inf

from kvtop.analysis import time_series
from kvtop.model.profile.series import Points
from kvtop.model.state.run_state import RunState
from kvtop.util.scheduler import STARTUP_SECONDS

_NEW_READINGS = 2
"""A single one may be an outlier."""
SECONDS_TO_NOTICE = 3.0
"""A change is noticed at most this late: after the reading that it falls into, and the new ones."""
_SECONDS_OF_NEWS = 1.5
"""Changes are looked for once a second, so an event is found within this time."""
_SECONDS_COMPARED = 12.0
_MIN_FACTOR = 1.5
# Differences below these are too small for any rule, however large the factor.
_MIN_CORES = 0.1
_MIN_EVENTS_PER_SECOND = 20.0
_MIN_REQUESTS_PER_SECOND = 2.0
_MIN_LATENCY_SECONDS = 0.002
_MIN_BYTES_PER_READING = 1e6


def has_load_changed(state: RunState) -> bool:
    """Return whether the use of a resource, the throughput, the latency or a wait just changed."""
    if state.newest - state.threads.quiet_thread_blocked_at < _SECONDS_OF_NEWS:
        return True  # One worker among many shows in no sum.
    start, settled_at = state.newest - _SECONDS_COMPARED, state.info.started + STARTUP_SECONDS
    return any(has_left_range(*metric) for metric in _metrics_of_work(state, start)) or any(
        has_left_range(*metric, settled_at) for metric in _metrics_of_pressure(state, start)
    )


def has_left_range(points: Points, min_difference: float, settled_at: float = -inf) -> bool:
    """Return whether the newest values are all far above, or all far below, the earlier ones.

    A fall from before ``settled_at`` does not count: while kvtop starts, it competes with the
    target, which then waits longer and is switched out more often.
    """
    known = [(time, value) for time, value in points if value is not None]
    # The change may have come in the middle of the reading before the new ones.
    earlier, new = known[: -_NEW_READINGS - 1], [value for _, value in known[-_NEW_READINGS:]]
    if not earlier:
        return False
    highest = max(value for _, value in earlier)
    lowest = min(value for _, value in earlier)
    has_risen = min(new) > _MIN_FACTOR * highest + min_difference
    has_fallen = lowest > _MIN_FACTOR * max(new) + min_difference
    last_earlier_time, _ = earlier[-1]
    return has_risen or (has_fallen and last_earlier_time > settled_at)


def _metrics_of_work(state: RunState, start: float) -> Iterator[tuple[Points, float]]:
    """Yield the points of each metric with the smallest difference that matters."""
    yield state.throughput.rate.since(start), _MIN_REQUESTS_PER_SECOND
    yield time_series.cpu_cores(state, start), _MIN_CORES


def _metrics_of_pressure(state: RunState, start: float) -> Iterator[tuple[Points, float]]:
    """Like `_metrics_of_work`, for those that are high while kvtop or the target starts."""
    yield state.throughput.p50.since(start), _MIN_LATENCY_SECONDS
    yield state.throughput.p99.since(start), _MIN_LATENCY_SECONDS
    yield time_series.counter_rate(state, "context-switches", start), _MIN_EVENTS_PER_SECOND
    yield time_series.activity_metric(state, lambda each: each.run_queue_length, start), _MIN_CORES
    yield _growth(time_series.resident_bytes(state, start)), _MIN_BYTES_PER_READING
    if state.info.is_machine:
        yield time_series.machine_metric(state, lambda m: m.disk_busy_share, start), _MIN_CORES


def _growth(points: Points) -> Points:
    known = [(time, value) for time, value in points if value is not None]
    return [(time, max(0.0, after - before)) for (_, before), (time, after) in pairwise(known)]
