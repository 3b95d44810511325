"""The panes for a store's own metrics: unusually high series, and calls by method."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Hashable, Sequence
from typing import ClassVar, override

from textual.strip import Strip

from kvtop.analysis.cluster.node_metrics import cluster_differences, current_metrics
from kvtop.diagnosis.cluster.wording.differences import (
    REFERENCE_TEXTS,
    fitted_series_text,
    series_text,
    values_text,
)
from kvtop.model.events.store_metrics import MAX_DIFFERENCES, MetricDifference
from kvtop.util.sanitize import safe_text
from kvtop.widgets.interfaces import RunViewer
from kvtop.widgets.toolkit.border import Label, key_label, text_label
from kvtop.widgets.toolkit.line import Span, fit, wrap
from kvtop.widgets.toolkit.table import (
    COLUMN_GAP,
    Cell,
    ColumnLayout,
    LiveTable,
    Row,
    value_cell,
    widened,
)
from kvtop.widgets.tracks import rate_text

_SERIES_WIDTH = 44
"""The width in cells reserved for a metric's name and first label. It takes priority over the
table's "against" column.
"""
_MAX_HELP_LENGTH = 300
_MAX_HELP_LINES = 3


class _MetricsTable[Item](LiveTable[Item]):
    DEFAULT_CSS = "_MetricsTable { padding: 0 1; }"
    SORTABLE = False

    def __init__(self, viewer: RunViewer) -> None:
        super().__init__(viewer.state)
        self.viewer = viewer

    @override
    def data_revision(self) -> object:
        if self.display:  # A hidden pane is refreshed too, when it is mounted.
            self.viewer.session.keep_metrics_fresh()
        return current_metrics(self.state)

    def _why_empty(self, is_compared: bool, result: str) -> str:
        if self.pattern is not None:
            return "No matches"
        if is_compared:
            return result
        if self.viewer.session.is_live:
            return "Waiting for metrics"
        return "The metrics were not compared at this time"


class DifferencesPane(_MetricsTable[MetricDifference]):
    """A table of the cluster's unusually high metrics. Unlikely causes are dimmed and come last."""

    NAME = "What differs"

    @override
    def update_data(self) -> None:
        self.update_items(cluster_differences(self.state))

    @override
    def identity(self, item: MetricDifference) -> Hashable:
        return series_text(item)

    @override
    def columns(self) -> Sequence[ColumnLayout]:
        rows = [self.row(item) for item in self.items]
        values, node, reference = (
            widened(column, (row[column.key].text for row in rows))
            for column in (
                ColumnLayout("values", "values", 6),
                ColumnLayout("node", "node", 4, align_right=False),
                ColumnLayout("reference", "against", 7, rank=1, align_right=False),
            )
        )
        room = self.inner_width - values.width - node.width - 2 * COLUMN_GAP
        width = max(1, min(_SERIES_WIDTH, room))
        series = ColumnLayout("series", "series", width, align_right=False, grow=1)
        return values, node, series, reference

    @override
    def row(self, item: MetricDifference) -> Row:
        style = "dim" if item.is_symptom else ""

        def draw_series(width: int) -> list[Span]:
            return [(fit(fitted_series_text(item, width), width), style)]

        return {
            "values": Cell(values_text(item), style),
            "node": Cell(safe_text(item.node), style or "bold"),
            "series": Cell("", draw=draw_series),
            "reference": Cell(REFERENCE_TEXTS[item.reference], "dim"),
        }

    @property
    def _is_compared(self) -> bool:
        return bool(current_metrics(self.state))

    @override
    def empty_text(self, width: int) -> list[str]:
        return wrap(self._why_empty(self._is_compared, "No series has risen much"), width)

    @override
    def status_labels(self) -> Sequence[Label]:
        return [text_label("the store's own metrics")]

    @override
    def footer_labels(self) -> Sequence[Label]:
        if self.has_focus and self.chosen is not None:
            return [key_label("enter", "help texts", "app.open_selection")]
        why_not_profiled = safe_text(self.state.health("perf_record").reason)
        return [text_label(why_not_profiled.removesuffix("."))]

    @override
    def open_selection(self) -> None:
        if self.chosen is not None:
            self.viewer.show_node(self.chosen.node)


class NodeDifferencesPane(DifferencesPane):
    """A table of one node's unusually high metrics, with the store's help texts.

    A short pane shows only the selected metric's help.
    """

    def __init__(self, viewer: RunViewer, node: str) -> None:
        super().__init__(viewer)
        self.node = node
        self.set_title(f"What differs on {node}")

    @override
    def update_data(self) -> None:
        metrics = current_metrics(self.state).get(self.node)
        self.update_items(list(metrics.differences[:MAX_DIFFERENCES]) if metrics else [])

    @property
    @override
    def _is_compared(self) -> bool:
        return self.node in current_metrics(self.state)

    @override
    def columns(self) -> Sequence[ColumnLayout]:
        return [column for column in super().columns() if column.key != "node"]

    @override
    def item_lines(self, item: MetricDifference, has_cursor: bool, width: int) -> list[Strip]:
        help_lines = (self.line_of((text, "dim")) for text in self._shown_help(item))
        return [*super().item_lines(item, has_cursor, width), *help_lines]

    @override
    def index_at(self, line: int) -> int:
        first = self.scroll_offset.y
        for index, item in enumerate(self.shown[first:], first):
            line -= 1 + len(self._shown_help(item))
            if line < 0:
                return index
        return len(self.shown)

    def _shown_help(self, item: MetricDifference) -> list[str]:
        room = self.size.height - self.header_height - len(self.shown)
        all_fit = sum(len(self._help(other)) for other in self.shown) <= room
        return self._help(item) if all_fit or item is self.chosen else []

    def _help(self, item: MetricDifference) -> list[str]:
        """Return a metric's wrapped help text, in quotes because it comes from the store."""
        if item.help in ("", item.metric):
            return []
        indent = self.cells_of("series").start
        text = f'"{safe_text(item.help, _MAX_HELP_LENGTH)}"'
        lines = wrap(text, max(1, self.inner_width - indent), max_lines=_MAX_HELP_LINES)
        return [" " * indent + line for line in lines]

    @override
    def footer_labels(self) -> Sequence[Label]:
        return [text_label("a series that has risen need not be the cause")]


class CallsPane(_MetricsTable[str]):
    """A table of each method's call rate, and the node that gets most of its calls."""

    NAME = "Calls"
    COLUMNS: ClassVar[tuple[ColumnLayout, ...]] = (
        ColumnLayout("rate", "per s", 6),
        ColumnLayout("method", "method", 10, align_right=False, grow=1),
        ColumnLayout("node", "most at", 7, rank=1, align_right=False, clip_middle=True),
    )
    sort_key = "rate"

    def __init__(self, viewer: RunViewer) -> None:
        super().__init__(viewer)
        self._rates = defaultdict[str, dict[str, float]](dict)
        """Calls per second, keyed by method and then by node."""

    @override
    def update_data(self) -> None:
        self._rates.clear()
        for node, metrics in current_metrics(self.state).items():
            for method, rate in metrics.call_rates:
                self._rates[method][node] = rate
        self.update_items(list(self._rates))

    @override
    def identity(self, item: str) -> Hashable:
        return item

    @override
    def row(self, item: str) -> Row:
        rates = self._rates[item]
        total = sum(rates.values())
        with_majority = next((node for node, rate in rates.items() if rate > total / 2), "")
        return {
            "rate": value_cell(rate_text, total),
            "method": Cell(safe_text(item)),
            "node": Cell(safe_text(with_majority), "dim"),
        }

    @override
    def empty_text(self, width: int) -> list[str]:
        is_compared = bool(current_metrics(self.state))
        return wrap(self._why_empty(is_compared, "The description finds no calls by method"), width)

    @override
    def footer_labels(self) -> Sequence[Label]:
        return [text_label("with kvtop's own")] if self.items else []
