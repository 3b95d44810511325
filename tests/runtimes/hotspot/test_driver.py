"""A JVM that was started without any option, as the driver samples it."""

from __future__ import annotations

import re
import subprocess
from pathlib import Path

import pytest

from kvtop.collectors.runtime_sampler.collector import RuntimeDriver
from kvtop.linux.procfs import proc_text
from kvtop.model.events import ON_CPU, WALL_CLOCK
from tests.collectors.helpers import processes, running, until
from tests.environment import needs_perf
from tests.runtimes.hotspot.jvms import JDKS, command, started
from tests.runtimes.samples import RuntimeSamples

pytestmark = pytest.mark.live


@pytest.mark.slow
@needs_perf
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


def owners_by_jstack(jdk: Path, pid: int) -> set[tuple[str, str]]:
    dump = subprocess.check_output([jdk / "bin/jstack", str(pid)], text=True)
    threads = re.findall(r'^"(\w+)" #(.*?)\n\n', dump, re.MULTILINE | re.DOTALL)
    return {
        (waiter, owner)
        for waiter, stack in threads
        for monitor in re.findall(r"waiting to lock (<\w+>)", stack)
        for owner, other in threads
        if f"locked {monitor}" in other and f"waiting on {monitor}" not in other
    }


@pytest.mark.parametrize("version", JDKS)
async def test_the_owners_of_monitors_are_those_that_jstack_shows(
    classes: Path, version: int
) -> None:
    samples = RuntimeSamples()

    def names() -> set[tuple[str, ...]]:
        pairs = ((holder.waiter, holder.tid) for holder in samples.holders)
        return {tuple(proc_text(f"{tid}/comm").strip() for tid in pair) for pair in pairs}

    with started(command(JDKS[version], classes, "locks")) as jvm:
        async with running(RuntimeDriver(samples.table, [jvm.process.pid]), samples.emit):
            await until(lambda: len(names()) >= 3)

        assert names() == {("left", "right"), ("right", "left"), ("victim", "keeper")}
        assert names() == owners_by_jstack(JDKS[version], jvm.process.pid)
