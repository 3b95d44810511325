"""Stacks of waiting asyncio tasks and goroutines, in real programs."""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from kvtop.collectors.async_tasks import TaskStack, read_task_stacks, task_reader
from kvtop.linux.pagemap import MAX_SCANNED_ADDRESS_SPACE_BYTES
from kvtop.model.profile.code_origin import CodeOrigin, code_origin
from kvtop.runtimes.python.coroutines import MAX_LINE_TABLE_BYTES_PER_READ
from tests.collectors.helpers import processes, read_line, until
from tests.environment import needs_tool
from tests.runtimes.python.interpreters import installed_pythons, is_free_threaded, version_of
from tests.runtimes.reservations import RESERVE, page_table_kb

pytestmark = pytest.mark.live

PYTHON_PROGRAM = """import asyncio, contextlib, sys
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
GO_PROGRAM = """package main
import ("fmt"; "sync"; "time")
var lock sync.Mutex
//go:noinline
func find() {
    lock.Lock()
    time.Sleep(time.Hour)
}
func main() { for i := 0; i < 8; i++ { go find() }; fmt.Println(); time.Sleep(time.Hour) }
"""
# In both programs, one of eight tasks sleeps while it holds the lock that the others wait for.
TASKS, LINE_OF_LOCK, LINE_OF_SLEEP = 8, 6, 7
EXPECTED_LINES = [LINE_OF_LOCK] * (TASKS - 1) + [LINE_OF_SLEEP]


@contextmanager
def started(*command: str) -> Iterator[int]:
    """Provide the PID of a program that has created its tasks."""
    with processes(command) as (process,):
        assert read_line(process)
        yield process.pid


def first_line(stack: TaskStack) -> int:
    # Go's runtime and its generated wrappers have lines too.
    own = (f for f in stack if not f.is_compiled or code_origin(f) >= CodeOrigin.ENTRY_POINT)
    return next((frame.line for frame in own if frame.line), 0)


def call_chain(stack: TaskStack) -> str:
    return ">".join(frame.symbol for frame in stack)


async def worker_stacks(pid: int) -> list[TaskStack]:
    """Return the stacks of the eight tasks by line, once all of them wait."""
    reader = task_reader(pid)
    assert reader is not None

    def read_if_complete() -> list[TaskStack]:
        stacks = [
            stack
            for stack in read_task_stacks(pid, reader)
            if "main" not in stack[0].symbol and first_line(stack) in EXPECTED_LINES
        ]
        return sorted(stacks, key=first_line) if len(stacks) >= TASKS else []

    return await until(read_if_complete)


def has_readable_tasks(python: str) -> bool:
    return version_of(python) >= (3, 11) and not is_free_threaded(python)


@pytest.mark.parametrize("python", list(filter(has_readable_tasks, installed_pythons())))
async def test_a_task_is_a_chain_of_coroutines_with_lines(python: str) -> None:
    with started(python, "-c", PYTHON_PROGRAM) as pid:
        stacks = await worker_stacks(pid)

    assert [first_line(stack) for stack in stacks] == EXPECTED_LINES
    assert ">held>" in call_chain(stacks[0])
    assert call_chain(stacks[0]).endswith(">Lock.acquire")
    assert call_chain(stacks[-1]).endswith(">sleep")


EXECUTOR_PROGRAM = """import asyncio, time
from concurrent.futures import ThreadPoolExecutor
def job(): return asyncio.get_running_loop().run_in_executor(None, time.sleep, 99)
async def first(): await job()
async def second(): await asyncio.to_thread(time.sleep, 99)
async def gathers_jobs(): await asyncio.gather(job(), job())
async def gathers_threads(): await asyncio.gather(asyncio.to_thread(time.sleep, 99))
async def awaits_other(): await asyncio.get_running_loop().create_future()
async def main():
    asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(1))
    tasks = asyncio.gather(first(), second(), gathers_jobs(), gathers_threads(), awaits_other())
    await asyncio.sleep(0.01)
    print(flush=True)
    await tasks
asyncio.run(main())
"""


@pytest.mark.parametrize("python", list(filter(has_readable_tasks, installed_pythons())))
async def test_a_task_that_awaits_an_executor_shows_the_state_of_its_job(python: str) -> None:
    expected = {
        "first>[job in an executor]",
        "second>to_thread>[job queued for an executor]",
        "gathers_jobs>[job in an executor]",
        "gathers_threads>[job in an executor]",
        "awaits_other",
        "main",
    }
    with started(python, "-c", EXECUTOR_PROGRAM) as pid:
        reader = task_reader(pid)
        assert reader is not None

        assert await until(lambda: expected <= set(map(call_chain, read_task_stacks(pid, reader))))


BUSY_TASKS = 200
BUSY_PROGRAM = f"""import asyncio, random
async def first(): await asyncio.sleep(random.uniform(0, 0.05))
async def second(): await asyncio.sleep(random.uniform(0, 0.05))
async def work():
    while True:
        await first()
        await second()
async def main():
    tasks = [asyncio.create_task(work()) for _ in range({BUSY_TASKS - 1})]
    await asyncio.sleep(0.1)
    print(flush=True)
    await asyncio.gather(*tasks)
asyncio.run(main())
"""


@pytest.mark.parametrize("python", list(filter(has_readable_tasks, installed_pythons())))
def test_coroutines_that_end_during_a_read_give_no_false_tasks(python: str) -> None:
    with started(python, "-c", BUSY_PROGRAM) as pid:
        reader = task_reader(pid)
        assert reader is not None
        reads = [read_task_stacks(pid, reader) for _ in range(50)]

    workers = [stack for stacks in reads for stack in stacks if stack[0].symbol == "work"]
    calls = {(stack[0].line, stack[1].symbol) for stack in workers if len(stack) > 1}
    assert calls == {(6, "first"), (7, "second")}
    assert max(map(len, reads)) <= BUSY_TASKS


def test_an_exited_process_has_no_tasks() -> None:
    with started(sys.executable, "-c", PYTHON_PROGRAM) as pid:
        reader = task_reader(pid)

    assert reader is not None
    assert read_task_stacks(pid, reader) == []


@needs_tool("go")
@pytest.mark.parametrize(
    "options",
    [(), ("-buildmode=pie", "-ldflags=-s -w")],
    ids=["default", "stripped PIE"],
)
async def test_a_goroutine_has_its_own_line_where_a_lock_is_inlined(
    options: tuple[str, ...], tmp_path: Path
) -> None:
    (tmp_path / "main.go").write_text(GO_PROGRAM)
    build = ["go", "build", *options, "-o", "shop", "main.go"]
    await asyncio.to_thread(subprocess.run, build, cwd=tmp_path, check=True)

    with started(str(tmp_path / "shop")) as pid:
        stacks = await worker_stacks(pid)

    assert [first_line(stack) for stack in stacks] == EXPECTED_LINES
    assert "main.find>sync.(*Mutex).Lock>" in call_chain(stacks[0])
    assert {frame.language for frame in stacks[0]} == {"go"}
    assert "main.find>time.Sleep" in call_chain(stacks[-1])


def test_a_program_in_another_language_has_no_reader() -> None:
    with processes(["sleep", "60"]) as (process,):
        assert task_reader(process.pid) is None


def test_huge_line_tables_are_decoded_a_few_at_a_time() -> None:
    table_bytes = 128 << 10
    tables_per_read = MAX_LINE_TABLE_BYTES_PER_READ // table_bytes
    program = f"""import types
@types.coroutine
def pause(): yield
async def wait(): await pause()
tasks = []
for _ in range({3 * tables_per_read}):
    wait.__code__ = wait.__code__.replace(co_linetable=bytes({table_bytes}))
    tasks.append(wait())
    tasks[-1].send(None)
print(flush=True)
import time; time.sleep(99)
"""
    with started(sys.executable, "-c", program) as pid:
        reader = task_reader(pid)
        assert reader is not None
        first, second = read_task_stacks(pid, reader), read_task_stacks(pid, reader)

    assert 0 < len(first) <= tables_per_read
    assert len(second) > len(first)


def test_reserved_address_space_is_scanned_only_up_to_a_limit(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    mapping_bytes = 8 << 30
    program = f"""import mmap, time
# Mappings with different protections are not merged.
reserved = [
    mmap.mmap(-1, {mapping_bytes}, mmap.MAP_PRIVATE, prot=mmap.PROT_READ * (number % 2))
    for number in range({2 * MAX_SCANNED_ADDRESS_SPACE_BYTES // mapping_bytes})
]
print(flush=True)
time.sleep(99)
"""
    max_pagemap_bytes = 8 * MAX_SCANNED_ADDRESS_SPACE_BYTES // os.sysconf("SC_PAGE_SIZE")
    sizes: list[int] = []
    pread = os.pread

    def recording_pread(descriptor: int, size: int, offset: int) -> bytes:
        is_pagemap = Path(f"/proc/self/fd/{descriptor}").readlink().name == "pagemap"
        if is_pagemap and size > 4096:  # The short reads are those before each block.
            sizes.append(size)
        return pread(descriptor, size, offset)

    with started(sys.executable, "-c", program) as pid:
        reader = task_reader(pid)
        assert reader is not None
        monkeypatch.setattr(os, "pread", recording_pread)
        read_task_stacks(pid, reader)

    assert 0 < sum(sizes) <= max_pagemap_bytes


def test_the_scan_for_tasks_stops_where_the_resident_pages_end() -> None:
    """Each touched page is the last one of its page table, so the next would need a new table."""
    program = f"""{RESERVE}
arena = reserve(4 << 30)
for offset in range(-address_of(arena) % (2 << 20) + (2 << 20) - 1, len(arena), 4 << 20):
    arena[offset] = 1
{PYTHON_PROGRAM}"""
    with started(sys.executable, "-c", program) as pid:
        reader = task_reader(pid)
        assert reader is not None
        before = page_table_kb(pid)
        stacks = read_task_stacks(pid, reader)
        growth = page_table_kb(pid) - before

    assert growth < 100
    assert len(stacks) >= TASKS


REDIS_CLIENT = """import asyncio, socket, redis.asyncio
silent = socket.create_server(("127.0.0.1", 0))
client = redis.asyncio.Redis(host="127.0.0.1", port=silent.getsockname()[1], socket_timeout=600)
async def first(): await client.blpop("jobs")
async def second(): await client.get("BLPOP")
async def main():
    tasks = asyncio.gather(first(), second())
    await asyncio.sleep(0)
    print(flush=True)
    await tasks
asyncio.run(main())
"""


async def test_only_a_blocking_redis_command_gets_a_frame(tmp_path: Path) -> None:
    (tmp_path / "worker.py").write_text(REDIS_CLIENT)
    with started(sys.executable, str(tmp_path / "worker.py")) as pid:
        reader = task_reader(pid)
        assert reader is not None

        def calls() -> dict[str, TaskStack]:
            stacks = read_task_stacks(pid, reader)
            reads = {
                stack[0].symbol: stack for stack in stacks if "StreamReader" in stack[-1].symbol
            }
            return reads if reads.keys() == {"first", "second"} else {}

        stacks = await until(calls)

    assert call_chain(stacks["first"]).startswith("first>Redis.blpop>Redis.execute_command>")
    assert call_chain(stacks["second"]).startswith("second>Redis.execute_command>")
