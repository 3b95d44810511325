"""The HTML and Markdown writers: valid, complete, and safe against hostile names."""

from __future__ import annotations

import re
from base64 import b64encode
from collections.abc import Callable
from hashlib import sha256
from html.parser import HTMLParser
from pathlib import Path

import pytest
from markdown_it import MarkdownIt
from msgspec.structs import replace

from kvtop.analysis.functions.app_frames import AppFunction
from kvtop.cli.report_input import open_input
from kvtop.diagnosis.model import Diagnosis, Finding, Kind, OutlineRow, Severity
from kvtop.report.blocks import (
    Chart,
    Code,
    Line,
    Mark,
    Report,
    Section,
    Table,
    Text,
    Tile,
    code_columns,
    text_columns,
)
from kvtop.report.compose import compose
from kvtop.report.html import write_html
from kvtop.report.markdown import write_markdown
from kvtop.util.formatting import number
from tests.diagnosis.stacks import app
from tests.factories import report as factory
from tests.formats.test_svg import HOSTILE

CELL = re.compile(r"(?:\\[!-/:-@\[-`{-~]|[^|\\]|\\(?![!-/:-@\[-`{-~]))*\|")
ALLOWED = {
    *("html", "head", "meta", "title", "style", "body", "header", "main", "section", "details"),
    *("footer", "article", "h1", "h2", "h3", "p", "a", "b", "span", "code", "pre", "ol", "ul"),
    *("li", "dl", "dt", "dd", "div", "table", "caption", "thead", "tbody", "tr", "th", "td"),
    *("figure", "figcaption", "svg", "g", "line", "rect", "text", "polyline", "circle"),
    *("iframe", "script", "summary"),
}


class Page(HTMLParser):
    """Collects the elements, attributes and text of a page, and the source of its iframes."""

    def __init__(self, text: str) -> None:
        super().__init__(convert_charrefs=True)
        self.tags: list[str] = []
        self.attributes: list[tuple[str, str, str]] = []
        self.inline: dict[str, list[str]] = {"style": [], "script": []}
        self.frames: list[str] = []
        self.text_content = ""
        self._open = ""
        self.feed(text)

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        self.tags.append(tag)
        self._open = tag
        for name, value in attrs:
            self.attributes.append((tag, name, value or ""))
            if name == "srcdoc":
                self.frames.append(value or "")
        if tag in self.inline:
            self.inline[tag].append("")

    def handle_endtag(self, tag: str) -> None:
        self._open = ""

    def handle_data(self, data: str) -> None:
        if self._open in self.inline:
            self.inline[self._open][-1] += data
        else:
            self.text_content += data


@pytest.fixture(scope="module")
def report(tmp_path_factory: pytest.TempPathFactory) -> Report:
    path = factory.record(tmp_path_factory.mktemp("report") / "run.kvtop")
    return compose(open_input(str(path)))


def hostile_report() -> Report:
    nasty = " ".join(HOSTILE) + " ``` | \\| *x* _y_ [a](javascript:x) <!-- @all &amp; ~~z~~"
    blocks = (
        Text(nasty),
        Text(nasty, muted=True),
        Code((nasty, nasty)),
        Table(text_columns(nasty) + code_columns(nasty), ((nasty, nasty), ("|", "`|`")), nasty),
        Chart(nasty, nasty, number, (Line(nasty, ((0.0, 1.0), (1.0, 2.0))),), 0.0, 1.0),
    )  # fmt: skip
    tile = Tile(nasty, nasty, nasty)
    finding = Finding("cpu-hotspot", Kind.CPU, Severity.WARNING, nasty, nasty, nasty)
    rows = tuple(OutlineRow("9%", "├ ", (text,)) for text in (*HOSTILE, "\n```\n<img src=x>"))
    return Report(
        title=nasty,
        subtitle=nasty,
        diagnosis=Diagnosis((replace(finding, outline=rows),)),
        tiles=(tile,),
        sections=(Section("x", nasty, blocks),),
        footer=nasty,
        caveats=(nasty,),
    )


def check_page(text: str) -> Page:
    page = Page(text)
    assert set(page.tags) <= ALLOWED
    assert not [a for a in page.attributes if a[1].startswith("on") or a[1] in ("src", "style")]
    assert all(v.startswith("#") for _, name, v in page.attributes if name == "href")
    assert page.tags.count("script") == 1 and page.tags.count("style") == 1
    return page


@pytest.fixture(params=["hostile symbols", "hostile everything"])
def attacked(request: pytest.FixtureRequest, report: Report) -> Report:
    return report if request.param == "hostile symbols" else hostile_report()


def test_hostile_names_appear_as_plain_text(attacked: Report) -> None:
    page = check_page(write_html(attacked))
    assert "onerror" in page.text_content
    assert "\x1b" not in page.text_content and "\u202e" not in page.text_content


def test_code_blocks_keep_their_line_breaks() -> None:
    sections = [Section("x", "X", [Code(["a <b>", "c"])])]
    assert "a <b>\nc" in page_text(Report("title", "", Diagnosis(), (), sections, ""))


def test_the_chart_legend_explains_every_letter_in_use() -> None:
    marks = [Mark(0.5, "I", "node1 is cut off", "partition")]
    chart = Chart("t", "x", number, [Line("a", ((0.0, 1.0), (1.0, 2.0)))], 0.0, 1.0, marks)
    report = Report("title", "", Diagnosis(), (), [Section("x", "X", [chart])], "")
    assert "I partition" in page_text(report)


def test_the_csp_lists_exactly_the_inline_styles_and_scripts(report: Report) -> None:
    text = write_html(report)
    page = check_page(text)
    policy = next(v for tag, name, v in page.attributes if tag == "meta" and "default-src" in v)
    assert policy.startswith("default-src 'none'; ")
    assert "unsafe" not in policy and "http" not in policy
    listed = set(re.findall(r"'sha256-([^']+)'", policy))
    needed = {kind: list(texts) for kind, texts in page.inline.items()}
    assert len(page.frames) == 2
    for frame in page.frames:
        for kind, inside in re.findall(r"<(style|script)>(.*?)</\1>", frame, re.DOTALL):
            needed[kind].append(inside.removeprefix("<![CDATA[").removesuffix("]]>"))
    hashes = {
        b64encode(sha256(source.encode()).digest()).decode()
        for texts in needed.values()
        for source in texts
    }
    assert hashes == listed


def test_markdown_has_no_markup_but_its_own(attacked: Report) -> None:
    text = write_markdown(attacked)
    tokens = MarkdownIt("commonmark").enable("table").parse(text)
    inside = [child for token in tokens for child in token.children or ()]
    kinds = {token.type for token in (*tokens, *inside)}
    assert not kinds & {"html_inline", "image", "link_open"}
    details = [token.content for token in tokens if token.type == "html_block"]
    our_markup = r"</details>\n?|<details><summary>[^<>]*</summary>\n?"
    assert details and all(re.fullmatch(our_markup, block) for block in details)
    tables = [token.map for token in tokens if token.type == "table_open"]
    assert len(tables) == len(re.findall(r"^\| :?---", text, re.MULTILINE)) > 0
    lines = text.splitlines()
    for line_range in tables:
        assert line_range is not None
        # As cmark-gfm reads it: an escaped character, or anything but a bar.
        cells = {len(CELL.findall(line)) for line in lines[slice(*line_range)]}
        assert len(cells) == 1


def test_markdown_keeps_hostile_names_readable() -> None:
    tokens = MarkdownIt("commonmark").enable("table").parse(write_markdown(hostile_report()))
    names = [child.content for token in tokens for child in token.children or ()]
    assert any("<script>window.pwned=1</script>" in name for name in names)


def test_empty_frame_names_do_not_break_the_page(tmp_path: Path) -> None:
    file = tmp_path / "a.folded"
    file.write_text("main;;work 300\nmain 5\n")
    report = compose(open_input(str(file)))
    check_page(write_html(report))


def page_text(report: Report) -> str:
    return Page(write_html(report)).text_content


def text_before_sections(write: Callable[[Report], str], diagnosis: Diagnosis) -> str:
    section = Section("x", "X", (Text("first section"),), collapsed=False)
    report = Report("title", "", diagnosis, (), (section,), "")
    return write(report).partition("first section")[0]


@pytest.mark.parametrize("write", [page_text, write_markdown])
def test_a_report_opens_with_each_recommendation_once(write: Callable[[Report], str]) -> None:
    findings = (
        Finding("a", Kind.DISK, Severity.WARNING, "save waits", recommendation="batch the writes"),
        Finding("b", Kind.GC, Severity.WARNING, "GC pauses", recommendation="allocate less"),
        Finding("c", Kind.DISK, Severity.WARNING, "log waits", recommendation="batch the writes"),
    )
    opening = text_before_sections(write, Diagnosis(findings))
    assert re.findall("Recommendations|Batch the writes|Allocate less", opening) == [
        "Recommendations",
        "Batch the writes",
        "Allocate less",
    ]
    assert "For findings 1 and 3." in opening


def test_a_finding_without_a_known_cure_gets_no_recommendation() -> None:
    checksum = AppFunction(app("checksum").function, "shop.py", 4)
    findings = (
        Finding("a", Kind.CPU, Severity.WARNING, "checksum uses 90%", function=checksum),
        Finding("b", Kind.GC, Severity.WARNING, "GC pauses", recommendation="allocate less"),
    )
    opening = text_before_sections(write_markdown, Diagnosis(findings))
    recommendations = opening.partition("## Recommendations")[2]
    assert "checksum" not in recommendations
    assert re.search(r"Allocate less.*For finding 2\.", recommendations, re.DOTALL)


@pytest.mark.parametrize("write", [page_text, write_markdown])
def test_a_healthy_program_gets_no_recommendation(write: Callable[[Report], str]) -> None:
    summary = Finding("idle", Kind.SUMMARY, Severity.INFO, "Mostly idle")
    text = text_before_sections(write, Diagnosis(summary=summary))
    assert "None. The diagnosis above says where the time goes." in text


def test_a_healthy_program_is_pointed_to_its_hottest_function(tmp_path: Path) -> None:
    file = tmp_path / "a.folded"
    file.write_text("main;checksum 300\nmain;parse 50\n")
    healthy = Diagnosis(summary=Finding("busy", Kind.SUMMARY, Severity.INFO, "Busy"))
    report = compose(open_input(str(file)), diagnosis=healthy)
    assert (
        "start here: `checksum` uses" in write_markdown(report).partition("## Recommendations")[2]
    )
