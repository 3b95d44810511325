"""Stacks of a real Node.js process that was started without any option."""

from __future__ import annotations

import asyncio
import subprocess
from pathlib import Path

import pytest

from kvtop.collectors.runtime_sampler.collector import RuntimeDriver
from kvtop.model.events import ON_CPU, WALL_CLOCK, KernelState
from tests.collectors.helpers import processes, running, until
from tests.environment import needs_perf, needs_tool
from tests.runtimes.samples import RuntimeSamples

pytestmark = pytest.mark.live

PROGRAM = """
const { execSync } = require('child_process');
const text = JSON.stringify(Array.from({ length: 1e5 }, (_, n) => n));
const work = { compute() { return JSON.parse(text); }, block() { return execSync('sleep 9'); } };
function tick() { work[process.argv[2]]?.(); setTimeout(tick, 9); }
setTimeout(tick, 9);
"""
LINE_OF_WORK = 4
LAST_NODE_WITH_NAMED_BINDINGS = 20
"""Later versions call their C++ bindings through a kind of frame that kvtop has no name for."""
BINDING = "spawn"


@needs_tool("node")
@pytest.mark.parametrize(
    ("activity", "event", "innermost"),
    [
        ("compute", ON_CPU, ["tick", "compute", "parse"]),
        ("block", WALL_CLOCK, ["tick", "block", "execSync", "spawnSync", "spawnSync", BINDING]),
        ("idle", WALL_CLOCK, ["uv_run"]),
    ],
)
@needs_perf
async def test_stacks_have_javascript_functions_and_lines(
    activity: str, event: str, innermost: list[str], tmp_path: Path
) -> None:
    (tmp_path / "app.js").write_text(PROGRAM)
    samples = RuntimeSamples()
    version = await asyncio.to_thread(subprocess.check_output, ["node", "--version"], text=True)
    if int(version[1:].partition(".")[0]) > LAST_NODE_WITH_NAMED_BINDINGS:
        innermost = [name for name in innermost if name != BINDING]

    def has_expected_stack() -> bool:
        stacks = map(samples.functions, samples.of(event))
        return any(stack[-len(innermost) :] == innermost for stack in stacks)

    with processes(["node", str(tmp_path / "app.js"), activity]) as (node,):
        async with running(RuntimeDriver(samples.table, [node.pid]), samples.emit):
            await until(has_expected_stack)

    frames = [frame for sample in samples.of(event) for frame in samples.frames(sample)]
    assert {frame.line for frame in frames if frame.symbol == activity} <= {LINE_OF_WORK}
    assert 1 not in {frame.line for frame in frames if frame.symbol == "execSync"}


@needs_tool("node")
async def test_a_blocked_stack_comes_with_its_system_call() -> None:
    samples = RuntimeSamples()
    with processes(["node", "-e", "setTimeout(() => 0, 6e5)"]) as (node,):
        async with running(RuntimeDriver(samples.table, [node.pid]), samples.emit):
            await until(
                lambda: (
                    KernelState.EVENTS
                    in [interval.state for interval in samples.intervals_in("uv_run")]
                )
            )


SHORT_PROGRAM = """
const { Worker } = require('worker_threads');
const { execFileSync } = require('child_process');
function spin() {
  const end = process.cpuUsage().user + 5e5;
  let sum = 0;
  while (process.cpuUsage().user < end) for (let n = 0; n < 1e5; n++) sum += n % 7;
}
const ways = {
  main() { spin(); process.exit(); },
  worker() { new Worker(__filename, { argv: ['main'] }); },
  child() { execFileSync('sh', ['-c', '"$0" "$1" main; true', process.execPath, __filename]); },
};
ways[process.argv[2]]();
"""


@pytest.mark.alone  # On a crowded machine, the first sample can take most of this short run.
@needs_tool("node")
@pytest.mark.parametrize("way", ["main", "worker", "child"])
@needs_perf
async def test_half_a_second_of_work_before_the_exit_is_named(way: str, tmp_path: Path) -> None:
    (tmp_path / "app.js").write_text(SHORT_PROGRAM)
    samples = RuntimeSamples()
    collector = RuntimeDriver(samples.table, [], is_command=True)

    async with running(collector, samples.emit):
        await collector.wait_until_ready()
        with processes(["node", str(tmp_path / "app.js"), way]) as (node,):
            collector.follow([node.pid])
            await until(lambda: node.poll() is not None)
        await collector.finish(within=60)

    assert any("spin" in samples.functions(sample) for sample in samples.of(ON_CPU))


@needs_tool("node")
async def test_the_helper_starts_together_with_the_sampler() -> None:
    samples = RuntimeSamples()
    with processes(["node", "-e", "setInterval(() => {}, 1000)"]) as (node,):
        collector = RuntimeDriver(samples.table, [node.pid])
        async with running(collector, samples.emit):
            await until(lambda: bool(collector.child_pids))

            assert len(collector.child_pids) == 2
