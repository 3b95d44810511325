"""Functions of a real Node.js that was started without any option."""

from __future__ import annotations

import asyncio
import shutil
from pathlib import Path

import pytest

from kvtop.collectors.runtimes.nodejs import NodeStacks
from kvtop.collectors.runtimes.python.collector import PySpy
from kvtop.events import WALL_CLOCK, Event, RuntimeSampleBatch
from kvtop.profile.stacks import StackTable
from kvtop.util.async_tasks import cancel
from tests.collectors.helpers import processes, until

PROGRAM = """
const { execSync } = require('child_process');
const text = JSON.stringify(Array.from({ length: 1e5 }, (_, n) => n));
const work = { computes() { return JSON.parse(text); }, asks() { return execSync('sleep 9'); } };
function turn() { work[process.argv[2]]?.(); setTimeout(turn, 9); }
setTimeout(turn, 9);
"""


@pytest.mark.e2e
@pytest.mark.skipif(shutil.which("node") is None, reason="needs Node.js")
@pytest.mark.parametrize(
    ("does", "event", "names"),
    [
        ("computes", PySpy.name, ("turn", "computes", "parse")),
        ("asks", WALL_CLOCK, ("turn", "asks", "execSync", "spawnSync", "spawnSync", "spawn")),
        ("rests", WALL_CLOCK, ("uv_run",)),
    ],
)
async def test_what_it_does(does: str, event: str, names: tuple[str, ...], tmp_path: Path) -> None:
    (tmp_path / "app.js").write_text(PROGRAM)
    table, seen = StackTable(), set[tuple[str, ...]]()

    def keep(told: Event) -> None:
        for one in told.samples if isinstance(told, RuntimeSampleBatch) else ():
            frames = [table.frame(frame) for frame in table.frames(one.stack)]
            assert all(f.line == 4 for f in frames if f.symbol == does), "its line in app.js"
            if one.event == event:
                seen.add(tuple(frame.symbol for frame in frames)[-len(names) :])

    with processes(["node", str(tmp_path / "app.js"), does]) as (node,):
        task = asyncio.create_task(NodeStacks(table, lambda: (node.pid,)).run(keep))
        await until(lambda: names in seen)
        await cancel(task)
