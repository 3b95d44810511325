"""The requests pane of a server: its endpoints, their latency, and where their time goes."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from functools import partial
from typing import ClassVar, override

from msgspec.structs import replace

from kvtop.analysis.requests.routes import (
    CPU,
    DISK,
    FOR_CPU,
    FOR_TURN,
    FOR_WORKER,
    QUEUES,
    WAITING,
    Traffic,
)
from kvtop.model.events import REQUEST_TRACER
from kvtop.report.tables.routes import RouteRow, method_text, shares_text, traffic_rows
from kvtop.util.sanitize import safe_text
from kvtop.widgets.interfaces import RunViewer
from kvtop.widgets.toolkit.border import Label, key_label, text_label
from kvtop.widgets.toolkit.glyphs import stacked_bar
from kvtop.widgets.toolkit.line import Span, fit, width_of
from kvtop.widgets.toolkit.table import Cell, ColumnLayout, LiveTable, Row, value_cell

_CATEGORY_STYLES = {
    CPU: "second",
    FOR_WORKER: "bad",
    FOR_TURN: "bad",
    FOR_CPU: "muted",
    DISK: "kernel",
    WAITING: "dim",
}
_UPSTREAM_STYLES = ("first", "third", "counter")
_MAX_CATEGORY_LENGTH = 20
_CAPTION_WIDTH = 17
"""The initial width, in cells, of the caption beside each bar. The caption names the bar's largest
part, as in "100% redis-server".
"""
_MIN_BAR_WIDTH = 6
_LATENCIES = "p50", "p99", "max"
_MAX_NAME_SHARE = 0.35
"""Fraction of the pane's width that route names may use. SQL queries are long, and the bars need
room too."""
_RESERVED_WIDTH = 54
"""Cells reserved for the req/s, p50, p99 and bar columns and their gaps, however long a route's
name is.
"""


class RoutesPane(LiveTable[RouteRow]):
    """A table of the request routes in the time window, each with a bar proportional to its p99."""

    NAME = "Requests"
    COLLECTORS = (REQUEST_TRACER,)
    DEFAULT_CSS = "RoutesPane { padding: 0 1; }"
    COLUMNS: ClassVar[tuple[ColumnLayout, ...]] = (
        ColumnLayout("name", "endpoint", 18, align_right=False, descending=False),
        ColumnLayout("rate", "req/s", 7, rank=1),
        ColumnLayout("p50", "p50", 6, rank=2),
        ColumnLayout("p99", "p99", 6),
        ColumnLayout("max", "max", 6, rank=4),
        ColumnLayout("errors", "errors", 8, rank=1),
        ColumnLayout("time", "time of slowest requests", 27, rank=3, align_right=False, grow=1),
    )

    def __init__(self, viewer: RunViewer) -> None:
        super().__init__(viewer.state)
        self._viewer = viewer
        self._traffic: Traffic | None = None
        self._highest_p99 = 0.0
        self._name_width = 0
        """The width of the longest route name so far. It never shrinks, so that the columns stay in
        place."""
        self._caption_width = _CAPTION_WIDTH
        """Cells for the caption beside each bar. The width never shrinks, so that the bars keep
        their scale."""
        self._has_had_errors = False
        self._upstream_styles: dict[str, str] = {}
        """The style of each upstream server in the bars. It stays fixed while the server is
        shown."""

    def rows_needed(self) -> int:
        """Return the height needed for all rows and the column titles."""
        return self.header_height + max(1, len(self.items))

    @override
    def data_revision(self) -> object:
        self._traffic = self._viewer.session.traffic(self._viewer.scope)
        return self._traffic, self._viewer.label

    @override
    def update_data(self) -> None:
        rows = [] if self._traffic is None else traffic_rows(self._traffic)
        self._highest_p99 = max((row.p99 or 0.0 for row in rows), default=0.0)
        self._name_width = max([self._name_width, *(width_of(safe_text(row.name)) for row in rows)])
        for name, _ in (largest for row in rows for largest in row.time_shares[:1]):
            if name in QUEUES:
                self._caption_width = max(self._caption_width, len(shares_text([(name, 1.0)])))
        self._has_had_errors |= any(row.failed for row in rows)
        self.update_items(rows)
        self._assign_upstream_styles()

    def _categories(self) -> list[str]:
        seconds = Counter[str]()
        for row in self.items:
            seconds.update({name: share * (row.p99 or 0.0) for name, share in row.time_shares})
        return [category for category, _ in seconds.most_common()]

    def _assign_upstream_styles(self) -> None:
        servers = [name for name in self._categories() if name not in _CATEGORY_STYLES]
        styles = {name: style for name, style in self._upstream_styles.items() if name in servers}
        for server in servers:
            if server not in styles:
                styles[server] = min(_UPSTREAM_STYLES, key=list(styles.values()).count)
        self._upstream_styles = styles

    def _style_of(self, category: str) -> str:
        return _CATEGORY_STYLES.get(category) or self._upstream_styles[category]

    @override
    def columns(self) -> Sequence[ColumnLayout]:
        name, *others = self.COLUMNS
        if self._has_had_errors:  # A narrow pane shows errors instead of the median.
            others = [
                replace(column, rank=4) if column.key == "p50" else column for column in others
            ]
        else:
            others = [column for column in others if column.key != "errors"]
        if any(row.is_lower_bound for row in self.items):  # Make room for the mark.
            others = [
                replace(column, width=column.width + 1) if column.key in _LATENCIES else column
                for column in others
            ]
        room = min(int(_MAX_NAME_SHARE * self.inner_width), self.inner_width - _RESERVED_WIDTH)
        width = min(self._name_width, room)
        return [replace(name, width=max(name.width, width)), *others]

    @override
    def identity(self, item: RouteRow) -> tuple[str, bool]:
        return item.name, item.is_long_poll

    @override
    def filter_text(self, item: RouteRow) -> str:
        return item.name

    @override
    def row(self, item: RouteRow) -> Row:
        is_slowest = len(self.items) > 1 and item.p99 == self._highest_p99
        return {
            "name": Cell(
                safe_text(item.name), "bold" if _is_measured(item) else "dim", is_request=True
            ),
            "rate": Cell(item.rate_text, value=item.rate),
            "p50": value_cell(item.latency_text, item.p50),
            "p99": value_cell(item.latency_text, item.p99, "second bold" if is_slowest else ""),
            "max": value_cell(item.latency_text, item.max, "dim"),
            "errors": Cell(
                item.errors_text, "bad" if item.failed else "dim", value=item.failed_share
            ),
            "time": Cell("", value=item.p99, draw=partial(self._time_spans, item)),
        }

    def _time_spans(self, row: RouteRow, width: int) -> list[Span]:
        """Draw a route's bar, with ``row.remark`` or else the bar's largest part as its caption."""
        caption, style = safe_text(shares_text(row.time_shares[:1])), "dim"
        if row.remark:
            caption = row.remark
            is_stalled = row.unanswered and not row.count
            style = "bad" if row.abandoned else "warn" if is_stalled else "dim"
        if not row.p99:
            return [(fit(caption, width), style)]
        bar_width = max(_MIN_BAR_WIDTH, width - self._caption_width - 1)
        cells = max(1, round(bar_width * row.p99 / self._highest_p99))
        if row.remark:
            cells = max(1, min(cells, width - width_of(caption) - 1))
        elif width_of(caption) >= width - cells:
            caption = caption.replace("waiting for", "for")  # The legend has the whole name.
        parts = [(share, self._style_of(category)) for category, share in row.time_shares]
        return [*stacked_bar(parts, cells), (fit(f" {caption}", width - cells), style)]

    @override
    def status_labels(self) -> Sequence[Label]:
        """Return the top border's labels.

        They repeat the rows' warnings, because those rows may be hidden.
        """
        traffic = self._traffic
        labels = []
        if traffic is not None:
            if unanswered := traffic.total.unanswered:
                labels.append(text_label(f"{unanswered:,} in progress"))
            if traffic.multiplexed and traffic.routes:
                labels.append(text_label("partly not measurable", "warn"))
            labels.append(text_label(method_text(traffic)))
        if self._viewer.label is not None:
            labels.append(text_label("all processes"))
        others = "nodes" if self.state.cluster.nodes else "processes"
        labels.append(key_label("P", others, "screen.toggle_processes"))
        return [*labels, key_label("r", "slowest", "app.open('requests')")]

    @override
    def footer_labels(self) -> Sequence[Label]:
        """Return the key that opens a route, and the legend of the bars."""
        opens = self.has_focus and self.chosen is not None and _is_measured(self.chosen)
        keys = [key_label("enter", "details", "app.open_selection")] if opens else []
        return keys + [
            Label((("━ ", self._style_of(name)), (safe_text(name, _MAX_CATEGORY_LENGTH), "dim")))
            for name in self._categories()
        ]

    @override
    def empty_text(self, width: int) -> list[str]:
        if self.pattern is not None:
            return super().empty_text(width)
        if self._traffic is None:
            return ["Requests were not measured in this time window"]
        return ["No requests in this time window"]

    @override
    def open_selection(self) -> None:
        if self.chosen is not None and _is_measured(self.chosen):
            self._viewer.show_route(self.chosen.name)


def _is_measured(row: RouteRow) -> bool:
    """Return whether a row has a time breakdown that Enter can open."""
    return (row.rate is not None or bool(row.time_shares)) and not row.is_long_poll
