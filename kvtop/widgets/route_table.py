"""The pane that shows where the time of one route goes."""

from __future__ import annotations

from collections.abc import Hashable, Sequence
from typing import ClassVar

from msgspec import Struct
from msgspec.structs import replace
from textual.strip import Strip
from typing_extensions import override

from kvtop.analysis.app_frames import AppFunction
from kvtop.analysis.requests.routes import Route
from kvtop.analysis.requests.table import RouteTable
from kvtop.model.events import PORT_PREFIX, REQUEST_TRACER, UNIX_SOCKET
from kvtop.model.profile.request_labels import shorten_request
from kvtop.report.tables.route_table import (
    PART_MARK,
    LineCells,
    ShownTable,
    TableLine,
    route_title,
    shown_table,
)
from kvtop.report.tables.routes import RouteRow, errors_text, route_row
from kvtop.util.formatting import duration_text, rounded_number
from kvtop.util.sanitize import safe_text
from kvtop.widgets.requests import function_finder
from kvtop.widgets.time_labels import time_text
from kvtop.widgets.toolkit.border import Label, text_label, value_label
from kvtop.widgets.toolkit.line import fit, width_of, wrap
from kvtop.widgets.toolkit.table import COLUMN_GAP, Cell, ColumnLayout, LiveTable, Row, widened
from kvtop.widgets.viewer import RunViewer

_MAX_ROWS = 20
_MAX_LINES_PER_TITLE = 3
"""Enough for kvtop's own phrases in 80 columns. A query could fill the screen."""
_MAX_NAME_SHARE = 0.4
"""Of the frame's width. A query can be longer than the frame, and the latencies need room too."""
_MAX_NAME_SHARE_OF_PORT = 0.6
"""The name of a port ends with its handler, which nothing else shows."""
_BAR_WIDTH = 16
_MIN_WIDTH_FOR_BARS = 110


class _Line(Struct, frozen=True):
    line: TableLine
    cells: LineCells


class RouteTablePane(LiveTable[_Line]):
    """Shows a route's table for the time window. Its lines move only if the times clearly do."""

    COLLECTORS = (REQUEST_TRACER,)
    SORTABLE = False
    DEFAULT_CSS = "RouteTablePane { padding: 0 1; }"
    COLUMNS: ClassVar[tuple[ColumnLayout, ...]] = (
        ColumnLayout("mean", "", 6),
        ColumnLayout("slowest", "", 10),
        ColumnLayout("calls", "", 5, rank=1),
        ColumnLayout("bar", "", _BAR_WIDTH, rank=3, align_right=False),
        ColumnLayout("title", "", 24, align_right=False),
        ColumnLayout("location", "", 8, rank=2, align_right=False, clip_middle=True),
    )

    def __init__(self, viewer: RunViewer, route: str) -> None:
        super().__init__(viewer.state)
        self._viewer = viewer
        self.route = self._heading = route
        self.table = RouteTable()
        """With its functions."""
        self._shown: ShownTable | None = None
        self._summary: RouteRow | None = None
        self._title_width = 0
        self._location = self.COLUMNS[-1]
        """Neither column ever shrinks, so that both stay in place."""
        self._titles: dict[Hashable, list[str]] = {}
        """The lines of each shown item's title, as last drawn."""

    @property
    def function(self) -> AppFunction | None:
        """The function of the selected line, or else of its largest part."""
        if self.chosen is None:
            return None
        lines = self.chosen.line, *self.chosen.line.parts
        return next((line.function for line in lines if line.function is not None), None)

    @override
    def data_revision(self) -> object:
        state = self.state
        readings = state.served.items
        newest = readings[-1].time if readings else None
        return newest, state.ended, len(state.locations), self._viewer.scope

    @override
    def update_data(self) -> None:
        route = self._find_route()
        if route is None:
            self.table, self._shown, self._summary = RouteTable(), None, None
            self.update_items([])
            return
        self.table = function_finder(self._viewer).named(route.table)
        self._summary, self._heading = route_row(route), route_title(route, self.table)
        self._shown = shown_table(self.table, _MAX_ROWS, previous=self._shown)
        lines = [
            _Line(line, LineCells(*map(safe_text, cells))) for line, cells in self._shown.lines()
        ]
        self._title_width = max(self._title_width, *(width_of(each.cells.title) for each in lines))
        self._location = widened(self._location, (each.cells.location for each in lines))
        self.update_items(lines)

    def _find_route(self) -> Route | None:
        traffic = self._viewer.session.traffic(self._viewer.scope)
        return None if traffic is None else traffic.route(self.route)

    @override
    def columns(self) -> Sequence[ColumnLayout]:
        headings = self._shown.headings._asdict() if self._shown else {}
        mean, slowest, calls, bar, title, location = (
            replace(column, title=headings.get(column.key, ""))
            for column in (*self.COLUMNS[:-1], self._location)
        )
        numbers = [mean, replace(slowest, width=max(slowest.width, len(slowest.title))), calls]
        if self.inner_width >= _MIN_WIDTH_FOR_BARS:
            numbers.append(bar)
        # The location follows the longest title, and not the far edge of a wide terminal.
        room = self.inner_width - sum(each.width + COLUMN_GAP for each in (*numbers, location))
        title_width = max(title.width, min(self._title_width, room))
        return [*numbers, replace(title, width=title_width), location]

    @property
    @override
    def has_titles(self) -> bool:
        return self._shown is not None

    @override
    def identity(self, item: _Line) -> Hashable:
        return item.line.key

    @override
    def filter_text(self, item: _Line) -> str:
        return f"{item.cells.title} {item.cells.location}"

    @override
    def row(self, item: _Line) -> Row:
        assert self._shown is not None
        total, is_part = self._shown.total, not item.cells.mean
        style = "bold" if item.line is total else "dim" if item.line.phase is None else ""
        row = {key: Cell(text, style) for key, text in item.cells._asdict().items()}
        row["location"] = Cell(item.cells.location, "dim")
        if item.line is not total and not is_part and total.times.mean:
            cells = round(_BAR_WIDTH * item.line.times.mean / total.times.mean)
            row["bar"] = Cell("━" * cells, "first")
        return row

    @override
    def item_lines(self, item: _Line, has_cursor: bool, width: int) -> list[Strip]:
        titles = self._titles[item.line.key]
        indent = " " * self.cells_of("title").start
        style = "cursor" if has_cursor else "dim" if item.line.phase is None else ""
        lines = [self.line_of((fit(indent + title, width), style)) for title in titles]
        if item.cells.mean or item.cells.location:
            first = replace(item, cells=item.cells._replace(title=titles[0]))
            lines[:1] = super().item_lines(first, has_cursor, width)
        return lines

    @override
    def draw(self, width: int, height: int) -> list[Strip]:
        """Wrap long titles, from the top, as far as there are lines to spare."""
        self._column_widths = self.fitting_columns()
        spare = max(0, height - self.header_height - len(self.shown))
        self._titles = {}
        for item in self.shown:
            lines = self._wrapped_title(item, width, min(_MAX_LINES_PER_TITLE, 1 + spare))
            self._titles[item.line.key] = lines
            spare -= len(lines) - 1
        return super().draw(width, height)

    def _wrapped_title(self, item: _Line, width: int, max_lines: int) -> list[str]:
        title, cells = item.cells.title, self.cells_of("title")
        is_part = not item.cells.mean
        # A part without a location uses that column too.
        room = width - cells.start if is_part and not item.cells.location else len(cells)
        if width_of(title) <= room:
            return [title]
        if max_lines == 1:
            return [shorten_request(title, room)]
        mark = PART_MARK if is_part else ""
        title = shorten_request(title, max_lines * room)
        first, *rest = wrap(title.removeprefix(mark), room - len(mark), max_lines) or [""]
        return [mark + first, *(" " * len(mark) + line for line in rest)]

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
        if row is None or row.rate is None:
            return []
        labels = [text_label(row.remark, "bad bold")] if row.remark else []
        if row.count:
            labels += [
                text_label(f"{rounded_number(row.rate)} req/s", "bold"),
                value_label("p50", duration_text(row.p50)),
                value_label("p99", duration_text(row.p99)),
                value_label(
                    "errors", errors_text(row.error_share), "bad" if row.errors else "bold"
                ),
            ]
        return labels

    @override
    def footer_labels(self) -> Sequence[Label]:
        window = text_label(time_text(self.state, self._viewer.scope))
        if self._shown is None:
            return [window]
        return [window, text_label(self._shown.basis)]

    @override
    def empty_text(self, width: int) -> list[str]:
        if self.items:
            return super().empty_text(width)
        return ["This route has no requests in this time window"]

    @override
    def open_selection(self) -> None:
        if self.function is not None:
            self._viewer.show_function(self.function.frame)
