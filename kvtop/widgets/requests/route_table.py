"""The pane that shows where the time of one route goes."""

from __future__ import annotations

from collections.abc import Hashable, Sequence
from typing import ClassVar, override

from msgspec import Struct
from msgspec.structs import replace
from textual.strip import Strip

from kvtop.analysis.functions.app_frames import AppFunction
from kvtop.analysis.requests.routes import Route
from kvtop.analysis.requests.table import RouteTable
from kvtop.model.events import PORT_PREFIX, REQUEST_TRACER, UNIX_SOCKET
from kvtop.model.profile.frames import Frame
from kvtop.model.profile.request_labels import shorten_request
from kvtop.report.tables.route_table import ShownTable, TableLine, route_title, shown_table
from kvtop.report.tables.routes import RouteRow, row_in
from kvtop.util.formatting import duration_text
from kvtop.util.sanitize import safe_text
from kvtop.widgets.interfaces import RunViewer
from kvtop.widgets.requests.slowest import function_finder
from kvtop.widgets.time_labels import time_text
from kvtop.widgets.toolkit.border import Label, text_label, value_label
from kvtop.widgets.toolkit.line import fit, wrap
from kvtop.widgets.toolkit.table import COLUMN_GAP, Cell, ColumnLayout, LiveTable, Row

_MAX_ROWS = 20
_MAX_LINES_PER_TITLE = 3
"""The most lines that a row's title may wrap to. This is enough for kvtop's own phrases in an
80-column terminal, whereas a query could fill the screen."""
_MAX_NAME_SHARE = 0.4
"""Fraction of the border's width that the route's name may use, leaving room for the latencies."""
_MAX_NAME_SHARE_OF_PORT = 0.6
"""Fraction of the border's width that the title may use if the route is named after a port. It
exceeds `_MAX_NAME_SHARE` because such a title ends with the handler function, which is shown
nowhere else.
"""
_BAR_WIDTH = 16
_MIN_WIDTH_FOR_BARS = 110


class _Line(Struct, frozen=True):
    branch: str
    line: TableLine


class RouteTablePane(LiveTable[_Line]):
    """A pane that shows where the requests of one route spend their time.

    Rows keep their order between updates unless their times have clearly changed.
    """

    COLLECTORS = (REQUEST_TRACER,)
    SORTABLE = False
    DEFAULT_CSS = "RouteTablePane { padding: 0 1; }"
    COLUMNS: ClassVar[tuple[ColumnLayout, ...]] = (
        ColumnLayout("mean", "", 6),
        ColumnLayout("slowest", "", 10),
        ColumnLayout("bar", "", _BAR_WIDTH, rank=3, align_right=False),
        ColumnLayout("title", "", 24, align_right=False),
    )

    def __init__(self, viewer: RunViewer, route: str) -> None:
        super().__init__(viewer.state)
        self._viewer = viewer
        self.route = self._heading = route
        self.table = RouteTable()
        self._shown: ShownTable | None = None
        self._summary: RouteRow | None = None
        self._titles: dict[Hashable, list[str]] = {}

    @property
    def function(self) -> AppFunction | None:
        """The function that the selected row names, or else the one that its largest child names.

        Children that name no function are skipped.
        """
        if self.chosen is None:
            return None
        lines = self.chosen.line, *self.chosen.line.parts
        return next((line.function for line in lines if line.function is not None), None)

    @override
    def data_revision(self) -> object:
        state = self.state
        readings = state.requests.served.items
        newest = readings[-1].time if readings else None
        return newest, state.ended, state.table.rename_count, self._viewer.scope

    @override
    def update_data(self) -> None:
        traffic, route = self._viewer.session.traffic(self._viewer.scope), self._find_route()
        if traffic is None or route is None:
            self.table, self._shown, self._summary = RouteTable(), None, None
            self.update_items([])
            return
        functions = function_finder(self._viewer)
        self.table = functions.named(route.table)
        self._summary, self._heading = row_in(traffic, route), route_title(route, self.table)
        self._shown = shown_table(self.table, functions, _MAX_ROWS, previous=self._shown)
        self.update_items([_Line(*line) for line in self._shown.lines()])

    def _find_route(self) -> Route | None:
        traffic = self._viewer.session.traffic(self._viewer.scope)
        return None if traffic is None else traffic.route(self.route)

    @override
    def columns(self) -> Sequence[ColumnLayout]:
        mean, slowest, bar, title = self.COLUMNS
        if self._shown is not None:
            of_mean, of_slowest, of_title = self._shown.headings
            mean, title = replace(mean, title=of_mean), replace(title, title=of_title)
            slowest = replace(slowest, title=of_slowest, width=max(slowest.width, len(of_slowest)))
        numbers = [mean, slowest]
        if self.inner_width >= _MIN_WIDTH_FOR_BARS:
            numbers.append(bar)
        room = self.inner_width - sum(column.width + COLUMN_GAP for column in numbers)
        return [*numbers, replace(title, width=max(title.width, room))]

    @property
    @override
    def has_titles(self) -> bool:
        return self._shown is not None

    @override
    def identity(self, item: _Line) -> Hashable:
        return item.line.key

    @override
    def filter_text(self, item: _Line) -> str:
        return item.line.texts[0]

    @override
    def row(self, item: _Line) -> Row:
        assert self._shown is not None
        total, line = self._shown.total, item.line
        style = "bold" if line is total else "dim" if line.phase is None else ""
        mean, slowest = (Cell(duration_text(seconds), style) for seconds in line.known_times)
        title = Cell(self._titles.get(line.key, line.texts)[0], style)
        row = {"mean": mean, "slowest": slowest, "title": title}
        if line is not total and not item.branch and total.times.mean:
            row["bar"] = Cell("━" * round(_BAR_WIDTH * line.times.mean / total.times.mean), "first")
        return row

    @override
    def item_lines(self, item: _Line, has_cursor: bool, width: int) -> list[Strip]:
        _, *wrapped = self._titles[item.line.key]
        indent = " " * self.cells_of("title").start
        style = "cursor" if has_cursor else "dim" if item.line.phase is None else ""
        return [
            *super().item_lines(item, has_cursor, width),
            *(self.line_of((fit(indent + title, width), style)) for title in wrapped),
        ]

    @override
    def draw(self, width: int, height: int) -> list[Strip]:
        """Draw the table. Spare lines are used to wrap long titles, starting with the top row."""
        self._column_widths = self.fitting_columns()
        spare = max(0, height - self.header_height - len(self.shown))
        self._titles = {}
        for item in self.shown:
            lines = self._wrapped_title(item, min(_MAX_LINES_PER_TITLE, 1 + spare))
            self._titles[item.line.key] = lines
            spare -= len(lines) - 1
        return super().draw(width, height)

    def _wrapped_title(self, item: _Line, max_lines: int) -> list[str]:
        room = max(1, len(self.cells_of("title")) - len(item.branch))
        for text in item.line.texts:
            lines = wrap(text, room, max_lines + 1)
            if len(lines) <= max_lines:
                break
        else:
            lines = wrap(item.line.texts[-1], room, max_lines)
        first, *rest = lines or [""]
        return [item.branch + first, *(" " * len(item.branch) + line for line in rest)]

    @override
    def index_at(self, line: int) -> int:
        indices = [index for index, lines in enumerate(self._titles.values()) for _ in lines]
        line += self.scroll_offset.y
        return indices[line] if line < len(indices) else len(self.shown)

    @override
    def title_label(self) -> Label:
        is_port = self.route.startswith((PORT_PREFIX, UNIX_SOCKET))
        share = _MAX_NAME_SHARE_OF_PORT if is_port else _MAX_NAME_SHARE
        name = shorten_request(safe_text(self._heading), int(share * self.outer_size.width))
        return text_label(name, "title")

    @override
    def status_labels(self) -> Sequence[Label]:
        row = self._summary
        if row is None or row.rate is None or not row.count:
            return []
        return [
            text_label(f"{row.rate_text} req/s", "bold"),
            value_label("p50", row.latency_text(row.p50)),
            value_label("p99", row.latency_text(row.p99)),
            value_label("errors", row.errors_text, "bad" if row.failed else "bold"),
        ]

    @override
    def footer_labels(self) -> Sequence[Label]:
        window = text_label(time_text(self.state, self._viewer.scope))
        if self._shown is None or self._summary is None:
            return [window]
        # The remark about requests that the latencies exclude is too long for the top border.
        remark = "" if self._summary.rate is None else self._summary.remark
        caveats = (
            [text_label(remark, "bad bold" if self._summary.abandoned else "bold")]
            if remark
            else []
        )
        return [*caveats, window, text_label(self._shown.basis)]

    @override
    def empty_text(self, width: int) -> list[str]:
        if self.items:
            return super().empty_text(width)
        return ["This route has no requests in this time window"]

    @property
    def selected_frame(self) -> Frame | None:
        """The selected function with its source line, or None."""
        return None if self.function is None else self.function.located_frame

    @override
    def open_selection(self) -> None:
        if self.function is not None:
            self._viewer.show_function(self.function.frame)
