"""Decides when the rules run again. They are the most expensive thing that kvtop repeats."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from math import inf

from kvtop.analysis.changes import SECONDS_TO_NOTICE, has_load_changed
from kvtop.model.state.run_state import RunState
from kvtop.util.scheduler import Job

SECONDS_BETWEEN_ANALYSES = 5.0
SECONDS_BETWEEN_MACHINE_ANALYSES = 2.0
"""The rules for a whole machine are cheaper, and new causes appear at any time."""
MAX_SECONDS_BETWEEN_ANALYSES = 15.0
"""While nothing changes and CPU time is short. It is half of the default time window."""
_MAX_REST_PER_SECOND_UNCHANGED = 0.5
"""A change takes a while to outweigh the rest of the window: look after 1, 2, 4 and 8 seconds."""
_MAX_CPU_SHARE_AFTER_CHANGE = 0.1


class Rhythm:
    """The times of the analyses of one scope, on the clock of the run's readings."""

    def __init__(self, state: RunState, is_live: bool) -> None:
        """Only a live run is slowed down by the scheduler: a replay must not depend on the CPU."""
        self._state = state
        is_machine = state.info.is_machine
        self._interval = (
            SECONDS_BETWEEN_MACHINE_ANALYSES if is_machine else SECONDS_BETWEEN_ANALYSES
        )
        self._job = Job(self._interval, MAX_SECONDS_BETWEEN_ANALYSES) if is_live else None
        self._analyzed_until = self._analyzed_at = -inf
        """The time of the last reading that was analyzed, and the time of the run then."""
        self._changed_at = state.info.started
        self.load_changed_at = -inf
        """When the load last began to change."""
        self._checked_second = 0
        self._markers = state.markers.revision

    def is_due(self, is_first: bool) -> bool:
        """Return whether to analyze now. Until the ``is_first`` diagnosis, every reading counts."""
        self._look_for_change()
        now = self._state.activity.last_time
        if now <= self._analyzed_until or is_first:
            return now != self._analyzed_until  # A replay may also have gone back.
        rest = _MAX_REST_PER_SECOND_UNCHANGED * max(0.0, now - self._changed_at)
        if self._job is None:
            return now - self._analyzed_until >= min(rest, self._interval)
        interval = self._job.shortened_interval(rest, _MAX_CPU_SHARE_AFTER_CHANGE)
        # Readings may be far apart too. To wait for the next one could double the interval.
        return max(now - self._analyzed_until, self._state.newest - self._analyzed_at) >= interval

    @contextmanager
    def analyzing(self) -> Iterator[None]:
        """Note the time and the cost of an analysis."""
        self._analyzed_until, self._analyzed_at = self._state.activity.last_time, self._state.newest
        with self._job or nullcontext():
            yield

    def _look_for_change(self) -> None:
        state = self._state
        if (second := int(state.newest)) == self._checked_second:
            return
        if second < self._checked_second:  # A replay has gone back, maybe to before the change.
            self._changed_at, self.load_changed_at = state.info.started, -inf
        self._checked_second, markers, self._markers = second, self._markers, state.markers.revision
        if has_changed := has_load_changed(state):
            began_at = state.newest - SECONDS_TO_NOTICE
            if began_at > self.load_changed_at + SECONDS_TO_NOTICE:  # Else it is the same change.
                self.load_changed_at = began_at
        if has_changed or markers != self._markers:
            self._changed_at = state.newest
            if self._job is not None:
                self._job.scheduler.wake_all()
