"""The differential SVG in a real browser: tooltips, colors, widths and rates."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING

import pytest

from kvtop.formats.svg.diff import DiffMeta, write_svg_delta, write_svg_diff
from kvtop.model.profile.stacks import StackTable
from tests.browser import browser as browser
from tests.factories.stacks import stack
from tests.formats.test_svg import META
from tests.formats.test_svg_browser import box, names, pytestmark, share, visit
from tests.formats.test_svg_browser import page as page
from tests.formats.test_svg_diff import TIMED, boxes, example

if TYPE_CHECKING:
    from playwright.sync_api import Page

__all__ = ["pytestmark"]


def show(page: Page, directory: Path, diff: DiffMeta = TIMED) -> str:
    table = StackTable()
    before, after = example(table)
    text = write_svg_diff({"": before}, {"": after}, table, META, diff)
    visit(page, directory / "diff.svg", text)
    return text


def color_class(page: Page, name: str) -> str:
    classes = page.locator(box(page, name)).first.get_attribute("class") or ""
    return next(name for name in classes.split() if name not in ("box", "selected", "hover"))


@pytest.mark.slow
def test_the_script_uses_the_static_colors_and_shows_both_sides(page: Page, tmp_path: Path) -> None:
    drawn = boxes(show(page, tmp_path))
    for name in ("grows", "shrinks", "steady", "main"):
        assert color_class(page, name) == drawn[name][0]
    page.locator(box(page, "grows")).hover()
    tip = page.locator("#tip").text_content() or ""
    for part in ("20.00% → 60.00%", "+40.00 points", "×3.00", "200 → 1,200 samples", "significant"):
        assert part in tip
    page.locator(box(page, "steady")).hover()
    assert "may be noise" in (page.locator("#tip").text_content() or "")
    legend = page.locator("#foot").text_content() or ""
    for entry in ("red: more", "blue: less", "twice or more", "half or less", "within the noise"):
        assert entry in legend
    red, blue, pale = (
        page.locator(box(page, name)).evaluate(
            "e => getComputedStyle(e.querySelector('rect')).fill.match(/\\d+/g).map(Number)"
        )
        for name in ("grows", "shrinks", "steady")
    )
    assert red[0] > red[2] + 80 and blue[2] > blue[0] + 80 and max(pale) - min(pale) < 20


def test_the_widths_of_before_reveal_removed_functions(page: Page, tmp_path: Path) -> None:
    show(page, tmp_path)
    assert "gone" not in names(page)
    assert share(page, box(page, "grows")) == pytest.approx(0.6, abs=0.01)
    page.locator("#widthBefore").click()
    assert page.locator("#widthBefore").get_attribute("aria-pressed") == "true"
    assert share(page, box(page, "gone")) == pytest.approx(0.2, abs=0.01)
    assert share(page, box(page, "grows")) == pytest.approx(0.2, abs=0.01)
    assert color_class(page, "gone") == "less3"
    page.keyboard.press("w")
    assert "gone" not in names(page)


def test_the_svg_can_open_with_the_widths_of_before(page: Page, tmp_path: Path) -> None:
    show(page, tmp_path, DiffMeta(has_widths_of_before=True))
    assert share(page, box(page, "gone")) == pytest.approx(0.2, abs=0.01)


def test_rates_can_be_shown_instead_of_shares(page: Page, tmp_path: Path) -> None:
    show(page, tmp_path)
    page.locator("#rates").click()
    page.locator(box(page, "grows")).hover()
    assert "20.0/s → 60.0/s" in (page.locator("#tip").text_content() or "")
    link = page.evaluate("location.href")
    assert "rates" in link


def test_the_svg_can_open_with_rates(page: Page, tmp_path: Path) -> None:
    show(page, tmp_path, DiffMeta("calm", "busy", (10.0, 20.0), "time"))
    assert page.locator("#rates").get_attribute("aria-pressed") == "true"
    page.keyboard.press("p")
    assert page.locator("#rates").get_attribute("aria-pressed") == "false"


def test_rates_are_not_offered_without_durations(page: Page, tmp_path: Path) -> None:
    show(page, tmp_path, DiffMeta())
    assert page.locator("#rates").count() == 0 and page.locator("#widthBefore").count() == 1


@pytest.mark.slow
def test_a_delta_profile_shows_decreases_and_increases(page: Page, tmp_path: Path) -> None:
    table = StackTable()
    deltas = {stack(table, "main", "fell"): -300, stack(table, "main", "rose"): 100}
    visit(page, tmp_path / "net.svg", text := write_svg_delta({"": deltas}, table, META))
    drawn = boxes(text)
    for name, width, tooltip in (("fell", 0.75, "-300 samples"), ("rose", 0.25, "+100 samples")):
        assert share(page, box(page, name)) == pytest.approx(width, abs=0.01)
        assert color_class(page, name) == drawn[name][0]
        page.locator(box(page, name)).hover()
        assert tooltip in (page.locator("#tip").text_content() or "") and drawn[name][1] == tooltip
    assert page.locator("#widthBefore").count() == page.locator("#rates").count() == 0
