"""A snapshot of the samples that a viewer shows."""

from __future__ import annotations

from functools import cached_property

from kvtop.analysis.merge_stacks import MergedStacks, merged_stacks
from kvtop.profile.scope import TimeRange
from kvtop.profile.stacks import PinnedStacks, merge_counts
from kvtop.util.formatting import clock
from kvtop.widgets.time_labels import time_text
from kvtop.widgets.viewer import Viewer

_RANGE_END_MARGIN_S = 1e-6
"""A `TimeRange` excludes its end, but the newest sample may be exactly there."""


class Snapshot:
    """The time window and the CPU samples that a viewer showed at one moment."""

    def __init__(self, viewer: Viewer) -> None:
        state = self._state = viewer.state
        self._selection = _selection(viewer)
        self._held = PinnedStacks(state.table)
        self.taken_at = state.newest
        self.filter = viewer.scope.filter(state.newest, viewer.label)
        self.window_text = time_text(state, viewer.scope)
        self.title = self.window_text
        self.scope = viewer.scope
        """The viewer's scope, with a fixed range in place of its moving window."""
        if viewer.scope.range is None:
            self.title = f"snapshot at {clock(state.wall_time(state.newest))}"
            start = max(state.newest - viewer.scope.window, state.info.started)
            self.scope = self.scope.limited_to(TimeRange(start, state.newest + _RANGE_END_MARGIN_S))

    @cached_property
    def cpu(self) -> MergedStacks:
        """The CPU samples. They stay valid until `release`, even if the ring drops them."""
        samples = merged_stacks(self._state.ring, self._state.runtime_samples, self.filter)
        self._held.pin({*samples.counts, *merge_counts(samples.native_threads.values())})
        return samples

    def matches(self, viewer: Viewer) -> bool:
        """Return whether the viewer still has the same time window, target and event."""
        return _selection(viewer) == self._selection

    def release(self) -> None:
        """Allow the snapshot's stacks to be freed."""
        self._held.release()


def _selection(viewer: Viewer) -> object:
    return viewer.scope.window, viewer.scope.range, viewer.label, viewer.state.ring.event
