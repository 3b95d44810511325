"""A small chart of the last minutes with events; after a command's end, its last output."""

from __future__ import annotations

import textwrap

from textual.strip import Strip

from kvtop.util.formatting import clock, span
from kvtop.util.sanitize import safe_text
from kvtop.widgets.toolkit.line import fit, width_of
from kvtop.widgets.toolkit.pane import Pane
from kvtop.widgets.toolkit.plot import FIGURE_CELLS, NAME_CELLS, curve, marker_row, run_span, tracks
from kvtop.widgets.viewer import RunViewer


class History(Pane, can_focus=False):
    DEFAULT_CSS = """
    History { border: none; height: 3; padding: 0 1; &:ansi { border: none; } }
    """

    def __init__(self, viewer: RunViewer) -> None:
        super().__init__(viewer.store)
        self._viewer = viewer

    def data_revision(self) -> object:
        store, viewer = self.store, self._viewer
        # Not before the end: each read redacts the lines that are new since the last one.
        output_lines = len(viewer.session.output) if viewer.session.ended else 0
        shown = viewer.label, viewer.scope.range, viewer.session.ended, output_lines
        return int(store.newest), store.markers.revision, shown

    def draw(self, width: int, height: int) -> list[Strip]:
        session = self._viewer.session
        if session.ended and session.output:
            texts = [safe_text(line.expandtabs()) for line in list(session.output)[-height:]]
            parts = [part for text in texts for part in textwrap.wrap(text, width) or [""]]
            return [self.line([(part, self.plain)]) for part in parts[-height:]]
        return self._chart(width, height)

    def _chart(self, width: int, height: int) -> list[Strip]:
        """Two curves, load and latency, above the events and the time."""
        store, dim, chosen = self.store, self.style("dim"), self._viewer.scope.range
        axis = run_span(store, width - NAME_CELLS - FIGURE_CELLS)
        shown_tracks = tracks(store, axis.start - 2, self._viewer.label)[:2]
        second_height = max(1, (height - 1) // 3)
        first_height = height - 1 - second_height if len(shown_tracks) > 1 else height - 1
        lines = [
            self.line(line)
            for track, rows in zip(shown_tracks, (first_height, second_height), strict=False)
            for line in curve(track, rows, axis, chosen, self.style)
        ]
        marks = marker_row(list(store.markers.items), axis, self.style)
        free = axis.cells - sum(width_of(text) for text, _ in marks)
        end = fit(clock(store.wall(axis.end)), FIGURE_CELLS, right=True)
        begin = fit(f"-{span(axis.end - axis.start)}", NAME_CELLS)
        return [*lines, self.line([(begin, dim), *marks, (" " * free, dim), (end, dim)])]
