"""Decides when the rules run again. They are the most expensive thing that kvtop repeats."""

from __future__ import annotations

from contextlib import AbstractContextManager, nullcontext
from math import inf

from kvtop.model.state.run_state import RunState
from kvtop.util.scheduler import Job

SECONDS_BETWEEN_ANALYSES = 5.0
"""Between them, findings take their numbers from the tables of the panes."""
SECONDS_BETWEEN_MACHINE_ANALYSES = 2.0
"""The rules for a whole machine are cheaper, and new causes appear at any time."""
MAX_SECONDS_BETWEEN_ANALYSES = 15.0
"""For a target that makes the rules expensive. It is half of the default time window."""
_MAX_REST_PER_SECOND_UNCHANGED = 0.5
"""Rules need some seconds of a new load: look 1, 2, 4 and 8 seconds after a change."""
_MAX_CPU_SHARE_AFTER_CHANGE = 0.1
"""Of a core. A target whose load changes every second must not keep the rules running."""
_SECONDS_TO_CONFIRM_LEAK, _SECONDS_BETWEEN_LOOKS_AT_LEAK = (8.0, 15.0), 2.0
"""A leak is reported once it has lasted for 10 s. The next regular look would be after 16."""


class AnalysisSchedule:
    """The times of the analyses of one scope, on the clock of the run's readings."""

    def __init__(self, state: RunState, is_live: bool, changed_at: float) -> None:
        """Run the rules more often soon after ``changed_at``, when the window started.

        Only a live run is slowed down by their cost: a replay must not depend on the CPU.
        """
        self._state = state
        self._is_live = is_live
        is_machine = state.info.is_machine
        interval = SECONDS_BETWEEN_MACHINE_ANALYSES if is_machine else SECONDS_BETWEEN_ANALYSES
        self._rules = Job(interval, MAX_SECONDS_BETWEEN_ANALYSES)
        self._analyzed_until = -inf
        """The time of the last reading that was analyzed."""
        self._changed_at = changed_at

    def is_due(self, is_first: bool) -> bool:
        """Return whether to analyze now. Until the ``is_first`` diagnosis, every reading counts."""
        last_reading = self._state.activity.last_time
        if last_reading <= self._analyzed_until or is_first:
            return last_reading != self._analyzed_until  # A replay may also have gone back.
        # Readings may be far apart. To wait for the next one could double the interval.
        now = max(last_reading, self._state.newest) if self._is_live else last_reading
        rest = _MAX_REST_PER_SECOND_UNCHANGED * max(0.0, now - self._changed_at)
        earliest, latest = _SECONDS_TO_CONFIRM_LEAK
        if earliest <= now - self._changed_at <= latest:
            rest = _SECONDS_BETWEEN_LOOKS_AT_LEAK
        interval = self._rules.shortened_interval(rest, _MAX_CPU_SHARE_AFTER_CHANGE)
        return now - self._analyzed_until >= interval

    def analyzing(self) -> AbstractContextManager[None]:
        """Note the time of an analysis, and return a context that measures its cost."""
        self._analyzed_until = self._state.activity.last_time
        return self._rules if self._is_live else nullcontext()
