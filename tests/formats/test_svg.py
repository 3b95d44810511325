"""The SVG file is well-formed, safe, complete without its script, and can be read back."""

from __future__ import annotations

import re
import xml.etree.ElementTree as ET

import pytest
from hypothesis import given

from kvtop.formats.svg.write import write_svg
from kvtop.model.profile.frames import Frame, FrameKind
from kvtop.model.profile.model import ProfileMeta
from kvtop.model.profile.stacks import StackTable
from tests.factories.stacks import STACKS, Stacks, stack, stack_counts
from tests.formats.svg_reader import read_svg

META = ProfileMeta(
    title="node0, on-CPU",
    command="kvtop --nodes 3",
    host="box",
    kernel="6.1.0",
    event="cpu-clock",
    frequency="99 Hz",
    window="last 30 s",
    version="0.1.0",
)
SVG = "{http://www.w3.org/2000/svg}"
HOSTILE = [
    "</script><script>window.pwned=1</script>",
    "]]><script>window.pwned=1</script>",
    "</metadata><script>window.pwned=1</script>",
    "</title><image href='x' onerror='window.pwned=1'/>",
    '"onload="window.pwned=1',
    "'&quot;&#34;&amp;<!-- --><?php ?>",
    "\u202eright to left\u2066",
    "\x1b[31mred\x00\x07\ud800\ufffe",
    "javascript:window.pwned=1",
    "${window.pwned=1}`",
]


def frames_of(table: StackTable, counts: dict[int, int]) -> dict[tuple[Frame, ...], int]:
    weights: dict[tuple[Frame, ...], int] = {}
    for stack_id, weight in counts.items():
        key = tuple(table.frame(frame_id) for frame_id in table.frames(stack_id))
        weights[key] = weights.get(key, 0) + weight
    return weights


def boxes(text: str) -> dict[str, float]:
    """Return the width of each static box, by its tooltip."""
    widths = {}
    for group in ET.fromstring(text).iter(f"{SVG}g"):
        title, rect = group.find(f"{SVG}title"), group.find(f"{SVG}rect")
        if title is not None and rect is not None:
            widths[title.text or ""] = float(rect.get("width", "0"))
    return widths


@given(STACKS)
def test_svg_round_trips(stacks: Stacks) -> None:
    table, other_table = StackTable(), StackTable()
    counts = stack_counts(table, stacks)
    read_back, meta = read_svg(write_svg({"": counts}, table, META), other_table)
    assert frames_of(other_table, read_back) == frames_of(table, counts)
    assert meta == META


@pytest.mark.parametrize("name", HOSTILE)
def test_hostile_names_cannot_inject_markup(name: str) -> None:
    table = StackTable()
    unsanitized = table.intern(Frame(name, name, FrameKind.MANAGED, name))
    sanitized = table.frame_id(name, name)
    meta = ProfileMeta(*[name] * 9)
    text = write_svg({name: {table.stack_id([unsanitized, sanitized]): 5}}, table, meta)
    root = ET.fromstring(text.encode())
    assert len(list(root.iter(f"{SVG}script"))) == 1
    assert not list(root.iter(f"{SVG}image"))
    for element in root.iter():
        assert not [key for key in element.attrib if key.startswith("on")]
    assert not re.search("[\x00-\x08\x0b-\x1f\x7f-\x9f\u202a-\u202e\u2066-\u2069]", text)


def test_each_group_gets_a_box() -> None:
    table = StackTable()
    work = stack(table, "_start", "work")
    widths = boxes(write_svg({"node0": {work: 3}, "node1": {work: 1}}, table, META))
    assert widths["node0 (3 samples, 75.00%)"] == pytest.approx(1176 * 0.75, abs=1)
    assert widths["node1 (1 sample, 25.00%)"] == pytest.approx(1176 * 0.25, abs=1)


def test_the_footer_says_what_was_measured() -> None:
    table = StackTable()
    text = write_svg({"": {stack(table, "main"): 1234}}, table, META)
    page_text = "\n".join(element.text or "" for element in ET.fromstring(text).iter(f"{SVG}text"))
    for part in ("1,234 samples", "cpu-clock", "99 Hz", "last 30 s", "kvtop --nodes 3", "box"):
        assert part in page_text
    assert "Linux 6.1.0" in page_text and "kvtop 0.1.0" in page_text


def test_the_unit_is_shown_with_every_weight() -> None:
    table = StackTable()
    text = write_svg({"": {stack(table, "main"): 7}}, table, ProfileMeta("off-CPU", unit="ms"))
    assert "main (7 ms, 100.00%)" in boxes(text)
    text = write_svg(
        {"": {stack(table, "main"): 1500}}, table, ProfileMeta("", unit="samples/1000")
    )
    assert "main (1.5 samples, 100.00%)" in boxes(text)


def test_an_empty_profile_gives_an_empty_graph() -> None:
    text = write_svg({"": {}}, StackTable(), META)
    assert boxes(text) == {}
    assert read_svg(text, StackTable())[0] == {}
