"""Tests that repeatedly attaching and detaching leaks no descriptor, process or file."""

from __future__ import annotations

import asyncio
import gc
import os
import subprocess
import sys
import tempfile
from pathlib import Path

import psutil
import pytest

from tests.collectors.helpers import SPIN, processes, until
from tests.environment import needs_perf
from tests.faults.helpers import attached, samples_of

pytestmark = [pytest.mark.live, pytest.mark.slow, needs_perf]
PROJECT = Path(__file__).parents[2]


def files_in(directory: Path) -> set[Path]:
    return set(directory.iterdir())


def descriptors() -> dict[str, str]:
    """Return the open files of this process by descriptor."""
    files = {}
    for path in Path("/proc/self/fd").iterdir():
        try:
            files[path.name] = str(path.readlink())
        except FileNotFoundError:
            continue
    return files


async def cycle(pid: int, until_samples: bool) -> None:
    """Attach and detach once, with off-CPU profiling enabled."""
    async with attached(pid) as session:
        session.collectors.follow_waits(True)
        if until_samples:
            await until(lambda: samples_of(session) > 0)


@pytest.mark.parametrize(
    "cycles",
    [
        10,
        pytest.param(200, marks=[pytest.mark.release, pytest.mark.timeout(900)]),
    ],
)
def test_many_sessions_leak_nothing(cycles: int, tmp_path: Path) -> None:
    # Use a private TMPDIR, because other kvtop processes create files in the shared one.
    check = f"from tests.faults import test_cycles as t; t.asyncio.run(t.repeat({cycles}))"
    environ = {**os.environ, "TMPDIR": str(tmp_path)}
    subprocess.run([sys.executable, "-c", check], cwd=PROJECT, env=environ, check=True)


async def repeat(cycles: int) -> None:
    directory = Path(tempfile.gettempdir())
    with processes(SPIN) as (program,):
        await cycle(program.pid, True)  # opens the resources that are kept for good
        gc.collect()
        others = {p.pid for p in psutil.Process().children(recursive=True)}
        files = files_in(directory)
        opened = descriptors()
        for number in range(cycles):
            await cycle(program.pid, number % 10 == 0)
        await asyncio.sleep(0.1)  # Pending callbacks still refer to the last session.
        gc.collect()
        assert sorted(descriptors().values()) == sorted(opened.values())
        assert {p.pid for p in psutil.Process().children(recursive=True)} == others
        assert files_in(directory) <= files
