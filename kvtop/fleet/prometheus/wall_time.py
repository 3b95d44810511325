"""Turns the wall-time breakdown into counters, by breaking each measured interval down once."""

from __future__ import annotations

from math import inf

from kvtop.analysis.timeline import timeline_of
from kvtop.analysis.wall_time.breakdown import Breakdown
from kvtop.analysis.wall_time.slices import Slice, total_seconds
from kvtop.diagnosis.searches.processes import stopped_targets
from kvtop.model.profile.ring import SampleFilter
from kvtop.model.state.run_state import RunState


class BreakdownReader:
    """Returns the breakdown of one run in consecutive parts that do not overlap."""

    def __init__(self, state: RunState) -> None:
        self._state = state
        self._read_until: dict[int, float] = {}
        """By PID, because the processes take turns to be read."""

    def read(self, end: float) -> Breakdown:
        """Return the breakdown of the unread intervals that were over at ``end``."""
        histories, timeline = self._state.activity.processes, timeline_of(self._state)
        self._read_until = {pid: self._read_until.get(pid, -inf) for pid in histories}
        # A stopped process is neither idle nor waiting, so the diagnosis leaves it out too.
        stopped = stopped_targets(self._state)
        slices: list[Slice] = []
        for pid, history in histories.items():
            since = self._read_until[pid]
            until = next(
                (reading.time for reading in reversed(history) if reading.time <= end), since
            )
            self._read_until[pid] = max(since, until)
            if until > since and history[-1].label not in stopped:
                slices += timeline.slices(SampleFilter(since, until, pids=frozenset([pid])))
        return Breakdown(total_seconds(slices), tuple(slices))
