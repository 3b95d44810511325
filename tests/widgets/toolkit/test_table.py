"""Live tables: rows in order, columns that fit, a cursor that follows its row."""

from __future__ import annotations

import re
from collections.abc import Hashable

import pytest

from kvtop.model.state.run_state import RunState
from kvtop.util.formatting import integer_text
from kvtop.widgets.toolkit.table import Cell, ColumnLayout, LiveTable, Row, fit_columns, value_cell
from tests.factories.run import make_state
from tests.widgets.app import WidgetApp
from tests.widgets.render import position_of, widget_text


class Table(LiveTable[tuple[str, float]]):
    COLUMNS = (
        ColumnLayout("name", "name", 6, 0, align_right=False, descending=False),
        ColumnLayout("n", "n", 6, 1),
    )
    sort_key = "n"

    def __init__(self, state: RunState) -> None:
        super().__init__(state)
        self.update_items([("a", 40.0), ("b", 30.0), ("c", 20.0), ("d", 10.0)])

    def data_revision(self) -> object:
        return None

    def identity(self, item: tuple[str, float]) -> Hashable:
        return item[0]

    def row(self, item: tuple[str, float]) -> Row:
        return {"name": Cell(item[0]), "n": value_cell(str, item[1])}

    def show(self, **values: float) -> str:
        """Replace the items, and return the names of the displayed rows in order."""
        self.update_items(sorted(values.items(), key=lambda item: -item[1]))
        return "".join(name for name, _ in self.shown)


@pytest.mark.parametrize(
    ("width", "expected"),
    [(30, [("a", 16), ("b", 5), ("c", 5)]), (16, [("a", 9), ("c", 5)]), (3, [("a", 5)])],
)
def test_columns_that_do_not_fit_are_dropped_by_priority(
    width: int, expected: list[tuple[str, int]]
) -> None:
    columns = [
        ColumnLayout("a", "a", 5, 0, grow=1),
        ColumnLayout("b", "b", 5, 2),
        ColumnLayout("c", "c", 5, 1),
    ]

    assert [(column.key, cells) for column, cells in fit_columns(columns, width)] == expected


async def test_a_sorted_column_is_in_order_even_after_a_small_change() -> None:
    table = Table(make_state())
    async with WidgetApp(table).run_test(size=(40, 12)):
        assert table.show(a=30, b=31, c=20, d=19) == "bacd"


async def test_the_cursor_follows_the_row_that_the_user_selected() -> None:
    table = Table(make_state())
    async with WidgetApp(table).run_test(size=(40, 12)) as pilot:
        table.focus()
        await pilot.press("down", "down")
        table.show(a=1, b=2, c=300, d=4)
        assert table.chosen == ("c", 300)


async def test_clicking_a_header_sorts_and_clicking_a_row_selects() -> None:
    table = Table(make_state())
    async with WidgetApp(table).run_test(size=(40, 12)) as pilot:
        await pilot.pause()
        await pilot.click(table, offset=(2, 1))
        assert (table.sort_key, [name for name, _ in table.shown]) == ("name", list("abcd"))
        await pilot.click(table, offset=(2, 1))
        assert [name for name, _ in table.shown] == list("dcba")
        await pilot.click(table, offset=(2, 3))
        assert table.chosen[0] == "c"


async def test_a_filter_survives_new_data() -> None:
    table = Table(make_state())
    async with WidgetApp(table).run_test(size=(40, 12)) as pilot:
        table.set_filter(re.compile("[bc]"))
        assert table.show(a=4, b=3, c=1, d=1) == "bc"
        table.set_filter(re.compile("no such"))
        await pilot.pause()
        assert "No matches" in widget_text(table)


@pytest.mark.parametrize("row_count", [3, 30])
async def test_the_table_scrolls_only_if_its_rows_do_not_fit(row_count: int) -> None:
    table = Table(make_state())
    async with WidgetApp(table).run_test(size=(40, 8)) as pilot:
        table.focus()
        table.show(**{f"row{n}": float(1000 - 10 * n) for n in range(row_count)})
        await pilot.press("end")
        assert f"row{row_count - 1}" in widget_text(table)
        assert ("row0 " in widget_text(table)) is (row_count == 3)


class WithDashes(Table):
    def row(self, item: tuple[str, float]) -> Row:
        return {"name": Cell(item[0]), "n": value_cell(integer_text, item[1] or None)}


@pytest.mark.parametrize(("last", "keys"), [(0, ["name"]), (5, ["name", "n"])])
async def test_a_column_is_hidden_while_it_has_only_dashes(last: int, keys: list[str]) -> None:
    table = WithDashes(make_state())
    table.update_items([("a", 0), ("b", last)])
    async with WidgetApp(table).run_test(size=(40, 12)):
        assert [column.key for column, _ in table.fitting_columns()] == keys


async def test_a_column_stays_when_its_values_go() -> None:
    table = WithDashes(make_state())
    async with WidgetApp(table).run_test(size=(40, 12)):
        columns = table.fitting_columns()
        table.update_items([("a", 0), ("b", 0)])

        assert table.fitting_columns() == columns


async def test_a_click_in_a_scrolled_table_selects_the_row_under_the_pointer() -> None:
    table = Table(make_state())
    async with WidgetApp(table).run_test(size=(40, 8)) as pilot:
        table.show(**{f"row{n}": 100.0 - n for n in range(30)})
        await pilot.press("end")

        await pilot.click(offset=position_of(pilot.app, "row27"))

        assert table.chosen[0] == "row27"
