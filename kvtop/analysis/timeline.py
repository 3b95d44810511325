"""The timeline of a run: what every thread did, and when."""

from __future__ import annotations

from dataclasses import replace
from math import inf
from typing import cast
from weakref import WeakKeyDictionary, proxy

from kvtop.analysis.wall_time.breakdown import BreakdownBuilder
from kvtop.analysis.wall_time.process_totals import ProcessTotals, sum_intervals
from kvtop.analysis.wall_time.slices import Slice
from kvtop.events import KernelState, Precision, ThreadInterval
from kvtop.profile.ring import ALL_SAMPLES, SampleFilter, host_of
from kvtop.state.run_state import RunState
from kvtop.state.threads import ObservedThread


class Timeline:
    """Answers all questions about the time of a run's threads. Get it from `timeline_of`."""

    def __init__(self, state: RunState) -> None:
        self._state = state
        self._builder = BreakdownBuilder(state)

    def threads(self, filter: SampleFilter = ALL_SAMPLES) -> list[ObservedThread]:
        """Return the threads that lived in the filter's range, oldest first."""
        start, end = _bounds(filter)
        threads = {}
        for process in self._processes(filter):
            since = process.intervals[0].time - process.intervals[0].interval
            for tid, totals in process.threads.items():
                threads[tid] = ObservedThread(process.pid, tid, since, name=totals.name)
        selected = [
            thread
            for thread in (threads | self._state.threads.by_tid).values()
            if thread.tid and thread.start < end and thread.end > start
            if filter.pids is None or thread.pid in filter.pids
            if filter.tids is None or thread.tid in filter.tids
        ]
        return sorted(selected, key=lambda thread: thread.start)

    def intervals(self, tid: int, start: float, end: float) -> list[ThreadInterval]:
        """Return intervals that add up to a thread's lifetime within a range, oldest first."""
        thread = self._state.threads.by_tid.get(tid)
        if thread is None:
            return []
        start, end = max(start, thread.start), min(end, thread.end, self._state.newest)
        intervals = []

        def add_gap(since: float, until: float) -> None:
            if until > since:
                unknown = KernelState.UNOBSERVED, Precision.SAMPLED
                intervals.append(
                    ThreadInterval(thread.pid, tid, since, until, until - since, *unknown)
                )

        position = start
        for traced in thread.overlapping(Precision.TRACED, start, end):
            add_gap(position, traced.start)
            since, position = max(start, traced.start), min(end, traced.end)
            seconds = traced.seconds * (position - since) / (traced.end - traced.start or 1)
            intervals.append(replace(traced, start=since, end=position, seconds=seconds))
        add_gap(position, end)
        return intervals

    def slices(self, filter: SampleFilter = ALL_SAMPLES, native: bool = False) -> list[Slice]:
        """Return the time of the selected threads by state, stack, wait object and waker.

        With ``native``, waits have perf's stacks, where recorded, instead of a runtime's.
        """
        slices = self._builder.build(self._processes(filter), *_bounds(filter), native).slices
        return [piece for piece in slices if filter.tids is None or piece.tid in filter.tids]

    def _processes(self, filter: SampleFilter) -> list[ProcessTotals]:
        return [
            process
            for pid, intervals in self._state.activity.processes.items()
            if filter.pids is None or pid in filter.pids
            if (process := sum_intervals(intervals, *_bounds(filter))) is not None
            if filter.labels is None or filter.labels & {process.label, host_of(process.label)}
        ]


_TIMELINES = WeakKeyDictionary[RunState, Timeline]()


def timeline_of(state: RunState) -> Timeline:
    """Return the one timeline of a run. It is valid for as long as ``state`` exists."""
    if state not in _TIMELINES:
        _TIMELINES[state] = Timeline(cast(RunState, proxy(state)))
    return _TIMELINES[state]


def _bounds(filter: SampleFilter) -> tuple[float, float]:
    return -inf if filter.start is None else filter.start, inf if filter.end is None else filter.end
