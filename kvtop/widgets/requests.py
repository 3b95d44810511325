"""The slowest requests as a table, and one of them as a waterfall."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import islice
from typing import ClassVar

from textual.geometry import Size
from textual.strip import Strip

from kvtop.analysis.requests.stages import Request
from kvtop.formats.waterfall import Bar, bars, render_rows, title
from kvtop.util.formatting import duration_text
from kvtop.widgets.time_labels import clock_text
from kvtop.widgets.toolkit.line import wrap
from kvtop.widgets.toolkit.pane import Pane
from kvtop.widgets.toolkit.table import Cell, Column, LiveTable, Row, figure
from kvtop.widgets.viewer import RunViewer

_NO_REQUESTS = (
    "Single requests are known where the service sends OpenTelemetry spans (--otlp), and of etcd. "
    "w shows what all threads wait for."
)


class RequestTable(LiveTable[Request]):
    """The request under the cursor is shown in the waterfall."""

    NAME = "Slowest requests"
    COLUMNS: ClassVar[tuple[Column, ...]] = (
        Column("total", "total", 6),
        Column("part", "longest", 7, rank=1),
        Column("longest", "stage", 20, right=False, grow=1, descending=False),
        Column("kind", "", 11, rank=2, right=False, grow=1, descending=False),
        Column("client", "client", 8, rank=3, right=False, grow=1, descending=False),
        Column("time", "at", 11, rank=4, right=False),
    )

    sort_key = "total"

    def __init__(self, viewer: RunViewer, waterfall: Waterfall) -> None:
        super().__init__(viewer.state, id="requests")
        self._viewer = viewer
        self._waterfall = waterfall
        self._time_text = ""

    def show(self, requests: list[Request], time_text: str) -> None:
        self._time_text = time_text
        self.update_items(requests)
        self.refresh_data()
        self._waterfall.show(self.chosen)

    def data_revision(self) -> object:
        return self.items, self._time_text

    def update_border(self) -> None:
        self.set_subtitle(self._time_text)

    def move_cursor_to(self, index: int) -> None:
        super().move_cursor_to(index)
        self._waterfall.show(self.chosen)

    def look_closer(self) -> None:
        self.app.call_later(self.app.run_action, "look_closer")

    def identity(self, item: Request) -> tuple[str, float, float]:
        return item.client, item.began, item.ended

    def filter_text(self, item: Request) -> str:
        return " ".join(cell.text for cell in self.row(item).values())

    def row(self, item: Request) -> Row:
        return {
            "total": figure(duration_text, item.seconds),
            "longest": Cell(item.longest_stage_title),
            "part": figure(duration_text, item.longest_stage.seconds),
            "kind": Cell(item.kind, "dim"),
            "client": Cell(item.client, "dim"),
            "time": Cell(clock_text(self.state.wall_time(item.began)), "dim", value=item.began),
        }

    def empty_text(self, width: int) -> list[str]:
        return super().empty_text(width) if self.pattern else wrap(_NO_REQUESTS, width)


class Waterfall(Pane):
    """One request: each bar begins where the stage before ended."""

    NAME = "Waterfall"

    _request: Request | None = None
    _bars: Sequence[Bar] = ()

    def show(self, request: Request | None) -> None:
        self._request = request
        self._bars = [] if request is None else bars(request)
        self.set_content_size(Size(self.size.width, len(self._bars) + 1))
        self.refresh_data()

    def data_revision(self) -> object:
        return self._request

    def update_border(self) -> None:
        self.set_subtitle("" if self._request is None else title(self._request))

    def draw(self, width: int, height: int) -> list[Strip]:
        request = self._request
        if request is None:
            return []
        first = self.scroll_offset.y
        lines = []
        rows = zip(self._bars, render_rows(self._bars, request.seconds, width), strict=True)
        for bar, (head, drawn, seconds) in islice(rows, first, first + height - 1):
            name, colour = ("dim", "second") if bar.is_cause else ("", "first")
            pieces = [(head, self.style(name)), (drawn, self.style(colour))]
            lines.append(self.line([*pieces, (seconds, self.style(name))]))
        if not lines:
            return []
        middle_width = max(1, len(drawn) - 8)
        middle, end = duration_text(request.seconds / 2), duration_text(request.seconds)
        axis = f"0{middle:^{middle_width}}{end:>7}"
        return [*lines, self.line([(" " * len(head) + axis, self.style("dim"))])]
