"""A store that shows any moment of a recording, for ``kvtop replay``.

All samples lie in rings that end at the chosen moment. All other events up to it are applied to the
store, from the beginning again if the moment is an earlier one.
"""

from __future__ import annotations

from bisect import bisect_right
from math import inf

from kvtop.events import (
    Batch,
    Event,
    FunctionLocation,
    FunctionSource,
    NodeStatus,
    SourceExcerpt,
    TargetsChanged,
)
from kvtop.events.trace import TraceReading, TraceView
from kvtop.recording.reader import Recording, times_of
from kvtop.state.run_state import RunState


class Player:
    """Reads the whole recording, which takes a while; RecordingError if it cannot be read."""

    def __init__(self, recording: Recording) -> None:
        self.recording = recording
        whole = recording.empty_state()
        self._times: list[float] = []
        self._events: list[Event] = []
        newest = -inf
        for event in recording.events():
            if isinstance(event, Batch | FunctionLocation | FunctionSource | SourceExcerpt):
                # Where functions are is true at any moment.
                whole.apply(event)
                continue
            if isinstance(event, NodeStatus | TargetsChanged):
                # They say whose a sample is.
                whole.apply(event)
            newest = max(newest, *times_of(event))
            self._times.append(newest)
            self._events.append(event)
        self._whole = whole
        times = whole.waits.ring.times()
        self.wait_span = (times[0], times[-1]) if times else None
        """The times of the first and the last wait in the recording."""
        self.start, self.end = recording.span
        self._next = 0
        self.position = self.start
        self.state = self._empty_state()
        """Always the same object: a widget need not know that time went back."""
        self.seek(self.start)

    def seek(self, time: float) -> None:
        """Show the moment ``time``, monotonic seconds; past an end that end."""
        time = min(max(time, self.start), self.end)
        if time < self.position:
            self._rewind()
        self.position = time
        end = bisect_right(self._times, time)
        for event in self._events[self._next : end]:
            self.state.apply(event)
        self._next = end
        for ring in (self.state.ring, self.state.runtime_samples, self.state.waits.ring):
            ring.show_until(time)

    def first_use_of(self, tool: TraceView) -> float | None:
        for time, event in zip(self._times, self._events, strict=True):
            if isinstance(event, TraceReading) and event.view is tool:
                return time
        return None

    def _empty_state(self) -> RunState:
        state = self.recording.empty_state()
        whole = self._whole
        state.ring, state.runtime_samples, state.waits.ring = (
            whole.ring,
            whole.runtime_samples,
            whole.waits.ring,
        )
        state.locations, state.sources = whole.locations, whole.sources
        return state

    def _rewind(self) -> None:
        """Empty the store; its revisions go on growing, so that panes redraw."""
        old, new = self.state, self._empty_state()
        new.revision = old.revision + 1
        for part in ("counters", "stress", "requests", "cluster", "markers", "logs"):
            getattr(new, part).revision = getattr(old, part).revision + 1
        for name, value in vars(new).items():
            setattr(old, name, value)
        self._next = 0
