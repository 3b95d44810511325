"""Drawing one row of a flamegraph."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st
from rich.color import Color
from rich.style import Style
from textual.strip import Strip

from kvtop.model.profile.layout import Box
from kvtop.widgets.flamegraph.palette import FrameStyle
from kvtop.widgets.flamegraph.rows import RIGHT_EDGE, draw_row
from kvtop.widgets.toolkit.line import shorten

BACKGROUND = Style(bgcolor="#000000")
RED = Color.parse("#aa0000")
FILLED = FrameStyle(Style(color="#ffffff", bgcolor=RED), RED)
UNFILLED = FrameStyle(Style(underline=True), None)


def row(*edges: tuple[int, int], width: int = 12, style: FrameStyle = FILLED, fences=()) -> Strip:
    return draw_row(
        [Box(node, 0, x0, x1) for node, (x0, x1) in enumerate(edges) if x1 > x0],
        width,
        lambda _: style,
        lambda node, cells: shorten(f"name{node}", cells),
        lambda _: Style(),
        BACKGROUND,
        marks={},
        fences=fences,
    )


def test_a_wide_frame_has_a_padded_label() -> None:
    assert row((0, 12)).text == " name0     ▊"


def test_a_narrow_frame_uses_all_its_cells_for_the_label() -> None:
    assert row((0, 6), (6, 12)).text == "name0▊name1▊"


def test_a_frame_has_no_label_rather_than_three_letters_of_it() -> None:
    assert row((0, 5), (5, 6), width=6).text == "    ▊▊"


def test_a_name_that_does_not_fit_stands_beside_its_box() -> None:
    assert row((0, 3)).text == "  ▊←name0   "


def test_a_name_beside_a_box_never_covers_the_next_box() -> None:
    assert row((0, 3), (8, 12)).text == "  ▊        ▊"


def test_a_name_never_stands_to_the_left_of_its_box() -> None:
    assert row((9, 12)).text.strip() == "▊"


def test_a_name_stays_within_the_graph_of_its_process() -> None:
    assert row((3, 6), width=20, fences=[0, 8]).text.strip() == "▊"


def test_neighbors_of_the_same_color_are_separated_by_the_background() -> None:
    edges = [segment.style for segment in row((0, 5), (5, 12)) if segment.text == RIGHT_EDGE]

    assert edges == [Style(color=RED, bgcolor=BACKGROUND.bgcolor)] * 2


def test_frames_without_color_start_with_a_bar() -> None:
    assert row((0, 6), (6, 12), style=UNFILLED).text == "▏name0▏name1"


@given(st.lists(st.floats(0, 1), min_size=2, max_size=30).map(sorted), st.integers(1, 30))
def test_every_row_has_exactly_the_requested_width(edges: list[float], width: int) -> None:
    cells = [round(edge * width) for edge in edges]
    frames = zip(cells[::2], cells[1::2], strict=False)

    assert sum(segment.cell_length for segment in row(*frames, width=width)) == width
