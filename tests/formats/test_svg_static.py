"""What an SVG flamegraph looks like without its script: positions, labels and colors."""

from __future__ import annotations

import colorsys
import re
import xml.etree.ElementTree as ET
from typing import NamedTuple

import pytest

from kvtop.formats.svg.boxes import legend_class, stylesheet
from kvtop.formats.svg.write import DEFAULT_VIEW, SvgView, write_svg
from kvtop.model.profile.categories import Category
from kvtop.model.profile.stacks import StackTable
from tests.factories.stacks import stack
from tests.formats.test_svg import META, SVG

CHARACTER_WIDTH = 7.2
"""The pixels that a character takes in a monospaced font of 12 pixels."""


class Rectangle(NamedTuple):
    left: float
    top: float
    right: float
    bottom: float


def draw(counts: dict[str, int], view: SvgView = DEFAULT_VIEW) -> ET.Element:
    """Return the static page for stacks such as ``"main parse"``."""
    table = StackTable()
    stacks = {stack(table, *names.split()): count for names, count in counts.items()}
    (page,) = ET.fromstring(write_svg({"": stacks}, table, META, view)).findall(f"{SVG}g")
    return page


def rectangle_of(element: ET.Element) -> Rectangle:
    x, y, width, height = (float(element.attrib[key]) for key in ("x", "y", "width", "height"))
    return Rectangle(x, y, x + width, y + height)


def boxes_of(page: ET.Element) -> dict[str, Rectangle]:
    return {
        title.text.partition(" (")[0]: rectangle_of(rectangle)
        for title, rectangle, *_ in page.findall(f"{SVG}g")
    }


def names_from_top(page: ET.Element) -> list[str]:
    boxes = boxes_of(page)
    return sorted(boxes, key=lambda name: boxes[name].top)


def test_the_root_is_at_the_bottom() -> None:
    assert names_from_top(draw({"main parse": 1})) == ["parse", "main", "all"]


def test_an_inverted_graph_has_the_root_at_the_top() -> None:
    page = draw({"main parse": 1}, SvgView(inverted=True))

    assert names_from_top(page) == ["all", "main", "parse"]


def test_the_view_of_callers_has_the_leaf_next_to_the_root() -> None:
    page = draw({"main parse": 1}, SvgView(callers=True))

    assert names_from_top(page) == ["main", "parse", "all"]


def test_siblings_fill_their_caller_with_a_thin_gap_between_them() -> None:
    boxes = boxes_of(draw({"main parse": 3, "main send": 1}))

    assert boxes["parse"].left == boxes["main"].left
    assert 0 < boxes["send"].left - boxes["parse"].right <= 1
    assert boxes["send"].right == pytest.approx(boxes["main"].right)


def test_a_label_lies_inside_its_box() -> None:
    _, (_, rectangle, label) = draw({"main": 1}).findall(f"{SVG}g")

    box = rectangle_of(rectangle)
    assert label.text == "main"
    assert box.left < float(label.attrib["x"]) < box.right
    assert box.top < float(label.attrib["y"]) < box.bottom


def test_a_long_name_is_cut_to_the_width_of_its_box() -> None:
    _, (_, rectangle, label) = draw({"x" * 190: 1}).findall(f"{SVG}g")

    label_end = float(label.attrib["x"]) + CHARACTER_WIDTH * len(label.text)
    assert 0 <= rectangle_of(rectangle).right - label_end < 3 * CHARACTER_WIDTH


def test_the_legend_is_below_the_graph() -> None:
    page = draw({"main": 1})

    _background, swatch, *_ = page.findall(f"{SVG}rect")
    assert rectangle_of(swatch).top > boxes_of(page)["all"].bottom


def test_a_name_in_the_legend_stands_beside_its_color() -> None:
    page = draw({"main": 1})

    swatch = rectangle_of(page.findall(f"{SVG}rect")[1])
    (name,) = page.findall(f"{SVG}text[.='application']")
    assert float(name.attrib["x"]) > swatch.right
    assert swatch.top < float(name.attrib["y"]) <= swatch.bottom


@pytest.mark.parametrize(
    ("category", "degrees"),
    [
        pytest.param(Category.APPLICATION, 35, id="orange"),
        pytest.param(Category.LIBRARY, 210, id="blue"),
        pytest.param(Category.KERNEL, 275, id="purple"),
    ],
)
def test_a_category_has_its_hue_in_both_themes(category: Category, degrees: int) -> None:
    fills = re.findall(rf"\.{legend_class(category)}>rect{{fill:#(\w{{6}})}}", stylesheet())

    hues = [360 * colorsys.rgb_to_hsv(*bytes.fromhex(fill))[0] for fill in fills]
    assert hues == pytest.approx([degrees, degrees], abs=15)
