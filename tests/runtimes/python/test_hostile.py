"""Whatever a Python process's memory holds, its readers return bounded stacks or their errors."""

from __future__ import annotations

import os
import sys
import tracemalloc
from collections.abc import Iterator
from contextlib import ExitStack

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from kvtop.linux.procfs import Memory, threads_of
from kvtop.model.runtimes import PYTHON
from kvtop.runtimes.frame_chain import MAX_DEPTH
from kvtop.runtimes.interface import UnsupportedRuntimeError
from kvtop.runtimes.python import caches, coroutines
from kvtop.runtimes.python.code_objects import MAX_FILE_LENGTH, MAX_NAME_LENGTH
from kvtop.runtimes.python.coroutines import CoroutineReader
from kvtop.runtimes.python.layout_table import LAYOUT_TABLE
from kvtop.runtimes.python.reader import PythonReader
from kvtop.runtimes.readers import ATTACH_BY_RUNTIME
from tests.collectors.helpers import processes, read_line
from tests.runtimes.forged_memory import ForgedMemory
from tests.runtimes.interpreters import forged_stacks, loaded, reader_of, stack_of

pytestmark = pytest.mark.live

THREADS_AND_TASKS = """
import asyncio, queue, threading
def größe(depth): return größe(depth - 1) if depth else queue.SimpleQueue().get()
async def items(): yield await asyncio.sleep(600)
async def job():
    async for _ in items(): pass
async def main():
    tasks = [asyncio.create_task(job()) for _ in range(5)]
    await asyncio.sleep(0)
    print(flush=True)
    await asyncio.gather(*tasks)
threading.Thread(target=größe, args=[300]).start()
asyncio.run(main())
"""
SHARES = st.sampled_from([0.003, 0.03, 0.3])


@pytest.fixture(scope="module")
def pid() -> Iterator[int]:
    with processes([sys.executable, "-c", THREADS_AND_TASKS]) as (process,):
        assert read_line(process)
        yield process.pid


def address_of(pid: int, memory: Memory, symbol: str) -> int:
    library = loaded(pid, memory).exporter_of(symbol)
    assert library is not None
    return library.address_of(symbol)


@settings(max_examples=40, deadline=None)
@given(seed=st.integers(), share=SHARES)
def test_forged_memory_gives_bounded_stacks(pid: int, seed: int, share: float) -> None:
    for stack in forged_stacks(PYTHON, pid, seed, share):
        assert len(stack) <= MAX_DEPTH + 1
        assert all(len(at.function + at.file) <= MAX_NAME_LENGTH + MAX_FILE_LENGTH for at in stack)


@pytest.mark.slow
@settings(max_examples=20, deadline=None)
@given(seed=st.integers(), share=SHARES)
def test_forged_coroutines_raise_no_error(pid: int, seed: int, share: float) -> None:
    reader = CoroutineReader.for_process(pid)
    assert reader is not None
    with ForgedMemory(pid, seed) as memory:
        assert reader.waiting_stacks(memory)
        memory.share = share
        for _ in range(5):
            reader.waiting_stacks(memory)


def test_a_read_of_coroutines_that_runs_out_of_time_is_given_up(
    pid: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(coroutines, "_MAX_CPU_SECONDS_PER_READ", -1.0)
    reader = CoroutineReader.for_process(pid)
    assert reader is not None

    with Memory(pid) as memory:
        assert not reader.waiting_stacks(memory)


def test_tasks_are_not_read_with_an_absurd_published_offset(
    pid: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    position = LAYOUT_TABLE["{}.{}".format(*sys.version_info)]["debug_frame_code"]
    with ForgedMemory(pid) as memory:
        memory.replaced[address_of(pid, memory, "_PyRuntime") + position] = b"\0\2"
        monkeypatch.setattr(coroutines, "Memory", lambda _: memory)

        assert CoroutineReader.for_process(pid) is None


def test_a_preview_that_publishes_no_offsets_is_refused(pid: int) -> None:
    with ForgedMemory(pid) as memory:
        memory.replaced[address_of(pid, memory, "Py_Version")] = b"\xa1"
        memory.replaced[address_of(pid, memory, "_PyRuntime")] = bytes(8)

        with pytest.raises(UnsupportedRuntimeError, match="previews"):
            ATTACH_BY_RUNTIME[PYTHON](loaded(pid, memory))


DEEP_THREADS = """
import threading
ready = threading.Barrier(4)
def descend(depth): descend(depth - 1) if depth else (ready.wait(), threading.Event().wait())
for _ in range(3): threading.Thread(target=descend, args=[300]).start()
ready.wait()
print(flush=True)
"""
MANY_FUNCTIONS = """
def f0(): print(flush=True); input()
for n in range(1, 300): exec(compile(f"def f{n}(): f{n - 1}()", 500 * "x", "exec"))
f299()
"""


@pytest.mark.parametrize("program", [DEEP_THREADS, MANY_FUNCTIONS], ids=["frames", "code"])
def test_the_caches_of_all_processes_have_one_limit(
    monkeypatch: pytest.MonkeyPatch, program: str
) -> None:
    limit = 500_000
    monkeypatch.setattr(caches, "MAX_CACHED_BYTES", limit)
    with processes([sys.executable, "-c", program]) as (process,), ExitStack() as stack:
        assert read_line(process)
        readers = [stack.enter_context(reader_of(PYTHON, process.pid)) for _ in range(15)]
        tracemalloc.start()
        stack.callback(tracemalloc.stop)

        tids = threads_of(process.pid)
        depths = [max(len(stack_of(reader, tid)) for tid in tids) for reader in readers]

        assert min(depths) >= 300
        assert tracemalloc.get_traced_memory()[0] < 2 * limit


ONE_THREAD_AFTER_ANOTHER = """
import threading
def serve(): print(threading.get_native_id(), flush=True); input()
while True:
    thread = threading.Thread(target=serve)
    thread.start()
    thread.join()
"""


def test_threads_that_have_exited_are_forgotten(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(f"{PythonReader.__module__}._MIN_SECONDS_BETWEEN_SEARCHES", 0.0)
    command = [sys.executable, "-c", ONE_THREAD_AFTER_ANOTHER]
    with processes(command) as (process,), ExitStack() as stack:
        assert read_line(process)
        reader = stack.enter_context(reader_of(PYTHON, process.pid))
        assert isinstance(reader, PythonReader) and process.stdin is not None
        for _ in range(10):
            os.write(process.stdin.fileno(), b"\n")
            stack_of(reader, int(read_line(process)))

        assert len(reader._threads) == 1
