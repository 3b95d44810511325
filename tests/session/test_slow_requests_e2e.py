"""The traces of a real cluster with slow disks reveal fdatasync as the cause."""

from __future__ import annotations

import asyncio
from collections import deque
from math import inf
from pathlib import Path

import pytest

from kvtop.analysis.requests.cluster_stalls import explain
from kvtop.model.events import (
    Event,
    RequestTrace,
    ThreadState,
)
from kvtop.session.supervisor import SupervisorProcess
from tests.factories.session import config

pytestmark = pytest.mark.e2e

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
    traces: deque[RequestTrace] = deque(maxlen=30)
    is_diagnosed = asyncio.Event()

    def on_event(event: Event) -> None:
        if isinstance(event, RequestTrace):
            traces.append(event)
            if explain(traces, -inf, inf, median_seconds=0.02).kind is ThreadState.DISK:
                is_diagnosed.set()

    cluster = SupervisorProcess(on_event, lambda member: None)
    await cluster.spawn()
    try:
        cluster.start(config("--rate", "20", "--mix", "0:100"))
        await asyncio.wait_for(is_diagnosed.wait(), 60)
    finally:
        await cluster.stop()
