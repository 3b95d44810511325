"""A compact flamegraph of recent CPU samples, for embedding in the dashboard."""

from __future__ import annotations

from collections.abc import Set
from functools import partial

from textual import events
from typing_extensions import override

from kvtop.analysis.compact_stacks import drawable_functions, fit_to_rows, handicapped, with_only
from kvtop.analysis.services import default_split, grouped
from kvtop.model.profile.frames import Frame
from kvtop.model.profile.layout import Box
from kvtop.model.profile.stacks import merge_counts
from kvtop.model.profile.tree import ROOT, TreeOptions
from kvtop.util.user_regex import Pattern
from kvtop.widgets.flamegraph.state import READABLE_CELLS, FlameState
from kvtop.widgets.flamegraph.widget import Flamegraph
from kvtop.widgets.samples import has_too_few_samples, location, shown_profile
from kvtop.widgets.toolkit.errors import report_survived
from kvtop.widgets.viewer import RunViewer

_MIN_NEW_SHARE_OF_WINDOW = 1 / 6
"""Rebuild once this share of the window is new: every 5 s of 30, and each tick of a young one."""
_MIN_HEIGHT_FOR_DETAILS = 14


class _ReadableState(FlameState):
    """Leaves out the frames that have no room for their names."""

    drawn: Set[tuple[Frame, ...]] = frozenset()
    """The paths of the frames that were drawn of the previous tree."""

    @override
    def _is_drawn(self, selected_path: Set[int], parent: Box, child: Box) -> bool:
        if self.pattern is not None or child.node in selected_path:
            return True
        cells = handicapped(child.x1 - child.x0, self.tree.names(child.node) in self.drawn)
        return self._is_readable(child.node, int(cells))


class LiveFlamegraph(Flamegraph):
    """Follows the viewer's time window and target. Call ``refresh_data`` on every tick.

    It draws the functions that fit its rows, and whose names can be read. Zooming or searching
    brings the others back.
    """

    DEFAULT_CSS = "LiveFlamegraph { scrollbar-size-vertical: 0; }"
    state: _ReadableState

    def __init__(self, viewer: RunViewer, *, id: str | None = None) -> None:
        super().__init__(viewer.state.table, id=id)
        self.state = _ReadableState(viewer.state.table, TreeOptions())
        self._viewer = viewer
        self.locate = partial(location, viewer)
        self._functions: set[int] = set()
        """The frame IDs of the functions that were last chosen for the overview."""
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
            self.size,
            self._is_overview,
            state.has_stale_samples,
        )
        revision = state.sample_revision, state.newest
        if view == self._built_for:
            if revision == self._built_revision:
                return
            if self._has_too_little_new_data():
                return
        shown = self.state
        shown.drawn = {shown.tree.names(box.node) for row in shown.layout.rows for box in row}
        if state.newest < self._built_until:  # A replay went back, and must show what it did then.
            self._functions, shown.drawn = set(), set()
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
        if has_too_few_samples(self.state.tree.total[ROOT]) or state.ended is not None:
            return False
        if self.footer_height:
            return False  # Its numbers have to be those of perf top.
        start, end = self._viewer.scope.span(state.info.started, state.newest)
        return 0 <= state.newest - self._built_until < _MIN_NEW_SHARE_OF_WINDOW * (end - start)

    @property
    def _is_overview(self) -> bool:
        return self.state.zoom == ROOT and self.state.pattern is None

    def _rebuild(self) -> None:
        state, all_frames = self._viewer.state, self._viewer.scope.all_frames
        table, profile = state.table, shown_profile(self._viewer)
        groups = grouped(state, profile, default_split(state))
        if self._is_overview:
            rows = self.visible_rows - (1 if any(groups) else 0)
            min_weight = profile.total * READABLE_CELLS / max(1, self.inner_width)
            # A short name needs less room.
            wide = drawable_functions(table, profile.counts, all_frames, min_weight / 2)
            # Many stacks become one, which makes the next steps cheap.
            groups = {name: with_only(table, groups[name], wide) for name in groups}
            counts = merge_counts(groups.values())
            functions = fit_to_rows(table, counts, wide, rows, min_weight, self._functions)
            self._functions = functions
        else:
            functions = drawable_functions(table, profile.counts, all_frames, min_weight=0)
        self.set_groups({name: with_only(table, groups[name], functions) for name in groups})

    @override
    def _zoom_changed(self) -> None:
        self.refresh_data()
        super()._zoom_changed()

    @override
    def search(self, pattern: Pattern | None) -> None:
        super().search(pattern)
        self.refresh_data()

    @property
    @override
    def first_row(self) -> int:
        """The root takes a row only to say that there is little to show."""
        is_sparse = has_too_few_samples(self.state.tree.total[ROOT])
        return 0 if is_sparse or not self.state.boxes_in(1) else 1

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
