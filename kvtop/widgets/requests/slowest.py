"""A table of the slowest requests, and a waterfall chart of the selected request."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import islice, pairwise
from typing import ClassVar, override

from textual import events
from textual.geometry import Size
from textual.strip import Strip

from kvtop.analysis.functions.app_frames import AppFunction
from kvtop.analysis.requests.functions import FunctionFinder
from kvtop.analysis.requests.stages import Request
from kvtop.model.events import REQUEST_TRACER, Health
from kvtop.model.profile.frames import Frame
from kvtop.model.profile.ring import SampleFilter
from kvtop.report.tables.waterfall import Bar, bars, longest_step, render_rows, title, wrapped
from kvtop.util.formatting import duration_text
from kvtop.util.sanitize import safe_text
from kvtop.widgets.interfaces import RunViewer
from kvtop.widgets.keys import Key
from kvtop.widgets.time_labels import clock_text
from kvtop.widgets.toolkit.line import wrap
from kvtop.widgets.toolkit.pane import Pane
from kvtop.widgets.toolkit.table import Cell, ColumnLayout, LiveTable, Row, value_cell
from kvtop.widgets.tracks import shown_time

_NO_SLOW_REQUESTS = "No slow request was traced in this time window."
_SERVER_COLUMNS = (
    ColumnLayout("total", "total", 7),
    ColumnLayout("kind", "request", 20, align_right=False, grow=2, descending=False),
    ColumnLayout("part", "longest", 7, rank=1),
    ColumnLayout("longest", "stage", 24, rank=1, align_right=False, grow=3, descending=False),
    ColumnLayout("client", "process", 14, rank=4, align_right=False, descending=False),
    ColumnLayout("time", "at", 11, rank=3, align_right=False),
)
"""The request table's columns when kvtop does not generate the load itself. They give the route
more room, and show the server process instead of the client."""


def function_finder(viewer: RunViewer) -> FunctionFinder:
    """Return a `FunctionFinder` for the samples in the viewer's time window."""
    return FunctionFinder(viewer.state, SampleFilter(*shown_time(viewer)))


class RequestTable(LiveTable[Request]):
    """Lists the slowest requests, and shows the selected one in the waterfall."""

    NAME = "Slowest requests"
    COLUMNS: ClassVar[tuple[ColumnLayout, ...]] = (
        ColumnLayout("total", "total", 7),
        ColumnLayout("part", "longest", 7, rank=1),
        ColumnLayout("longest", "stage", 20, align_right=False, grow=1, descending=False),
        ColumnLayout("kind", "request", 11, rank=2, align_right=False, grow=1, descending=False),
        ColumnLayout("client", "client", 8, rank=3, align_right=False, grow=1, descending=False),
        ColumnLayout("time", "at", 11, rank=4, align_right=False),
    )

    sort_key = "total"
    awaits_items = True

    def __init__(self, viewer: RunViewer, waterfall: Waterfall) -> None:
        super().__init__(viewer.state, id="requests")
        self._waterfall = waterfall
        self._time_text = ""

    def show(self, requests: list[Request], time_text: str) -> None:
        """Replace the listed requests. ``time_text`` is their time window, for the subtitle."""
        self._time_text = time_text
        self.update_items(requests)
        self.refresh_data()
        self._waterfall.show(self.chosen)

    @override
    def columns(self) -> Sequence[ColumnLayout]:
        return self.COLUMNS if self.state.info.starts_load else _SERVER_COLUMNS

    @override
    def data_revision(self) -> object:
        return self.items, self._time_text

    @override
    def update_border(self) -> None:
        self.set_subtitle(self._time_text)

    @override
    def move_cursor_to(self, index: int) -> None:
        super().move_cursor_to(index)
        self._waterfall.show(self.chosen)

    @override
    def open_selection(self) -> None:
        self.app.call_later(self.app.run_action, "open_selection")

    @override
    def identity(self, item: Request) -> tuple[str, float, float]:
        return item.client, item.began, item.ended

    @override
    def sort_value(self, item: Request, key: str) -> float | str | None:
        return item.seconds if key == "total" else super().sort_value(item, key)

    @override
    def filter_text(self, item: Request) -> str:
        return " ".join(cell.text for cell in self.row(item).values())

    @override
    def row(self, item: Request) -> Row:
        step, seconds = longest_step(item)
        return {
            "total": value_cell(duration_text, item.seconds),
            "longest": Cell(safe_text(step), is_request=True),
            "part": value_cell(duration_text, seconds),
            "kind": Cell(
                safe_text(item.name), "dim" if self.state.info.starts_load else "", is_request=True
            ),
            "client": Cell(safe_text(item.client), "dim"),
            "time": Cell(clock_text(self.state.wall_time(item.began)), "dim", value=item.began),
        }

    @override
    def empty_text(self, width: int) -> list[str]:
        if self.pattern:
            return super().empty_text(width)
        tracer = self.state.health(REQUEST_TRACER)
        if tracer.health is Health.UNAVAILABLE:
            return wrap(f"{tracer.text} Press w to see what threads wait for.", width)
        return wrap(_NO_SLOW_REQUESTS, width)


class Waterfall(Pane):
    """Shows the stages of one request as bars on a common time axis.

    The cursor moves among the rows that name a function.
    """

    NAME = "Waterfall"
    KEYS: ClassVar[tuple[Key, ...]] = (
        Key("up,k down,j", "cursor(-1) cursor(1)", footer="function", rank=1, shown="↑↓"),
    )

    _request: Request | None = None
    _bars: Sequence[Bar] = ()
    _cursor = 0

    def __init__(self, viewer: RunViewer) -> None:
        super().__init__(viewer.state, id="waterfall")
        self._viewer = viewer

    def show(self, request: Request | None) -> None:
        """Show the stages of a request, or clear the pane if ``request`` is None."""
        selected = self.function
        self._request = request
        self._bars = [] if request is None else bars(request, function_finder(self._viewer))
        self._select(selected if self.has_focus else None)
        self._fit_height()
        self.refresh_data()

    def _select(self, wanted: AppFunction | None) -> None:
        ranks = [
            (wanted is not None and row.function.frame == wanted.frame, stage.seconds)
            for stage, row in pairwise(self._bars)
            if row.function is not None
        ]
        if self._cursor >= len(ranks) or not ranks[self._cursor][0]:
            self._cursor = ranks.index(max(ranks)) if ranks else 0

    @override
    def forget(self) -> None:
        super().forget()
        self.show(None)

    @property
    def _functions(self) -> list[Bar]:
        return [bar for bar in self._bars if bar.function is not None]

    @property
    def _chosen(self) -> Bar | None:
        return self._functions[self._cursor] if self._functions else None

    @property
    def function(self) -> AppFunction | None:
        """The function under the cursor, or None if the waterfall names none."""
        return None if self._chosen is None else self._chosen.function

    @override
    def offers(self, action: str) -> bool:
        return len(self._functions) > 1

    @property
    def selected_frame(self) -> Frame | None:
        """The stack frame of the function under the cursor, with its line number, or None."""
        return None if self.function is None else self.function.located_frame

    @override
    def open_selection(self) -> None:
        if self.function is not None:
            self._viewer.show_function(self.function.frame)

    def action_cursor(self, step: int) -> None:
        """Move to the next or the previous function, or scroll if there is none."""
        if 0 <= self._cursor + step < len(self._functions):
            self._cursor += step
            line = next(n for n, bar in enumerate(self._wrapped_bars) if bar is self._chosen)
            self.scroll_into_view(line, self.size.height - 1)
            self.redraw()
        else:
            self.scroll_relative(y=step, animate=False)

    @override
    def on_resize(self, event: events.Resize) -> None:
        self._fit_height()

    def _fit_height(self) -> None:
        self.set_content_size(Size(self.size.width, len(self._wrapped_bars) + 1))

    @property
    def _wrapped_bars(self) -> list[Bar]:
        # Always leave room for a scrollbar, so that the wrapping does not depend on whether one is
        # shown.
        return wrapped(self._bars, self.size.width - 1)

    @override
    def data_revision(self) -> object:
        return self._request, self._bars, self._cursor

    @override
    def update_border(self) -> None:
        self.set_subtitle("" if self._request is None else title(self._request))

    @override
    def draw(self, width: int, height: int) -> list[Strip]:
        request = self._request
        if request is None:
            return []
        first = self.scroll_offset.y
        lines = []
        shown = self._wrapped_bars
        rendered = render_rows(shown, request.seconds, width)
        rows = zip(shown, rendered, strict=True)
        for bar, (head, drawn, seconds) in islice(rows, first, first + height - 1):
            name, color = ("dim", "second") if bar.is_remark else ("", "first")
            if self.has_focus and bar is self._chosen:
                name = "bold accent cursor"
            pieces = [(safe_text(head), self.style(name)), (drawn, self.style(color))]
            lines.append(self.line([*pieces, (seconds, self.style(name))]))
        if not lines:
            return []
        head, drawn, _ = max(rendered, key=lambda row: len(row[1]))
        middle_width = max(1, len(drawn) - 8)
        middle, end = duration_text(request.seconds / 2), duration_text(request.seconds)
        axis = f"0{middle:^{middle_width}}{end:>7}"
        return [*lines, self.line([(" " * len(head) + axis, self.style("dim"))])]
