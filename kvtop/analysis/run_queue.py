"""The table of the run-queue view: how long each thread has waited for a CPU."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator

from kvtop.analysis.timeline import timeline_of
from kvtop.analysis.wall_time.process_totals import ProcessTotals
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
    timeslices, observed = Counter[int](), state.threads.processes[process.pid]
    for reading in process.intervals:
        for counters in reading.threads:
            tid = (
                counters.tid if counters.tid in process.threads else observed.group_of(counters.tid)
            )
            timeslices[tid] += counters.timeslices
    for thread in process.threads.values():
        if not thread.cpu_demand_seconds:
            continue
        delays = (interval.longest_delay for interval in timeline.intervals(thread.tid, start, end))
        yield QueueRow(
            process.pid,
            thread.tid,
            thread.name,
            timeslices[thread.tid],
            thread.cpu_seconds,
            thread.run_queue_seconds,
            max(delays, default=0.0) or None,
        )
