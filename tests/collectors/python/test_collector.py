"""Python stacks from outside: py-spy's text, and py-spy itself on a real program."""

from __future__ import annotations

import asyncio
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvtop.collectors.runtimes.python.collector import Budget, PySpy
from kvtop.collectors.runtimes.python.py_spy import (
    CUT_OFF,
    LOOKS_A_SECOND,
    Spies,
    SpyRecording,
    explain,
    mark_torn,
    parse_raw,
    rate_for,
    record,
)
from kvtop.collectors.targets.attach import target_of
from kvtop.events import CollectorStatus, Event, Health, RuntimeSampleBatch, StackSample
from kvtop.profile.frames import Frame, FrameKind
from kvtop.profile.stacks import StackTable
from kvtop.util.sanitize import safe_text
from tests.collectors.helpers import SPIN, answer, collect, order, processes, running, until
from tests.machine import on_machine
from tests.programs import PYTHON_IN_SHELL

PROGRAM = """
import threading
def hash_keys():
    return sum(i * i for i in range(2000))
def serve():
    while True: hash_keys()
threading.Thread(target=serve, name="evil\\x1b[31m;name").start()
print(1, flush=True)
"""


def spied(events: list[Event]) -> list[StackSample]:
    return [s for event in events if isinstance(event, RuntimeSampleBatch) for s in event.samples]


@pytest.fixture
def program() -> Iterator[subprocess.Popen[bytes]]:
    with processes((sys.executable, "-c", PROGRAM)) as (process,):
        assert answer(process)
        yield process


def test_a_recording_is_read() -> None:
    text = (
        "\nthread (12): MainThread;<module> (/srv/a (1)/app.py:9);run (/srv/app.py:120) 47\n"
        "thread (0x7F12);helper (<string>) 1\n"
        "<module> (/srv/app.py) 2\n"
        "thread (13): a;b 1;run (/srv/app.py) 9\n"
        "py-spy> Wrote raw flamegraph data to '/dev/stdout'. Samples: 96 Errors: 3\n"
    )
    first, second, third, fourth = parse_raw(text)
    assert (first.tid, first.thread, first.samples) == (12, "MainThread", 47)
    assert first.frames[0] == Frame("<module>", "app.py", FrameKind.MANAGED, "/srv/a (1)/app.py")
    assert first.frames[1] == Frame("run", "app.py", FrameKind.MANAGED, "/srv/app.py")
    assert first.lines == (9, 120)
    assert (second.tid, second.frames[0].file, second.lines) == (0, "<string>", (0,))
    assert (third.tid, third.thread, third.samples) == (0, "", 2)
    assert (fourth.thread, len(fourth.frames)) == ("a;b 1", 1)


def test_what_stands_between_frames_and_stacks_ends_none_within_a_name() -> None:
    text = (
        "thread (1);main (a.py:1);n;a\nme (a;b.py:3);last (a.py:5) 49\nthread (2);main (a.py:1) 1\n"
    )
    first, second = parse_raw(text)
    assert [frame.symbol for frame in first.frames] == ["main", safe_text("n;a\nme"), "last"]
    assert first.frames[1].file == "a;b.py"
    assert (first.tid, first.samples, second.tid) == (1, 49, 2)


def test_stacks_without_their_beginning_are_marked() -> None:
    text = (
        "thread (1): M;<module> (a.py);run (a.py) 5\n"
        "thread (1): M;run (a.py) 2\n"
        "thread (2): C;callback (a.py) 3\n"
    )
    whole, torn, of_c = mark_torn(parse_raw(text))
    assert whole.frames[0].symbol == "<module>"
    assert torn.frames == (CUT_OFF, *whole.frames[1:])
    # A thread that no Python code started may begin anywhere.
    assert of_c.frames[0].symbol == "callback"


@given(st.text())
def test_any_text_is_read_without_an_error_and_shown_safely(text: str) -> None:
    for stack in mark_torn(parse_raw(text)):
        assert stack.frames and stack.samples > 0
        assert len(stack.lines) == len(stack.frames)
        assert all(frame.symbol.isprintable() for frame in stack.frames)


@given(
    st.lists(st.tuples(st.text("ab(.<>)", min_size=1), st.integers(0, 10**6)), min_size=1),
    st.sampled_from(["x.py", "/a b/c:d.py", "<frozen x>"]),
    st.integers(1, 10**8),
)
def test_what_was_written_is_read(frames: list[tuple[str, int]], file: str, count: int) -> None:
    line = ";".join(f"{name} ({file}{f':{at}' if at else ''})" for name, at in frames)
    (stack,) = parse_raw(f"thread (7): T;{line} {count}")
    assert [frame.symbol for frame in stack.frames] == [name for name, _ in frames]
    assert {frame.file for frame in stack.frames} == {file}
    assert list(stack.lines) == [at for _, at in frames]
    assert stack.samples == count


@pytest.mark.e2e
async def test_a_program_that_was_not_started_for_perf(program: subprocess.Popen[bytes]) -> None:
    table, events = StackTable(), list[Event]()
    spy = PySpy(table, [target_of(program.pid)])
    async with running(spy, events.append):
        await until(lambda: any(isinstance(event, RuntimeSampleBatch) for event in events))
        samples = spied(events)
        names = {tuple(table.frame(f).symbol for f in table.frames(s.stack)) for s in samples}
        assert any(stack[-3:-1] == ("serve", "hash_keys") for stack in names)
        assert {sample.pid for sample in samples} == {program.pid}
        assert {sample.tid for sample in samples} != {program.pid}
        (start, ok) = (e for e in events if isinstance(e, CollectorStatus))
        assert (start.health, ok.health) == (Health.STARTING, Health.OK)
        # It ends while it is looked at: nothing to complain of.
        program.kill()
        program.wait()
        await until(lambda: not spy.child_pids)
        assert [e for e in events if isinstance(e, CollectorStatus)] == [start, ok]


@pytest.mark.e2e
@pytest.mark.alone  # it sets the CPU contention itself
async def test_threads_that_were_only_woken_do_not_work_where_they_slept() -> None:
    code = """
import threading, time
def rest(): time.sleep(0.01)
def work():
    while True:
        for number in range(60_000): pass
        rest()
for _ in range(4): threading.Thread(target=work).start()
"""
    table, events = StackTable(), list[Event]()
    with processes((sys.executable, "-c", code), SPIN, SPIN, SPIN) as (process, *_):
        async with running(PySpy(table, [target_of(process.pid)]), events.append):
            await until(lambda: len([s for s in spied(events) if s.event == PySpy.name]) > 20)
    runs = [s for s in spied(events) if s.event == PySpy.name]
    leaves = [table.frame(table.frames(sample.stack)[-1]).symbol for sample in runs]
    assert leaves.count("rest") < len(leaves) / 10


@pytest.mark.e2e
async def test_a_script_that_becomes_a_python_program_is_looked_at() -> None:
    script = f"read line; exec {PYTHON_IN_SHELL} -c 'input()'"
    python = sys.executable, "-c", "input()"
    with processes(("/bin/sh", "-c", script), python) as (process, other):
        spy = PySpy(StackTable(), [target_of(process.pid), target_of(other.pid)])
        async with running(spy, lambda event: None):
            await until(lambda: spy.looks_at(other.pid))
            order(process, b"go")
            await until(lambda: spy.looks_at(process.pid))


@pytest.mark.e2e
async def test_a_thread_without_a_name_in_python_has_that_of_the_kernel() -> None:
    code = """
import _thread, threading
def spin():
    with open("/proc/thread-self/comm", "w") as comm: comm.write("spinner")
    while True: pass
_thread.start_new_thread(spin, ())
spin()
"""
    with processes((sys.executable, "-c", code)) as (process,):
        spy, events = PySpy(StackTable(), [target_of(process.pid)]), list[Event]()
        async with running(spy, events.append):
            await until(lambda: {s.comm for s in spied(events)} >= {"MainThread", "spinner"})


@pytest.mark.e2e
async def test_many_programs_have_their_turns() -> None:
    with processes(SPIN, SPIN, SPIN) as programs:
        spy = PySpy(StackTable(), [target_of(program.pid) for program in programs])
        events: list[Event] = []
        most = 0

        def all_seen() -> bool:
            nonlocal most
            most = max(most, len(spy.child_pids))
            return {s.pid for s in spied(events)} == {program.pid for program in programs}

        async with running(spy, events.append):
            await until(all_seen)
    assert most == 2


@pytest.mark.parametrize("threads", [1, 16, 192, 2000])
def test_py_spy_keeps_to_its_budget_however_many_threads_there_are(threads: int) -> None:
    """By a model: a look at a thread takes 0.35 ms of CPU, a start 30 ms."""
    budget, rate, now, taken = Budget(), rate_for(threads), time.monotonic(), 0.0
    began = now
    while now < began + 3600:
        now += budget.pause(now)
        made = SpyRecording(now, 1, 2.0, [], 0.03 + 0.00035 * threads * rate * 2)
        now, taken = now + 2.0, taken + made.cpu
        budget.take(made.cpu, now)
        rate = budget.rate(made, rate, 1)
    assert taken <= Budget.AT_ONCE + Budget.SHARE * (now - began) + made.cpu
    # And uses it: half of what it may at least, unless that is more than is wanted.
    assert taken > Budget.SHARE * 1800 or rate == LOOKS_A_SECOND


async def test_what_py_spy_takes_is_measured_also_after_its_end(
    program: subprocess.Popen[bytes],
) -> None:
    spies = Spies()
    recording = await record(program.pid, 1, spies)
    assert not spies.pids and spies.cpu == recording.cpu > 0


def test_without_py_spy_a_sentence_says_how_to_get_it(
    program: subprocess.Popen[bytes], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def run() -> list[Event]:
        spy = PySpy(StackTable(), [target_of(program.pid)])
        return await collect(spy, lambda events: len(events) > 1)

    monkeypatch.setenv("PATH", str(tmp_path))
    files = {str(Path(sys.executable).parent): tmp_path}
    status = on_machine(files, lambda: asyncio.run(run()))[-1]
    assert isinstance(status, CollectorStatus) and status.health is Health.UNAVAILABLE
    assert "pip install py-spy" in status.reason


def test_its_errors_become_sentences() -> None:
    assert "start kvtop with sudo" in explain("Permission Denied: Try running again")
    assert "does not know this version" in explain(
        "Error: Failed to find python version from target process\n\nStack backtrace:\n 0: x"
    )
    assert explain("Error: odd \x1b[31m\nmore") == "py-spy failed: odd \\x1b[31m."
