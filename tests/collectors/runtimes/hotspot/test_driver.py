"""A JVM that was started without any option, as the driver samples it."""

from __future__ import annotations

from pathlib import Path

import pytest

from kvtop.collectors.runtimes.driver.collector import RuntimeDriver
from kvtop.model.events import ON_CPU, WALL_CLOCK
from tests.collectors.helpers import processes, running, until
from tests.collectors.runtimes.samples import RuntimeSamples


@pytest.mark.gate
@pytest.mark.e2e
async def test_running_and_waiting_threads_have_their_own_stacks(classes: Path) -> None:
    samples = RuntimeSamples()
    waiting = "Reference.waitForReferencePendingList"

    with processes(["java", "-cp", str(classes), "com.acme.Scenes", "compute"]) as (jvm,):
        async with running(RuntimeDriver(samples.table, [jvm.pid]), samples.emit):
            busy, *_ = await until(lambda: samples.in_function(ON_CPU, "Scenes.mix"))
            idle, *_ = await until(lambda: samples.in_function(WALL_CLOCK, waiting))
            await until(lambda: "DebugNonSafepoints" in samples.statuses[-1].reason)

    assert ";".join(samples.functions(busy)) == "Scenes.main;Scenes.compute;Scenes.price;Scenes.mix"
    assert {frame.file for frame in samples.frames(busy)} == {"com/acme/Scenes.java"}
    assert idle.tid != busy.tid
