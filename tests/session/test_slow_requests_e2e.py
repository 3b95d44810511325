"""The traces of a real cluster with slow disks reveal fdatasync as the cause."""

from __future__ import annotations

import asyncio
from math import inf
from pathlib import Path

import pytest

from kvtop.analysis.requests.routes import measure_traffic
from kvtop.analysis.requests.stages import Phase
from kvtop.model.events import PUT, Event, ServedRequests, ThreadState
from kvtop.session.cluster.running import read_description
from kvtop.session.cluster.supervisor import SupervisorProcess
from tests.factories.run import make_state
from tests.factories.session import config

pytestmark = pytest.mark.live

SLOW_DISK = """
import os, time
fdatasync = os.fdatasync
os.fdatasync = lambda file: (time.sleep(0.1), fdatasync(file))
"""


async def test_slow_writes_are_blamed_on_fdatasync(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "sitecustomize.py").write_text(SLOW_DISK)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    state, is_diagnosed = make_state(), asyncio.Event()

    def on_event(event: Event) -> None:
        state.apply(event)
        traffic = measure_traffic(state, -inf, inf) if isinstance(event, ServedRequests) else None
        put = traffic.route(PUT) if traffic else None
        row = put.table.largest(is_tail=False) if put else None
        reason = row.main_reason() if row and row.phase is Phase.REPLICATION else None
        if reason is not None and reason.stall is ThreadState.DISK:
            is_diagnosed.set()

    cluster = SupervisorProcess(on_event, lambda member: None)
    await cluster.spawn()
    try:
        cluster.start(config("--rate", "20", "--mix", "0:100"), read_description("raft"))
        await asyncio.wait_for(is_diagnosed.wait(), 60)
    finally:
        await cluster.stop()
