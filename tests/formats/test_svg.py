"""The SVG as a file: well-formed, harmless, complete without a script, and readable again."""

from __future__ import annotations

import re
import xml.etree.ElementTree as ET

import pytest
from hypothesis import given

from kvtop.formats.svg.write import NotOurSvg, SvgMeta, read_svg, write_svg
from kvtop.profile.frames import Frame, FrameKind
from kvtop.profile.stacks import StackTable
from tests.factories.stacks import STACKS, Stacks, fold, stack

META = SvgMeta(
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
    found: dict[tuple[Frame, ...], int] = {}
    for known, weight in counts.items():
        key = tuple(table.frame(f) for f in table.frames(known))
        found[key] = found.get(key, 0) + weight
    return found


def boxes(text: str) -> dict[str, float]:
    """Title of every static box -> its width."""
    found = {}
    for group in ET.fromstring(text).iter(f"{SVG}g"):
        title, rect = group.find(f"{SVG}title"), group.find(f"{SVG}rect")
        if title is not None and rect is not None:
            found[title.text or ""] = float(rect.get("width", "0"))
    return found


@given(STACKS)
def test_it_reads_back_as_it_was_written(stacks: Stacks) -> None:
    table, other = StackTable(), StackTable()
    counts = fold(table, stacks)
    again, meta = read_svg(write_svg({"": counts}, table, META), other)
    assert frames_of(other, again) == frames_of(table, counts)
    assert meta == META


@pytest.mark.parametrize("name", HOSTILE)
def test_hostile_names_stay_text(name: str) -> None:
    table = StackTable()
    raw = table.intern(Frame(name, name, FrameKind.MANAGED, name))
    cooked = table.frame_id(name, name)
    meta = SvgMeta(*[name] * 9)
    text = write_svg({name: {table.stack_id([raw, cooked]): 5}}, table, meta)
    root = ET.fromstring(text.encode())
    assert len(list(root.iter(f"{SVG}script"))) == 1
    assert not list(root.iter(f"{SVG}image"))
    for element in root.iter():
        assert not [key for key in element.attrib if key.startswith("on")]
    assert not re.search("[\x00-\x08\x0b-\x1f\x7f-\x9f\u202a-\u202e\u2066-\u2069]", text)


def test_groups_are_boxes_of_their_own() -> None:
    table = StackTable()
    work = stack(table, "_start", "work")
    found = boxes(write_svg({"node0": {work: 3}, "node1": {work: 1}}, table, META))
    assert found["node0 (3 samples, 75.00 %)"] == pytest.approx(1176 * 0.75, abs=1)
    assert found["node1 (1 sample, 25.00 %)"] == pytest.approx(1176 * 0.25, abs=1)


def test_the_footer_says_what_was_measured() -> None:
    table = StackTable()
    text = write_svg({"": {stack(table, "main"): 1234}}, table, META)
    shown = "\n".join(e.text or "" for e in ET.fromstring(text).iter(f"{SVG}text"))
    for part in ("1,234 samples", "cpu-clock", "99 Hz", "last 30 s", "kvtop --nodes 3", "box"):
        assert part in shown
    assert "Linux 6.1.0" in shown and "kvtop 0.1.0" in shown


def test_the_unit_is_shown_with_every_weight() -> None:
    table = StackTable()
    text = write_svg({"": {stack(table, "main"): 7}}, table, SvgMeta("off-CPU", unit="ms"))
    assert "main (7 ms, 100.00 %)" in boxes(text)
    text = write_svg({"": {stack(table, "main"): 1500}}, table, SvgMeta("", unit="samples/1000"))
    assert "main (1.5 samples, 100.00 %)" in boxes(text)


def test_nothing_measured_is_an_empty_graph() -> None:
    text = write_svg({"": {}}, StackTable(), META)
    assert boxes(text) == {}
    assert read_svg(text, StackTable())[0] == {}


@pytest.mark.parametrize(
    "change",
    ['"version":99', '"frame":[0,99,1]', '"depth":[0,5,1]', '"frames":null', "[" * 100_000],
)
def test_damaged_and_newer_files_are_refused_in_words(change: str) -> None:
    table = StackTable()
    text = write_svg({"": {stack(table, "a", "b"): 1}}, table, META)
    # The last of two fields of one name counts.
    with pytest.raises(NotOurSvg):
        read_svg(text.replace("}</metadata>", f",{change}}}</metadata>"), StackTable())
