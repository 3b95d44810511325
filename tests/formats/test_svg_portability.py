"""The SVG on a phone, in print, with other fonts and scripts, and without a clipboard."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING

import pytest

from kvtop.formats.svg.write import write_svg
from kvtop.model.profile.model import ProfileMeta
from kvtop.model.profile.stacks import StackTable
from tests.factories.stacks import stack
from tests.formats.test_svg_browser import (
    box,
    browser,
    example,
    example_shown,
    page,
    pytestmark,
    show,
    visit,
)

if TYPE_CHECKING:
    from playwright.sync_api import Browser, Locator, Page

__all__ = ["browser", "example_shown", "page", "pytestmark"]


def right_edge(element: Locator) -> float:
    bounds = element.bounding_box()
    assert bounds is not None
    return bounds["x"] + bounds["width"]


@pytest.mark.slow
def test_a_phone_lays_it_out_at_its_own_width(browser: Browser, tmp_path: Path) -> None:
    phone = browser.new_context(
        viewport={"width": 390, "height": 800}, is_mobile=True, has_touch=True
    )
    page, table = phone.new_page(), StackTable()
    show(page, tmp_path, example(table), table)
    page.wait_for_function("document.documentElement.getAttribute('width') == 390")
    assert page.evaluate("[innerWidth, visualViewport.scale]") == [390, 1]
    field = page.locator("#search").bounding_box()
    assert field is not None and field["width"] > 150
    page.locator(box(page, "medium")).tap()
    assert "medium" in (page.locator("#details").text_content() or "")
    phone.close()


def test_a_printed_page_is_light_and_has_no_toolbar(browser: Browser, tmp_path: Path) -> None:
    page, table = browser.new_page(color_scheme="dark"), StackTable()
    show(page, tmp_path, {stack(table, *"abcdefghij" * 20): 1}, table)
    page.keyboard.press("t")
    page.keyboard.press("t")
    fill = "element => getComputedStyle(element).fill"
    dark = page.locator(".back").first.evaluate(fill)
    assert page.evaluate("scrollY") > 0
    page.emulate_media(media="print", color_scheme="dark")
    assert page.locator(".back").first.evaluate(fill) != dark
    assert not page.locator("#tools").is_visible()
    # The title is at the top although the page was scrolled, and everything fits on one sheet.
    graph, title = (page.locator(name).bounding_box() for name in ("svg", "#title"))
    assert graph is not None and title is not None
    assert graph["height"] <= page.evaluate("innerHeight") + 1
    assert title["y"] - graph["y"] < 20
    page.close()


@pytest.mark.slow
def test_n_steps_through_the_matches(page: Page, example_shown: None) -> None:
    page.keyboard.press("/")
    page.keyboard.type("heavy|medium|light")
    page.keyboard.press("Enter")
    visited = []
    for key in ("n", "n", "n", "N"):
        visited.append(page.locator("#details tspan").text_content())
        page.keyboard.press(key)
    assert len(set(visited[:3])) == 3
    assert page.locator("#details tspan").text_content() == visited[2]
    assert page.locator("g.box.selected.hit").count() == 1


@pytest.mark.slow
def test_labels_stay_in_their_boxes_in_a_wider_font(page: Page, tmp_path: Path) -> None:
    table = StackTable()
    counts = {stack(table, "main", f"{n}_a_name_of_some_length_that_is_cut"): 1 for n in range(9)}
    text = write_svg({"": counts}, table, ProfileMeta("a title that is long " * 20))
    wider = text.replace("font-size: 12px;", "font-size: 12px; letter-spacing: 2px;", 1)
    assert wider != text
    visit(page, tmp_path / "wider.svg", wider)
    labels = page.locator("g.box:has(text)")
    assert labels.count() == 11
    for index in range(labels.count()):
        label = labels.nth(index)
        assert right_edge(label.locator("text")) <= right_edge(label.locator("rect")) + 1
    field = page.locator("#search").bounding_box()
    assert field is not None and right_edge(page.locator("#title")) < field["x"]


def test_a_right_to_left_name_does_not_reorder_the_numbers(page: Page, tmp_path: Path) -> None:
    table = StackTable()
    show(page, tmp_path, {stack(table, "main", "שלום"): 30}, table)
    page.locator("g.box").last.hover()
    assert page.locator("#details").text_content() == "שלום · 30 samples · 100.00% of all"
    character_xs = page.locator("#details").evaluate(
        "text => [...text.textContent].map((_, at) => text.getExtentOfChar(at).x)"
    )
    assert max(character_xs[:4]) < character_xs[7] < character_xs[8]


def test_truncation_does_not_split_surrogate_pairs(page: Page, tmp_path: Path) -> None:
    table = StackTable()
    counts = {stack(table, "main", f"{n % 10}" * n + "🔥" * 60): 1 for n in range(1, 12)}
    show(page, tmp_path, counts, table)
    labels = page.locator("g.box text").all_text_contents()
    assert sum("🔥" in label for label in labels) > 9
    assert page.evaluate("labels => labels.every((label) => !/\\p{Cs}/u.test(label))", labels)
    has_lone_surrogates = (
        "[...document.querySelectorAll('text')].some((t) => /\\p{Cs}/u.test(t.textContent))"
    )
    assert page.evaluate(has_lone_surrogates) is False


def test_a_failure_to_copy_is_reported(page: Page, example_shown: None) -> None:
    page.evaluate("Object.defineProperty(navigator, 'clipboard', { value: undefined })")
    page.locator(box(page, "medium")).hover()
    page.keyboard.press("c")
    page.wait_for_function("/^not copied/.test(document.querySelector('#details').textContent)")


def test_buttons_are_accessible_by_their_labels(page: Page, example_shown: None) -> None:
    page.get_by_role("searchbox", name="search").fill("medium")
    for name in ("reset", "icicle", "reverse", "interpreter", "light theme"):
        page.get_by_role("button", name=name).press("Enter")
    assert page.locator("#search").evaluate("element => element.value") == ""
    assert page.locator("[aria-pressed=true]").count() == 3
