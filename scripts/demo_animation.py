"""Record the README's animation from a real run: ``python scripts/demo_animation.py``.

kvtop starts its cluster, the script presses the keys in `SCRIPT`, and each frame is the screen as
it was. Run it on an otherwise idle machine. Needs the ``dev`` extra and DejaVu Sans Mono.
"""

from __future__ import annotations

import asyncio
import io
import tempfile
import time
from pathlib import Path
from typing import NamedTuple

from PIL import Image
from screenshots import IMAGES, render_png

from kvtop.app.app import KvtopApp
from kvtop.config.settings import Config
from kvtop.session import make_session

SIZE = (120, 40)
ZOOM = 0.8
COLORS = 96


class Scene(NamedTuple):
    """Keys to press, and how to film what follows."""

    keys: tuple[str, ...]
    frames: int
    seconds_between_frames: float = 1.0
    shown_seconds_per_frame: float = 0.8


SCRIPT = (
    Scene((), frames=9, seconds_between_frames=5.0, shown_seconds_per_frame=0.4),  # time lapse
    Scene(("x",), frames=2, seconds_between_frames=0.3),  # kill the leader
    Scene((), frames=4),
    Scene(("x",), frames=4),  # start it again
    Scene(("f",), frames=1, shown_seconds_per_frame=2.0),  # take a snapshot
    Scene(("s",), frames=1, shown_seconds_per_frame=3.0),  # save it as SVG
)


async def film(output: Path) -> list[tuple[str, float]]:
    """Run the script, and return each screen as SVG with the seconds to show it for."""
    session = make_session(Config(output_dir=output))
    screens = []
    try:
        await session.start()
        app = KvtopApp(session)
        async with app.run_test(size=SIZE, notifications=True) as pilot:
            for scene in SCRIPT:
                await pilot.press(*scene.keys)
                started = time.monotonic()
                for frame in range(1, scene.frames + 1):
                    due = started + frame * scene.seconds_between_frames
                    await asyncio.sleep(due - time.monotonic())
                    screen = app.export_screenshot(title="kvtop")
                    screens.append((screen, scene.shown_seconds_per_frame))
    finally:
        await session.stop()
    return screens


def write_gif(screens: list[tuple[str, float]], path: Path) -> None:
    """Render the screens with one palette, so that the GIF stores only what changes."""
    images = [Image.open(io.BytesIO(render_png(svg, ZOOM))).convert("RGB") for svg, _ in screens]
    width, height = images[0].size
    all_images = Image.new("RGB", (width, height * len(images)))
    for number, image in enumerate(images):
        all_images.paste(image, (0, number * height))
    palette = all_images.quantize(COLORS, Image.Quantize.MAXCOVERAGE, kmeans=2)
    first, *others = (image.quantize(palette=palette, dither=Image.Dither.NONE) for image in images)
    durations_ms = [round(1000 * seconds) for _, seconds in screens]
    first.save(path, save_all=True, append_images=others, duration=durations_ms, loop=0)


def main() -> None:
    with tempfile.TemporaryDirectory(prefix="kvtop-") as output:
        screens = asyncio.run(film(Path(output)))
    write_gif(screens, IMAGES / "dashboard.gif")
    print(IMAGES / "dashboard.gif")


if __name__ == "__main__":
    main()
