"""Themes as they are drawn, and what becomes of an error."""

from __future__ import annotations

import asyncio
import os
import pty
import signal
import threading
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from itertools import chain, combinations
from math import dist
from pathlib import Path

import pytest
from rich.color import ColorType
from textual import events
from textual.color import Color
from textual.driver import Driver
from textual.widgets import Static

from kvtop.app.app import KvtopApp
from kvtop.app.base import BaseApp
from kvtop.app.screens.flamegraph import FlamegraphScreen
from kvtop.config.options import THEMES
from kvtop.linux.procfs import schedstat
from kvtop.profile.categories import LEGEND
from kvtop.profile.frames import Frame, FrameKind
from kvtop.profile.layers import BUILT_IN_LAYERS, OTHER
from kvtop.widgets.toolkit.contrast import contrast
from tests.app.run import Run
from tests.app.test_app import pid as pid
from tests.app.test_app import program
from tests.collectors.helpers import until
from tests.factories.session import FakeSession, config
from tests.machine import on_machine

PLAIN = {ColorType.DEFAULT, ColorType.STANDARD}


@pytest.fixture(autouse=True)
def environment(monkeypatch: pytest.MonkeyPatch) -> None:
    """Without NO_COLOR, and as it was afterwards: the screen takes the variable away."""
    monkeypatch.setenv("NO_COLOR", "")
    monkeypatch.delenv("NO_COLOR")


@pytest.fixture
def run(tmp_path: Path) -> Run:
    return Run(tmp_path, "--theme", "dark")


async def colours(tmp_path: Path, *argv: str, press: str = "") -> set[ColorType]:
    """Kinds of the colours that a screen sends to the terminal."""
    app = KvtopApp(FakeSession(config(*argv, output=tmp_path)))
    seen: set[ColorType] = set()
    async with app.run_test(size=(120, 40)) as pilot:
        for key in ("", *press):
            await pilot.press(*key)
            await pilot.pause()
            await pilot.pause()
            for strip in app.screen._compositor.render_strips():
                for _, style, _ in strip:
                    if style is not None:
                        seen |= {c.type for c in (style.color, style.bgcolor) if c is not None}
    return seen


async def test_dark_is_drawn_in_true_colour(tmp_path: Path) -> None:
    assert ColorType.TRUECOLOR in await colours(tmp_path, "--theme", "dark")


@pytest.mark.parametrize("theme", ["ansi", "ansi-light"])
async def test_ansi_keeps_to_the_terminals_own_colours(tmp_path: Path, theme: str) -> None:
    seen = await colours(tmp_path, "--theme", theme, press="f?")
    assert ColorType.STANDARD in seen
    assert seen <= PLAIN


async def test_mono_uses_no_colour_at_all(tmp_path: Path) -> None:
    assert await colours(tmp_path, "--theme", "mono", press="f?") <= {ColorType.DEFAULT}


async def test_a_screen_that_is_opened_again_has_the_theme_of_now(tmp_path: Path) -> None:
    app = KvtopApp(FakeSession(config("--theme", "dark", output=tmp_path)))

    def brightness() -> int:
        first = next(iter(app.screen._compositor.render_strips()[0]))
        assert first.style is not None and first.style.bgcolor is not None
        return sum(first.style.bgcolor.get_truecolor())

    async with app.run_test(size=(120, 40)) as pilot:
        await pilot.press("f")
        await pilot.pause()
        assert brightness() < 200
        await pilot.press("escape")
        app.theme = "textual-light"
        await pilot.press("f")
        await pilot.pause()
        assert isinstance(app.screen, FlamegraphScreen)
        assert brightness() > 500


def test_no_color_counts_where_no_theme_was_asked_for(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("NO_COLOR", "1")
    auto, mono = BaseApp[int]("auto"), BaseApp[int]("mono")
    assert (auto.theme, auto.ansi_color) == (mono.theme, mono.ansi_color)
    monkeypatch.setenv("NO_COLOR", "1")
    nord = BaseApp[int]("nord")
    assert nord.theme == "nord" and not nord.no_color


def test_every_theme_that_can_be_chosen_exists() -> None:
    assert set(THEMES.values()) - {""} <= set(BaseApp[int]("auto").available_themes)


async def test_an_error_reaches_who_runs_it(capsys: pytest.CaptureFixture[str]) -> None:
    class Failing(BaseApp[int]):
        def on_mount(self) -> None:
            raise LookupError("no such pane")

    with pytest.raises(LookupError, match="no such pane"):
        await Failing("auto").run_async(headless=True)
    assert "Traceback" not in "".join(capsys.readouterr())


def in_terminal(look: Callable[[int], Awaitable[object]]) -> None:
    """Run it where keyboard and screen are a terminal; it gets the other end of that."""

    def run() -> None:
        master, slave = pty.openpty()
        for number in (0, 2):
            os.dup2(slave, number)
        asyncio.run(asyncio.wait_for(look(master), 60))

    on_machine({}, run)


def test_after_a_suspension_everything_is_drawn_again() -> None:
    class Shown(BaseApp[int]):
        def compose(self) -> Iterator[Static]:
            yield Static("hello")

    async def look(master: int) -> None:
        app, drawn = Shown("auto"), bytearray()
        asyncio.get_running_loop().add_reader(master, lambda: drawn.extend(os.read(master, 99999)))
        running = asyncio.create_task(app.run_async())
        await until(lambda: b"hello" in drawn)
        await asyncio.sleep(0.3)
        drawn.clear()
        app.post_message(Driver.SignalResume())
        await until(lambda: b"hello" in drawn)
        app.exit()
        await running

    in_terminal(look)


def test_keys_are_waited_for_and_not_looked_for() -> None:
    """Textual looks ten times a second, which took a twentieth of kvtop's CPU time."""

    class Typing(BaseApp[str]):
        def on_key(self, event: events.Key) -> None:
            self.exit(event.key)

    def times_read() -> int:
        (thread,) = (one for one in threading.enumerate() if one.name == "textual-input")
        return schedstat(os.getpid())[thread.native_id or 0][2]

    async def look(master: int) -> None:
        # Who does not read lets the screen wait.
        asyncio.get_running_loop().add_reader(master, os.read, master, 99999)
        app = Typing("auto")
        running = asyncio.create_task(app.run_async())
        await until(lambda: app.is_running and app.screen.is_attached)
        await asyncio.sleep(0.2)
        before = times_read()
        await asyncio.sleep(1)
        assert times_read() - before < 5
        os.write(master, b"\x1b")
        assert await running == "escape"

    in_terminal(look)


def test_sigcont_starts_no_second_reader_of_keys() -> None:
    """The kernel sends it together with the SIGHUP of a terminal that goes away: at any time."""

    def readers() -> int:
        os.kill(os.getpid(), signal.SIGCONT)
        return [thread.name for thread in threading.enumerate()].count("textual-input")

    class Leaving(BaseApp[int]):
        def on_mount(self) -> None:
            self.exit(readers())

    async def look(master: int) -> None:
        assert await Leaving("auto").run_async() == 1
        assert readers() == 0

    in_terminal(look)


# How a colour looks to the colour-blind, in linear RGB: Machado, Oliveira and Fernandes, "A
# Physiologically-based Model for Simulation of Color Vision Deficiency", 2009, severity 1.
EYES = {
    "usual": ((1, 0, 0), (0, 1, 0), (0, 0, 1)),
    "no red": ((0.152, 1.053, -0.205), (0.115, 0.786, 0.099), (-0.004, -0.048, 1.052)),
    "no green": ((0.367, 0.861, -0.228), (0.280, 0.673, 0.047), (-0.012, 0.043, 0.969)),
    "no blue": ((1.256, -0.077, -0.179), (-0.078, 0.931, 0.148), (0.005, 0.691, 0.304)),
}
XYZ_OF_RGB = (0.4339, 0.3762, 0.1899), (0.2126, 0.7152, 0.0722), (0.0177, 0.1095, 0.8729)
Triple = tuple[float, float, float]


def times(matrix: Sequence[Triple], vector: Iterable[float]) -> list[float]:
    numbers = list(vector)
    return [sum(a * b for a, b in zip(row, numbers, strict=True)) for row in matrix]


def seen(colour: Color, eyes: Sequence[Triple]) -> Triple:
    """In CIE's L*a*b*, in which 2.3 is the least difference that people see."""
    linear = (
        one / 12.92 if one <= 0.04045 else ((one + 0.055) / 1.055) ** 2.4
        for one in colour.normalized
    )
    light = times(XYZ_OF_RGB, (min(1.0, max(0.0, one)) for one in times(eyes, linear)))
    x, y, z = (one ** (1 / 3) if one > 0.00886 else 7.787 * one + 16 / 116 for one in light)
    return 116 * y - 16, 500 * (x - y), 200 * (y - z)


@pytest.mark.parametrize("eyes", EYES)
async def test_kinds_of_code_and_of_work_differ_to_the_colour_blind(run: Run, eyes: str) -> None:
    async with run.app.run_test(size=(120, 40)) as run.pilot:
        await run.press("f")
        graph = run.app.screen
        assert isinstance(graph, FlamegraphScreen)
        palette = graph.flamegraph.palette
        for looks in (
            [palette.category_style(category) for category in LEGEND],
            [palette.layer_style(name) for name in (*BUILT_IN_LAYERS, OTHER)],
        ):
            colours = [Color.from_rich_color(one.fill) for one in looks]
            for one, other in combinations(colours, 2):
                assert dist(seen(one, EYES[eyes]), seen(other, EYES[eyes])) > 14, (one, other)


@pytest.mark.parametrize("theme", ["light", "dark"])
async def test_all_text_is_legible(tmp_path: Path, pid: int, theme: str) -> None:
    """WCAG 2 asks for a contrast of 4.5, also on the boxes of a flamegraph."""
    file = tmp_path / "a.py"
    run = Run(tmp_path, "--theme", theme, "--attach", "1", state=program(file, pid))
    await run.session.collectors.read_sources()
    code = (
        'import os\n@deco\nclass A:\n    "Doc."\n    def f(x):\n        return 1.5, len(x)  # why\n'
    )
    file.write_text(code)
    async with run.app.run_test(size=(120, 40)) as run.pilot:
        run.app.show_function(Frame("f", "a.py", FrameKind.MANAGED, str(file)))
        assert "return 1.5" in await run.text()
        check_contrast(run)
    run = Run(tmp_path, "--theme", theme)
    async with run.app.run_test(size=(120, 40)) as run.pilot:
        for keys in ([], ["f"], ["c"], ["d"], ["escape", "escape", "t"], ["escape", "r"]):
            await run.press(*keys)
            check_contrast(run)


def check_contrast(run: Run) -> None:
    for segment in chain(*run.app.screen._compositor.render_strips()):
        style = segment.style
        if style is not None and any(map(str.isalnum, segment.text)):
            assert style.color is not None and style.bgcolor is not None
            pair = (Color.from_rich_color(one) for one in (style.color, style.bgcolor))
            assert contrast(*pair) >= 4.5, segment
