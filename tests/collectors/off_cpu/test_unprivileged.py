"""Off-CPU profiling as a user who is not allowed to record context switches."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest

from tests.collectors.helpers import needs_perf
from tests.environment import PERF_EVENT_PARANOID

PRINT_STATUS_AS_NOBODY = """
import asyncio, os
from kvtop.collectors.off_cpu.collector import OffCpu
from kvtop.collectors.perf.substitute_files import SubstituteFiles
from kvtop.events import CollectorStatus
from kvtop.profile.stacks import StackTable

def emit(event):
    if isinstance(event, CollectorStatus):
        print(event.reason)

async def main():
    child = await asyncio.create_subprocess_exec("sleep", "60")
    try:
        async with asyncio.timeout(40):
            await OffCpu(StackTable(), [child.pid], SubstituteFiles()).run(emit)
    finally:
        child.kill()
        await child.wait()

os.setgid(65534)
os.setuid(65534)
asyncio.run(main())
"""


@pytest.mark.e2e
@needs_perf
@pytest.mark.skipif(os.geteuid() != 0, reason="only root can become another user")
@pytest.mark.skipif(PERF_EVENT_PARANOID < 2, reason="this kernel lets every user record it")
def test_status_says_how_to_get_the_permission() -> None:
    result = subprocess.run(
        [sys.executable, "-c", PRINT_STATUS_AS_NOBODY],
        capture_output=True,
        text=True,
        timeout=60,
        env=os.environ | {"HOME": "/nonexistent"},
    )

    assert result.returncode == 0, result.stderr
    (reason,) = result.stdout.splitlines()
    assert "kernel.perf_event_paranoid" in reason
    assert "sudo" in reason
