"""A table for data that keeps changing. Sort order, filter and cursor survive each update.

`LiveTable.update_items` takes the new items. Only the rows on the screen are formatted.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterable, Sequence
from typing import Any, ClassVar, override

from msgspec import Struct
from msgspec.structs import replace
from rich.style import Style
from textual import events
from textual.geometry import Size
from textual.message import Message
from textual.strip import Strip

from kvtop.model.profile.request_labels import shorten_request
from kvtop.model.state.run_state import RunState
from kvtop.util.formatting import MISSING
from kvtop.util.user_regex import Pattern
from kvtop.widgets.keys import Key
from kvtop.widgets.toolkit.line import (
    Piece,
    Span,
    clip,
    clip_middle,
    fit,
    shorten,
    strip_of,
    width_of,
)
from kvtop.widgets.toolkit.pane import Pane

COLUMN_GAP = 2
_MAX_NAME_WIDTH = 24
_MAX_ROWS_TO_INSPECT = 30
"""Tables with at most this many rows hide the columns that have only missing values. Longer tables
do not, because the check formats every row on every redraw.
"""


class ColumnLayout(Struct, frozen=True):
    """The layout of a table column.

    Attributes:
        key: The name of the column's cell in each `Row`.
        title: The text in the header.
        width: The minimum width in cells.
        rank: If not all columns fit, those with the highest rank are dropped first.
        align_right: Whether text is right-aligned, as numbers are.
        grow: The column's share of the spare width.
        clip_middle: Whether long text is truncated in its middle instead of at its end.
        descending: The direction in which the column is sorted first.
    """

    key: str
    title: str
    width: int
    rank: int = 0
    align_right: bool = True
    grow: int = 0
    clip_middle: bool = False
    descending: bool = True


class Cell(Struct, frozen=True):
    """The content of a table cell.

    Attributes:
        text: Sanitized text.
        style: The name of its style.
        function: A function name to show after the text. `shorten` abbreviates it to fit.
        is_request: Whether the text is a query or a route, which `shorten_request` abbreviates.
        value: The sort key. None sorts last, and '' sorts by ``text``.
        draw: For a graphical cell, a function that fills exactly the width that it is given.
    """

    text: str
    style: str = ""
    function: str = ""
    value: float | str | None = ""
    draw: Callable[[int], Sequence[Span]] | None = None
    is_request: bool = False

    @property
    def has_value(self) -> bool:
        """Whether the cell shows something other than a blank or the dash for a missing value."""
        return self.text not in ("", MISSING) or bool(self.function or self.draw)


def value_cell(show: Callable[[Any], str], value: float | None, style: str = "") -> Cell:
    """Return a cell that shows a formatted number and sorts by the number itself."""
    return Cell(show(value), style, value=value)


Row = dict[str, Cell]


_EMPTY_CELL = Cell("")


def _cell_spans(cell: Cell, column: ColumnLayout, width: int) -> Sequence[Span]:
    if cell.draw is not None:
        return cell.draw(width)
    if cell.function:
        text = cell.text + shorten(cell.function, width - width_of(cell.text))
    elif cell.is_request:
        text = shorten_request(cell.text, width)
    elif column.clip_middle:
        text = clip_middle(cell.text, width)
    else:
        text = cell.text
    return [(fit(text, width, column.align_right), cell.style)]


def fit_columns(columns: Sequence[ColumnLayout], width: int) -> list[tuple[ColumnLayout, int]]:
    """Return the columns that fit into ``width`` cells, each with its actual width."""
    kept = list(columns)
    while len(kept) > 1 and sum(c.width for c in kept) + COLUMN_GAP * (len(kept) - 1) > width:
        kept.remove(max(reversed(kept), key=lambda c: c.rank))
    free_cells = width - sum(c.width for c in kept) - COLUMN_GAP * (len(kept) - 1)
    shares = sum(c.grow for c in kept)
    result = []
    for column in kept:
        extra = free_cells * column.grow // shares if shares and free_cells > 0 else 0
        free_cells -= extra
        shares -= column.grow
        result.append((column, column.width + extra))
    return result


def widened(column: ColumnLayout, names: Iterable[str]) -> ColumnLayout:
    """Return a copy of the column that is wide enough for ``names``, up to a maximum width."""
    longest = max(map(width_of, names), default=0)
    return replace(column, width=max(column.width, min(longest, _MAX_NAME_WIDTH)))


class LiveTable[Item](Pane):
    """A pane with one row per item.

    Subclasses implement `identity` and `row`, and may override `filter_text` and `sort_value`.
    """

    COLUMNS: ClassVar[tuple[ColumnLayout, ...]] = ()
    SORTABLE: ClassVar[bool] = True
    KEYS: ClassVar[tuple[Key, ...]] = (
        Key("up,k down,j", "cursor(-1) cursor(1)"),
        Key("pageup pagedown", "page(-1) page(1)"),
        Key("home end", "edge(0) edge(1)"),
    )
    sort_key: str | None = None
    descending = True
    awaits_items = False
    """Whether the table's items are still being computed. If so, an empty table shows no
    placeholder message."""

    class CursorMoved(Message):
        """The user selected another row."""

    def __init__(
        self, state: RunState, *, id: str | None = None, classes: str | None = None
    ) -> None:
        super().__init__(state, id=id, classes=classes)
        self._columns_with_values: set[str] = set()
        """The keys of the columns that have ever had a value. These columns stay visible, because
        otherwise the Raft pane's layout would jump at every election."""
        self.items: list[Item] = []
        self.shown: list[Item] = []
        self._cursor = 0
        self._cursor_identity: Hashable | None = None
        self._column_widths: list[tuple[ColumnLayout, int]] = []
        self._order_was_chosen = False

    # Hooks for subclasses

    def columns(self) -> Sequence[ColumnLayout]:
        """Return the columns. Override this if they depend on the data."""
        return self.COLUMNS

    def identity(self, item: Item) -> Hashable:
        """Return a key that stays the same while the item's values change."""
        raise NotImplementedError

    def sort_value(self, item: Item, key: str) -> float | str | None:
        """Return an item's sort key. Override this if formatting every row is too slow."""
        cell = self.row(item)[key]
        return cell.text if cell.value == "" else cell.value

    def filter_text(self, item: Item) -> str:
        """Return the text that a search is matched against."""
        return str(self.identity(item))

    def row(self, item: Item) -> Row:
        """Return an item's cells by column key."""
        raise NotImplementedError

    # Items

    def update_items(self, items: list[Item]) -> None:
        """Replace the items, keeping the cursor on the selected item."""
        self.items, self.awaits_items = items, False
        self._arrange()

    @override
    def forget(self) -> None:
        super().forget()
        self.sort_key, self.descending = type(self).sort_key, type(self).descending
        self._order_was_chosen = False
        self.update_items([])
        self.select(None)
        self.set_subtitle()
        self.awaits_items = True

    @override
    def set_filter(self, pattern: Pattern | None) -> None:
        self.pattern = pattern
        self._arrange()
        self.update_border()
        self.redraw()

    @property
    def chosen(self) -> Item | None:
        """The item under the cursor, or None if no item is shown."""
        return self.shown[self._cursor] if self.shown else None

    def select(self, identity: Hashable | None) -> None:
        """Pin the cursor to the item with this identity, or to the first row for None."""
        self._cursor, self._cursor_identity = 0, identity
        self._find_cursor()

    def _arrange(self) -> None:
        items = self.items
        if self.pattern is not None:
            items = [item for item in items if self.matches_filter(self.filter_text(item))]
        if self.sort_key is not None:
            items = self._sorted(items, self.sort_key)
        self.shown = items
        self._find_cursor()
        self.set_content_size(Size(self.size.width, len(self.shown) + self.header_height))

    def _sorted(self, items: list[Item], key: str) -> list[Item]:
        valued = [(self.sort_value(item, key), item) for item in items]
        pairs = [pair for pair in valued if pair[0] is not None]
        pairs.sort(key=lambda pair: pair[0], reverse=self.descending)  # type: ignore[arg-type,return-value]
        return [item for _, item in pairs] + [item for value, item in valued if value is None]

    def _find_cursor(self) -> None:
        if not self.shown:
            self._cursor = 0
            return
        if self._cursor_identity is not None:
            for index, item in enumerate(self.shown):
                if self.identity(item) == self._cursor_identity:
                    self._cursor = index
                    return
        self._cursor = min(self._cursor, len(self.shown) - 1)

    # Drawing

    def fitting_columns(self) -> list[tuple[ColumnLayout, int]]:
        """Return the columns that fit into the pane, each with its width."""
        hidden = self._columns_of_dashes()
        columns = [column for column in self.columns() if column.key not in hidden]
        return fit_columns(columns, self.inner_width)

    def _columns_of_dashes(self) -> set[str]:
        if len(self.items) > _MAX_ROWS_TO_INSPECT:
            return set()
        missing: set[str] = set()
        known = self._columns_with_values
        for row in map(self.row, self.items):
            missing |= {key for key, cell in row.items() if cell.text == MISSING}
            known |= {key for key, cell in row.items() if cell.has_value}
            if known >= missing | row.keys():
                break
        return missing - known

    def cells_of(self, key: str) -> range:
        """Return the x coordinates of a column, or an empty range if it was not drawn."""
        left = 0
        for column, cells in self._column_widths:
            if column.key == key:
                return range(left, left + cells)
            left += cells + COLUMN_GAP
        return range(0)

    @property
    def has_titles(self) -> bool:
        """Whether the first line names the columns."""
        return True

    @property
    def header_height(self) -> int:
        """The number of lines above the first row."""
        return len(self.warning_lines()) + (1 if self.has_titles else 0)

    @override
    def draw(self, width: int, height: int) -> list[Strip]:
        self._column_widths = self.fitting_columns()
        lines = [self.line([(text, self.style("warn"))]) for text in self.warning_lines()]
        if self.has_titles:
            lines.append(self._title_strip())
        first = self.scroll_offset.y
        last = first + max(0, height - len(lines))
        cursor = self._cursor if self.shows_cursor else None
        for index, item in enumerate(self.shown[first:last], first):
            lines += self.item_lines(item, index == cursor, width)
        if not self.shown and not self.awaits_items:
            lines += [self.line([(text, self.style("dim"))]) for text in self.empty_text(width)]
        return lines

    def item_lines(self, item: Item, has_cursor: bool, width: int) -> list[Strip]:
        """Return the lines that display an item.

        An override may return several lines, but scrolling assumes one line per item.
        """
        return [self._row_strip(self.row(item), has_cursor, width)]

    def index_at(self, line: int) -> int:
        """Return the index in `shown` of the item at ``line``, where 0 is the first visible row."""
        return self.scroll_offset.y + line

    @property
    def shows_cursor(self) -> bool:
        """Whether to highlight the selected row. On the dashboard, this requires the focus."""
        return self.has_focus or self.number is None

    def empty_text(self, width: int) -> list[str]:
        """Return the lines to show instead of rows if there are none."""
        return ["No matches" if self.pattern else "Waiting for data"]

    def _title_strip(self) -> Strip:
        pieces: list[Piece] = []
        head, sorted_style = self.style("head"), self.style("sorted")
        for column, cells in self._column_widths:
            if column.key == self.sort_key:
                mark = "" if not self._order_was_chosen else "▼" if self.descending else "▲"
                title = clip(column.title, max(1, cells - len(mark)))
                text = mark + title if column.align_right else title + mark
                pieces.append((fit(text, cells, column.align_right), sorted_style))
            else:
                pieces.append((fit(column.title, cells, column.align_right), head))
            pieces.append((" " * COLUMN_GAP, Style.null()))
        return self.line(pieces[:-1])

    def column_widths_of(self, row: Row) -> list[tuple[ColumnLayout, int]]:
        """Return the width of each cell of a row. By default, all rows have the same widths."""
        return self._column_widths

    def _row_strip(self, row: Row, cursor: bool, width: int) -> Strip:
        base = self.plain + self.style("cursor") if cursor else self.plain
        spans: list[Span] = []
        for column, cells in self.column_widths_of(row):
            spans += _cell_spans(row.get(column.key, _EMPTY_CELL), column, cells)
            spans.append((" " * COLUMN_GAP, ""))
        if base.reverse:
            spans = [(text, "") for text, _ in spans]  # colors would become backgrounds
        return strip_of(self.styled(spans[:-1]), width, base)

    # Keys and mouse

    def move_cursor_to(self, index: int) -> None:
        """Move the cursor to a row, and keep it on that row's item when the data changes."""
        if not self.shown:
            return
        self._cursor = max(0, min(index, len(self.shown) - 1))
        self._cursor_identity = self.identity(self.shown[self._cursor])
        height = max(1, self.size.height - self.header_height)
        self.scroll_into_view(self._cursor, height)
        self.redraw()
        self.post_message(self.CursorMoved())

    def action_cursor(self, step: int) -> None:
        """Move the cursor by rows."""
        self.move_cursor_to(self._cursor + step)

    def action_page(self, step: int) -> None:
        """Move the cursor by pages."""
        self.move_cursor_to(self._cursor + step * max(1, self.size.height - self.header_height))

    def action_edge(self, last: int) -> None:
        """Move the cursor to the last row if ``last`` is 1, or to the first."""
        self.move_cursor_to(len(self.shown) - 1 if last else 0)

    def sort_by(self, key: str) -> None:
        """Sort by a column, or reverse the order if the table is sorted by it already."""
        if key == self.sort_key:
            self.descending = not self.descending
        else:
            self.sort_key = key
            self.descending = next(c.descending for c in self.columns() if c.key == key)
        self._order_was_chosen = True
        self._arrange()
        self.update_border()
        self.redraw()

    def on_click(self, event: events.Click) -> None:
        """Sort by a clicked column title, or select a clicked row. A double click opens the row."""
        if (offset := event.get_content_offset(self)) is None:
            return
        (x, y), head = offset, self.header_height
        if self.has_titles and y == head - 1:
            left = 0
            for column, cells in self._column_widths:
                if left <= x < left + cells + COLUMN_GAP and self.SORTABLE:
                    self.sort_by(column.key)
                    return
                left += cells + COLUMN_GAP
        elif y >= head and (row := self.index_at(y - head)) < len(self.shown):
            self.move_cursor_to(row)
            if event.chain > 1:
                self.open_selection()
