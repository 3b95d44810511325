"""Real programs whose tasks wait in known lines."""

from __future__ import annotations

import asyncio
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from kvtop.collectors.runtimes.async_tasks import TaskListError, describe_tasks, look, reader_of
from tests.collectors.helpers import processes

PYTHON = """import asyncio, contextlib, sys
@contextlib.asynccontextmanager
async def held(lock):
    async with lock: yield
async def größe(lock):
    async with held(lock):
        await asyncio.sleep(99)
async def main():
    await asyncio.gather(*[asyncio.sleep(0.01) for _ in range(50)])  # These have ended.
    größe.__code__ = größe.__code__.replace(co_qualname="größe\\x1b[2J")
    lock = asyncio.Lock()
    tasks = [asyncio.create_task(größe(lock)) for _ in range(8)]
    await asyncio.sleep(0)
    print(flush=True)
    await asyncio.gather(*tasks)
asyncio.run(main())
"""
GO = """package main
import ("fmt"; "sync"; "time")
var lock sync.Mutex
//go:noinline
func find() {
    lock.Lock()
    time.Sleep(time.Hour)
}
func main() { for i := 0; i < 8; i++ { go find() }; fmt.Println(); time.Sleep(time.Hour) }
"""
PYTHONS = {sys.executable, *filter(None, (shutil.which(f"python3.{n}") for n in range(11, 16)))}


async def waiting(*command: str) -> tuple[list[tuple[int, str]], str]:
    """Of the eight tasks their first own line and all functions; and the list for people."""
    with processes(command) as (process,):
        assert process.stdout is not None
        if not process.stdout.readline():
            pytest.skip(f"{command[0]} does not run")
        reader, found = reader_of(process.pid), []
        assert reader is not None
        while len(found) < 8:
            await asyncio.sleep(0.1)
            tasks = [task for task in look(process.pid, reader)[0] if "main" not in task[0].symbol]
            lines = (next((one.line for one in task if one.line), 0) for task in tasks)
            names = (">".join(one.symbol for one in task) for task in tasks)
            found = sorted(one for one in zip(lines, names, strict=True) if one[0] in (6, 7))
        text = describe_tasks(process.pid)
    assert look(process.pid, reader)[0] == []
    return found, text


@pytest.mark.parametrize("python", sorted(PYTHONS))
async def test_coroutines_are_chains_with_their_lines(python: str) -> None:
    found, text = await waiting(python, "-c", PYTHON)
    assert [line for line, _ in found] == [6] * 7 + [7]
    assert ">held>" in found[0][1] and found[0][1].endswith(">Lock.acquire")
    assert found[-1][1].endswith(">sleep")
    assert text.startswith("7 tasks\n  größe") and "\x1b" not in text
    assert text.count(" task") == 3


@pytest.mark.skipif(shutil.which("go") is None, reason="needs Go")
@pytest.mark.parametrize("options", [(), ("-buildmode=pie", "-ldflags=-s -w")])
async def test_goroutines_have_their_own_line_where_a_lock_is_inlined(
    options: tuple[str, ...], tmp_path: Path
) -> None:
    (tmp_path / "main.go").write_text(GO)
    build = ["go", "build", *options, "-o", "shop", "main.go"]
    await asyncio.to_thread(subprocess.run, build, cwd=tmp_path, check=True)
    found, text = await waiting(str(tmp_path / "shop"))
    assert [line for line, _ in found] == [6] * 7 + [7]
    assert "(*Mutex)" in found[0][1] and "main.find>time.Sleep" in found[-1][1]
    assert "main.find (main.go:6)" in text


async def test_other_programs_have_no_tasks() -> None:
    with processes(["sleep", "60"]) as (process,), pytest.raises(TaskListError, match="no waiting"):
        describe_tasks(process.pid)
