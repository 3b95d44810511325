"""The waits tab of perf top."""

from __future__ import annotations

import re
from pathlib import Path

from kvtop.model.events import KernelState, Overhead
from tests.app.run import Run
from tests.diagnosis.scenario import Scenario
from tests.diagnosis.stacks import app


async def test_run_queue_delay_without_a_function_is_called_ready_to_run(tmp_path: Path) -> None:
    scenario = Scenario().process({}).traced(0, 0.4, KernelState.RUNNABLE)
    scenario.traced(0.4, 1, KernelState.MUTEX).waits(0.6, KernelState.MUTEX, app("put", 8))
    scenario.event(Overhead(float(scenario.seconds), 0.0, 0.0, 0))
    run = Run(tmp_path, "--attach", "1", state=scenario.state)
    async with run.app.run_test(size=(120, 40)) as run.pilot:
        assert re.search(r"a CPU +\(ready to run\)", await run.text())
