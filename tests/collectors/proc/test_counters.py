"""Compares the counters from /proc with the resource usage that real processes report."""

from __future__ import annotations

import subprocess
import sys
import time
from collections.abc import Iterator
from math import inf

import pytest

from kvtop.collectors.proc.counters import Increments, ProcCounter
from tests.collectors.helpers import processes, read_line

pytestmark = pytest.mark.live

PROGRAM = """
import os, resource, signal, sys, threading, time
def work():
    for _ in range(300):
        time.sleep(0.0001)
    start = time.thread_time()
    while time.thread_time() < start + 0.2:
        pass
def start_child():
    (done, says_done), (release, releases) = os.pipe(), os.pipe()
    if not os.fork():
        os.close(releases)
        work()
        os.write(says_done, b"x")
        os.read(release, 1)
        os._exit(0)
    os.read(done, 1)
    return releases
for line in sys.stdin:
    if line == "work\\n":
        work()
    elif line == "thread\\n":
        thread = threading.Thread(target=work)
        thread.start()
        thread.join()
        while len(os.listdir("/proc/self/task")) > 1:  # join() returns before the thread exits.
            time.sleep(0.001)
    elif line == "start child\\n":
        child = start_child()
    elif line == "reap child\\n":
        os.close(child)
        os.wait()
    elif line == "ignore children\\n":
        signal.signal(signal.SIGCHLD, signal.SIG_IGN)
    used = resource.getrusage(resource.RUSAGE_SELF)
    print(used.ru_nvcsw + used.ru_nivcsw, flush=True)
"""
WORK_MS = 200
SLEEPS = 300
Program = subprocess.Popen[bytes]


@pytest.fixture
def program() -> Iterator[Program]:
    with processes((sys.executable, "-c", PROGRAM)) as (process,):
        ask(process, "nothing")
        yield process


def ask(program: Program, task: str) -> int:
    """Have the program do a task, and return its own count of context switches."""
    assert program.stdin is not None
    program.stdin.write(f"{task}\n".encode())
    program.stdin.flush()
    return int(read_line(program))


def family_counter(program: Program, children_since: float = 0.0) -> ProcCounter:
    return ProcCounter(program.pid, max_threads=10, children_since=children_since)


def read(counter: ProcCounter) -> Increments:
    increments = counter.read()
    assert increments is not None
    return increments


def test_context_switches_match_the_programs_own_count(program: Program) -> None:
    before, counter = ask(program, "nothing"), family_counter(program)

    switches = ask(program, "work") - before

    increments = read(counter)
    assert increments.by_event["context-switches"] == pytest.approx(switches, abs=10)
    assert increments.share_in_live_threads > 0.99


def test_a_running_child_is_counted(program: Program) -> None:
    counter = family_counter(program)

    ask(program, "start child")

    increments = read(counter)
    assert increments.by_event["task-clock"] >= WORK_MS
    assert increments.by_event["context-switches"] >= SLEEPS / 2


def test_a_child_that_lived_between_two_readings_has_its_cpu_time_counted(program: Program) -> None:
    counter = family_counter(program)

    ask(program, "start child")
    ask(program, "reap child")

    increments = read(counter)
    assert increments.by_event["task-clock"] >= 0.8 * WORK_MS  # The kernel rounds down to ticks.
    assert increments.share_in_live_threads < 0.5
    assert not increments.may_miss_children


def test_the_counts_of_a_parent_that_never_reaps_are_lower_bounds(program: Program) -> None:
    counter = family_counter(program)

    ask(program, "ignore children")

    assert read(counter).may_miss_children


@pytest.mark.parametrize("children_since", [0.0, inf], ids=["new child", "earlier child"])
def test_reaping_a_child_does_not_count_its_past(program: Program, children_since: float) -> None:
    ask(program, "start child")
    counter = family_counter(program, children_since)

    ask(program, "reap child")

    assert read(counter).by_event["task-clock"] < WORK_MS / 2


def test_the_share_of_an_exited_thread_is_reported_as_missing(program: Program) -> None:
    counter = family_counter(program)

    ask(program, "thread")

    increments = read(counter)
    assert increments.by_event["task-clock"] >= WORK_MS
    assert increments.share_in_live_threads < 0.5


def test_too_many_threads_leave_the_context_switches_unknown(program: Program) -> None:
    counter = ProcCounter(program.pid, 0, time.clock_gettime(time.CLOCK_BOOTTIME))

    ask(program, "work")

    assert set(read(counter).by_event) == {"task-clock", "cpu-clock", "page-faults"}


def test_too_many_processes_leave_all_counts_unknown(
    program: Program, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvtop.collectors.proc.counters._MAX_PROCESSES", 2)
    counter = family_counter(program)

    ask(program, "start child")

    assert not read(counter).by_event
