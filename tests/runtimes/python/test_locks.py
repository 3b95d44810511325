"""The owners of the locks that Python threads wait for, in real processes."""

from __future__ import annotations

import dis
import json
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from types import FunctionType

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvtop.linux.blocked_call import read_blocked_call
from kvtop.linux.procfs import threads_of
from kvtop.model.events import Holder
from kvtop.model.runtimes import PYTHON
from kvtop.runtimes.interface import InconsistentReadError, LockOwners
from kvtop.runtimes.python.line_tables import handler_depth
from kvtop.runtimes.python.reader import attach
from tests.collectors.helpers import processes, read_line, until
from tests.environment import PID_NAMESPACES, needs
from tests.runtimes.forged_memory import ForgedMemory
from tests.runtimes.interpreters import loaded, reader_of, sampling
from tests.runtimes.python.interpreters import installed_pythons, version_of

PRELUDE = """
import json, sys, threading, time
from threading import Condition, Event, Lock, RLock
a, b, tids = Lock(), Lock(), {}
def forever(): time.sleep(600)
def waiter():
    with a: pass
def start(*functions):
    for function in functions:
        thread = threading.Thread(target=function)
        thread.start()
        tids[function.__name__] = thread.native_id
        # A wait for the GIL has a timeout, so a thread that sleeps on has reached its last wait.
        before = None
        while before != (before := status(thread.native_id)) or "(sleeping)" not in before[0]:
            time.sleep(0.05)
def status(tid):
    lines = open(f"/proc/self/task/{tid}/status").readlines()
    return [line for line in lines if line.startswith(("State", "voluntary"))]
"""
EPILOGUE = "\nprint(json.dumps(tids), flush=True); forever()"
DEADLOCK = """
go = Event()
def transfer(first, second):
    with first:
        go.wait()
        with second: pass
def left(): transfer(a, b)
def right(): transfer(b, a)
start(left, right); go.set()
"""
OWNED = {
    "in a caller, inside other blocks": """
def owner():
    for _ in range(1):
        with b, a, open("/dev/null"):
            try: forever()
            finally: pass
start(owner, waiter)
""",
    "while it waits for an event": """
def owner():
    with a: Event().wait()
start(owner, waiter)
""",
    "for a waiter that calls acquire": """
def owner():
    with a: forever()
def waiter(): a.acquire(timeout=600)
start(owner, waiter)
""",
    "beside a thread that has left its block": """
def former():
    with a: pass
    forever()
def owner():
    with a: forever()
start(former, owner, waiter)
""",
    "beside a thread that waits for a condition": """
def consumer():
    with a: Condition(a).wait()
def owner():
    with a: forever()
start(consumer, owner, waiter)
""",
    "of an RLock that was acquired": """
a = RLock()
def owner(): a.acquire(); forever()
start(owner, waiter)
""",
    "of a condition": """
a = Condition()
def owner():
    with a: forever()
start(owner, waiter)
""",
}
UNKNOWN = {
    "only trying to enter": "a.acquire(); start(waiter)",
    "released by a condition": """
def consumer():
    with a: Condition(a).wait()
start(consumer); a.acquire(); start(waiter)
""",
    "released by hand": """
def former():
    with a: a.release(); forever()
start(former); a.acquire(); start(waiter)
""",
    "two threads inside": """
def unlock(): a.release()
def former():
    with a: unlock(); forever()
def owner():
    with a: forever()
start(former, owner, waiter)
""",
    "another lock is held": """
def other():
    with b: forever()
a.acquire(); start(other, waiter)
""",
    "another method is on the stack": """
def other(): print(a.locked, [forever() for _ in "x"])
a.acquire(); start(other, waiter)
""",
}

with_lock_owners = pytest.mark.parametrize(
    "python", [python for python in installed_pythons() if version_of(python) >= (3, 11)]
)


@contextmanager
def started(python: str, scene: str) -> Iterator[tuple[int, dict[str, int]]]:
    with processes([python, "-c", PRELUDE + scene + EPILOGUE]) as (process,):
        yield process.pid, json.loads(read_line(process))


async def owner_of_waiter(python: str, scene: str) -> str | None:
    with started(python, scene) as (pid, tids), reader_of(PYTHON, pid) as reader:
        assert isinstance(reader, LockOwners)
        call = await until(lambda: read_blocked_call(pid, tids["waiter"]))
        assert call is not None and call.name == "futex"
        for tid in threads_of(pid):
            assert reader.capture(tid)
        owners = reader.lock_owners({tids["waiter"]: call.arguments[0]}, threads_of(pid))
        owner = owners[tids["waiter"]]
        return {0: None, pid: "main", **{tid: name for name, tid in tids.items()}}[owner]


@pytest.mark.live
@with_lock_owners
@pytest.mark.parametrize("scene", OWNED.values(), ids=OWNED)
async def test_the_owner_is_found(python: str, scene: str) -> None:
    assert await owner_of_waiter(python, scene) == "owner"


@pytest.mark.live
@with_lock_owners
@pytest.mark.parametrize("scene", UNKNOWN.values(), ids=UNKNOWN)
async def test_no_owner_is_guessed(python: str, scene: str) -> None:
    assert await owner_of_waiter(python, scene) is None


@pytest.mark.live
@with_lock_owners
async def test_a_thread_that_enters_its_own_lock_again_is_its_owner(python: str) -> None:
    scene = "def waiter():\n    with a, a: pass\nstart(waiter)"

    assert await owner_of_waiter(python, scene) == "waiter"


@pytest.mark.live
@with_lock_owners
async def test_the_driver_reports_a_deadlock_again_and_again(python: str) -> None:
    async with sampling([python, "-c", PRELUDE + DEADLOCK + EPILOGUE]) as (process, samples):
        await until(lambda: len(samples.holders) >= 4)
        tids = json.loads(read_line(process))

    left, right, pid = tids["left"], tids["right"], process.pid
    assert set(samples.holders) == {Holder(left, pid, right), Holder(right, pid, left)}


@pytest.mark.live
@needs(PID_NAMESPACES)
async def test_owners_in_a_container_have_the_ids_of_the_host() -> None:
    container = "unshare", "--pid", "--mount-proc", "--kill-child"
    command = [*container, sys.executable, "-c", PRELUDE + DEADLOCK + EPILOGUE]

    async with sampling(command) as (_, samples):
        holder, *_ = await until(lambda: samples.holders)

        assert {holder.waiter, holder.tid} == set(threads_of(holder.pid)) - {holder.pid}


@pytest.mark.slow
@pytest.mark.live
async def test_forged_memory_raises_only_the_expected_error() -> None:
    with started(sys.executable, OWNED["while it waits for an event"]) as (pid, tids):
        call = await until(lambda: read_blocked_call(pid, tids["waiter"]))
        assert call is not None
        for seed in range(200):
            with ForgedMemory(pid, seed) as memory:
                reader = attach(loaded(pid, memory))
                assert reader is not None and reader.capture(pid)
                memory.share = 0.03
                with suppress(InconsistentReadError):
                    reader.lock_owners({tids["waiter"]: call.arguments[0]}, threads_of(pid))


def test_depths_are_those_that_the_disassembler_shows() -> None:
    methods = vars(threading.Thread).values()
    for code in (method.__code__ for method in methods if isinstance(method, FunctionType)):
        entries = dis.Bytecode(code).exception_entries  # type: ignore[attr-defined]
        for offset in range(0, len(code.co_code), 2):
            depth = sum(entry.depth for entry in entries if entry.start <= offset < entry.end)
            assert handler_depth(code.co_exceptiontable, offset) == depth


@given(st.binary(), st.integers(-2, 10_000))
def test_any_exception_table_is_accepted(table: bytes, offset: int) -> None:
    assert handler_depth(table, offset) >= 0
