"""The figures that an SVG shows in a browser, against the folded stacks of the same profile."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from corpus.case import RECORDINGS
from kvtop.cli.main import main
from kvtop.formats.svg.diff import DiffMeta, write_svg_diff
from kvtop.formats.svg.write import write_svg
from kvtop.model.profile.model import ProfileMeta
from kvtop.model.profile.stacks import StackTable
from kvtop.util.formatting import amounts
from tests.browser import browser as browser
from tests.browser import needs_chromium
from tests.factories.stacks import stack
from tests.formats.test_svg_browser import box, names, show, visit
from tests.formats.test_svg_browser import page as page

pytestmark = [pytest.mark.live, needs_chromium]

DEMO = str(RECORDINGS / "demo-hotspot.kvtop")
CHINESE = "计算每个订单的总价格和折扣" * 12
CAVEAT = "but this may be noise"
HEADLINE = f"{'render_invoice takes 49 times as long, ' * 7}{CAVEAT}"


def flame(directory, name, *options):
    path = directory / name
    assert main(["flame", DEMO, *options, "-o", str(path)]) == 0
    return path


@pytest.fixture(scope="module")
def demo(tmp_path_factory):
    return flame(tmp_path_factory.mktemp("demo"), "demo.svg")


@pytest.fixture(scope="module")
def folded(tmp_path_factory):
    path = flame(tmp_path_factory.mktemp("demo"), "demo.folded", "--split", "role")
    lines = (line.rpartition(" ") for line in path.read_text().splitlines())
    return [
        ([re.sub(r" \(.*\)$|_\[k\]$", "", name) for name in frames.split(";")], int(count))
        for frames, _, count in lines
    ]


def weight(folded, *patterns):
    """Return the weight of the stacks that have a frame for each pattern."""
    return sum(
        count
        for frames, count in folded
        if all(any(re.search(pattern, name, re.I) for name in frames) for pattern in patterns)
    )


def percent(part, whole):
    return f"{100 * part / whole:.2f}%"


def matched(page):
    return re.findall(r"[\d.]+%", page.locator("#matched").text_content())


def without_script(path):
    return re.sub(r"(?s)<script>.*</script>", "", Path(path).read_text())


def texts_outside(page, width):
    return page.locator("text").evaluate_all(
        "(all, width) => all.filter(e => e.getBBox().x + e.getBBox().width > width)"
        ".map(e => e.textContent)",
        width,
    )


@pytest.mark.parametrize("view", ["plain", "allFrames", "reverse"])
@pytest.mark.parametrize("pattern", ["syscall", "malloc", "audit_checksum", "eval|sendto"])
def test_a_search_counts_hidden_frames(page, demo, folded, pattern, view):
    page.goto(f"{demo.as_uri()}#view={view}")
    page.locator("#search").fill(pattern)

    assert weight(folded, pattern) > 0
    assert matched(page) == [percent(weight(folded, pattern), weight(folded))]


def test_a_search_in_a_zoom_counts_hidden_frames_and_says_so(page, demo, folded):
    page.goto(demo.as_uri())
    page.locator(box(page, "followers")).click()
    page.locator("#search").fill("do_syscall_64")

    in_zoom = percent(weight(folded, "^followers$", "do_syscall_64"), weight(folded, "^followers$"))
    assert matched(page) == [percent(weight(folded, "do_syscall_64"), weight(folded)), in_zoom]
    assert "hidden frames" in page.locator("#matched").text_content()


@pytest.mark.slow
@pytest.mark.parametrize("role", ["leader node0", "followers"])
def test_the_demo_is_grouped_by_role(page, demo, folded, role):
    page.goto(demo.as_uri())
    page.locator(box(page, role)).hover()

    samples = weight(folded, f"^{role}$")
    details = f"{role} · {samples:,} samples · {percent(samples, weight(folded))} of all"
    assert page.locator("#details").text_content() == details


@pytest.mark.parametrize("option", ["--only", "--exclude"])
def test_a_filtered_graph_has_the_filter_and_its_share(page, tmp_path, folded, option):
    page.goto(flame(tmp_path, "some.svg", option, "audit_checksum").as_uri())

    kept = weight(folded, "audit_checksum")
    kept = kept if option == "--only" else weight(folded) - kept
    assert f"'audit_checksum': {percent(kept, weight(folded))} of the profile" in page.title()
    assert "'audit_checksum'" in page.locator("#details").text_content()
    assert names(page)[0] == "all that the filter kept"


def test_a_graph_of_a_time_range_has_the_range(tmp_path):
    text = without_script(flame(tmp_path, "late.svg", "--start", "5"))

    assert re.search(r'class="title".*only from \+0:05 to the end', text)


def test_self_time_that_includes_hidden_callees_is_labeled(page, tmp_path):
    table = StackTable()
    counts = {stack(table, "save", "k:do_syscall_64"): 3, stack(table, "load"): 2}
    show(page, tmp_path, counts, table)

    page.locator(box(page, "save")).hover()
    assert "self and hidden callees 3 samples" in page.locator("#tip").text_content()
    page.locator(box(page, "load")).hover()
    assert "self 2 samples" in page.locator("#tip").text_content()


def test_a_caller_in_a_reversed_graph_is_given_no_self_time(page, tmp_path):
    table = StackTable()
    show(page, tmp_path, {stack(table, "serve", "parse"): 3}, table)
    page.keyboard.press("r")
    page.locator(box(page, "serve")).hover()

    assert "self" not in page.locator("#tip").text_content()


def diff_svg(before, after, unit, headline=""):
    table = StackTable()
    sides = ({"": {stack(table, "serve", "list"): weight}} for weight in (before, after))
    meta = ProfileMeta("before.kvtop → after.kvtop", unit=unit)
    return write_svg_diff(*sides, table, meta, DiffMeta(headline=headline))


@pytest.mark.parametrize(
    ("before", "after", "unit", "text"),
    [
        (47_739_000, 2_341_000_000, "ns", "47.7 → 2,341 ms"),
        (2_341_000_000, 477, "ns", "2,341 → 0.000477 ms"),
        (2048, 300 * 2**20, "bytes", "0.00195 → 300 MiB"),
        (1500, 2500, "samples/1000", "1.5 → 2.5 samples"),
        (0, 1, "samples", "0 → 1 samples"),
    ],
)
def test_both_sides_of_a_diff_have_one_unit(page, tmp_path, before, after, unit, text):
    svg = diff_svg(before, after, unit)
    visit(page, tmp_path / "diff.svg", svg)
    page.locator(box(page, "list")).hover()

    assert amounts((before, after), unit) == text
    assert text in page.locator("#tip tspan").all_text_contents()
    assert f"<title>list ({text}, " in svg


@pytest.mark.parametrize("width", [390, 1280])
@pytest.mark.parametrize("is_zoomed", [False, True])
def test_the_result_of_a_search_covers_no_other_text(page, tmp_path, width, is_zoomed):
    page.set_viewport_size({"width": width, "height": 700})
    visit(page, tmp_path / "diff.svg", diff_svg(10, 490, "samples", HEADLINE))
    if is_zoomed:
        page.locator(box(page, "serve")).click()
    page.locator("#search").fill("list")

    result = page.locator("#matched").bounding_box()
    assert result["x"] >= 0
    for other in (page.locator(name).bounding_box() for name in ("#title", "#details")):
        is_beside = other["x"] + other["width"] <= result["x"]
        assert is_beside or other["y"] + other["height"] <= result["y"]
    assert texts_outside(page, width) == []


def test_without_scripts_a_long_headline_is_wrapped(page, tmp_path):
    (path := tmp_path / "diff.svg").write_text(diff_svg(10, 490, "samples", HEADLINE))
    visit(page, path, without_script(path))

    assert " ".join(page.locator(".details").all_text_contents()) == HEADLINE
    assert texts_outside(page, 1200) == []


def test_without_scripts_chinese_text_stays_in_its_place(page, tmp_path):
    table = StackTable()
    counts = {stack(table, f"{CHINESE}{n}"): 1 for n in range(5)}
    meta = ProfileMeta(CHINESE, command=CHINESE)
    (path := tmp_path / "x.svg").write_text(write_svg({"": counts}, table, meta))
    visit(page, path, without_script(path))

    # Without a Chinese font, the browser draws narrow boxes, so the characters are counted too.
    assert all(2 * len(name) * 7.2 < 1176 / 5 + 15 for name in names(page))
    assert texts_outside(page, 1200) == []


def test_a_chinese_name_stays_in_its_tooltip(page, tmp_path):
    table = StackTable()
    page.set_viewport_size({"width": 390, "height": 700})
    show(page, tmp_path, {stack(table, CHINESE): 1}, table)
    page.locator("g.box").last.hover()

    outer, text = (page.locator(f"#tip {tag}").bounding_box() for tag in ("rect", "text"))
    assert text["x"] + text["width"] <= outer["x"] + outer["width"] <= 390
    assert max(map(len, page.locator("#tip .name").all_text_contents())) <= 24


def test_a_double_click_zooms_once(page, tmp_path):
    table = StackTable()
    counts = {stack(table, "a", "b", "c", "d"): 1, stack(table, "w", "x"): 1}
    show(page, tmp_path, counts, table)
    page.locator(box(page, "x")).dblclick()

    assert names(page) == ["all", "w", "x"]
    assert page.locator("g.box.selected > text").text_content() == "x"
    page.keyboard.press("0")
    page.locator(box(page, "w")).dblclick()
    assert page.locator("g.box.selected > text").text_content() == "w"


def test_frames_that_are_too_narrow_are_counted(page, tmp_path):
    table = StackTable()
    counts = {stack(table, "serve", f"f{n}"): 1 for n in range(5000)}
    counts[stack(table, "serve")] = 5000
    show(page, tmp_path, counts, table)
    drawn = page.locator("g.narrow > title").all_text_contents()
    page.locator("#search").fill("f4999")
    assert page.locator("g.narrow.hit").count() == 1

    visit(page, tmp_path / "static.svg", without_script(tmp_path / "profile.svg"))
    static = page.locator("g.narrow > title").all_text_contents()
    assert drawn == static == ["5,000 frames too narrow to draw (50.00%)"]
