"""What ``perf top`` shows, live: every symbol that uses the CPU, also of kernel and libraries."""

from __future__ import annotations

from typing import ClassVar

from kvtop.profile.frames import Frame
from kvtop.profile.hotspots import Hotspot, hotspots
from kvtop.profile.labels import object_name
from kvtop.profile.scope import shown_event
from kvtop.util.formatting import count, percent
from kvtop.widgets.toolkit.table import Cell, Column, LiveTable, Row
from kvtop.widgets.viewer import RunViewer


class Symbols(LiveTable[Hotspot]):
    NAME = "Symbols (perf top)"
    COLLECTORS = ("perf_record",)
    COLUMNS: ClassVar[tuple[Column, ...]] = (
        Column("self", "self %", 7),
        Column("total", "total %", 7, rank=1),
        Column("symbol", "symbol", 20, right=False, grow=3, descending=False),
        Column("object", "object", 12, rank=2, right=False, grow=1, middle=True, descending=False),
    )
    sort_key = "self"

    def __init__(self, viewer: RunViewer) -> None:
        super().__init__(viewer.store)
        self._viewer = viewer
        self._weight = 0

    def data_revision(self) -> object:
        ring = self.store.ring
        return (
            self._viewer.scope,
            self._viewer.label,
            ring.revision,
            ring.event,
            ring.table.rename_count,
        )

    def update_data(self) -> None:
        ring, viewer = self.store.ring, self._viewer
        counts = ring.stack_counts(viewer.scope.filter(self.store.newest, viewer.label))
        self._weight = sum(counts.values())
        self.update_items(hotspots(self.store.table, counts, skip_interpreter_frames=True))

    def update_border(self) -> None:
        self.set_subtitle(
            f"{count(self._weight)} samples of {shown_event(self.store.ring) or 'the CPU'}"
        )

    def identity(self, item: Hotspot) -> object:
        return item.frame

    def filter_text(self, item: Hotspot) -> str:
        return f"{item.frame.symbol} {item.frame.object}"

    def sort_value(self, item: Hotspot, key: str) -> float | str | None:
        if key in ("self", "total"):
            return item.self_weight if key == "self" else item.total
        return item.frame.symbol if key == "symbol" else self._object(item.frame)

    def _object(self, frame: Frame) -> str:
        return object_name(self.store.table.display_frame(frame).object)

    def row(self, item: Hotspot) -> Row:
        weight = self._weight or 1
        return {
            "self": Cell(percent(100 * item.self_weight / weight), "bold"),
            "total": Cell(percent(100 * item.total / weight)),
            "symbol": Cell("", function=self.store.table.display_frame(item.frame).symbol),
            "object": Cell(self._object(item.frame), "dim"),
        }

    def look_closer(self) -> None:
        if self.chosen is not None:
            self._viewer.show_function(self.chosen.frame)
