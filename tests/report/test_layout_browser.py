"""The layout of a report with a deep flamegraph: on a screen, on a phone and on paper."""

from __future__ import annotations

import pytest

from corpus.case import RECORDINGS
from kvtop.cli.report_input import open_input
from kvtop.report.compose import compose
from kvtop.report.html import write_html
from tests.browser import browser as browser
from tests.browser import needs_chromium

pytestmark = [pytest.mark.live, needs_chromium]

A4_WIDTH = 718
"""The pixels between the default margins."""


@pytest.fixture(scope="module")
def file(tmp_path_factory):
    path = tmp_path_factory.mktemp("report") / "report.html"
    report = compose(open_input(str(RECORDINGS / "n-plus-one.kvtop")))
    path.write_text(write_html(report), "utf-8")
    return path


@pytest.fixture
def page(browser, file):
    opened = browser.new_page(viewport={"width": 1280, "height": 500})
    errors = []
    opened.on("pageerror", lambda error: errors.append(str(error)))
    opened.goto(file.as_uri())
    yield opened
    opened.close()
    assert errors == []


def graph(page):
    return page.frame_locator("iframe >> nth=0")


def is_in_view(page, locator):
    box, size = locator.bounding_box(), page.viewport_size
    return all(
        box[start] >= 0 and box[start] + box[length] <= size[length]
        for start, length in (("x", "width"), ("y", "height"))
    )


def overflowing(page, selector):
    return page.locator(selector).evaluate_all(
        "all => all.filter(e => e.scrollWidth > e.clientWidth + 1).map(e => e.textContent)"
    )


def test_search_details_and_tooltip_stay_in_view_in_a_deep_graph(page):
    frame = page.locator("iframe").first
    height = graph(page).locator("svg.kvtop").bounding_box()["height"]
    assert frame.bounding_box()["height"] >= height > 800
    frame.evaluate("e => scrollBy(0, e.getBoundingClientRect().top + 250)")
    page.wait_for_function(
        "document.querySelector('iframe').contentDocument"
        ".querySelector('#head').transform.baseVal[0].matrix.f > 200"
    )
    boxes = (
        graph(page)
        .locator("g.box")
        .evaluate_all(
            "all => all.map(e => e.getBoundingClientRect())"
            ".map(b => [b.x + b.width / 2, b.y + 8, b.width])"
        )
    )
    x, y, _ = max((box for box in boxes if 720 < box[1] < 745), key=lambda box: box[2])
    corner = frame.bounding_box()
    page.mouse.move(corner["x"] + x, corner["y"] + y)

    assert graph(page).locator("#tip").get_attribute("visibility") == "visible"
    for selector in ("#search", "#details", "#tip"):
        assert is_in_view(page, graph(page).locator(selector)), selector


def test_the_search_key_works_without_a_click(page):
    page.keyboard.press("/")
    page.keyboard.type("describe")

    assert graph(page).locator("#search").input_value() == "describe"
    assert graph(page).locator("g.box.hit").count() > 0


def test_a_phone_shows_names_and_the_whole_diagnosis(page):
    page.set_viewport_size({"width": 390, "height": 800})

    assert overflowing(page, "#findings pre, #functions .scrollable, #endpoints .scrollable") == []
    assert "req/s  p50" in page.locator("#endpoints p").first.inner_text()


def test_paper_has_whole_lines_and_graphs_of_full_width(page):
    page.set_viewport_size({"width": A4_WIDTH, "height": 1000})
    page.emulate_media(media="print")
    page.evaluate("dispatchEvent(new Event('beforeprint'))")

    assert overflowing(page, "pre") == []
    assert page.locator("iframe").count() > 1
    for frame in page.frames[1:]:
        assert float(frame.locator("svg.kvtop").get_attribute("width")) > A4_WIDTH
    # A graph and its heading fit on one page.
    assert all(frame.bounding_box()["height"] < 800 for frame in page.locator("iframe").all())
