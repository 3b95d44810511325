"""A Go program's tables are read by kvtop itself, so forged ones must not keep it busy."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

import pytest

from kvtop.collectors.async_tasks import read_task_stacks
from kvtop.runtimes import goroutines
from kvtop.runtimes.goroutines import GoroutineReader
from kvtop.symbols import gopclntab
from kvtop.util.token_bucket import TokenBucket
from tests.collectors.helpers import processes, until
from tests.environment import needs_tool

SLEEPS = 'package main\nimport "time"\nfunc main() { time.Sleep(time.Hour) }\n'


@pytest.mark.live
@needs_tool("go")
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


def test_only_the_start_of_a_table_is_decoded_once_the_budget_is_used_up(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    budget = TokenBucket(rate=1e-9, burst=1e-9)
    monkeypatch.setattr(gopclntab, "_decoding_budget", budget)
    one_line_per_instruction = bytes([2, 1]) * 40_000

    def line_at(pc: int) -> int:
        return gopclntab._PcValues().at(one_line_per_instruction, 0, pc)

    assert [line_at(60_000), line_at(60_000), line_at(100)] == [30_000, -1, 50]


def build(directory: Path) -> None:
    (directory / "main.go").write_text(SLEEPS)
    subprocess.run(["go", "build", "-o", "sleeps", "main.go"], cwd=directory, check=True)
