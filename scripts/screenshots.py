"""Take the documentation's screenshots: ``python scripts/screenshots.py [SECONDS [NAME ...]]``.

For each picture, kvtop runs headless for SECONDS (default: 60), and its screen is then rendered to
docs/images/NAME.png. Without a NAME, all of `PICTURES` are taken. Run it from the root of the
checkout on an otherwise idle machine. It needs the ``dev`` extra and DejaVu Sans Mono.
"""

from __future__ import annotations

import argparse
import asyncio
import re
import subprocess
from html import escape, unescape
from math import inf
from pathlib import Path
from typing import NamedTuple

import resvg_py
from rich.cells import cell_len

from kvtop.app.app import KvtopApp
from kvtop.config.settings import Config
from kvtop.formats.recording.reader import Recording
from kvtop.session import make_session
from kvtop.session.base import Session
from kvtop.session.replay import ReplaySession

IMAGES = Path(__file__).parents[1] / "docs" / "images"
RECORDINGS = Path(__file__).parents[1] / "corpus" / "recordings"
FONT = "DejaVu Sans Mono"

# The geometry of a character cell in Rich's SVG export, in pixels.
CELL_WIDTH = 12.2
CELL_HEIGHT = 24.4
BASELINE = 18.5
ROW_OVERLAP = 0.25  # hides the seams between the rectangles of adjacent rows

_BRAILLE = re.compile("[\u2800-\u28ff]")
_TEXT_ELEMENT = re.compile(
    r'<text class="(?P<style>[\w-]+-r\d+)" x="(?P<x>[\d.]+)" y="(?P<y>[\d.]+)"[^>]*>'
    r"(?P<text>[^<]*)</text>"
)


class Picture(NamedTuple):
    """The configuration of a screenshot, and the keys to press before taking it."""

    config: Config
    size: tuple[int, int] = (120, 40)
    """Columns and lines of the terminal."""
    keys: tuple[str, ...] = ()
    seconds_after_keys: float = 1.0
    case: str = ""
    """A corpus case, whose recording is shown instead of a live run and its real processes."""
    build: str = ""
    """A shell command that compiles the program."""


PICTURES = {
    "cluster": Picture(Config()),
    # Kill the first node and pause the second, whichever of them leads.
    "no-quorum": Picture(Config(), keys=("tab", "home", "x", "down", "p"), seconds_after_keys=9.0),
    "flamegraph": Picture(Config(), keys=("f",), seconds_after_keys=2.0),
    "slow-program": Picture(Config(command=("python3", "examples/slow.py"))),
    "cpp-flamegraph": Picture(
        Config(command=("build/access_log",)),
        size=(120, 28),
        keys=("f",),
        seconds_after_keys=2.0,
        build="mkdir -p build && g++ -O2 -g -o build/access_log examples/access_log.cpp",
    ),
    "machine": Picture(Config(), case="machine-python-hog"),
    "own-store": Picture(Config(), case="kvstorage"),
    "route": Picture(Config(), size=(120, 17), keys=("1", "enter"), case="redis-loop"),
    "tuning": Picture(Config(rate=100), keys=("T", "3"), seconds_after_keys=12.0),
}


class Rectangle(NamedTuple):
    """The filled part of a character cell, in fractions of the cell."""

    left: float = 0.0
    top: float = 0.0
    right: float = 1.0
    bottom: float = 1.0


BLOCK_ELEMENTS = {
    "▀": Rectangle(bottom=1 / 2),
    "▔": Rectangle(bottom=1 / 8),
    "▐": Rectangle(left=1 / 2),
    "▕": Rectangle(left=7 / 8),
    **{block: Rectangle(top=1 - eighths / 8) for eighths, block in enumerate("▁▂▃▄▅▆▇█", 1)},
    **{block: Rectangle(right=eighths / 8) for eighths, block in enumerate("▏▎▍▌▋▊▉", 1)},
}


def render_png(svg: str, zoom: float = 1.0) -> bytes:
    """Render one of Textual's SVG screenshots as PNG, with a local font instead of a web font."""
    svg = re.sub(r"@font-face\s*{[^}]*}", "", svg)
    svg = re.sub("Fira Code|arial", FONT, svg)
    svg = _TEXT_ELEMENT.sub(_place_braille_in_cells, svg)
    svg = _TEXT_ELEMENT.sub(_draw_blocks_as_rectangles, svg)
    return bytes(resvg_py.svg_to_bytes(svg_string=svg, zoom=zoom, font_family=FONT))


def _place_braille_in_cells(element: re.Match[str]) -> str:
    """Split an SVG text element with the dots of a chart into one element for each character.

    The dots come from another font than the spaces, whose width differs, which distorts a chart.
    """
    text = unescape(element["text"])
    if not _BRAILLE.search(text):
        return element[0]
    x, cells = float(element["x"]), []
    for character in text:
        position = f'x="{x:.2f}" y="{element["y"]}"'
        cells.append(f'<text class="{element["style"]}" {position}>{escape(character)}</text>')
        x += CELL_WIDTH * cell_len(character)
    return "".join(cells)


def _draw_blocks_as_rectangles(element: re.Match[str]) -> str:
    """Return an SVG text element with its Unicode block elements replaced by rectangles.

    A terminal draws these characters to the edges of their cells. A font's glyphs leave gaps.
    """
    text = unescape(element["text"])
    x, y = float(element["x"]), float(element["y"]) - BASELINE
    rectangles = []
    for character in text:
        if character in BLOCK_ELEMENTS:
            rectangles.append(_svg_rectangle(BLOCK_ELEMENTS[character], x, y, element["style"]))
        x += CELL_WIDTH * cell_len(character)
    if not rectangles:
        return element[0]
    without_blocks = text.translate(dict.fromkeys(map(ord, BLOCK_ELEMENTS), "\N{NO-BREAK SPACE}"))
    return "".join(rectangles) + element[0].replace(element["text"], escape(without_blocks))


def _svg_rectangle(filled: Rectangle, cell_x: float, cell_y: float, style: str) -> str:
    x = cell_x + filled.left * CELL_WIDTH
    y = cell_y + filled.top * CELL_HEIGHT
    width = (filled.right - filled.left) * CELL_WIDTH
    height = (filled.bottom - filled.top) * CELL_HEIGHT + ROW_OVERLAP
    return (
        f'<rect class="{style}" x="{x:.2f}" y="{y:.2f}" width="{width:.2f}" height="{height:.2f}" '
        'shape-rendering="crispEdges"/>'
    )


async def take_screenshot(picture: Picture, seconds: float) -> str:
    """Run kvtop for some seconds, press the picture's keys, and return the screen as SVG."""
    session: Session
    if picture.case:
        recording = Recording.open(RECORDINGS / f"{picture.case}.kvtop")
        session, seconds = ReplaySession(picture.config, recording, start=inf), 1.0
    else:
        session = make_session(picture.config)
    try:
        await session.start()
        app = KvtopApp(session)
        async with app.run_test(size=picture.size) as pilot:
            await pilot.pause(seconds)
            await pilot.press(*picture.keys)
            await pilot.pause(picture.seconds_after_keys)
            return app.export_screenshot(title="")
    finally:
        await session.stop()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("seconds", nargs="?", type=float, default=60.0)
    parser.add_argument("names", nargs="*", metavar="NAME", help=", ".join(PICTURES))
    arguments = parser.parse_args()
    for name in arguments.names or PICTURES:
        subprocess.run(PICTURES[name].build, shell=True, check=True)
        svg = asyncio.run(take_screenshot(PICTURES[name], arguments.seconds))
        path = IMAGES / f"{name}.png"
        path.write_bytes(render_png(svg))
        print(path)


if __name__ == "__main__":
    main()
