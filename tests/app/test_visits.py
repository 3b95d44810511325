"""Runs that are opened from another: what is left running if the user changes their mind."""

from __future__ import annotations

import asyncio
from pathlib import Path

from tests.app.run import Run
from tests.factories.run import filled
from tests.factories.session import FakeSession


async def test_escape_while_a_run_starts_ends_that_one_and_not_the_shown_one(
    tmp_path: Path,
) -> None:
    run, stopped = Run(tmp_path, state=filled()), asyncio.Event()

    class SlowSession(FakeSession):
        async def start(self) -> None:
            await asyncio.Event().wait()

        async def stop(self) -> None:
            stopped.set()

    shown = FakeSession(run.session.config, filled())
    async with run.app.run_test(size=(120, 40)) as run.pilot:
        run.app._open(lambda: shown, "")
        await run.text()
        run.app._open(lambda: SlowSession(run.session.config, filled()), "")

        await run.press("escape")

        await asyncio.wait_for(stopped.wait(), 30)
        assert run.app.session is shown
