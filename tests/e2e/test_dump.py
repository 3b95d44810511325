"""``kvtop dump`` on real programs."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from kvtop.cli.dump import _notes
from kvtop.model.events import Role, Target, TargetsChanged
from kvtop.report.schemas import DUMP
from tests.collectors.helpers import kvtop, processes, read_line
from tests.factories.run import make_state
from tests.machine import NOBODY, on_machine
from tests.schemas import parse_valid

pytestmark = pytest.mark.e2e

WORKERS = """import os, sys
def serve(): sys.stdin.read()
for _ in range(3):
    if not os.fork():
        serve()
        os._exit(0)
print(flush=True)
def spin():
    while True: pass
spin()
"""
BLOCKED_LOOP = """import asyncio, time
async def consume(queue): await queue.get()
async def main():
    tasks = [asyncio.create_task(consume(asyncio.Queue())) for _ in range(5)]
    await asyncio.sleep(0)
    print(flush=True)
    time.sleep(600)
asyncio.run(main())
"""
DEADLOCK = """#include <pthread.h>
#include <stdio.h>
pthread_mutex_t a = PTHREAD_MUTEX_INITIALIZER, b = PTHREAD_MUTEX_INITIALIZER;
pthread_barrier_t both;
void *refund(void *unused) { pthread_mutex_lock(&b); pthread_barrier_wait(&both);
    pthread_mutex_lock(&a); return 0; }
int main(void) { pthread_t other; pthread_barrier_init(&both, 0, 2); pthread_mutex_lock(&a);
    pthread_create(&other, 0, refund, 0); pthread_barrier_wait(&both); puts(""); fflush(0);
    pthread_mutex_lock(&b); }
"""
GOROUTINES = """package main
import ("fmt"; "time")
func wait(done chan int) { <-done }
func main() { for i := 0; i < 3000; i++ { go wait(nil) }; fmt.Println(); time.Sleep(time.Hour) }
"""
HELD_MUTEX = """package main
import ("fmt"; "sync"; "time")
func refund(lock *sync.Mutex) { lock.Lock() }
func main() { var lock sync.Mutex; lock.Lock(); go time.Sleep(time.Hour)
    fmt.Println(); refund(&lock) }
"""


def dump_of(*command: str) -> dict[str, Any]:
    with processes(command) as (process,):
        assert read_line(process)
        result = kvtop("dump", "--json", str(process.pid))
    assert result.returncode == 0, result.stderr
    return parse_valid(DUMP, result.stdout)


def functions(group: dict[str, Any]) -> list[str]:
    return [frame["function"] for frame in group["stack"]]


def built(source: Path, text: str, *compiler: str) -> str:
    if shutil.which(compiler[0]) is None:
        pytest.skip("needs Go" if compiler[0] == "go" else f"needs {compiler[0]}")
    source.write_text(text)
    program = source.with_suffix("")
    subprocess.run([*compiler, "-o", program, source], check=True)
    return str(program)


@pytest.mark.gate
def test_a_running_thread_has_a_stack_and_equal_workers_are_one_group() -> None:
    running, workers = dump_of(sys.executable, "-c", WORKERS)["groups"]

    assert "spin" in functions(running)
    assert "serve" in functions(workers)
    assert len({member["pid"] for member in workers["members"]}) == 3


def test_the_tasks_of_a_blocked_event_loop_are_listed() -> None:
    groups = dump_of(sys.executable, "-c", BLOCKED_LOOP)["groups"]

    consumers = [(each["kind"], each["count"]) for each in groups if "consume" in functions(each)]
    assert consumers == [("task", 5)]


def test_a_native_deadlock_has_names_and_lines(tmp_path: Path) -> None:
    dump = dump_of(built(tmp_path / "bank.c", DEADLOCK, "gcc", "-g", "-pthread"))

    assert dump["headline"].startswith("Deadlock. None of 2 threads ran")
    places = {(each["function"], each["line"]) for g in dump["groups"] for each in g["stack"]}
    assert places >= {("refund", 6), ("main", 9)}


def test_goroutines_are_tasks_and_their_threads_are_elsewhere(tmp_path: Path) -> None:
    dump = dump_of(built(tmp_path / "pool.go", GOROUTINES, "go", "build"))

    in_program = [each for each in dump["groups"] if "main." in "".join(functions(each))]
    assert {group["kind"] for group in in_program} == {"task"}
    assert dump["notes"] == ["Only a random 2,000 of the goroutines are read."]


def test_without_perf_a_note_says_how_to_get_native_stacks() -> None:
    with processes(["sleep", "600"]) as (process,):
        result = kvtop("dump", str(process.pid), env=os.environ | {"PATH": "/nonexistent"})

    assert result.returncode == 1
    assert "sleeps\n    no stack" in result.stdout
    assert "perf is not installed" in result.stderr


def test_a_note_names_the_process_that_may_not_be_read() -> None:
    state = make_state()
    state.apply(TargetsChanged(0.0, (Target("shop", os.getpid(), Role.OTHER),)))

    (note,) = on_machine({}, lambda: _notes(state), NOBODY)

    assert "may not read the memory of shop: " in note


def test_a_dump_needs_a_running_program() -> None:
    result = kvtop("dump", "--", "sleep", "1")

    assert result.returncode == 2
    assert "name a running program" in result.stderr


def test_a_report_knows_the_goroutines_of_a_program_without_sockets(tmp_path: Path) -> None:
    program = built(tmp_path / "held.go", HELD_MUTEX, "go", "build")
    with processes([program]) as (process,):
        assert read_line(process)
        result = kvtop("--once", "--duration", "7", "--attach", str(process.pid))
    assert "main.refund (held.go:3)" in result.stdout
