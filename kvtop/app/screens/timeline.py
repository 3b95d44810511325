"""The timeline screen: metrics, events and log lines of the last minutes, to select a time from."""

from __future__ import annotations

from math import ceil
from typing import ClassVar, override

from msgspec import Struct
from textual import events
from textual.strip import Strip

from kvtop.app.screens.base import PaneScreen
from kvtop.model.events import LogLine, Marker
from kvtop.model.profile.scope import TimeRange
from kvtop.model.profile.series import spikes
from kvtop.util.formatting import clock, duration_text
from kvtop.util.sanitize import safe_text
from kvtop.widgets.interfaces import RunViewer
from kvtop.widgets.keys import Key
from kvtop.widgets.time_labels import range_text
from kvtop.widgets.toolkit.line import Piece
from kvtop.widgets.toolkit.pane import Pane
from kvtop.widgets.toolkit.plot import (
    MARKER_STYLES,
    NAME_CELLS,
    VALUE_CELLS,
    TimeSpan,
    curve,
    marker_row,
    run_span,
    time_axis,
)
from kvtop.widgets.tracks import all_tracks

_SECONDS_AFTER_EVENT = 1.0
_SAME_EVENT_SECONDS = 2.0
_MAX_SPIKES = 5


class TimelineEntry(Struct, frozen=True):
    """A line of the timeline: an event, a latency spike or a log line."""

    time: float
    text: str
    style: str
    is_event: bool
    """Whether the arrow keys stop at this entry. False for log lines."""


class TimelineSlider(Pane):
    """A timeline pane in which the user moves the time window to an earlier moment."""

    NAME = "Timeline"
    KEYS: ClassVar[tuple[Key, ...]] = (
        Key(" ".join("123456789"), " ".join(f"ago({n})" for n in range(1, 10)),
            "Go back that many minutes", "minutes ago", 1, shown="1-9"),
        Key("up,k down,j", "event(1) event(-1)", "Next or previous event", "events", rank=1),
        Key("left right", "move(-1) move(1)", "Move the time window", "move",
            rank=1),
        Key("home end", "edge(0) edge(1)"),
    )  # fmt: skip

    def __init__(self, viewer: RunViewer) -> None:
        super().__init__(viewer.state)
        self._viewer = viewer
        self.end: float | None = None
        """The end of the selected window, or None to follow the present."""
        self.select_shown_time()

    def select_shown_time(self) -> None:
        """Move the window to the time that the other screens show."""
        chosen = self._viewer.scope.range
        self.end = None if chosen is None else chosen.end

    @property
    def chosen(self) -> TimeRange:
        """The selected time window, aligned with full seconds of the wall clock."""
        end, offset = self.end, self.state.info.wall_offset
        end = ceil((self.state.newest if end is None else end) + offset - 1e-3) - offset
        return TimeRange(end - self._viewer.scope.window, end)

    @override
    def data_revision(self) -> object:
        state = self.state
        return int(state.newest), state.markers.revision, state.logs.revision

    def entries(self) -> list[TimelineEntry]:
        """Return the events, spikes and log lines that match the search, oldest first."""
        state, markers = self.state, self.state.markers.items
        entries = [TimelineEntry(m.time, m.text, MARKER_STYLES[m.kind], True) for m in markers]
        if state.throughput.last is not None:
            p99 = state.throughput.p99.since(self._span().start)
            entries += [
                TimelineEntry(spike.end, f"p99 {duration_text(spike.peak)}", "second", True)
                for spike in spikes(p99, state.throughput.last.interval)[:_MAX_SPIKES]
            ]
        entries += [
            TimelineEntry(line.time, f"{line.source}: {line.text}", "dim", False)
            for line in state.logs.items
            if line.level != "debug" and not any(_repeats(marker, line) for marker in markers)
        ]
        entries = [item for item in entries if self.matches_filter(item.text)]
        return sorted(entries, key=lambda item: item.time)

    def _span(self) -> TimeSpan:
        return run_span(self.state, self.inner_width - NAME_CELLS - VALUE_CELLS)

    @override
    def draw(self, width: int, height: int) -> list[Strip]:
        axis, chosen, dim = self._span(), self.chosen, self.style("dim")
        chart_rows = max(2, height * 3 // 5)
        shown = all_tracks(self.state, axis.start - 2, self._viewer.label)
        shown = shown[: max(1, chart_rows // 2 - 1)]
        marks = marker_row(list(self.state.markers.items), axis, self.style)
        lines: list[list[Piece]] = [[(" " * NAME_CELLS, dim), *marks]]
        for index, track in enumerate(shown):
            # Throughput and latency come first, vary the most, and get the most rows.
            rows = max(1, (chart_rows - len(shown)) // 2) if index < 2 else 1
            lines += curve(track, rows, axis, chosen, self.style)
        first, last = (
            min(max(0, axis.column(time)), axis.cells - 1) for time in (chosen.start, chosen.last)
        )
        ruler = " " * (NAME_CELLS + first) + "━" * (last - first + 1)
        lines.append([(ruler, self.style("accent"))])
        lines.append([(" " * NAME_CELLS + time_axis(axis, self.state.info.wall_offset), dim)])
        lines += self._event_lines(height - len(lines), chosen)
        return [self.line(line) for line in lines]

    def _event_lines(self, height: int, chosen: TimeRange) -> list[list[Piece]]:
        dim, accent = self.style("dim"), self.style("accent")
        title = range_text(chosen, self.state.info.wall_offset)
        lines: list[list[Piece]] = [[(title, accent), ("  Events up to then, newest first", dim)]]
        before = [item for item in self.entries() if self.end is None or item.time <= chosen.end]
        for item in reversed(before[-max(0, height - 1) :] if height > 1 else []):
            clock_time = clock(self.state.wall_time(item.time))
            time_style = accent if item.time >= chosen.start else dim
            lines.append(
                [(f"{clock_time}  ", time_style), (safe_text(item.text), self.style(item.style))]
            )
        return lines if before else [*lines, [("No events or log lines", dim)]]

    def _choose_end(self, end: float) -> None:
        newest = self.state.newest
        oldest = self.state.info.started + self._viewer.scope.window
        self.end = None if end >= newest else max(min(oldest, newest), end)
        self.redraw()

    def action_ago(self, minutes: int) -> None:
        """Center the time window on the moment ``minutes`` ago."""
        self._choose_end(self.state.newest - 60 * minutes + self._viewer.scope.window / 2)

    def action_move(self, step: int) -> None:
        """Move the window by its own length, forward or back."""
        self._choose_end(self.chosen.end + step * self._viewer.scope.window)

    def action_event(self, step: int) -> None:
        """Move the window to end just after the next or the previous event."""
        ends = [item.time + _SECONDS_AFTER_EVENT for item in self.entries() if item.is_event]
        now = self.state.newest if self.end is None else self.end
        others = [end for end in ends if (end > now + 0.01 if step > 0 else end < now - 0.01)]
        if others:
            self._choose_end((min if step > 0 else max)(others))

    def action_edge(self, last: int) -> None:
        """Move the time window to the present if ``last`` is 1, or else to the run's start."""
        self._choose_end(self.state.newest if last else 0.0)

    def on_click(self, event: events.Click) -> None:
        """Center the window on the clicked time. A double click also selects it."""
        offset = event.get_content_offset(self)
        if offset is not None:
            axis = self._span()
            self._choose_end(
                axis.start + (offset.x - NAME_CELLS) * axis.step + self._viewer.scope.window / 2
            )
            if event.chain > 1:
                self.app.call_later(self.app.run_action, "open_selection")


def _repeats(marker: Marker, line: LogLine) -> bool:
    words = f"{line.source} {line.text}".split()
    is_same_subject = marker.text == line.text or marker.label in words
    return is_same_subject and abs(marker.time - line.time) < _SAME_EVENT_SECONDS


class TimelineScreen(PaneScreen):
    """The timeline. Enter applies the selected time window to all screens."""

    SEARCH = "Search events and log lines"
    FOOTER_LABELS: ClassVar[dict[str, str]] = {"enter": "select", "t": "", "f": "", "s": ""}
    DEFAULT_CSS = "TimelineScreen > TimelineSlider { height: 1fr; }"
    viewer: RunViewer

    def __init__(self, viewer: RunViewer) -> None:
        super().__init__(viewer)
        self.pane = self.timeline = TimelineSlider(viewer)

    @override
    def reopen(self) -> None:
        self.timeline.select_shown_time()
        self.refresh_data()

    @override
    def on_scope_changed(self) -> None:
        self.timeline.redraw()

    @override
    def open_selection(self) -> None:
        """Apply the selected time window to all screens."""
        scope = self.viewer.scope.limited_to(None)
        if self.timeline.end is not None:
            scope = self.viewer.session.recall(scope, self.timeline.chosen)
        self.dismiss()
        self.viewer.set_scope(scope)


def show(viewer: RunViewer, name: str) -> None:
    """Open the timeline screen."""
    viewer.open_kept(TimelineScreen)
