"""The tables below the flamegraph: top functions, and the callers and callees of one of them."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from math import ceil
from typing import ClassVar, override

from textual import events
from textual.message import Message

from kvtop.analysis.functions.app_frames import AppFunction
from kvtop.model.profile.frames import Frame, FrameKind
from kvtop.model.profile.hotspots import Hotspot
from kvtop.model.profile.modules import display_name
from kvtop.util.formatting import plural
from kvtop.widgets.interfaces import Viewer
from kvtop.widgets.keys import Key
from kvtop.widgets.samples import function_name, location, name_style, place_cell, share_text
from kvtop.widgets.toolkit.line import shorten
from kvtop.widgets.toolkit.table import Cell, ColumnLayout, LiveTable, Row

_BAR_CELLS = 8
_TITLE_MARGIN_CELLS = 4


class FunctionTable(LiveTable[Hotspot]):
    """Functions with their share of a profile. The screen supplies the rows."""

    awaits_items = True

    class Chosen(Message):
        """The user pressed Enter on a row, or double-clicked it."""

        def __init__(self, table: FunctionTable, function: Frame) -> None:
            super().__init__()
            self.table = table
            self.function = function

    def __init__(self, viewer: Viewer, *, id: str | None = None) -> None:
        super().__init__(viewer.state, id=id)
        self._viewer = viewer
        self._total = 0
        self._unit = "samples"
        self.with_lines: Mapping[Frame, Frame] = {}
        """Maps each function to a frame with its most-sampled source line."""

    @override
    def data_revision(self) -> object:
        return None

    @override
    def identity(self, item: Hotspot) -> Frame:
        return item.frame

    @override
    def filter_text(self, item: Hotspot) -> str:
        return display_name(item.frame)

    @override
    def sort_value(self, item: Hotspot, key: str) -> float | str | None:
        if key == "total":
            return item.total
        if key == "function":
            return display_name(item.frame)
        if key == "location":
            return item.frame.object
        return item.self_weight

    @override
    def row(self, item: Hotspot) -> Row:
        style = name_style(item.frame)
        return {
            "self": Cell(share_text(item.self_weight, self._total, self._unit)),
            "total": Cell(share_text(item.total, self._total, self._unit)),
            "function": Cell("", style, function=function_name(self.state.table, item.frame)),
            "location": place_cell(
                location(self._viewer, self.with_lines.get(item.frame, item.frame))
            ),
        }

    @property
    def selected_frame(self) -> Frame | None:
        """The function under the cursor, with its most-sampled line if that is known."""
        if self.chosen is None:
            return None
        return self.with_lines.get(self.chosen.frame, self.chosen.frame)

    @override
    def open_selection(self) -> None:
        if self.chosen is not None:
            self.post_message(self.Chosen(self, self.chosen.frame))


class TopFunctions(FunctionTable):
    """A table of the same functions as perf top lists, sorted by self or total weight."""

    NAME = "Top functions"
    COLUMNS: ClassVar[tuple[ColumnLayout, ...]] = (
        ColumnLayout("self", "self", 6),
        ColumnLayout("total", "total", 6),
        ColumnLayout("bar", "", _BAR_CELLS, rank=2, align_right=False),
        ColumnLayout("function", "function", 24, align_right=False, grow=3, descending=False),
        ColumnLayout(
            "location",
            "location",
            18,
            1,
            align_right=False,
            grow=1,
            clip_middle=True,
            descending=False,
        ),
    )
    KEYS: ClassVar[tuple[Key, ...]] = (
        *FunctionTable.KEYS,
        Key("greater_than_sign,less_than_sign", "toggle_order", "Sort by self or by total",
            "sort", rank=1),
    )  # fmt: skip

    class CursorMoved(Message):
        """The user moved the cursor."""

    def __init__(self, viewer: Viewer) -> None:
        super().__init__(viewer, id="functions")
        self._max_weights = {"self": 1, "total": 1}

    @override
    def on_mount(self) -> None:
        self.order_by(self.sort_key or "self")

    def order_by(self, column: str) -> None:
        """Sort by a column.

        Unlike a second click on the column's title, a second call does not reverse the order.
        """
        self.sort_key = None
        self.sort_by(column)

    @override
    def on_resize(self, event: events.Resize) -> None:
        if self.chosen is not None and self.chosen is not self.shown[0]:
            self.reveal(self.chosen.frame)

    def show_functions(self, rows: Sequence[AppFunction], total: int, unit: str) -> None:
        """List the functions of a profile whose weight is ``total``, in ``unit``."""
        self._total, self._unit = total, unit
        self.with_lines = {row.frame: row.frame_with_line for row in rows}
        frame_id = self.state.table.intern
        functions = [
            Hotspot(frame_id(row.frame), row.frame, row.samples, round(row.total_share * total))
            for row in rows
            if row.frame.kind is not FrameKind.GROUP
        ]
        self._max_weights = {
            "self": max((function.self_weight for function in functions), default=0) or 1,
            "total": max((function.total for function in functions), default=0) or 1,
        }
        self.update_items(functions)
        self.update_border()
        self.redraw()

    @override
    def update_border(self) -> None:
        if self.awaits_items:
            return
        count = plural(len(self.shown), "function")
        self.set_subtitle(count if self.pattern is None else f"{count} of {len(self.items):,}")

    @override
    def row(self, item: Hotspot) -> Row:
        row = super().row(item)
        if self.sort_key == "total":
            share = item.total / self._max_weights["total"]
        else:
            share = item.self_weight / self._max_weights["self"]
        return row | {"bar": Cell("━" * ceil(share * _BAR_CELLS), row["function"].style)}

    @override
    def empty_text(self, width: int) -> list[str]:
        return ["No function matches" if self.items else "No samples"]

    def reveal(self, function: Frame) -> None:
        """Move the cursor to a function, without posting `CursorMoved`."""
        for index, item in enumerate(self.shown):
            if item.frame == function:
                super().move_cursor_to(index)
                return

    @override
    def move_cursor_to(self, index: int) -> None:
        super().move_cursor_to(index)
        self.post_message(self.CursorMoved())

    def action_toggle_order(self) -> None:
        """Sort by self time or by total time."""
        self.order_by("total" if self.sort_key == "self" else "self")
        self.move_cursor_to(0)


class NeighborTable(FunctionTable):
    """The direct callers or callees of a function, with the weight of those calls."""

    COLUMNS: ClassVar[tuple[ColumnLayout, ...]] = (
        ColumnLayout("total", "total", 6),
        ColumnLayout("function", "function", 18, align_right=False, grow=3),
        ColumnLayout(
            "location", "location", 14, rank=1, align_right=False, grow=1, clip_middle=True
        ),
    )
    SORTABLE = False
    DEFAULT_CSS = "NeighborTable:blur > .pane--cursor { background: $background; }"

    def __init__(self, viewer: Viewer, relation: str) -> None:
        """Create a table for one ``relation``, either "Callers" or "Callees"."""
        super().__init__(viewer, id=relation.lower())
        self._relation = relation
        self._function = ""

    @override
    def forget(self) -> None:
        super().forget()
        self._function = ""
        self.update_border()

    def show_calls(self, function: str, weights: Mapping[int, int], total: int, unit: str) -> None:
        """List a function's callers or callees as shares of ``total``.

        ``weights`` maps the frame ID of each caller or callee to the weight of its calls.
        """
        self._total, self._unit = total, unit
        frame = self.state.table.frame
        rows = [Hotspot(frame_id, frame(frame_id), 0, n) for frame_id, n in weights.items()]
        self.update_items(sorted(rows, key=lambda row: (-row.total, row.frame.symbol)))
        self.can_focus = bool(rows) or self.has_focus
        self._function = function
        self.update_border()
        self.redraw()

    @override
    def update_border(self) -> None:
        prefix = f"{self._relation} of "
        name = shorten(self._function, self.size.width - len(prefix) - _TITLE_MARGIN_CELLS)
        self.set_title(prefix + name if name else self._relation)

    @override
    def empty_text(self, width: int) -> list[str]:
        return [f"No {self._relation.lower()} in this view"]
