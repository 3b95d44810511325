"""Drawing one row of a flamegraph."""

from __future__ import annotations

import pytest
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


def row(
    *edges: tuple[int, int],
    width: int = 12,
    style: FrameStyle = FILLED,
    fences=(),
    name: str = "name{}",
) -> Strip:
    return draw_row(
        [Box(node, 0, x0, x1) for node, (x0, x1) in enumerate(edges) if x1 > x0],
        width,
        lambda _: style,
        lambda node, cells: shorten(name.format(node), cells),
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


def test_a_name_that_does_not_fit_runs_over_the_edge_of_its_box() -> None:
    drawn = row((0, 3))

    assert drawn.text == "name0       "
    assert [segment.text for segment in drawn if segment.style.bgcolor == RED] == ["nam"]


def test_a_long_name_keeps_a_gap_to_the_next_box() -> None:
    assert row((0, 3), (5, 12)).text == "  ▊   name1▊"


def test_a_name_without_room_to_the_right_begins_left_of_its_box() -> None:
    drawn = row((8, 11))

    assert drawn.text == "      name0 "
    assert [segment.text for segment in drawn if segment.style.bgcolor == RED] == ["me0"]


def test_a_name_that_ends_in_its_box_leaves_the_edge() -> None:
    assert row((9, 12)).text == "      name0▊"


def test_an_ellipsis_takes_the_cell_of_the_edge_if_a_box_would_have_no_label() -> None:
    assert row((0, 6), (6, 12), name="epoll_wait").text == "epoll…epoll…"


def test_two_names_do_not_share_the_free_cells_between_their_boxes() -> None:
    assert row((0, 2), (9, 11), width=12).text == "name0 name1 "
    assert row((0, 2), (8, 10), width=11).text == "name0    ▊ "


def test_a_name_stays_within_the_graph_of_its_process() -> None:
    assert row((5, 7), width=20, fences=[0, 4, 8]).text.strip() == "▊"


@pytest.mark.parametrize(
    ("name", "label"), [("Persister._sync", "_sync"), ("AsgiLifespan.__call__", "AsgiL….__call__")]
)
def test_a_truncated_class_stays_only_before_a_special_method(name: str, label: str) -> None:
    width = 13 if name.startswith("P") else 16

    assert row((0, width), width=width, name=name).text.strip(" ▊") == label


def test_neighbors_of_the_same_color_are_separated_by_the_background() -> None:
    edges = [segment.style for segment in row((0, 5), (5, 12)) if segment.text == RIGHT_EDGE]

    assert edges == [Style(color=RED, bgcolor=BACKGROUND.bgcolor)] * 2


def test_frames_without_color_start_with_a_bar() -> None:
    assert row((0, 6), (6, 12), style=UNFILLED).text == "▏name0▏name1"


@given(
    st.lists(st.floats(0, 1), min_size=2, max_size=30).map(sorted),
    st.integers(1, 30),
    st.sampled_from(["put", "name{}", "a_longer_name", "计算总价格"]),
)
def test_every_row_has_exactly_the_requested_width(
    edges: list[float], width: int, name: str
) -> None:
    cells = [round(edge * width) for edge in edges]
    frames = zip(cells[::2], cells[1::2], strict=False)

    assert sum(segment.cell_length for segment in row(*frames, width=width, name=name)) == width
