"""Makes the pictures of the documents: ``python scripts/screenshots.py [SECONDS [NAME]]``.

kvtop runs without a terminal, and its screen is rendered to docs/images/NAME.png after SECONDS
(60); without a NAME all are. Needs the ``test`` extra and the font DejaVu Sans Mono.
"""

from __future__ import annotations

import asyncio
import os
import re
import sys
from html import escape, unescape
from pathlib import Path

import resvg_py
from rich.cells import cell_len

from kvtop.app.app import KvtopApp
from kvtop.config.settings import Config
from kvtop.session import make_session

IMAGES = Path(__file__).parent.parent / "docs" / "images"
SIZE = (100, 26)
CELL, LINE = 12.2, 24.4
"""Width and height of a character in Rich's SVG, px."""
BASELINE = 18.5
_RUN = re.compile(r'<text class="([\w-]+-r\d+)" x="([\d.]+)" y="([\d.]+)"[^>]*>([^<]*)</text>')


def png_of(svg: str, zoom: float = 1.0) -> bytes:
    """Render one of Textual's screenshots."""
    svg = re.sub(r"@font-face\s*{[^}]*}", "", svg)
    svg = re.sub("Fira Code|arial", "DejaVu Sans Mono", svg)
    svg = _RUN.sub(_with_blocks, svg)
    return bytes(resvg_py.svg_to_bytes(svg_string=svg, zoom=zoom, font_family="DejaVu Sans Mono"))


def save(app: KvtopApp, name: str) -> None:
    """Render the screen as it is now."""
    IMAGES.mkdir(parents=True, exist_ok=True)
    (IMAGES / name).write_bytes(png_of(app.export_screenshot(title="")))
    print(IMAGES / name)


def _with_blocks(run: re.Match[str]) -> str:
    """Text with its block elements as rectangles: a terminal draws them to the edges of their
    cells, which the glyphs of a font do not reach."""
    style, text = run[1], unescape(run[4])
    x, top = float(run[2]), float(run[3]) - BASELINE
    rectangles = []
    for character in text:
        if (part := _part(character)) is not None:
            left, up, right, down = part
            rectangles.append(
                f'<rect class="{style}" x="{x + left * CELL:.2f}" y="{top + up * LINE:.2f}" '
                f'width="{(right - left) * CELL:.2f}" height="{(down - up) * LINE + 0.25:.2f}" '
                'shape-rendering="crispEdges"/>'
            )
        x += CELL * cell_len(character)
    if not rectangles:
        return run[0]
    rest = "".join("\u00a0" if _part(character) else character for character in text)
    return "".join(rectangles) + run[0].replace(run[4], escape(rest))


def _part(character: str) -> tuple[float, float, float, float] | None:
    """Left, upper, right and lower edge of a block element in its cell of 1 by 1."""
    match ord(character):
        case 0x2580:
            return 0, 0, 1, 0.5
        case code if 0x2581 <= code <= 0x2588:
            return 0, 1 - (code - 0x2580) / 8, 1, 1
        case code if 0x2589 <= code <= 0x258F:
            return 0, 0, (0x2590 - code) / 8, 1
        case 0x2590:
            return 0.5, 0, 1, 1
        case 0x2594:
            return 0, 0, 1, 1 / 8
        case 0x2595:
            return 7 / 8, 0, 1, 1
    return None


PICTURES = {
    "slow-program": (Config(command=("python3", "examples/slow.py")), (120, 40), ()),
    "slow-put": (Config(), SIZE, ("r",)),
}
"""What is run, the size of the screen, and the keys that are pressed before the picture."""


async def main(seconds: float, name: str) -> None:
    config, size, keys = PICTURES[name]
    session = make_session(config)
    try:
        await session.start()
        app = KvtopApp(session)
        async with app.run_test(size=size) as pilot:
            await pilot.pause(seconds)
            await pilot.press(*keys)
            await pilot.pause()
            save(app, f"{name}.png")
    finally:
        await session.stop()


if __name__ == "__main__":
    os.environ["PYTHONPATH"] = "examples/slow_disk"
    seconds = float(sys.argv[1]) if len(sys.argv) > 1 else 60
    for name in sys.argv[2:] or PICTURES:
        asyncio.run(main(seconds, name))
