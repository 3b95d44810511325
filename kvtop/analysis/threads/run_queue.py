"""The table of the run-queue view: how long each thread has waited for a CPU.

The table resembles that of ``perf sched latency``, but needs no recording of its own. The totals
come from the run's timeline of thread states, the timeslices from schedstat in /proc, and the
longest delays from the BPF scheduler tracer. The trace screen and the reports show it.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator

from kvtop.analysis.timeline import timeline_of
from kvtop.analysis.wall_time.process_totals import ProcessTotals
from kvtop.model.events import ThreadActivity, ThreadInterval
from kvtop.model.events.trace import QueueRow, TraceCoverage, TraceReading, TraceView
from kvtop.model.profile.ring import SampleFilter
from kvtop.model.state.run_state import RunState


def run_queue_table(state: RunState, start: float, end: float) -> TraceReading | None:
    """Return a row for each thread that wanted a CPU in a time range, or None if none did.

    The longest delay is known only where the scheduler was traced.
    """
    timeline = timeline_of(state)
    processes = timeline.processes(SampleFilter(start, end))
    rows = tuple(row for process in processes for row in _rows(state, process, start, end))
    if not rows:
        return None
    seconds = max(process.seconds for process in processes)
    timeslices_per_second = sum(row.timeslices for row in rows) / seconds
    coverage = TraceCoverage(end, seconds, 1.0, timeslices_per_second, lost=0)
    return TraceReading(TraceView.RUN_QUEUE, coverage, rows)


def _rows(state: RunState, process: ProcessTotals, start: float, end: float) -> Iterator[QueueRow]:
    timeline = timeline_of(state)
    observed = state.threads.processes[process.pid]
    readings_by_tid = defaultdict[int, list[ThreadActivity]](list)
    for reading in process.intervals:
        for counters in reading.threads:
            # The timeline merges short-lived or idle threads under a pseudo TID.
            tid = (
                counters.tid if counters.tid in process.threads else observed.group_of(counters.tid)
            )
            if counters.timeslices:
                readings_by_tid[tid].append(counters)
    for thread in process.threads.values():
        if not thread.cpu_demand_seconds:
            continue
        readings = readings_by_tid[thread.tid]
        intervals = timeline.intervals(thread.tid, start, end)
        yield QueueRow(
            process.pid,
            thread.tid,
            thread.name,
            sum(counters.timeslices for counters in readings),
            thread.cpu_seconds,
            thread.run_queue_seconds,
            _longest_delay(intervals, readings, thread.run_queue_seconds),
            sum(counters.run_queue_seconds for counters in readings),
        )


def _longest_delay(
    intervals: Iterable[ThreadInterval], readings: Iterable[ThreadActivity], total: float
) -> float | None:
    """Return the longest known run-queue delay, or None if no delay was traced.

    The tracer misses delays before it loads and while it is paused, so the schedstat counters
    supply a lower bound. If they rose by 9 ms over 3 timeslices, one delay lasted at least 3 ms.
    A traced delay may have begun before the time range, so it is limited to the range's ``total``.
    """
    traced = max((interval.longest_delay for interval in intervals), default=0.0)
    if not traced:
        return None
    counted = (counters.run_queue_seconds / counters.timeslices for counters in readings)
    return max([min(traced, total), *counted])
