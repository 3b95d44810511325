"""The colors of a flamegraph's frames."""

from __future__ import annotations

import pytest
from rich.color import ColorSystem
from textual.color import BLACK, WHITE, Color

from kvtop.model.profile.categories import SHADES, Category
from kvtop.widgets.flamegraph.palette import Emphasis, Palette
from kvtop.widgets.toolkit.contrast import MIN_CONTRAST, contrast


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


@pytest.mark.parametrize("shade", range(SHADES))
def test_no_library_is_tinged_with_the_purple_of_the_kernel(shade: int) -> None:
    palette = Palette({Category.LIBRARY: Color.parse("#62a6ee")}, BLACK, mono=False)

    assert (
        360 * Color.from_rich_color(palette.category_style(Category.LIBRARY, shade).fill).hsl.h
        < 215
    )


@pytest.mark.parametrize("emphasis", Emphasis)
@pytest.mark.parametrize("color", ["#e9b04f", "#62a6ee", "#ae6ec4"])
def test_the_name_of_a_narrow_box_is_legible_on_it_and_beside_it(
    color: str, emphasis: Emphasis
) -> None:
    background = Color.parse("#16161e")
    palette = Palette({Category.LIBRARY: Color.parse(color)}, background, mono=False)

    style = palette.category_style(Category.LIBRARY, 0, emphasis, is_narrow=True)

    name, fill = map(Color.from_rich_color, (style.text.color, style.fill))
    assert min(contrast(name, fill), contrast(name, background)) >= MIN_CONTRAST
