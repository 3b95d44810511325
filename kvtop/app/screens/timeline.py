"""What happened when: figures over the last minutes, events and log lines; choose a moment."""

from __future__ import annotations

from math import ceil
from typing import ClassVar, NamedTuple

from textual import events
from textual.strip import Strip

from kvtop.app.screens.base import PaneScreen
from kvtop.events import LogLine, Marker
from kvtop.profile.scope import TimeRange
from kvtop.profile.series import spikes
from kvtop.util.formatting import clock, duration_text
from kvtop.util.sanitize import safe_text
from kvtop.widgets.keys import Key
from kvtop.widgets.time_labels import range_text
from kvtop.widgets.toolkit.line import Piece
from kvtop.widgets.toolkit.pane import Pane
from kvtop.widgets.toolkit.plot import (
    FIGURE_CELLS,
    MARKER_STYLES,
    NAME_CELLS,
    TimeSpan,
    curve,
    marker_row,
    run_span,
    time_axis,
)
from kvtop.widgets.tracks import all_tracks
from kvtop.widgets.viewer import RunViewer

_SECONDS_AFTER_EVENT = 1.0


class Happening(NamedTuple):
    time: float
    text: str
    style: str
    is_event: bool
    """Whether the arrow keys stop there: they skip log lines."""


class Timeline(Pane):
    """The chosen time is as long as the time span of all screens, and ends at ``end``."""

    NAME = "Time"
    KEYS: ClassVar[tuple[Key, ...]] = (
        Key(" ".join("123456789"), " ".join(f"ago({n})" for n in range(1, 10)),
            "so many minutes ago", "minutes ago", 1, shown="1-9"),
        Key("up,k down,j", "event(1) event(-1)", "what happened after or before", "events", rank=1),
        Key("left right", "move(-1) move(1)", "an earlier or a later time", "earlier, later",
            rank=1),
        Key("home end", "edge(0) edge(1)"),
    )  # fmt: skip

    def __init__(self, viewer: RunViewer) -> None:
        super().__init__(viewer.state)
        self._viewer = viewer
        chosen = viewer.scope.range
        self.end: float | None = None if chosen is None else chosen.end
        """The end of the chosen time, None for the newest."""

    @property
    def chosen(self) -> TimeRange:
        """The chosen time, rounded to full seconds of the clock."""
        end, offset = self.end, self.state.info.wall_offset
        end = ceil((self.state.newest if end is None else end) + offset - 1e-3) - offset
        return TimeRange(end - self._viewer.scope.window, end)

    def data_revision(self) -> object:
        state = self.state
        return int(state.newest), state.markers.revision, state.logs.revision

    def happenings(self) -> list[Happening]:
        state, markers = self.state, self.state.markers.items
        happenings = [Happening(m.time, m.text, MARKER_STYLES[m.kind], True) for m in markers]
        if state.stress.last is not None:
            p99 = state.stress.p99.since(self._span().start)
            happenings += [
                Happening(spike.end, f"p99 {duration_text(spike.peak)}", "second", True)
                for spike in spikes(p99, state.stress.last.interval)[:5]
            ]
        happenings += [
            Happening(line.time, f"{line.source}: {line.text}", "dim", False)
            for line in state.logs.items
            if line.level != "debug" and not any(_repeats(marker, line) for marker in markers)
        ]
        happenings = [item for item in happenings if self.matches_filter(item.text)]
        return sorted(happenings, key=lambda item: item.time)

    def _span(self) -> TimeSpan:
        return run_span(self.state, self.inner_width - NAME_CELLS - FIGURE_CELLS)

    def draw(self, width: int, height: int) -> list[Strip]:
        axis, chosen, dim = self._span(), self.chosen, self.style("dim")
        chart_rows = max(2, height * 3 // 5)
        shown = all_tracks(self.state, axis.start - 2, self._viewer.label)
        shown = shown[: max(1, chart_rows // 2 - 1)]
        marks = marker_row(list(self.state.markers.items), axis, self.style)
        lines: list[list[Piece]] = [[(" " * NAME_CELLS, dim), *marks]]
        for index, track in enumerate(shown):
            # The first two, load and latency, change most and get most rows.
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
        """The events up to the end of the chosen time, the newest first."""
        dim, accent = self.style("dim"), self.style("accent")
        title = range_text(chosen, self.state.info.wall_offset)
        lines: list[list[Piece]] = [[(title, accent), ("  and what happened before", dim)]]
        before = [item for item in self.happenings() if self.end is None or item.time <= chosen.end]
        for item in reversed(before[-max(0, height - 1) :] if height > 1 else []):
            clock_time = clock(self.state.wall_time(item.time))
            time_style = accent if item.time >= chosen.start else dim
            lines.append(
                [(f"{clock_time}  ", time_style), (safe_text(item.text), self.style(item.style))]
            )
        return lines if before else [*lines, [("nothing: no event and no log line", dim)]]

    def _choose_end(self, end: float) -> None:
        newest = self.state.newest
        oldest = self.state.info.started + self._viewer.scope.window
        self.end = None if end >= newest else max(min(oldest, newest), end)
        self.redraw()

    def action_ago(self, minutes: int) -> None:
        """Put that moment into the middle of the chosen time."""
        self._choose_end(self.state.newest - 60 * minutes + self._viewer.scope.window / 2)

    def action_move(self, step: int) -> None:
        self._choose_end(self.chosen.end + step * self._viewer.scope.window)

    def action_event(self, step: int) -> None:
        """Choose the time that ends just after the next event."""
        ends = [item.time + _SECONDS_AFTER_EVENT for item in self.happenings() if item.is_event]
        now = self.state.newest if self.end is None else self.end
        others = [end for end in ends if (end > now + 0.01 if step > 0 else end < now - 0.01)]
        if others:
            self._choose_end((min if step > 0 else max)(others))

    def action_edge(self, last: int) -> None:
        self._choose_end(self.state.newest if last else 0.0)

    def on_click(self, event: events.Click) -> None:
        offset = event.get_content_offset(self)
        if offset is not None:
            axis = self._span()
            self._choose_end(
                axis.start + (offset.x - NAME_CELLS) * axis.step + self._viewer.scope.window / 2
            )
            if event.chain > 1:
                self.app.call_later(self.app.run_action, "look_closer")


def _repeats(marker: Marker, line: LogLine) -> bool:
    words = f"{line.source} {line.text}".split()
    same = marker.text == line.text or marker.label in words
    return same and abs(marker.time - line.time) < 2.0


class TimeScreen(PaneScreen):
    SEARCH = "Search events and log lines"
    WORDS: ClassVar[dict[str, str]] = {"enter": "select", "t": "", "f": "", "s": ""}
    DEFAULT_CSS = "TimeScreen > Timeline { height: 1fr; }"
    viewer: RunViewer

    def __init__(self, viewer: RunViewer) -> None:
        super().__init__(viewer)
        self.pane = self.timeline = Timeline(viewer)

    def on_scope_changed(self) -> None:
        self.timeline.redraw()

    def look_closer(self) -> None:
        """Show this time alone, on every screen."""
        chosen = None if self.timeline.end is None else self.timeline.chosen
        self.dismiss()
        self.viewer.set_scope(self.viewer.scope.limited_to(chosen))


def show(viewer: RunViewer, name: str) -> None:
    viewer.open_screen(TimeScreen(viewer))
