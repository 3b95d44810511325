"""Reading of the SVG flamegraphs of flamegraph.pl, inferno and py-spy."""

from __future__ import annotations

import subprocess
import sys
from html import escape
from pathlib import Path

import pytest

from kvtop.formats.svg.read import read_flamegraph_svg
from kvtop.profile.frames import FrameKind
from kvtop.profile.stacks import StackTable
from tests.factories.stacks import symbols_of

Box = tuple[str, int, int, int]
"""Name, depth, first sample, samples."""
PICTURE: list[Box] = [
    ("all", 0, 0, 100),
    ("main", 1, 0, 90),
    ("f&<int>", 2, 10, 60),
    ("idle", 1, 90, 10),
]


def drawn(boxes: list[Box], inverted: bool = False, inferno: bool = False) -> str:
    """Return an SVG as flamegraph.pl or inferno would draw these boxes."""
    depth = max(row for _, row, _, _ in boxes)
    total = boxes[0][3]
    parts = [
        '<?xml version="1.0" standalone="no"?>\n<svg version="1.1" width="1200">\n'
        '<text id="title" x="600.00" y="24" >Flame Graph</text>\n<g id="frames">\n'
    ]
    for name, row, first, count in boxes:
        y = 33 + 16 * (row if inverted else depth - row)
        tooltip = escape(f"{name} ({count:,} samples, {100 * count / total:.2f}%)")
        if inferno:
            x, width = f"{100 * first / total:.4f}%", f"{100 * count / total:.4f}%"
            attributes = f'fg:x="{first}" fg:w="{count}"'
        else:
            x, width = f"{10 + 11.8 * first:.1f}", f"{11.8 * count:.1f}"
            attributes = 'rx="2" ry="2"'
        parts.append(
            f'<g >\n<title>{tooltip}</title><rect x="{x}" y="{y}" width="{width}" height="15.0"'
            f' fill="rgb(228,27,30)" {attributes} />\n<text x="3" y="{y + 11}" ></text>\n</g>\n'
        )
    return "".join(parts) + "</g>\n</svg>\n"


def read(text: str) -> dict[tuple[str, ...], float]:
    table = StackTable()
    counts, _, _ = read_flamegraph_svg(text, table)
    return {symbols_of(table, stack): weight for stack, weight in counts.items()}


@pytest.mark.parametrize("inverted", [False, True])
@pytest.mark.parametrize("inferno", [False, True])
def test_stacks_are_reconstructed_from_box_positions(inverted: bool, inferno: bool) -> None:
    expected = {("main", "f&<int>"): 60, ("main",): 30, ("idle",): 10}
    assert read(drawn(PICTURE, inverted, inferno)) == expected


def test_unit_title_and_large_weights_are_read() -> None:
    text = drawn([("all", 0, 0, 1_234_567), ("a", 1, 0, 1_234_567)]).replace(" samples,", " bytes,")
    counts, unit, title = read_flamegraph_svg(text, StackTable())
    assert (list(counts.values()), unit, title) == ([1_234_567], "bytes", "Flame Graph")


def test_a_truncated_file_is_rejected() -> None:
    text = drawn(PICTURE)
    with pytest.raises(ValueError, match="truncated"):
        read_flamegraph_svg(text[: text.rindex("<g")], StackTable())


@pytest.mark.parametrize(
    ("boxes", "message"),
    [(PICTURE[1:], "no common root"), ([*PICTURE, ("astray", 2, 95, 50)], "has no caller")],
)
def test_inconsistent_boxes_are_rejected(boxes: list[Box], message: str) -> None:
    with pytest.raises(ValueError, match=message):
        read(drawn(boxes))


@pytest.mark.e2e
def test_a_real_py_spy_flamegraph_is_read(tmp_path: Path) -> None:
    file = tmp_path / "p.svg"
    code = "import time\ndef spin():\n while time.process_time() < 1.5: pass\nspin()\n"
    program = tmp_path / "program.py"
    program.write_text(code)
    spy = Path(sys.executable).with_name("py-spy")
    command = [str(spy), "record", "-o", str(file), "--", sys.executable, str(program)]
    result = subprocess.run(command, capture_output=True, timeout=60, check=False)
    if not file.exists():
        pytest.skip(f"py-spy cannot record here: {result.stderr.decode()[:200]}")
    table = StackTable()
    counts, unit, _ = read_flamegraph_svg(file.read_text(), table)
    heaviest = max(counts, key=counts.__getitem__)
    frames = [table.frame(frame_id) for frame_id in table.frames(heaviest)]
    assert [frame.symbol for frame in frames] == ["<module>", "spin"] and unit == "samples"
    assert all(frame.kind is FrameKind.MANAGED and frame.line for frame in frames)
