"""The SVG on a phone, on paper, in other fonts and scripts, and without a clipboard."""

from __future__ import annotations

from pathlib import Path

from playwright.sync_api import Browser, Locator, Page

from kvtop.formats.svg.write import SvgMeta, write_svg
from kvtop.profile.stacks import StackTable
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

__all__ = ["browser", "example_shown", "page", "pytestmark"]


def right(element: Locator) -> float:
    place = element.bounding_box()
    assert place is not None
    return place["x"] + place["width"]


def test_a_phone_shows_it_in_its_own_width(browser: Browser, tmp_path: Path) -> None:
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


def test_paper_is_light_and_has_no_buttons(browser: Browser, tmp_path: Path) -> None:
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
    # The title stands on top, however far the page was scrolled, and all is on one sheet.
    whole, title = (page.locator(name).bounding_box() for name in ("svg", "#title"))
    assert whole is not None and title is not None
    assert whole["height"] <= page.evaluate("innerHeight") + 1
    assert title["y"] - whole["y"] < 20
    page.close()


def test_n_goes_from_match_to_match(page: Page, example_shown: None) -> None:
    page.keyboard.press("/")
    page.keyboard.type("heavy|medium|light")
    page.keyboard.press("Enter")
    seen = []
    for key in ("n", "n", "n", "N"):
        seen.append(page.locator("#details tspan").text_content())
        page.keyboard.press(key)
    assert len(set(seen[:3])) == 3
    assert page.locator("#details tspan").text_content() == seen[2]
    assert page.locator("g.box.selected.hit").count() == 1


def test_labels_stay_in_their_boxes_in_a_wider_font(page: Page, tmp_path: Path) -> None:
    table = StackTable()
    counts = {stack(table, "main", f"{n}_a_name_of_some_length_that_is_cut"): 1 for n in range(9)}
    text = write_svg({"": counts}, table, SvgMeta("a title that is long " * 20))
    wider = text.replace("font-size: 12px;", "font-size: 12px; letter-spacing: 2px;", 1)
    assert wider != text
    visit(page, tmp_path / "wider.svg", wider)
    labels = page.locator("g.box:has(text)")
    assert labels.count() == 11
    for at in range(labels.count()):
        label = labels.nth(at)
        assert right(label.locator("text")) <= right(label.locator("rect")) + 1
    field = page.locator("#search").bounding_box()
    assert field is not None and right(page.locator("#title")) < field["x"]


def test_a_name_from_right_to_left_leaves_the_figures_in_their_place(
    page: Page, tmp_path: Path
) -> None:
    table = StackTable()
    show(page, tmp_path, {stack(table, "main", "שלום"): 30}, table)
    page.locator("g.box").last.hover()
    assert page.locator("#details").text_content() == "שלום · 30 samples · 100.00 % of all"
    places = page.locator("#details").evaluate(
        "text => [...text.textContent].map((_, at) => text.getExtentOfChar(at).x)"
    )
    assert max(places[:4]) < places[7] < places[8]


def test_no_half_of_a_character_is_shown(page: Page, tmp_path: Path) -> None:
    table = StackTable()
    counts = {stack(table, "main", f"{n % 10}" * n + "🔥" * 60): 1 for n in range(1, 12)}
    show(page, tmp_path, counts, table)
    labels = page.locator("g.box text").all_text_contents()
    assert sum("🔥" in label for label in labels) > 9
    assert page.evaluate("labels => labels.every((label) => !/\\p{Cs}/u.test(label))", labels)
    halves = "[...document.querySelectorAll('text')].some((t) => /\\p{Cs}/u.test(t.textContent))"
    assert page.evaluate(halves) is False


def test_what_cannot_be_copied_is_said(page: Page, example_shown: None) -> None:
    page.evaluate("Object.defineProperty(navigator, 'clipboard', { value: undefined })")
    page.locator(box(page, "medium")).hover()
    page.keyboard.press("c")
    page.wait_for_function("/^not copied/.test(document.querySelector('#details').textContent)")


def test_buttons_are_called_by_what_stands_on_them(page: Page, example_shown: None) -> None:
    page.get_by_role("searchbox", name="search").fill("medium")
    for name in ("show all", "upside down", "by function", "interpreter", "dark page"):
        page.get_by_role("button", name=name).press("Enter")
    assert page.locator("#search").evaluate("element => element.value") == ""
    assert page.locator("[aria-pressed=true]").count() == 3
