"""Stacks of a real Node.js process that was started without any option."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from kvtop.collectors.runtimes.nodejs import NodeStacks
from kvtop.events import ON_CPU, WALL_CLOCK
from tests.collectors.helpers import processes, running, until
from tests.collectors.runtimes.samples import RuntimeSamples

PROGRAM = """
const { execSync } = require('child_process');
const text = JSON.stringify(Array.from({ length: 1e5 }, (_, n) => n));
const work = { compute() { return JSON.parse(text); }, block() { return execSync('sleep 9'); } };
function tick() { work[process.argv[2]]?.(); setTimeout(tick, 9); }
setTimeout(tick, 9);
"""
LINE_OF_WORK = 4


@pytest.mark.e2e
@pytest.mark.skipif(shutil.which("node") is None, reason="needs Node.js")
@pytest.mark.parametrize(
    ("activity", "event", "innermost"),
    [
        ("compute", ON_CPU, ["tick", "compute", "parse"]),
        ("block", WALL_CLOCK, ["tick", "block", "execSync", "spawnSync", "spawnSync", "spawn"]),
        ("idle", WALL_CLOCK, ["uv_run"]),
    ],
)
async def test_stacks_have_javascript_functions_and_lines(
    activity: str, event: str, innermost: list[str], tmp_path: Path
) -> None:
    (tmp_path / "app.js").write_text(PROGRAM)
    samples = RuntimeSamples()

    def has_expected_stack() -> bool:
        stacks = map(samples.functions, samples.of(event))
        return any(stack[-len(innermost) :] == innermost for stack in stacks)

    with processes(["node", str(tmp_path / "app.js"), activity]) as (node,):
        async with running(NodeStacks(samples.table, lambda: (node.pid,)), samples.emit):
            await until(has_expected_stack)

    frames = [frame for sample in samples.of(event) for frame in samples.frames(sample)]
    assert {frame.line for frame in frames if frame.symbol == activity} <= {LINE_OF_WORK}
