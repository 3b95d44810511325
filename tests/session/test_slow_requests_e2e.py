"""A cluster whose disks are slow says so by itself."""

from __future__ import annotations

import asyncio
from collections import deque
from math import inf
from pathlib import Path

import pytest

from kvtop.analysis.requests.tail_latency import explain
from kvtop.events import Event, RequestTrace, StallCause
from kvtop.session.supervisor import SupervisorProcess
from tests.factories.session import config

SLOW_DISK = """
import os, time
fdatasync = os.fdatasync
os.fdatasync = lambda file: (time.sleep(0.1), fdatasync(file))
"""


async def test_writes_that_wait_for_a_slow_disk(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "sitecustomize.py").write_text(SLOW_DISK)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    traces: deque[RequestTrace] = deque(maxlen=30)
    named = asyncio.Event()

    def take(event: Event) -> None:
        if isinstance(event, RequestTrace):
            traces.append(event)
            if explain(traces, -inf, inf, usual=0.02).kind is StallCause.FDATASYNC:
                named.set()

    cluster = SupervisorProcess(take, lambda member: None, python_frames=False)
    await cluster.spawn()
    try:
        cluster.start(config("--rate", "20", "--mix", "0:100"))
        await asyncio.wait_for(named.wait(), 60)
    finally:
        await cluster.stop()
