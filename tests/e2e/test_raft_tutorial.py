"""Runs the experiments of docs/tutorial.md, and checks only the direction of each effect."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from tempfile import TemporaryDirectory

import pytest
from textual.pilot import Pilot

from kvtop.analysis.changes import SETTLE_SECONDS
from kvtop.analysis.requests.routes import measure_traffic
from kvtop.app.app import KvtopApp
from kvtop.diagnosis.model import OutlineRow
from kvtop.session import make_session
from kvtop.workload.supervisor.protocol import SLOW_DISK_DELAY
from tests.factories.session import config

pytestmark = [pytest.mark.live, pytest.mark.alone]

PATIENCE_SECONDS = 90
STEADY_SECONDS = 3 * SETTLE_SECONDS


class Demo:
    def __init__(self, app: KvtopApp, pilot: Pilot[int]) -> None:
        self._run = app.shown
        self._pilot = pilot

    async def until[Found](self, find: Callable[[], Found | None]) -> Found:
        async with asyncio.timeout(PATIENCE_SECONDS):
            while (found := find()) is None:
                await self._pilot.pause(0.25)
        return found

    async def settle(self) -> float:
        """Let the store run for a while, and return its operations per second since it settled."""
        state, began = self._run.state, self._run.state.newest
        await self.until(lambda: state.newest > began + STEADY_SECONDS or None)
        traffic = measure_traffic(state, began + SETTLE_SECONDS, state.newest)
        assert traffic is not None
        return traffic.total.rate

    async def press(self, *keys: str) -> float:
        await self._pilot.press(*keys)
        return await self.settle()

    @property
    def rows(self) -> tuple[OutlineRow, ...]:
        findings = self._run.session.diagnosis(self._run.scope).shown
        return findings[0].outline if findings else ()

    async def headline(self, text: str) -> str:
        def find() -> str | None:
            findings = self._run.session.diagnosis(self._run.scope).shown
            return next(
                (finding.headline for finding in findings[:1] if text in finding.headline), None
            )

        return await self.until(find)

    async def row(self, text: str) -> OutlineRow:
        return await self.until(lambda: next((row for row in self.rows if text in row.text), None))

    async def change_of(self, text: str) -> tuple[float, float]:
        """Return the seconds of a row before and after the last key."""
        await self.row("before → after")
        row = await self.row(text)
        assert row.seconds_before is not None and row.seconds is not None
        return row.seconds_before, row.seconds


@asynccontextmanager
async def demo(*options: str) -> AsyncIterator[Demo]:
    session = make_session(config(*options))
    try:
        await session.start()
        app = KvtopApp(session)
        async with app.run_test(size=(120, 40)) as pilot:
            started = Demo(app, pilot)
            await started.settle()
            yield started
    finally:
        await session.stop()


async def test_the_phases_of_a_put_add_up() -> None:
    async with demo() as run:
        await run.row("fdatasync")
        phases = [row for row in run.rows if row.depth == 1 and row.text != "not attributed"]
    assert 2 / 3 < sum(phase.share for phase in phases) < 1.01


async def test_replicating_with_the_heartbeat_slows_each_put() -> None:
    # On a disk that is slow for a while, replication takes as long as the wait for a heartbeat.
    with TemporaryDirectory(dir="/dev/shm") as in_memory:
        async with demo("--rate", "100", "--dir", in_memory) as run:
            await run.press("T", "3")
            await run.row("waiting for the next heartbeat")
            before, after = await run.change_of("mean Put")
    assert after > 2 * before


async def test_group_commit_buys_throughput() -> None:
    async with demo("--rate", "0", "--clients", "64") as run:
        with_groups = await run.settle()
        without_groups = await run.press("T", "1")
    assert with_groups > 1.3 * without_groups


async def test_only_a_second_slow_disk_slows_each_put() -> None:
    async with demo("--rate", "100") as run:
        await run.press("tab", "home", "d")
        await run.press("down", "d")
        with_one, with_two = await run.change_of("fdatasync")
    assert with_one < SLOW_DISK_DELAY / 2 < with_two


async def test_a_hotspot_in_the_leader_delays_all_puts() -> None:
    async with demo() as run:
        await run.press("h")
        await run.headline("audit_checksum")
        before, after = await run.change_of("mean Put")
    assert after > 2 * before


async def test_an_election_takes_as_long_as_its_timeout() -> None:
    async with demo("--rate", "100") as run:
        await run.press("T", "5")
        await run.press("x")
        timeout, vote = await run.row("election timeout"), await run.row("vote")
    assert timeout.seconds is not None and timeout.seconds > 0.75  # By default, at most 0.5.
    assert timeout.share > vote.share
