"""The counters of the processes that slow requests wait for."""

from __future__ import annotations

import asyncio
import os

import pytest

from kvtop.collectors.privacy import PRIVATE, Privacy
from kvtop.collectors.proc.upstreams import UpstreamCounters
from kvtop.model.events import (
    Event,
    OutboundActivity,
    ProcessActivity,
    ThreadActivity,
    UpstreamActivity,
)
from tests.collectors.helpers import running

pytestmark = pytest.mark.live


async def test_an_awaited_process_gets_readings() -> None:
    counters, events = UpstreamCounters(), asyncio.Queue[Event]()
    counters.add([os.getpid()])

    async with running(counters, events.put_nowait):
        event = await asyncio.wait_for(events.get(), 60)

    assert isinstance(event, UpstreamActivity)
    assert event.process.pid == os.getpid() and event.process.memory.rss


def test_the_readings_of_a_private_server_have_no_text() -> None:
    thread = ThreadActivity(9, "secret", 0.1, 0.0, 1)
    outbound = OutboundActivity(peer="secret:5432")
    activity = ProcessActivity(
        1.0, 1.0, "shop", 8, (thread,), outbound=outbound, query="secret", lock_holder="secret"
    )

    kept = Privacy(list).activity(activity)

    assert "secret" not in repr(kept) and kept.threads[0].name == PRIVATE
