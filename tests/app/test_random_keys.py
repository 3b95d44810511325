"""No sequence of keys, clicks and resizes raises an error, however quickly they arrive.

`--hypothesis-profile explore` tries new seeds and recordings.
A seed fixes the input but not its timing, so a
failure may need several runs to recur.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory
from unittest.mock import patch

import pytest
from hypothesis import Phase, given, settings
from hypothesis import strategies as st
from textual import events
from textual.geometry import Size
from textual.keys import key_to_character

from kvtop.app.app import KvtopApp
from kvtop.app.replay_app import ReplayApp
from kvtop.config.settings import Config
from kvtop.formats.recording.reader import Recording
from kvtop.session import make_session
from kvtop.session.replay import ReplaySession
from tests.app.test_app import classes_with_keys
from tests.collectors.helpers import until
from tests.corpus.test_one_number import RECORDINGS
from tests.factories.run import filled
from tests.factories.session import FakeSession, config
from tests.faults.helpers import started

pytestmark = pytest.mark.live

BOUND_KEYS = sorted(
    {
        name
        for cls in classes_with_keys()
        for key in cls.KEYS
        for names, _ in key.actions
        for name in names.split(",")
        if name
    }
)
CHANGES_OF_SCREEN = ("escape", "escape", "escape", "enter", "tab", "m", "f", "w", "r", "t", "H")
"""Pressed more often, because races arise where screens come and go."""
WIDTHS, HEIGHTS = (1, 2, 7, 20, 50, 80, 80, 120, 140, 200), (1, 2, 3, 6, 12, 24, 24, 40, 40, 60)
PAUSES = (0, 0, 0, 0.001, 0.01, 0.03)  # seconds
STEPS = 150
EXAMPLES = max(1, settings().max_examples // 30)
"""One takes seconds, so the quick profile runs one where other tests run thirty."""
few_examples = settings(max_examples=EXAMPLES, phases=[Phase.generate])


def mouse_events(random: Random, size: Size) -> Iterator[events.MouseEvent]:
    x, y = random.randrange(size.width), random.randrange(size.height)
    click = events.MouseDown, events.MouseUp
    others = events.MouseMove, events.MouseScrollDown, events.MouseScrollUp
    for kind in random.choice([click, click * 2, [random.choice(others)]]):
        yield kind(None, x, y, 0, 0, 1, False, False, False, x, y)


def send_random_input(app: KvtopApp, random: Random) -> None:
    """Post what a terminal would, without waiting for the application to handle it."""
    kind = random.choices(["key", "screen", "mouse", "resize", "command"], [9, 6, 2, 2, 1])[0]
    if kind == "resize":
        size = Size(random.choice(WIDTHS), random.choice(HEIGHTS))
        app.post_message(events.Resize(size, size))
    elif kind == "mouse":
        for event in mouse_events(random, app.size):
            app.post_message(event)
    elif kind == "command":  # Some have no key, and are otherwise chosen from the list of `?`.
        position = random.random()
        app.call_later(run_command, app, position)
    else:
        key = random.choice(BOUND_KEYS if kind == "key" else CHANGES_OF_SCREEN)
        app.post_message(events.Key(key, key_to_character(key)))


def run_command(app: KvtopApp, position: float) -> None:
    commands = [run for key, run in app.top.commands() if not key.label]
    if commands and app.screen is app.top:
        app.call_next(commands[int(position * len(commands))])


async def send_inputs(app: KvtopApp, seed: int, steps: int = STEPS) -> None:
    """Run the application under random input, and raise the first error that it logs."""
    random, is_handled = Random(seed), asyncio.Event()
    async with app.run_test(size=(120, 40), notifications=True):
        with patch.object(app, "exit"):  # q must not end the test early.
            for _ in range(steps):
                send_random_input(app, random)
                await asyncio.sleep(random.choice(PAUSES))
            app.call_later(is_handled.set)
            await until(lambda: is_handled.is_set() or not app.is_running)
        assert app.is_running
        app.exit(0)  # Screens still have messages to handle.
        await until(lambda: not app.is_running)


async def replay(name: str, seed: int, directory: Path) -> None:
    recording = Recording.open(RECORDINGS / f"{name}.kvtop")
    session = ReplaySession(Config(output_dir=directory), recording, start=5)
    await session.start()
    await send_inputs(ReplayApp(session), seed)


@few_examples
@given(
    name=st.sampled_from(sorted(path.stem for path in RECORDINGS.glob("*.kvtop"))),
    seed=st.integers(0, 2**32),
)
def test_a_replay_survives_random_input(name: str, seed: int) -> None:
    with TemporaryDirectory() as directory:
        asyncio.run(replay(name, seed, Path(directory)))


async def visit_fakes(seed: int, directory: Path) -> None:
    """Go back and forth between a cluster, a machine and a service, which start at once."""
    options = config(output=directory)
    machine = ReplaySession(options, Recording.open(RECORDINGS / "machine-python-hog.kvtop"), 60)
    await machine.start()
    service = FakeSession(replace(options, attach=(1,)))
    with (
        patch("kvtop.app.app.machine_session", lambda _: FakeSession(options, machine.state)),
        patch("kvtop.app.shown_run.service_session", lambda *_: service),
    ):
        await send_inputs(KvtopApp(FakeSession(options, filled())), seed)


@pytest.mark.slow
@few_examples
@given(seed=st.integers(0, 2**32))
def test_runs_that_are_opened_from_another_survive_random_input(seed: int) -> None:
    with TemporaryDirectory() as directory:
        asyncio.run(visit_fakes(seed, Path(directory)))


@pytest.mark.slow
@pytest.mark.parametrize(
    "argv", [["--all"], ["--clients", "1", "--rate", "100"]], ids=["machine", "demo"]
)
async def test_a_live_run_survives_random_input(argv: list[str], pid: int, tmp_path: Path) -> None:
    own_process = config("--attach", str(pid), output=tmp_path)
    # The machine's other services are not ours to profile.
    with patch("kvtop.app.shown_run.service_session", lambda *_: make_session(own_process)):
        async with started(make_session(config(*argv, output=tmp_path))) as session:
            await send_inputs(KvtopApp(session), seed=1, steps=2 * STEPS)
