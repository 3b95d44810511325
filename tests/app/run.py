"""The real application over a session without processes."""

from __future__ import annotations

from pathlib import Path

from textual.pilot import Pilot

from kvtop.app.app import KvtopApp
from kvtop.state.run_state import RunState
from tests.factories.run import START, play
from tests.factories.session import FakeSession, config
from tests.widgets.render import screen_text


class Run:
    """Use it as ``async with run.app.run_test(size=...) as run.pilot``."""

    pilot: Pilot[int]

    def __init__(self, directory: Path, *argv: str, state: RunState | None = None) -> None:
        self.session = FakeSession(config(*argv, output=directory), state)
        self.app = KvtopApp(self.session)

    async def press(self, *keys: str) -> str:
        """Press keys; the screen afterwards."""
        await self.pilot.press(*keys)
        return await self.text()

    async def text(self) -> str:
        """The screen once it has settled."""
        await self.pilot.pause()
        await self.app.workers.wait_for_complete()
        self.app.tick()
        await self.pilot.pause()
        return screen_text(self.app)

    def toasts(self) -> str:
        """What is being told in the corner."""
        return "\n".join(n.message for n in self.app._notifications)

    def go_on(self, start: float = 60, end: float = 63) -> None:
        for event in play(self.session.state, START + start, START + end):
            self.session.state.apply(event)
