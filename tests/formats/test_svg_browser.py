"""The SVG in a real browser: mouse, keyboard, search, hostile names, and no network access."""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING

import pytest

from kvtop.formats.svg import write as svg
from kvtop.formats.svg.static import WIDTH
from kvtop.formats.svg.write import SvgView, write_svg
from kvtop.model.profile.frames import Frame, FrameKind
from kvtop.model.profile.labels import shorten
from kvtop.model.profile.model import ProfileMeta
from kvtop.model.profile.stacks import StackTable, pack
from tests.browser import browser as browser
from tests.browser import needs_chromium
from tests.factories.stacks import stack
from tests.formats.test_svg import HOSTILE, META

if TYPE_CHECKING:
    from playwright.sync_api import Browser, Page

LONG_NAMES = [
    "Raft::init::{lambda at line 1034}",
    "shop::v2_v1_4::by_price::operator()",
    "<shop::Checkout as core::future::Future>::poll",
    "serde::de::<impl serde::Deserialize for Vec<T>>::deserialize",
    "std::map<std::basic_string<char, std::allocator<char>>, int>::operator[](int const&)",
    "void boost::detail::complete<boost::binder1<std::_Bind<void (S::*(int))(int)>>>(base*, bool)",
    "core::ptr::drop_in_place<alloc::sync::Arc<tokio::Handle>>::h0123456789abcdef",
    "<alloc::vec::Vec<T> as core::fmt::Display>::fmt",
    "main::{lambda(int)#1}::operator()(int) const",
    "(anonymous namespace)::Table<int>::operator->() const &",
    "org.acme.InvoiceTemplateRenderer.render",
    "MediaWiki\\Parser\\Preprocessor::parse",
    "Admin::RepositoriesController#show",
    "net/http.(*conn).serve.func1",
    "go.etcd.io/etcd/raft/v3.(*raft).stepLeader",
    "Server.handle.<locals>.<lambda>",
    "std::ostream& operator<< <char>(std::ostream&, X<(1 > 0)>)",
    "operator new(unsigned long)",
    "finish_task_switch.isra.0",
    "__libc_start_main@@GLIBC_2.34",
    "uvloop.loop.Loop.run_until_complete [body]",
    "std::basic_string[abi:cxx11]::append(char const*)",
    "__x64_sys_clock_nanosleep",
    "__GI___fdatasync_of_some_length",
    "a < b and other text that is no name (",
]
pytestmark = [pytest.mark.live, needs_chromium]


@pytest.fixture
def page(browser: Browser) -> Iterator[Page]:
    """Open a page. A script error or a network request fails the test."""
    new_page = browser.new_page(viewport={"width": 1280, "height": 720})
    errors: list[str] = []
    requests: list[str] = []
    new_page.on("pageerror", lambda error: errors.append(str(error)))
    new_page.on("request", lambda request: requests.append(request.url))
    yield new_page
    new_page.close()
    assert errors == []
    assert [url for url in requests if not url.startswith("file:")] == []


def visit(page: Page, file: Path, text: str) -> None:
    file.write_text(text, "utf-8")
    page.goto(file.as_uri())


def show(page: Page, directory: Path, counts: dict[int, int], table: StackTable) -> None:
    visit(page, directory / "profile.svg", write_svg({"": counts}, table, META))


@pytest.fixture
def example_shown(page: Page, tmp_path: Path) -> None:
    table = StackTable()
    show(page, tmp_path, example(table), table)


def example(table: StackTable) -> dict[int, int]:
    path = ("_start", "main", "_PyEval_EvalFrameDefault", "medium")
    # packed_id keeps the interpreter frame as such, although the stack has no Python frame.
    with_interpreter_frame = table.packed_id(
        pack([table.frame_id(name, "/bin/x") for name in path])
    )
    return {
        stack(table, "_start", "main", "heavy", "k:ksys_read"): 50,
        stack(table, "_start", "main", "heavy"): 20,
        with_interpreter_frame: 20,
        stack(table, "_start", "light", "heavy"): 10,
    }


def names(page: Page) -> list[str]:
    """Return the labels of the drawn boxes."""
    return [text.strip() for text in page.locator("g.box > text").all_text_contents()]


def box(page: Page, name: str) -> str:
    return f"g.box:has(> text:text-is('{name}'))"


def share(page: Page, selector: str) -> float:
    """Return the width of a box as a share of the root's."""
    width = "element => element.querySelector('rect').getBBox().width"
    root_width = page.locator(box(page, "all")).evaluate(width)
    return float(page.locator(selector).first.evaluate(width)) / float(root_width)


def test_boxes_have_their_share_of_the_width_and_show_weights_on_hover(
    page: Page, example_shown: None
) -> None:
    assert share(page, box(page, "main")) == pytest.approx(0.9, abs=0.01)
    assert share(page, box(page, "ksys_read")) == pytest.approx(0.5, abs=0.01)
    page.locator(box(page, "main")).hover()
    details = page.locator("#details").text_content() or ""
    assert "main" in details and "90 samples" in details and "90.00% of all" in details
    tip = page.locator("#tip")
    assert tip.get_attribute("visibility") == "visible"
    assert "self 0 samples" in (tip.text_content() or "")
    page.mouse.move(2, 2)
    assert tip.get_attribute("visibility") == "hidden"


def test_click_zooms_in_and_escape_reset_and_the_root_zoom_out(
    page: Page, example_shown: None
) -> None:
    all_names = names(page)
    page.locator(box(page, "medium")).click()
    assert names(page) == ["all", "main", "medium"]
    assert share(page, box(page, "medium")) == pytest.approx(1, abs=0.01)
    page.keyboard.press("Escape")
    assert "heavy" in names(page) and "light" not in names(page)
    page.locator("#reset").click()
    assert names(page) == all_names
    page.locator(box(page, "medium")).click()
    page.locator(box(page, "all")).click()
    assert names(page) == all_names


@pytest.mark.parametrize("name", ["operator[]", "raft.(*node).run", "operator|"])
def test_search_finds_a_pasted_name(page: Page, tmp_path: Path, name: str) -> None:
    table = StackTable()
    show(page, tmp_path, {stack(table, name): 30, stack(table, "operator+"): 70}, table)

    page.locator("#search").fill(name)

    assert page.locator("#matched").text_content() == "matched 30.00%"


def test_a_saved_search_is_there_when_the_file_opens(page: Page, tmp_path: Path) -> None:
    table = StackTable()
    counts = {stack(table, "audit"): 30, stack(table, "send"): 70}

    visit(page, tmp_path / "a.svg", write_svg({"": counts}, table, META, SvgView(search="audit")))

    assert page.locator("#matched").text_content() == "matched 30.00%"


def test_search_in_a_zoom_gives_both_shares(page: Page, tmp_path: Path) -> None:
    table = StackTable()
    weights = {("parse", "hash"): 15, ("parse",): 45, ("render", "hash"): 40}
    show(page, tmp_path, {stack(table, *names): weights[names] for names in weights}, table)

    page.locator("#search").fill("hash")
    page.locator(box(page, "parse")).click()

    assert page.locator("#matched").text_content() == "matched 55.00% of all, 25.00% of the zoom"


def test_search_marks_boxes_and_counts_nested_matches_once(page: Page, example_shown: None) -> None:
    page.keyboard.press("/")
    page.keyboard.type("^heavy$|read")
    assert page.locator("#matched").text_content() == "matched 80.00%"
    assert page.locator("g.box.hit").count() == 3
    assert page.locator("g.box.miss").count() == page.locator("g.box").count() - 3
    page.keyboard.press("Escape")
    assert page.locator("#matched").text_content() == ""
    assert page.locator("g.box.hit").count() == 0
    page.locator("#search").fill("(")
    assert "regular expression" in (page.locator("#matched").text_content() or "")
    page.locator("#search").fill("HEAVY")
    assert page.locator("#matched").text_content() == "matched 0.00%"
    page.locator("#search").fill("ksys")
    page.locator("#search").press("Enter")
    page.keyboard.press("i")
    assert page.locator("g.box.hit").count() == 1


def test_interpreter_frames_can_be_toggled(page: Page, example_shown: None) -> None:
    assert "_PyEval_EvalFrameDefault" not in names(page)
    page.locator("#allFrames").click()
    assert page.locator("#allFrames").get_attribute("aria-pressed") == "true"
    assert any(name.startswith("_PyEval") for name in names(page))
    page.keyboard.press("a")
    assert not any(name.startswith("_PyEval") for name in names(page))


def test_reversing_puts_the_leaf_functions_first(page: Page, example_shown: None) -> None:
    page.locator("#reverse").click()
    heavy = box(page, "heavy")
    # heavy was the leaf 30 times, called by main and by light; ksys_read 50 times.
    assert share(page, box(page, "ksys_read")) == pytest.approx(0.5, abs=0.01)
    assert max(
        share(page, f":nth-match({heavy}, {n + 1})") for n in range(page.locator(heavy).count())
    ) == pytest.approx(0.5, abs=0.01)


def test_icicle_puts_the_root_at_the_top(page: Page, example_shown: None) -> None:
    top = "element => element.querySelector('rect').getBBox().y"
    root = box(page, "all")
    medium = box(page, "medium")
    assert page.locator(root).evaluate(top) > page.locator(medium).evaluate(top)
    page.locator("#icicle").click()
    assert page.locator(root).evaluate(top) < page.locator(medium).evaluate(top)


@pytest.mark.parametrize("all_frames", [True, False])
def test_startup_frames_can_be_toggled(page: Page, tmp_path: Path, all_frames: bool) -> None:
    table = StackTable()
    view = SvgView(all_frames=all_frames)
    visit(page, tmp_path / "profile.svg", write_svg({"": example(table)}, table, META, view))
    assert ("_start" in names(page)) is all_frames

    page.keyboard.press("a")

    assert ("_start" in names(page)) is not all_frames
    assert share(page, box(page, "main")) == pytest.approx(0.9, abs=0.01)
    page.reload()
    assert ("_start" in names(page)) is not all_frames


def test_the_page_says_that_it_hides_frames_while_it_does(page: Page, example_shown: None) -> None:
    notes = page.locator("text.note")
    assert "frames are hidden" in " ".join(notes.all_text_contents())

    page.keyboard.press("a")

    assert "frames are hidden" not in " ".join(notes.all_text_contents())


def test_the_zoom_stays_when_all_frames_are_shown(page: Page, example_shown: None) -> None:
    page.locator(box(page, "medium")).click()

    page.keyboard.press("a")

    assert share(page, box(page, "medium")) == pytest.approx(1, abs=0.01)


def test_arrow_keys_move_the_selection_and_enter_zooms(page: Page, example_shown: None) -> None:
    for key in ("ArrowUp", "ArrowUp"):
        page.keyboard.press(key)
    assert "heavy" in (page.locator("#details").text_content() or "")
    page.keyboard.press("ArrowRight")
    assert "medium" in (page.locator("#details").text_content() or "")
    page.keyboard.press("ArrowDown")
    assert "main" in (page.locator("#details").text_content() or "")
    page.keyboard.press("Enter")
    assert share(page, box(page, "main")) == pytest.approx(1, abs=0.01)


def test_the_graph_follows_the_window_width(page: Page, example_shown: None) -> None:
    for width in (1600, 480):
        page.set_viewport_size({"width": width, "height": 700})
        page.wait_for_function(f"document.documentElement.getAttribute('width') == {width}")
        edge = (
            "() => document.documentElement.getBBox().x + document.documentElement.getBBox().width"
        )
        assert page.evaluate(edge) <= width + 1


def test_hostile_names_cannot_run_code(page: Page, tmp_path: Path) -> None:
    table = StackTable()
    counts = {}
    for index, name in enumerate(HOSTILE):
        raw = table.intern(Frame(name, name, FrameKind.MANAGED, name))
        counts[table.stack_id([table.frame_id(name, name), raw])] = 10 + index
    text = write_svg({"": counts}, table, ProfileMeta(*[HOSTILE[0]] * 9))
    visit(page, tmp_path / "hostile.svg", text)
    count = page.locator("g.box").count()
    assert count > 2 * len(HOSTILE)
    for index in range(0, count, 4):
        page.locator("g.box").nth(index).hover(force=True)
    page.locator("#search").fill("script")
    page.locator("#reverse").click()
    assert page.evaluate("window.pwned") is None
    assert page.locator("script").count() == 1
    assert page.locator("image, img, a").count() == 0


def test_the_url_keeps_zoom_search_and_view(page: Page, example_shown: None) -> None:
    page.locator(box(page, "medium")).click()
    page.keyboard.press("/")
    page.keyboard.type("me.*um")
    page.keyboard.press("Enter")
    page.keyboard.press("i")
    link = page.evaluate("location.href")
    page.keyboard.press("0")
    assert page.evaluate("location.hash") == "#view=icicle"
    page.goto("about:blank")
    page.goto(link)
    assert names(page) == ["all", "main", "medium"]
    assert page.locator("#search").evaluate("element => element.value") == "me.*um"
    assert page.locator("g.box.hit").count() == 1
    assert page.locator("#icicle").get_attribute("aria-pressed") == "true"


def test_the_back_button_zooms_out(page: Page, example_shown: None) -> None:
    all_names = names(page)
    page.locator(box(page, "main")).click()
    page.locator(box(page, "medium")).click()
    page.go_back()
    assert "medium" in names(page) and "light" not in names(page)
    page.go_back()
    assert names(page) == all_names


@pytest.mark.parametrize("hash", ["zoom=99999", "zoom=x", "search=(", "view=what", "theme=red&a=%"])
def test_an_invalid_url_state_is_ignored(page: Page, tmp_path: Path, hash: str) -> None:
    table = StackTable()
    show(page, tmp_path, example(table), table)
    page.goto("about:blank")
    page.goto(f"{(tmp_path / 'profile.svg').as_uri()}#{hash}")
    assert {"all", "main", "light"} <= set(names(page))


def test_the_theme_can_be_switched_and_survives_a_reload(page: Page, example_shown: None) -> None:
    fill = "element => getComputedStyle(element).fill"
    light = [page.locator(selector).first.evaluate(fill) for selector in (".back", "g.box > rect")]
    page.locator("#theme").click()
    dark = [page.locator(selector).first.evaluate(fill) for selector in (".back", "g.box > rect")]
    assert light[0] != dark[0] and light[1] != dark[1]
    assert page.locator("#theme text").text_content() == "light theme"
    page.emulate_media(color_scheme="dark")
    page.keyboard.press("t")
    assert [
        page.locator(selector).first.evaluate(fill) for selector in (".back", "g.box > rect")
    ] == light
    page.reload()
    assert page.locator(".back").first.evaluate(fill) == light[0]


def test_the_svg_opens_in_the_requested_view(page: Page, tmp_path: Path) -> None:
    table = StackTable()
    groups = {"node0": example(table)}
    view = SvgView(inverted=True, callers=True, all_frames=True)
    visit(page, tmp_path / "profile.svg", write_svg(groups, table, META, view))
    for button in ("icicle", "reverse", "allFrames"):
        assert page.locator(f"#{button}").get_attribute("aria-pressed") == "true"
    # The group stays at the root although the stacks are reversed.
    assert names(page)[:2] == ["all", "node0"]
    top = "element => element.querySelector('rect').getBBox().y"
    root, group = (page.locator(box(page, name)) for name in ("all", "node0"))
    assert root.evaluate(top) < group.evaluate(top)


@pytest.mark.parametrize(
    "view",
    [
        SvgView(),
        SvgView(callers=True),
        SvgView(inverted=True, all_frames=True),
        SvgView(all_frames=True),
        SvgView(callers=True, all_frames=True),
    ],
)
def test_the_script_draws_the_same_boxes_as_the_static_svg(
    page: Page, tmp_path: Path, view: SvgView
) -> None:
    table = StackTable()
    text = write_svg({"": example(table)}, table, META, view)
    page.set_viewport_size({"width": WIDTH, "height": 720})
    x_and_width = """boxes => boxes.map((box) => {
        const bounds = box.querySelector("rect").getBBox();
        return [Math.round(bounds.x), Math.round(bounds.width)];
    })"""

    visit(page, tmp_path / "profile.svg", text)
    scripted = page.locator("g.box").evaluate_all(x_and_width)
    visit(page, tmp_path / "static.svg", re.sub(r"(?s)<script>.*</script>", "", text))
    static = page.locator("g.box").evaluate_all(x_and_width)

    assert sorted(scripted) == sorted(static)


def test_c_copies_the_hovered_name(browser: Browser, tmp_path: Path) -> None:
    table = StackTable()
    page = browser.new_page(permissions=["clipboard-read", "clipboard-write"])
    show(page, tmp_path, example(table), table)
    page.locator(box(page, "medium")).hover()
    page.keyboard.press("c")
    page.wait_for_function("document.querySelector('#details').textContent.includes('copied')")
    assert page.evaluate("navigator.clipboard.readText()") == "medium"
    page.close()


def test_the_svg_works_when_inlined_in_an_html_page(page: Page, tmp_path: Path) -> None:
    table = StackTable()
    text = write_svg({"": example(table)}, table, META).partition("?>")[2]
    visit(page, tmp_path / "page.html", f"<!doctype html><meta charset=utf-8><p>report</p>{text}")
    page.locator(box(page, "medium")).click()
    assert names(page) == ["all", "main", "medium"]


def test_a_very_deep_stack_opens_at_its_root(page: Page, tmp_path: Path) -> None:
    table = StackTable()
    deep = stack(table, *(f"f{n % 10}" for n in range(2000)))
    show(page, tmp_path, {deep: 1}, table)
    assert page.locator("g.box").count() == 2001
    # It opens at the root, which is at the bottom.
    assert page.evaluate("scrollY") > 1000
    root = "document.querySelector('g.box').getBoundingClientRect()"
    assert page.evaluate(f"0 < {root}.top && {root}.bottom < innerHeight")


def test_a_graph_opens_above_a_trunk_that_would_fill_the_window(page: Page, tmp_path: Path) -> None:
    table, trunk = StackTable(), [f"wrapper{n}" for n in range(60)]
    show(page, tmp_path, {stack(table, *trunk, name): 5 for name in ("cart", "search")}, table)

    assert 0 < page.locator(box(page, "cart")).bounding_box()["y"] < 720


def test_the_legend_has_the_color_of_libc_and_no_box_has_a_stub(page: Page, tmp_path: Path) -> None:
    table = StackTable()
    read, other = (
        table.intern(Frame(name, "libc.so.6", FrameKind.NATIVE)) for name in ("read", "malloc")
    )
    show(page, tmp_path, {table.stack_id([read]): 973, table.stack_id([other]): 27}, table)

    shade = page.locator(box(page, "read")).get_attribute("class").split()[1]
    assert page.locator(f"rect.{shade}").count() == 1
    assert not [text for text in page.locator("g.box text").all_text_contents() if "…" in text]


def test_the_script_shortens_names_like_the_python_code(page: Page) -> None:
    script = Path(svg.__file__).with_name("flamegraph.js").read_text()
    start, end = (
        script.index("  // ---- Shortening names"),
        script.index("  // ---- Building the page"),
    )
    cases = [(name, width) for name in LONG_NAMES for width in range(1, len(name) + 1)]
    labels = page.evaluate(
        "([code, cases]) => { const shorten = new Function(code + '; return shorten;')();"
        " return cases.map(([name, room]) => shorten(name, room)); }",
        [script[start:end], cases],
    )
    assert dict(zip(cases, labels, strict=True)) == {case: shorten(*case) for case in cases}


def test_a_label_of_wide_characters_stays_in_its_box(page: Page, tmp_path: Path) -> None:
    table = StackTable()
    counts = {stack(table, "main", f"日本語の関数{n}日本語の関数日本語"): 1 for n in range(9)}
    show(page, tmp_path, counts, table)
    labels = page.locator("g.box:has(text)")
    assert labels.count() > 9
    for index in range(labels.count()):
        rect, text = (labels.nth(index).locator(kind).bounding_box() for kind in ("rect", "text"))
        assert rect is not None and text is not None
        assert text["x"] + text["width"] <= rect["x"] + rect["width"] + 1
