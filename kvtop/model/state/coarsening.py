"""Bounds the readings of a long run by lowering their time resolution instead of dropping them.

Time is cut into steps, and the readings within a step are merged. The step doubles as the run
grows, so totals and rates cover the whole run in a bounded number of readings:

    run so far    under 1 h    1 h    2 h    4 h    1 day
    step          -            2 s    4 s    8 s    64 s

Samples and thread intervals are bounded by their number: see `SampleRing` and `ThreadHistory`.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator, Sequence
from itertools import groupby
from math import ceil, inf, log2
from typing import Any, Protocol

from kvtop.model.profile.ring import SampleRing
from kvtop.model.profile.series import Cumulative, Series
from kvtop.model.profile.stacks import StackTable
from kvtop.model.state.history import EventList
from kvtop.model.state.merged_readings import (
    merge_machine_activity,
    merge_process_activity,
    merge_served_requests,
    merge_stress_stats,
)
from kvtop.model.state.run_state import UNLIMITED_POINTS, RunInfo, RunState
from kvtop.model.state.threads import MAX_INTERVALS, MAX_THREADS, ThreadHistory

MAX_STEPS = 1800
"""How many steps a run is cut into at most. That is more than any chart has pixels."""
_MAX_MARKERS = 50_000
_MAX_GAP_SECONDS = 1.0
"""Two readings are not merged if more than this time between them was not measured."""
_SECONDS_OF_TRACES = 4.0
"""The store's request traces are kept in stretches of this length. A request is explained by the
traces of several processes, which each report once a second."""


class _Reading(Protocol):
    @property
    def time(self) -> float: ...

    @property
    def interval(self) -> float: ...


def whole_run_state(
    info: RunInfo, table: StackTable, max_intervals: int = MAX_INTERVALS
) -> RunState:
    """Return an empty state that stays bounded by lowering its resolution, not by forgetting.

    This is the state for a report, which must describe the start of a long run as well.
    """
    state = RunState(info, SampleRing(table, inf), UNLIMITED_POINTS)
    state.after_reading = _Coarsening().note_reading
    state.threads = ThreadHistory(inf, max_intervals, max(MAX_THREADS, max_intervals // 10))
    state.markers = EventList(_MAX_MARKERS)
    return state


class _Coarsening:
    """Merges the readings of a run state whenever another `MAX_STEPS` seconds were measured."""

    def __init__(self) -> None:
        self._measured_seconds = 0
        self._newest_second = -inf

    def note_reading(self, state: RunState, time: float) -> None:
        """Count the second of a reading that ``state`` has just stored."""
        if time // 1 <= self._newest_second:
            return
        self._newest_second = time // 1
        self._measured_seconds += 1
        rounds, rest = divmod(self._measured_seconds, MAX_STEPS)
        if rounds > 1 and not rest:
            _coarsen(state, step=2.0 ** ceil(log2(rounds)))


def _coarsen(state: RunState, step: float) -> None:
    for series in _all_series(state):
        series.coarsen(step)
    for activity in (state.activity, state.upstream_activity):
        for readings in activity.processes.values():
            _merge(readings, step, merge_process_activity)
    _merge(state.activity.machine, step, merge_machine_activity)
    _merge(state.throughput.intervals, step, merge_stress_stats)
    _merge(state.requests.served.items, step, merge_served_requests)
    for events in (state.overhead_history, state.holders.items, state.object_growth.items):
        _keep_last_second(events, step)
    state.requests.observed.coarsen(step)
    traces, period = state.requests.traces.items, step * _SECONDS_OF_TRACES
    _refill(traces, [trace for trace in traces if trace.time % period < _SECONDS_OF_TRACES])
    state.threads.note_change(-inf)


def _all_series(state: RunState) -> Iterator[Series | Cumulative]:
    throughput, cluster = state.throughput, state.cluster
    yield from (state.sample_rate, throughput.operations, throughput.rate)
    yield from (throughput.p50, throughput.p99, throughput.p999)
    yield from state.counters.all_series()
    for usage in state.processes.usage_over_time.values():
        yield from (usage.cpu, usage.cpu_seconds, usage.rss, usage.pss, usage.threads)
    yield from (*cluster.fdatasyncs.values(), *cluster.fdatasync_seconds.values())
    yield from (*cluster.requests.values(), *cluster.failures.values())
    yield from (*cluster.commits.values(), *cluster.fdatasync_p99.values())


def _merge[R: _Reading](readings: deque[R], step: float, merge: Callable[[Sequence[R]], R]) -> None:
    groups: list[list[R]] = []
    for reading in readings:
        previous_end = groups[-1][-1].time if groups else -inf
        is_adjacent = reading.time - reading.interval - previous_end <= _MAX_GAP_SECONDS
        if is_adjacent and reading.time // step == previous_end // step:
            groups[-1].append(reading)
        else:
            groups.append([reading])
    _refill(readings, [merge(group) if group[1:] else group[0] for group in groups])


def _keep_last_second(events: deque[Any], step: float) -> None:
    """Keep the events of the last second that has any, in each step."""
    steps = (list(same) for _, same in groupby(events, key=lambda event: event.time // step))
    _refill(events, [event for same in steps for event in same if event.time > same[-1].time - 1])


def _refill(events: deque[Any], new: Sequence[Any]) -> None:
    events.clear()
    events.extend(new)
