"""Pictures of flamegraph.pl and inferno, and of py-spy itself, read back."""

from __future__ import annotations

import subprocess
import sys
from html import escape
from pathlib import Path

import pytest

from kvtop.formats.svg.read import read_flamegraph_svg
from kvtop.profile.frames import FrameKind
from kvtop.profile.stacks import StackTable

Box = tuple[str, int, int, int]
"""Name, depth, first sample, samples."""
PICTURE: list[Box] = [
    ("all", 0, 0, 100),
    ("main", 1, 0, 90),
    ("f&<int>", 2, 10, 60),
    ("idle", 1, 90, 10),
]


def drawn(boxes: list[Box], inverted: bool = False, inferno: bool = False) -> str:
    """An SVG as those programs write it."""
    depth = max(row for _, row, _, _ in boxes)
    total = boxes[0][3]
    parts = [
        '<?xml version="1.0" standalone="no"?>\n<svg version="1.1" width="1200">\n'
        '<text id="title" x="600.00" y="24" >Flame Graph</text>\n<g id="frames">\n'
    ]
    for name, row, first, count in boxes:
        y = 33 + 16 * (row if inverted else depth - row)
        says = escape(f"{name} ({count:,} samples, {100 * count / total:.2f}%)")
        if inferno:
            x, width = f"{100 * first / total:.4f}%", f"{100 * count / total:.4f}%"
            more = f'fg:x="{first}" fg:w="{count}"'
        else:
            x, width = f"{10 + 11.8 * first:.1f}", f"{11.8 * count:.1f}"
            more = 'rx="2" ry="2"'
        parts.append(
            f'<g >\n<title>{says}</title><rect x="{x}" y="{y}" width="{width}" height="15.0"'
            f' fill="rgb(228,27,30)" {more} />\n<text x="3" y="{y + 11}" ></text>\n</g>\n'
        )
    return "".join(parts) + "</g>\n</svg>\n"


def read(text: str) -> dict[tuple[str, ...], float]:
    table = StackTable()
    counts, _, _ = read_flamegraph_svg(text, table)
    return {tuple(table.frame(f).symbol for f in table.frames(s)): n for s, n in counts.items()}


@pytest.mark.parametrize("inverted", [False, True])
@pytest.mark.parametrize("inferno", [False, True])
def test_boxes_stand_on_their_callers(inverted: bool, inferno: bool) -> None:
    expected = {("main", "f&<int>"): 60, ("main",): 30, ("idle",): 10}
    assert read(drawn(PICTURE, inverted, inferno)) == expected


def test_the_unit_is_the_pictures_and_weights_may_be_large() -> None:
    text = drawn([("all", 0, 0, 1_234_567), ("a", 1, 0, 1_234_567)]).replace(" samples,", " bytes,")
    counts, unit, title = read_flamegraph_svg(text, StackTable())
    assert (list(counts.values()), unit, title) == ([1_234_567], "bytes", "Flame Graph")


def test_a_picture_that_ends_too_early_is_refused() -> None:
    text = drawn(PICTURE)
    with pytest.raises(ValueError, match="end is missing"):
        read_flamegraph_svg(text[: text.rindex("<g")], StackTable())


@pytest.mark.parametrize(
    ("boxes", "words"),
    [(PICTURE[1:], "no common root"), ([*PICTURE, ("astray", 2, 95, 50)], "has no caller")],
)
def test_a_damaged_picture_is_refused(boxes: list[Box], words: str) -> None:
    with pytest.raises(ValueError, match=words):
        read(drawn(boxes))


@pytest.mark.e2e
def test_the_picture_that_py_spy_draws(tmp_path: Path) -> None:
    file = tmp_path / "p.svg"
    code = "import time\ndef spin():\n while time.process_time() < 1.5: pass\nspin()\n"
    program = tmp_path / "program.py"
    program.write_text(code)
    spy = Path(sys.executable).with_name("py-spy")
    command = [str(spy), "record", "-o", str(file), "--", sys.executable, str(program)]
    done = subprocess.run(command, capture_output=True, timeout=60, check=False)
    if not file.exists():
        pytest.skip(f"py-spy cannot record here: {done.stderr.decode()[:200]}")
    table = StackTable()
    counts, unit, _ = read_flamegraph_svg(file.read_text(), table)
    heaviest = max(counts, key=counts.__getitem__)
    frames = [table.frame(f) for f in table.frames(heaviest)]
    assert [f.symbol for f in frames] == ["<module>", "spin"] and unit == "samples"
    assert all(f.kind is FrameKind.MANAGED and f.line for f in frames)
