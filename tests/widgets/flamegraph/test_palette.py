"""The colors of a flamegraph's frames."""

from __future__ import annotations

import pytest
from textual.color import BLACK, Color

from kvtop.model.profile.categories import Category
from kvtop.widgets.flamegraph.palette import Palette


def test_the_legend_shows_a_category_in_the_color_of_the_theme() -> None:
    purple = Color(174, 110, 196)
    palette = Palette({Category.KERNEL: purple}, BLACK, mono=False)

    fill = palette.category_style(Category.KERNEL).fill

    assert Color.from_rich_color(fill).rgb == pytest.approx(purple.rgb, abs=1)
