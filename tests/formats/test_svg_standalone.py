"""An SVG is well-formed and self-contained, and shows the flamegraph even without its script."""

from __future__ import annotations

import re
import xml.etree.ElementTree as ET

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from kvtop.formats.svg.diff import DiffMeta, write_svg_diff
from kvtop.formats.svg.write import write_svg
from kvtop.model.profile.frames import Frame, FrameKind
from kvtop.model.profile.model import ProfileMeta
from kvtop.model.profile.stacks import StackTable
from tests.formats.svg_reader import read_svg

SVG = "{http://www.w3.org/2000/svg}"
META = ProfileMeta("title")
XML_NAMESPACES = {"http://www.w3.org/2000/svg", "http://www.w3.org/1999/xhtml"}
any_text = st.text(st.characters(), max_size=30)


def stack_of(table: StackTable, *names: str) -> int:
    return table.stack_id([table.frame_id(name, "/bin/x") for name in names])


def box_widths(svg: str) -> dict[str, float]:
    """Return the width of each statically drawn box, by function name."""
    widths = {}
    for group in ET.fromstring(svg).iter(f"{SVG}g"):
        title, rect = group.findtext(f"{SVG}title"), group.find(f"{SVG}rect")
        if title and rect is not None:
            widths[title.partition(" (")[0]] = float(rect.attrib["width"])
    return widths


@settings(max_examples=50)
@given(st.lists(any_text, min_size=1, max_size=4), any_text)
def test_arbitrary_names_give_a_well_formed_file(names: list[str], title: str) -> None:
    table = StackTable()
    stack = table.stack_id(
        [table.intern(Frame(name, name, FrameKind.NATIVE, name)) for name in names]
    )

    svg = write_svg({"": {stack: 1}}, table, ProfileMeta(title, command=title, host=title))

    ET.fromstring(svg.encode())
    counts, _ = read_svg(svg, StackTable())
    assert sum(counts.values()) == 1


def test_file_refers_to_no_external_resource() -> None:
    table = StackTable()

    svg = write_svg({"": {stack_of(table, "main"): 1}}, table, META)

    assert set(re.findall(r"\w+://[^\s\"'<)]+", svg)) <= XML_NAMESPACES
    assert not re.search(r"href|@import|url\(", svg)


def test_static_boxes_are_as_wide_as_their_share() -> None:
    table = StackTable()
    counts = {stack_of(table, "main", "heavy"): 70, stack_of(table, "main", "light"): 30}

    widths = box_widths(write_svg({"": counts}, table, META))

    assert widths["heavy"] == pytest.approx(0.7 * widths["all"], abs=1)
    assert widths["light"] == pytest.approx(0.3 * widths["all"], abs=1)


def test_interpreter_frames_are_hidden_but_stay_in_the_embedded_profile() -> None:
    table = StackTable()
    python_frame = table.intern(Frame("handle", "a.py", FrameKind.MANAGED, "a.py"))
    interpreter_frame = table.frame_id("_PyEval_EvalFrameDefault", "/usr/bin/python3")
    stack = table.stack_id([python_frame, interpreter_frame, table.frame_id("work", "/bin/x")])

    svg = write_svg({"": {stack: 4}}, table, META)

    assert set(box_widths(svg)) == {"all", "handle", "work"}
    read_table = StackTable()
    ((read_stack,), _) = read_svg(svg, read_table)
    symbols = [read_table.frame(frame).symbol for frame in read_table.frames(read_stack)]
    assert symbols == ["handle", "_PyEval_EvalFrameDefault", "work"]


@pytest.mark.parametrize(
    "name",
    [
        "</script><script>alert(1)</script>",
        "]]><script>alert(1)</script>",
        "</metadata><script>alert(1)</script>",
        "</title><image href='x' onerror='alert(1)'/>",
        "\x1b[31mred\x00\x07\ufffe",
    ],
)
def test_hostile_name_in_a_diff_stays_text(name: str) -> None:
    table = StackTable()
    groups = {name: {table.stack_id([table.intern(Frame(name, name, FrameKind.MANAGED, name))]): 5}}

    svg = write_svg_diff(groups, groups, table, ProfileMeta(name, name, name), DiffMeta(name, name))

    root = ET.fromstring(svg.encode())
    assert len(list(root.iter(f"{SVG}script"))) == 1
    assert not list(root.iter(f"{SVG}image"))


def test_diff_of_two_empty_profiles_has_no_boxes() -> None:
    assert box_widths(write_svg_diff({}, {}, StackTable(), META, DiffMeta())) == {}
