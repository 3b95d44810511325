"""Blocks as plain text: aligned, printable, and no wider than the terminal."""

import os
import termios
from contextlib import redirect_stdout

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvtop.report.blocks import Item, Items, Table, Text, code_columns, number_columns, text_columns
from kvtop.report.text import stdout_width, write_text

COLUMNS = number_columns("Time (ms)") + code_columns("Function") + text_columns("Note")


def test_a_table_is_aligned_and_set_apart() -> None:
    table = Table(COLUMNS, [("5", "parse", "new"), ("1,200", "render_rows", "")])

    assert write_text([Text("above"), table, Text("below")]).splitlines() == [
        "above",
        "",
        "TIME (ms)  FUNCTION     NOTE",
        "        5  parse        new",
        "    1,200  render_rows",
        "",
        "below",
    ]


def test_a_table_without_headings_has_no_header() -> None:
    assert write_text([Table(text_columns("", "", ""), [("a", "", "b")])]) == "a  b\n"


def test_a_narrow_table_keeps_the_name_of_a_function_and_all_of_a_note() -> None:
    row = "5", "std::map<int, std::string>::find(int const&)", "waits for a response"

    assert write_text([Table(COLUMNS, [row])], 41).splitlines()[1:] == [
        "        5  std::map::find  waits for a",
        "                           response",
    ]


def test_the_details_of_an_item_are_indented_like_its_text() -> None:
    items = Items([Item("1.", "Slow", ["Try: --call-graph dwarf"])])

    assert write_text([items], 18) == "1. Slow\n   Try:\n   --call-graph\n   dwarf\n"


@given(st.text(), st.integers(1, 30), st.integers(40, 100))
def test_any_text_is_printable_and_fits(part: str, repeats: int, width: int) -> None:
    text = part * repeats
    table = Table(COLUMNS, [("1", text, text)], caption=text)

    lines = write_text([Text(text), Items([Item(text, text, [text])]), table], width).split("\n")

    assert all(line.isprintable() and len(line) <= width for line in lines)


@pytest.mark.parametrize(("columns", "width"), [(80, 80), (200, 100), (0, 100)])
def test_the_width_follows_a_narrow_terminal(columns: int, width: int) -> None:
    controller, terminal = os.openpty()
    termios.tcsetwinsize(terminal, (24, columns))

    with os.fdopen(controller), os.fdopen(terminal, "w") as stream, redirect_stdout(stream):
        assert stdout_width() == width
