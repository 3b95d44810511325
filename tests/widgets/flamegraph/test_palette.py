"""The colors of a flamegraph's frames."""

from __future__ import annotations

import pytest
from rich.color import ColorSystem
from textual.color import BLACK, WHITE, Color

from kvtop.model.profile.categories import Category
from kvtop.widgets.flamegraph.palette import Emphasis, Palette


def test_the_legend_shows_a_category_in_the_color_of_the_theme() -> None:
    purple = Color(174, 110, 196)
    palette = Palette({Category.KERNEL: purple}, BLACK, mono=False)

    fill = palette.category_style(Category.KERNEL).fill

    assert Color.from_rich_color(fill).rgb == pytest.approx(purple.rgb, abs=1)


@pytest.mark.parametrize("shade", range(7))
def test_the_selected_stack_stays_orange_on_a_light_background_with_256_colors(shade: int) -> None:
    palette = Palette({Category.APPLICATION: Color.parse("#f0bd66")}, WHITE, mono=False)

    fill = palette.category_style(Category.APPLICATION, shade, Emphasis.ON_SELECTED_STACK).fill

    assert fill is not None
    hue, saturation, _ = Color.from_rich_color(fill.downgrade(ColorSystem.EIGHT_BIT)).hsl
    assert 30 <= 360 * hue <= 45 and saturation > 0.9


def test_an_ansi_color_has_a_normal_and_a_bright_shade() -> None:
    palette = Palette({Category.APPLICATION: Color.parse("ansi_yellow")}, BLACK, mono=False)

    fills = (palette.category_style(Category.APPLICATION, shade).fill for shade in (0, 1))

    assert [fill.number for fill in fills if fill] == [3, 11]
