"""perf spins once a profiled thread has exited, so it must not run while kvtop is stopped."""

from __future__ import annotations

import sys

import psutil
import pytest

from tests.collectors.helpers import processes, read_line, until
from tests.environment import needs_perf

RECORDS_ONE_PROCESS = """
import asyncio, subprocess, sys
from kvtop.collectors.perf.control import Control

async def main():
    control = Control()
    command = "perf record --control fd:0,0 -e cpu-clock:u -o - -p".split()
    perf = await control.spawn([*command, sys.argv[1]], subprocess.DEVNULL)
    running = asyncio.create_task(control.run())
    await control.attached.wait()
    print(perf.pid, flush=True)
    await running

asyncio.run(main())
"""


@pytest.mark.live
@needs_perf
async def test_perf_is_paused_for_as_long_as_kvtop_is_stopped() -> None:
    with (
        processes(("sleep", "600")) as (target,),
        processes((sys.executable, "-c", RECORDS_ONE_PROCESS, str(target.pid))) as (child,),
    ):
        owner, perf = psutil.Process(child.pid), psutil.Process(int(read_line(child)))

        owner.suspend()
        await until(lambda: perf.status() == psutil.STATUS_STOPPED)
        assert psutil.Process(target.pid).status() != psutil.STATUS_STOPPED

        owner.resume()
        await until(lambda: perf.status() != psutil.STATUS_STOPPED)
