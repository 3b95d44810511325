"""Runs that are opened from another: what is left running if the user changes their mind."""

from __future__ import annotations

import asyncio
import threading
from pathlib import Path

from tests.app.run import Run
from tests.factories.run import filled
from tests.factories.session import FakeSession


async def test_escape_while_a_run_starts_ends_that_one_and_not_the_shown_one(
    tmp_path: Path,
) -> None:
    run, stopped = Run(tmp_path, state=filled()), asyncio.Event()

    started = asyncio.Event()

    class SlowSession(FakeSession):
        async def start(self) -> None:
            started.set()
            await asyncio.Event().wait()

        async def stop(self) -> None:
            stopped.set()

    shown = FakeSession(run.session.config, filled())
    async with run.app.run_test(size=(120, 40)) as run.pilot:
        run.app._open(lambda: shown, "")
        while run.app.session is not shown:
            await run.text()
        await run.text()
        run.app._open(lambda: SlowSession(run.session.config, filled()), "")
        await started.wait()

        await run.press("escape")

        await asyncio.wait_for(stopped.wait(), 30)
        assert run.app.session is shown


async def test_escape_works_while_the_service_is_still_looked_up(tmp_path: Path) -> None:
    run, escaped = Run(tmp_path, state=filled()), threading.Event()

    def look_up() -> FakeSession:
        escaped.wait(30)
        return FakeSession(run.session.config, filled())

    async with run.app.run_test(size=(80, 24)) as run.pilot:
        run.app._open(look_up, "")

        await run.press("escape")

        escaped.set()
        await asyncio.wait_for(asyncio.gather(*run.app._visits), 30)
        assert run.app.session is run.session
