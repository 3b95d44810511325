"""The trace screens: system calls, locks, run queue, block I/O and memory accesses.

`trace_tables` defines the columns of each view.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import ClassVar, override

from msgspec.structs import replace

from kvtop.analysis.threads.lock_holders import holders_of_rows
from kvtop.analysis.threads.run_queue import run_queue_table
from kvtop.app.screens.base import PaneScreen
from kvtop.model.events import Health
from kvtop.model.events.trace import TraceCoverage, TraceReading, TraceView
from kvtop.model.profile.frames import Frame
from kvtop.model.state.run_state import default_label
from kvtop.report.tables.trace_tables import LAYOUTS, METRICS, TEXT_COLUMNS, TraceLine, merged
from kvtop.util.formatting import count, duration_text, percent_text, size_text, span_text
from kvtop.util.sanitize import safe_text
from kvtop.widgets.interfaces import RunViewer
from kvtop.widgets.keys import Key
from kvtop.widgets.samples import open_label
from kvtop.widgets.toolkit.table import Cell, ColumnLayout, LiveTable, Row, value_cell, widened

_WINDOW_SECONDS = 10.0  # The same window as in the views that have a collector.
_EXTRAPOLATED = "rate", "size", "total"
_FULL_COVERAGE = 0.995  # Any higher coverage would be shown as 100%.
_FORMAT_BY_UNIT: dict[str, Callable[[float | None], str]] = {
    "count": count,
    "bytes": size_text,
    "share": percent_text,
    "seconds": duration_text,
}


class TraceTable(LiveTable[TraceLine]):
    """The table for one kind of trace, such as system calls, with its rows summed by group."""

    def __init__(self, viewer: RunViewer, tool: TraceView) -> None:
        super().__init__(viewer.state)
        self.tool = tool
        self.columns_spec = LAYOUTS[tool]
        self.grouping = self.columns_spec.groupings[0]
        self.sort_key = "weight" if tool is TraceView.MEMORY else "total"
        self.set_title(self.columns_spec.name)
        self._coverage: TraceCoverage | None = None

    @override
    def data_revision(self) -> object:
        if not self.tool.has_collector:
            return int(self.state.newest), self.grouping
        health = self.state.health(self.tool)
        return id(self.state.traces.reading(self.tool)), self.grouping, health

    def _reading(self) -> TraceReading | None:
        if self.tool.has_collector:
            return self.state.traces.reading(self.tool)
        return run_queue_table(self.state, self.state.newest - _WINDOW_SECONDS, self.state.newest)

    @override
    def update_data(self) -> None:
        reading = self._reading()
        labels = {target.pid: target.label for target in self.state.targets.values()}

        def name_process(pid: int, comm: str) -> str:
            return safe_text(labels.get(pid) or default_label(comm, pid), 60)

        self._coverage = None if reading is None else reading.coverage
        if reading is None:
            self.update_items([])
            return
        holders = holders_of_rows(self.state, reading) if "holder" in self.grouping else {}
        self.update_items(merged(reading.rows, self.grouping, name_process, holders))

    @property
    def selected_frame(self) -> Frame | None:
        """The call site that waits for the selected lock. None unless grouped by caller."""
        line = self.chosen
        return line.caller if line is not None and "caller" in self.grouping else None

    @override
    def _sorted(self, items: list[TraceLine], key: str) -> list[TraceLine]:
        return sorted(super()._sorted(items, key), key=lambda line: line.is_idle)

    @override
    def collector_warning(self) -> str:
        status = self.state.health(self.tool)
        lacks_events = status.health in (Health.STALE, Health.UNAVAILABLE)
        return safe_text(status.reason) if lacks_events else ""

    @override
    def update_border(self) -> None:
        parts, coverage = [], self._coverage
        if coverage is not None:
            seconds = span_text(round(coverage.seconds, 1))
            if coverage.share < _FULL_COVERAGE:
                parts.append(f"estimated from {percent_text(coverage.share, 0)} of {seconds}")
            else:
                parts.append(f"{seconds} recorded")
            if coverage.lost:
                parts.append(f"LOST {coverage.lost:,}")
        self.set_subtitle(*parts, self.columns_spec.note)

    @override
    def columns(self) -> Sequence[ColumnLayout]:
        columns = []
        for key in self.grouping:
            title, width, grow = TEXT_COLUMNS[key]
            column = ColumnLayout(key, title, width, rank=grow, align_right=False, descending=False)
            column = replace(column, grow=grow, clip_middle=grow > 0)
            if key in ("who", "device"):
                column = widened(column, (item.texts[key] for item in self.items))
            columns.append(column)
        for rank, (key, title) in enumerate(self.columns_spec.metrics.items()):
            column = ColumnLayout(key, title, 7, rank=rank)
            if key == "failed":
                column = widened(column, (self._metric_cell(item, key).text for item in self.items))
            columns.append(column)
        return columns

    @override
    def identity(self, item: TraceLine) -> tuple[str, ...]:
        return tuple(item.texts[key] for key in self.grouping)

    @override
    def sort_value(self, item: TraceLine, key: str) -> float | str | None:
        return item.texts[key] if key in item.texts else self._metric_cell(item, key).value

    @override
    def row(self, item: TraceLine) -> Row:
        texts = {key: Cell(text) for key, text in item.texts.items()}
        return texts | {key: self._metric_cell(item, key) for key in self.columns_spec.metrics}

    def _metric_cell(self, line: TraceLine, key: str) -> Cell:
        assert self._coverage is not None
        unit, value = METRICS[key]
        cell = value_cell(_FORMAT_BY_UNIT[unit], value(line, self._coverage))
        if key in _EXTRAPOLATED and cell.value and self._coverage.share < _FULL_COVERAGE:
            return replace(cell, text=f"~{cell.text}")
        if key == "failed":
            texts = (f"{name} {count(times)}" for name, times in line.errors.most_common(1))
            return replace(cell, text=next(texts, ""))
        return cell

    @override
    def empty_text(self, width: int) -> list[str]:
        if self.pattern is not None:
            return ["No matches"]
        if self.state.health(self.tool).health is Health.UNAVAILABLE:
            return []
        return ["Tracing; events appear when they complete"]


class TraceScreen(PaneScreen):
    """Shows one kind of trace, such as system calls.

    The trace's collector, if it has one, runs while the screen is open.
    """

    KEYS: ClassVar[tuple[Key, ...]] = (Key("g", "group", "Change how rows are grouped", "group"),)
    DEFAULT_CSS = "TraceScreen > TraceTable { height: 1fr; }"
    viewer: RunViewer

    def __init__(self, viewer: RunViewer, tool: TraceView) -> None:
        super().__init__(viewer)
        self.pane = self.table = TraceTable(viewer, tool)

    @override
    def on_mount(self) -> None:
        if self.table.tool.has_collector:
            self.viewer.session.collectors.follow_tool(self.table.tool)

    def on_unmount(self) -> None:
        """Stop tracing."""
        self.viewer.session.collectors.follow_tool(None)

    @override
    def refresh_data(self) -> None:
        super().refresh_data()
        self.show_hints()

    def on_live_table_cursor_moved(self) -> None:
        """Update the footer's label for Enter to match the newly selected row."""
        self.show_hints()

    @override
    def footer_label(self, key: Key) -> str:
        if key.key == "enter":
            frame = self.table.selected_frame
            return "" if frame is None else open_label(frame)
        return super().footer_label(key)

    @override
    def open_selection(self) -> None:
        if (frame := self.table.selected_frame) is not None:
            self.viewer.show_function(frame.function)

    def action_group(self) -> None:
        """Switch to the next way of grouping the rows."""
        groupings = self.table.columns_spec.groupings
        self.table.grouping = groupings[(groupings.index(self.table.grouping) + 1) % len(groupings)]
        self.refresh_data()
