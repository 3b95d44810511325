"""A compact flamegraph of recent CPU samples, for embedding in the dashboard."""

from __future__ import annotations

from functools import partial

from textual import events
from typing_extensions import override

from kvtop.analysis.compact_stacks import Compacted, compact
from kvtop.analysis.services import default_split, grouped
from kvtop.analysis.trim_stacks import trimmer_for
from kvtop.model.profile.frames import Frame
from kvtop.model.profile.tree import ROOT
from kvtop.widgets.flamegraph.widget import Flamegraph
from kvtop.widgets.samples import has_too_few_samples, location, shown_profile
from kvtop.widgets.toolkit.errors import report_survived
from kvtop.widgets.toolkit.line import width_of
from kvtop.widgets.viewer import RunViewer

_MIN_NEW_SHARE_OF_WINDOW = 1 / 10
"""Rebuild once this share of the window is new. That is every 3 s by default."""
_MIN_NEW_SHARE_OF_RUN = 1 / 4
"""A young run's graph still changes its shape, so it is rebuilt sooner."""
_MIN_HEIGHT_FOR_DETAILS = 14
_TRUNK_SEPARATOR = " › "


class LiveFlamegraph(Flamegraph):
    """Follows the viewer's time window and target. Call ``refresh_data`` on every tick.

    If the stacks are deeper than the pane, the trunk that nearly all samples share moves into the
    label of the root, and frames that only pass a call on are left out.
    """

    DEFAULT_CSS = "LiveFlamegraph { scrollbar-size-vertical: 0; }"

    def __init__(self, viewer: RunViewer, *, id: str | None = None) -> None:
        super().__init__(viewer.state.table, id=id)
        self._viewer = viewer
        self.locate = partial(location, viewer)
        self._compacted: dict[str, Compacted] = {}
        """By group."""
        self._built_for: object = None
        self._built_revision: object = None
        self._built_until = 0.0

    @override
    def on_mount(self) -> None:
        self.refresh_data()

    @override
    def on_resize(self, event: events.Resize) -> None:
        self.refresh_data()

    def refresh_data(self) -> None:
        """Rebuild the graph if the view changed or enough new samples have arrived."""
        viewer, state = self._viewer, self._viewer.state
        view = (
            viewer.scope,
            viewer.label,
            state.perf.event,
            state.table.rename_count,
            self.visible_rows,
        )
        revision = state.sample_revision, state.newest
        if view == self._built_for:
            if revision == self._built_revision:
                return
            if self._has_too_little_new_data():
                return
        self._built_for, self._built_revision = view, revision
        self._built_until = state.newest
        try:
            self._update_error = ""
            self._rebuild()
        except Exception as error:
            self._update_error = report_survived(self.app, error)
            self.redraw()

    def _has_too_little_new_data(self) -> bool:
        state = self._viewer.state
        if not self.state.tree.total[ROOT]:
            return False
        if state.ended is not None:
            return False
        min_seconds = min(
            _MIN_NEW_SHARE_OF_WINDOW * self._viewer.scope.window,
            _MIN_NEW_SHARE_OF_RUN * (state.newest - state.info.started),
        )
        return 0 <= state.newest - self._built_until < min_seconds

    def _rebuild(self) -> None:
        state = self._viewer.state
        trimmer = trimmer_for(state.table)
        groups = grouped(state, shown_profile(self._viewer), default_split(state)) or {"": {}}
        previous, self._compacted = self._compacted, {}
        for name, stacks in groups.items():
            counts = trimmer.trim(stacks, self._viewer.scope.all_frames)
            rows = self.visible_rows - (2 if name else 1)
            self._compacted[name] = compact(state.table, counts, rows, previous.get(name))
        self.set_groups({name: group.counts for name, group in self._compacted.items()})

    @property
    @override
    def footer_height(self) -> int:
        return 1 if self.size.height >= _MIN_HEIGHT_FOR_DETAILS else 0

    @override
    def update_border(self) -> None:
        """Leave the border to the dashboard."""

    @override
    def open_source(self, frame: Frame) -> None:
        self._viewer.show_function(frame)

    @override
    def _root_label(self, width: int) -> str:
        """Append the collapsed frames, dropping the outermost ones that do not fit.

        The sample count is left to perf top, which is refreshed more often, unless it is a warning.
        """
        is_sparse = has_too_few_samples(self.state.tree.total[ROOT], self.unit)
        label = super()._root_label(width) if is_sparse else "all"
        hides_frames = any(
            group.skipped_calls or (name and group.trunk) for name, group in self._compacted.items()
        )
        note = " · pass-through frames hidden" if hides_frames else ""
        names = [self._frame_name(frame) for frame in self._compacted.get("", Compacted({})).trunk]
        for skipped in range(len(names)):
            ellipsis = ["…"] if skipped else []
            with_trunk = _TRUNK_SEPARATOR.join([label, *ellipsis, *names[skipped:]]) + note
            if width_of(with_trunk) < width:
                return with_trunk
        return label + note
