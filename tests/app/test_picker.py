"""The process picker (``--pick``)."""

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
    """Provide a word that is in no other process's command line."""
    return uuid.uuid4().hex


@pytest.fixture
def pids(word: str) -> Iterator[list[int]]:
    """Provide the PIDs of two processes. The second has escape codes and markup in its name."""
    code = "import time; print(1, flush=True); time.sleep(60)"
    names = (f"{word}-j-plain", f"{word}-j-\x1b[31m[bold]evil[/]\n")
    with processes(*([sys.executable, "-c", code, name] for name in names)) as started:
        assert all(map(read_line, started))
        yield [process.pid for process in started]


@asynccontextmanager
async def picker_searching(
    text: str, width: int
) -> AsyncIterator[tuple[PickerApp, Pilot[tuple[int, ...]]]]:
    app = PickerApp()
    async with app.run_test(size=(width, 24)) as pilot:
        await until(lambda: app.picker.items, 30)
        await pilot.press(*text)
        await pilot.pause()
        yield app, pilot


async def test_typing_searches_and_enter_picks(pids: list[int], word: str) -> None:
    async with picker_searching(f"{word}-j-plain", 200) as (app, pilot):
        assert [process.pid for process in app.picker.shown] == [pids[0]]
        assert f"search {word}-j-plain" in screen_text(app)
        await pilot.press("enter")
    assert app.return_value == (pids[0],)


async def test_j_is_typed_into_the_search_instead_of_moving_the_cursor(
    pids: list[int], word: str
) -> None:
    async with picker_searching(f"{word}-j", 80) as (app, _):
        assert len(app.picker.shown) == 2 and app.picker.chosen is app.picker.shown[0]


async def test_space_selects_several_processes(pids: list[int], word: str) -> None:
    async with picker_searching(word, 80) as (app, pilot):
        await pilot.press("space", "space", "enter")
    assert set(app.return_value or ()) == set(pids)


async def test_hostile_names_are_shown_as_text(pids: list[int], word: str) -> None:
    async with picker_searching(word, 300) as (app, _):
        text = screen_text(app)
        assert f"{word}-j-\\x1b[31m[bold]evil[/]\\n" in text
        assert "\x1b" not in text


async def test_processes_are_sorted_by_cpu_time_plus_run_queue_delay() -> None:
    """Two processes share a CPU, so the one with nice 19 is runnable but rarely runs."""
    spin = (
        "import os\nos.sched_setaffinity(0, {0})\nos.nice(%d)\nprint(1, flush=True)\nwhile 1: pass"
    )
    app = PickerApp()
    with processes(*([sys.executable, "-c", spin % nice] for nice in (0, 19))) as both:
        assert all(map(read_line, both))
        async with app.run_test(size=(120, 24)) as pilot, asyncio.timeout(60):
            # The kernel accounts for run-queue delay only when the process gets to run.
            while not any(
                row.pid == both[1].pid and row.run_queue_percent > row.cpu_percent
                for row in app.picker.shown
            ):
                await pilot.pause(0.05)
            demands = [row.cpu_percent + row.run_queue_percent for row in app.picker.shown]
            # Rows swap places only if the difference is large, which keeps the list steady.
            assert all(below <= above + 10 for above, below in pairwise(demands))


async def test_picking_an_exited_process_shows_a_message_and_stays_open(
    pids: list[int], word: str
) -> None:
    async with picker_searching(f"{word}-j-plain", 120) as (app, pilot):
        # Block the event loop, so that the picker cannot notice the exit before Enter.
        subprocess.run(["kill", "-9", str(pids[0])], check=True)  # noqa: ASYNC221
        wait_until_zombie(pids[0])
        await pilot.press("enter")
        await pilot.pause()
        assert app.return_value is None
        assert "has exited" in next(iter(app._notifications)).message
        await pilot.press("escape")
        assert app.picker.pattern is None
        await pilot.press("escape")
    assert app.return_value is None


def wait_until_zombie(pid: int) -> None:
    while b"Z" not in Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2]:
        pass


@pytest.mark.e2e
def test_picking_a_process_in_a_terminal_opens_its_dashboard(
    pids: list[int], word: str, tmp_path: Path
) -> None:
    command = [sys.executable, "-m", "kvtop", "--pick"]
    with Terminal(command, 80, 24, tmp_path) as terminal:
        terminal.wait_for("of [0-9]+ processes")
        terminal.keys(*f"{word}-j-plain")
        terminal.wait_for("1 of [0-9]+ processes")
        terminal.keys("Enter")
        terminal.wait_for(rf"\({pids[0]}\)")
        terminal.wait_for("quit")
        terminal.keys("q")
        assert terminal.wait_exit() == 0
