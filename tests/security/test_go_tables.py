"""A Go program's tables are read by kvtop itself, so forged ones must not keep it busy."""

from __future__ import annotations

import os
import shutil
import subprocess
from pathlib import Path

import pytest

from kvtop.collectors.runtimes import goroutines
from kvtop.collectors.runtimes.async_tasks import read_task_stacks
from kvtop.collectors.runtimes.goroutines import GoroutineReader
from tests.collectors.helpers import processes, until

SLEEPS = 'package main\nimport "time"\nfunc main() { time.Sleep(time.Hour) }\n'


@pytest.mark.e2e
@pytest.mark.skipif(shutil.which("go") is None, reason="needs go")
async def test_a_read_of_goroutines_that_runs_out_of_time_is_given_up(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    build(tmp_path)
    with processes([os.fspath(tmp_path / "sleeps")]) as (program,):

        def first_read() -> list[object]:
            reader = GoroutineReader.for_process(program.pid)
            return [] if reader is None else [*read_task_stacks(program.pid, reader)]

        await until(first_read)
        monkeypatch.setattr(goroutines, "_MAX_CPU_SECONDS_PER_READ", -1.0)

        assert not first_read()


def build(directory: Path) -> None:
    (directory / "main.go").write_text(SLEEPS)
    subprocess.run(["go", "build", "-o", "sleeps", "main.go"], cwd=directory, check=True)
