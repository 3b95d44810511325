"""Bars, sparklines and braille plots."""

from __future__ import annotations

import pytest

from kvtop.widgets.toolkit.glyphs import BrailleCanvas, block_bar, sparkline, stacked_bar


def text_of(canvas: BrailleCanvas) -> list[str]:
    return ["".join(text for text, _ in row) for row in canvas.rows({})]


@pytest.mark.parametrize(
    ("share", "expected"), [(0.0, "    "), (0.001, "▏   "), (0.625, "██▌ "), (1.0, "████")]
)
def test_a_bar_is_as_long_as_its_share(share: float, expected: str) -> None:
    assert block_bar(share, 4) == expected


def test_a_stacked_bar_fills_its_width_despite_rounding() -> None:
    spans = stacked_bar([(1 / 3, "first"), (1 / 3, "second"), (1 / 3, "third")], 10)

    assert [len(text) for text, _ in spans] == [3, 4, 3, 0]


def test_a_sparkline_tells_a_zero_from_a_missing_value() -> None:
    assert sparkline([6.0, 0.0, None, 3.0]) == "▆▁ ▃"


def test_an_area_is_filled_from_the_bottom() -> None:
    canvas = BrailleCanvas(width=3, height=2)

    canvas.draw_area([1.0, 1.0, 0.0, 0.0, None, None], "first")

    assert text_of(canvas) == ["⣿  ", "⣿⣀ "]


def test_a_line_joins_neighboring_values() -> None:
    canvas = BrailleCanvas(width=1, height=1)

    canvas.draw_line([0.0, 1.0], "first")

    assert text_of(canvas) == ["⣸"]


def test_a_line_does_not_bridge_a_gap() -> None:
    canvas = BrailleCanvas(width=2, height=1)

    canvas.draw_line([0.0, None, 1.0, None], "first")

    assert text_of(canvas) == ["⡀⠁"]
