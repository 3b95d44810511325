"""The list from which processes are picked."""

from __future__ import annotations

import asyncio
import subprocess
import sys
import uuid
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from itertools import pairwise
from pathlib import Path

import pytest
from textual.pilot import Pilot

from kvtop.app.picker import PickerApp
from tests.collectors.helpers import processes, read_line, until
from tests.e2e.terminal import Terminal
from tests.widgets.render import screen_text


@pytest.fixture
def word() -> str:
    """A word that no other command line has."""
    return uuid.uuid4().hex


@pytest.fixture
def two(word: str) -> Iterator[list[int]]:
    """PIDs of two processes, one with a hostile name."""
    code = "import time; print(1, flush=True); time.sleep(60)"
    names = (f"{word}-j-plain", f"{word}-j-\x1b[31m[bold]evil[/]\n")
    with processes(*([sys.executable, "-c", code, name] for name in names)) as some:
        assert all(map(read_line, some))
        yield [one.pid for one in some]


@asynccontextmanager
async def typed(text: str, width: int) -> AsyncIterator[tuple[PickerApp, Pilot[tuple[int, ...]]]]:
    app = PickerApp()
    async with app.run_test(size=(width, 24)) as pilot:
        await until(lambda: app.picker.items, 30)
        await pilot.press(*text)
        await pilot.pause()
        yield app, pilot


async def test_typing_searches_and_enter_picks(two: list[int], word: str) -> None:
    async with typed(f"{word}-j-plain", 200) as (app, pilot):
        assert [process.pid for process in app.picker.shown] == [two[0]]
        assert f"search {word}-j-plain" in screen_text(app)
        await pilot.press("enter")
    assert app.return_value == (two[0],)


async def test_letters_that_move_the_cursor_elsewhere_only_search(
    two: list[int], word: str
) -> None:
    async with typed(f"{word}-j", 80) as (app, _):
        assert len(app.picker.shown) == 2 and app.picker.chosen is app.picker.shown[0]


async def test_several_are_selected(two: list[int], word: str) -> None:
    async with typed(word, 80) as (app, pilot):
        await pilot.press("space", "space", "enter")
    assert set(app.return_value or ()) == set(two)


async def test_hostile_names_are_shown_as_text(two: list[int], word: str) -> None:
    async with typed(word, 300) as (app, _):
        text = screen_text(app)
        assert f"{word}-j-\\x1b[31m[bold]evil[/]\\n" in text
        assert "\x1b" not in text


async def test_who_wants_most_is_first_whether_it_gets_it_or_not() -> None:
    """Two on one CPU, of which one leaves it to the other."""
    spin = (
        "import os\nos.sched_setaffinity(0, {0})\nos.nice(%d)\nprint(1, flush=True)\nwhile 1: pass"
    )
    app = PickerApp()
    with processes(*([sys.executable, "-c", spin % nice] for nice in (0, 19))) as both:
        assert all(map(read_line, both))
        async with app.run_test(size=(120, 24)) as pilot, asyncio.timeout(60):
            # The kernel counts a wait for a CPU once it is over.
            while not any(
                one.pid == both[1].pid and one.run_queue_percent > one.cpu_percent
                for one in app.picker.shown
            ):
                await pilot.pause(0.05)
            wanted = [one.cpu_percent + one.run_queue_percent for one in app.picker.shown]
            # Rows keep their places unless one has clearly more.
            assert all(below <= above + 10 for above, below in pairwise(wanted))


async def test_one_that_has_ended_is_refused_with_a_sentence(two: list[int], word: str) -> None:
    async with typed(f"{word}-j-plain", 120) as (app, pilot):
        # Between two readings.
        subprocess.run(["kill", "-9", str(two[0])], check=True)  # noqa: ASYNC221
        wait_dead(two[0])
        await pilot.press("enter")
        await pilot.pause()
        assert app.return_value is None
        assert "has exited" in next(iter(app._notifications)).message
        await pilot.press("escape")
        assert app.picker.pattern is None
        await pilot.press("escape")
    assert app.return_value is None


def wait_dead(pid: int) -> None:
    while b"Z" not in Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2]:
        pass


@pytest.mark.e2e
def test_in_a_terminal_it_leads_to_the_screen(two: list[int], word: str, tmp_path: Path) -> None:
    command = [sys.executable, "-m", "kvtop", "--pick"]
    with Terminal(command, 80, 24, tmp_path) as terminal:
        terminal.wait_for("of [0-9]+ processes")
        terminal.keys(*f"{word}-j-plain")
        terminal.wait_for("1 of [0-9]+ processes")
        terminal.keys("Enter")
        terminal.wait_for(rf"\({two[0]}\)")
        terminal.wait_for("quit")
        terminal.keys("q")
        assert terminal.wait_exit() == 0
