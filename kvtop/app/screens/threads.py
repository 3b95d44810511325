"""The threads screen: each thread's states over time, above the profile of the selected ones."""

from __future__ import annotations

from typing import ClassVar, override

from textual.app import ComposeResult

from kvtop.app.screens.base import PaneScreen
from kvtop.app.screens.dashboard import DashboardPane
from kvtop.model.profile.scope import TimeRange
from kvtop.report.dump import Dump
from kvtop.widgets.dialogs import TextScreen
from kvtop.widgets.flamegraph.pane import FlamegraphPane
from kvtop.widgets.header import Header
from kvtop.widgets.interfaces import RunViewer
from kvtop.widgets.key_bar import KeyBar
from kvtop.widgets.keys import Key
from kvtop.widgets.perf_top import PerfTopPane
from kvtop.widgets.samples import open_label
from kvtop.widgets.threads import ThreadsPane
from kvtop.widgets.tracks import shown_time

_BORDER_AND_TITLE_LINES = 3
_MIN_HEIGHT_FOR_FLAMEGRAPH = 36


class ThreadsScreen(PaneScreen):
    """The threads screen. Its selection filters other screens' profiles until Escape clears it."""

    SEARCH = "Search threads"
    AUTO_FOCUS = "ThreadsPane"
    HAS_HEADER = True
    FOOTER_LABELS: ClassVar[dict[str, str]] = {"H": "close"}
    KEYS: ClassVar[tuple[Key, ...]] = (
        Key(
            "d", "show_stacks", "Show the stacks of threads and tasks, as kvtop dump does", "stacks"
        ),
    )
    DEFAULT_CSS = """
    ThreadsScreen {
        & > ThreadsPane { max-height: 55%; }
        & > PerfTopPane, & > FlamegraphPane { height: 1fr; }
    }
    """
    viewer: RunViewer

    def __init__(self, viewer: RunViewer) -> None:
        super().__init__(viewer)
        self.header = Header(viewer)
        self.pane = self.threads = ThreadsPane(viewer)
        self.perf_top = PerfTopPane(viewer)
        self.flamegraph = FlamegraphPane(viewer)
        self._rows = 1
        """The most rows that the thread table has needed so far. It never shrinks, so the layout
        does not jump."""

    @override
    def compose(self) -> ComposeResult:
        yield from (self.header, self.threads, self.perf_top, self.flamegraph, KeyBar())

    def on_resize(self) -> None:
        """Lay the panes out for the new size."""
        self.refresh_data()

    @override
    def refresh_data(self) -> None:
        self.flamegraph.display = self.app.size.height >= _MIN_HEIGHT_FOR_FLAMEGRAPH
        for pane in self.header, self.threads, self.perf_top, self.flamegraph:
            if pane.is_mounted and pane.display:
                pane.refresh_data()
        self._rows = max(self._rows, len(self.threads.items))
        self.threads.styles.height = _BORDER_AND_TITLE_LINES + self._rows

    @override
    def on_scope_changed(self) -> None:
        self.refresh_data()
        self.threads.follow_scope()
        self.threads.redraw()
        self.show_hints()

    @property
    def _has_selection(self) -> bool:
        scope = self.viewer.scope
        return scope.tids is not None or (scope.range is not None and not self.viewer.paused)

    @override
    def footer_label(self, key: Key) -> str:
        if key.label == "enter":  # The other panes show the key in their borders.
            function = self.threads.function if self.threads.has_focus else None
            return "" if function is None else open_label(function)
        if key.label == "esc" and self._has_selection:
            return "clear"
        return super().footer_label(key)

    @override
    def open_selection(self) -> None:
        if isinstance(self.focused, DashboardPane):
            self.focused.open_selection()

    def action_show_stacks(self) -> None:
        """Show a text dump of the selected threads' stacks during the selected time.

        The dump includes the async tasks of the threads' processes.
        """
        viewer = self.viewer
        start, end = shown_time(viewer)
        if start >= end:
            self.notify("No thread has been observed yet.")
            return
        span = viewer.scope.limited_to(TimeRange(start, end)).filter(None, viewer.label)
        stacks = Dump.of_range(viewer.state, span).text()
        self.app.push_screen(TextScreen(stacks, "Stacks", cuts_rows=True))

    @override
    def back(self) -> None:
        """Clear the search, zoom, selected threads or selected time, in that order, or close."""
        viewer = self.viewer
        if self.threads.pattern is not None:
            self.threads.set_filter(None)
        elif self.flamegraph.zoom_out():
            return
        elif viewer.scope.tids is not None:
            self.threads.scroll_home(animate=False)
            viewer.select_threads(None)
        elif self._has_selection:
            viewer.set_scope(viewer.scope.limited_to(None))
        else:
            self.dismiss()


def show(viewer: RunViewer, name: str) -> None:
    """Open the threads screen, or close it if it is on top. Selected threads stay selected."""
    if isinstance(viewer.top, ThreadsScreen):
        viewer.top.dismiss()
    else:
        viewer.open_screen(ThreadsScreen(viewer))
