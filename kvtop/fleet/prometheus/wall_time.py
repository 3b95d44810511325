"""Turns the wall-time breakdown into counters, by breaking each measured interval down once."""

from __future__ import annotations

from math import inf, nextafter

from kvtop.analysis.wall_time.breakdown import Breakdown, BreakdownBuilder
from kvtop.analysis.wall_time.process_totals import ProcessTotals, sum_intervals
from kvtop.diagnosis.analyzer import stopped_targets
from kvtop.state.run_state import RunState


class BreakdownReader:
    """Returns the breakdown of one run in consecutive parts that do not overlap."""

    def __init__(self, state: RunState) -> None:
        self._state = state
        self._builder = BreakdownBuilder(state)
        self._read_until: dict[int, float] = {}
        """By PID, because the intervals of ``--ssh`` hosts arrive with different delays."""

    def read(self, end: float) -> Breakdown:
        """Return the breakdown of the unread intervals that were over at ``end``."""
        processes = self._take_unread(end)
        # A stopped process is neither idle nor waiting, so the diagnosis leaves it out too.
        stopped = stopped_targets(self._state)
        running = [process for process in processes if process.label not in stopped]
        if not running:
            return Breakdown()
        first_intervals = (process.intervals[0] for process in running)
        start = min(interval.time - interval.interval for interval in first_intervals)
        return self._builder.build(running, start, end)

    def _take_unread(self, end: float) -> list[ProcessTotals]:
        histories = self._state.activity.processes
        self._read_until = {pid: self._read_until.get(pid, -inf) for pid in histories}
        processes = []
        for pid, history in histories.items():
            process = sum_intervals(history, nextafter(self._read_until[pid], inf), end)
            if process is not None:
                self._read_until[pid] = max(interval.time for interval in process.intervals)
                processes.append(process)
        return processes
