"""The screen with the table of another perf tool: system calls, locks, run queue, disks, memory.

`tool_tables` says what each tool's table has. Rows that have the same texts in the columns of the
``grouping``, as ("who", "call"), are merged into one; the other columns are its figures.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import ClassVar

from kvtop.app.screens.base import PaneScreen
from kvtop.events import Health
from kvtop.events.trace import TraceCoverage, TraceView
from kvtop.util.formatting import count, duration_text, percent_text, size_text, span_text
from kvtop.util.sanitize import safe_text
from kvtop.widgets.keys import Key
from kvtop.widgets.tool_tables import FIGURES, TABLES, TEXTS, ToolLine, merged
from kvtop.widgets.toolkit.table import Cell, Column, LiveTable, Row, figure, widened
from kvtop.widgets.viewer import RunViewer

_SHOWN: dict[str, Callable[[float | None], str]] = {
    "count": count,
    "bytes": size_text,
    "share": percent_text,
    "seconds": duration_text,
}


class ToolRows(LiveTable[ToolLine]):
    def __init__(self, viewer: RunViewer, tool: TraceView) -> None:
        super().__init__(viewer.state)
        self.tool = tool
        self.about = TABLES[tool]
        self.grouping = self.about.groupings[0]
        self.sort_key = "weight" if tool is TraceView.MEMORY else "total"
        self.set_title(self.about.name)
        self._recording: TraceCoverage | None = None

    def data_revision(self) -> object:
        health = self.state.health(self.tool)
        return id(self.state.traces.reading(self.tool)), self.grouping, health

    def update_data(self) -> None:
        reading = self.state.traces.reading(self.tool)
        labels = {target.pid: target.label for target in self.state.targets.values()}

        def who(pid: int, comm: str) -> str:
            return safe_text(labels.get(pid) or self.state.info.name_process(comm, pid), 60)

        self._recording = None if reading is None else reading.coverage
        self.update_items(merged(() if reading is None else reading.rows, self.grouping, who))

    def complaint(self) -> str:
        status = self.state.health(self.tool)
        return safe_text(status.reason) if status.health is Health.UNAVAILABLE else ""

    def update_border(self) -> None:
        parts, recording = [], self._recording
        if recording is not None:
            parts.append(f"{span_text(round(recording.seconds, 1))} recorded")
            if recording.share < 0.995:
                parts.append(f"{percent_text(recording.share, 0)} of the time")
            if recording.lost:
                parts.append(f"LOST {recording.lost:,}")
        self.set_subtitle(*parts, self.about.note)

    def columns(self) -> Sequence[Column]:
        columns = []
        for key in self.grouping:
            title, width, grow = TEXTS[key]
            column = Column(key, title, width, rank=grow, right=False, descending=False)
            column = replace(column, grow=grow, middle=grow > 0)
            if key in ("who", "device"):
                column = widened(column, (item.texts[key] for item in self.items))
            columns.append(column)
        figures = enumerate(self.about.figures.items())
        return *columns, *(Column(key, title, 7, rank=place) for place, (key, title) in figures)

    def identity(self, item: ToolLine) -> tuple[str, ...]:
        return tuple(item.texts[key] for key in self.grouping)

    def sort_value(self, item: ToolLine, key: str) -> float | str | None:
        return item.texts[key] if key in item.texts else self._figure(item, key).value

    def row(self, item: ToolLine) -> Row:
        texts = {key: Cell(text) for key, text in item.texts.items()}
        return texts | {key: self._figure(item, key) for key in self.about.figures}

    def _figure(self, line: ToolLine, key: str) -> Cell:
        assert self._recording is not None
        unit, value = FIGURES[key]
        cell = figure(_SHOWN[unit], value(line, self._recording))
        if key == "failed":
            texts = (f"{name} {count(times)}" for name, times in line.errors.most_common(1))
            return cell._replace(text=next(texts, ""))
        return cell

    def empty_text(self, width: int) -> list[str]:
        if self.pattern is not None:
            return ["nothing matches the search"]
        if self.state.health(self.tool).health is Health.UNAVAILABLE:
            return []
        return ["recording: what has ended is shown …"]


class ToolScreen(PaneScreen):
    """The tool records only while this screen is open."""

    WORDS: ClassVar[dict[str, str]] = {"enter": ""}
    KEYS: ClassVar[tuple[Key, ...]] = (Key("g", "group", "group the rows otherwise", "group"),)
    DEFAULT_CSS = "ToolScreen > ToolRows { height: 1fr; }"
    viewer: RunViewer

    def __init__(self, viewer: RunViewer, tool: TraceView) -> None:
        super().__init__(viewer)
        self.pane = self.table = ToolRows(viewer, tool)

    def on_mount(self) -> None:
        self.viewer.session.collectors.follow_tool(self.table.tool)

    def on_unmount(self) -> None:
        self.viewer.session.collectors.follow_tool(None)

    def action_group(self) -> None:
        groupings = self.table.about.groupings
        self.table.grouping = groupings[(groupings.index(self.table.grouping) + 1) % len(groupings)]
        self.refresh_data()
