"""The Python sampler on real interpreters."""

from __future__ import annotations

import asyncio
import os
import signal
import sys
import time
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from itertools import filterfalse
from pathlib import Path

import pytest

from kvtop.collectors.command import Command
from kvtop.collectors.runtime_sampler.collector import RuntimeDriver, SamplerError
from kvtop.linux.procfs import Memory, proc_bytes, threads_of
from kvtop.model.events import ON_CPU, WALL_CLOCK, Health, KernelState, OnFutex
from kvtop.model.runtimes import PYTHON
from kvtop.runtimes.frame_chain import MAX_DEPTH
from kvtop.runtimes.interface import TRUNCATED, FrameListReader, LoadedProgram
from kvtop.runtimes.readers import ATTACH_BY_RUNTIME
from tests.collectors.helpers import SPIN, processes, read_line, running, send_line, until
from tests.programs import PYTHON_IN_SHELL
from tests.runtimes.python.interpreters import (
    installed_pythons,
    is_free_threaded,
    version_of,
    with_every_python,
)
from tests.runtimes.samples import RuntimeSamples

pytestmark = pytest.mark.live

BURN = """
import time
def burn(seconds):
    end = time.thread_time() + seconds
    while time.thread_time() < end: pass
"""
"""Uses a given amount of CPU time, however busy the machine is."""


def python_program(code: str) -> tuple[str, ...]:
    return sys.executable, "-c", code


@asynccontextmanager
async def sampling(*commands: Sequence[str]) -> AsyncIterator[RuntimeSamples]:
    """Start programs, and attach the sampler to them."""
    samples = RuntimeSamples()
    with processes(*commands) as started:
        sampler = RuntimeDriver(samples.table, [process.pid for process in started])
        async with running(sampler, samples.emit):
            yield samples


async def sample_command(*argv: str) -> RuntimeSamples:
    """Sample a command from its start to its exit, as ``kvtop -- COMMAND`` does."""
    samples, command = RuntimeSamples(), Command(argv)
    await command.prepare()
    sampler = RuntimeDriver(samples.table, [command.pid], is_command=True)
    try:
        async with running(sampler, samples.emit), asyncio.timeout(60):
            await sampler.wait_until_ready()
            await command.start_program()
            await command.ended.wait()
            await sampler.finish(within=30)
    finally:
        await command.stop()
    assert command.returncode == 0, command.output
    return samples


TWO_THREADS = """import threading, time
def compute():
    while True: pass
def serve():
    compute()
def rest():
    time.sleep(600)
threading.Thread(target=serve).start()
rest()
"""


@with_every_python
async def test_running_and_blocked_threads_have_functions_and_lines(python: str) -> None:
    async with sampling([python, "-c", TWO_THREADS]) as samples:
        busy, *_ = await until(lambda: samples.in_function(ON_CPU, "compute"))
        blocked, *_ = await until(lambda: samples.in_function(WALL_CLOCK, "rest"))

    caller, callee = samples.frames(busy)[-2:]
    assert (caller.symbol, caller.file, caller.line) == ("serve", "<string>", 5)
    assert callee.line in (2, 3)
    assert [frame.line for frame in samples.frames(blocked)] == [9, 7]
    assert blocked.tid == blocked.pid
    assert busy.tid != busy.pid
    assert samples.statuses[-1].health is Health.OK


LOCK_AND_GIL = """import threading, time
held = threading.Lock()
held.acquire()
def compute():
    while True: pass
def acquire():
    held.acquire()
def rest():
    time.sleep(600)
for function in (acquire, rest, compute): threading.Thread(target=function).start()
compute()
"""


@pytest.mark.parametrize(
    "python",
    [
        pytest.param(sys.executable, id="own"),
        *filterfalse(is_free_threaded, installed_pythons()),
    ],
)
async def test_the_gil_is_told_from_a_lock_and_from_a_sleep(python: str) -> None:
    def states_in(function: str) -> set[KernelState]:
        return {interval.state for interval in samples.intervals_in(function)}

    async with sampling([python, "-c", LOCK_AND_GIL]) as samples:
        await until(lambda: KernelState.GIL in states_in("compute"))
        await until(lambda: KernelState.FUTEX in states_in("acquire"))
        await until(lambda: KernelState.SLEEP in states_in("rest"))

    assert isinstance(samples.intervals_in("acquire")[-1].waits_on, OnFutex)


@pytest.mark.alone
async def test_a_command_is_sampled_from_its_first_instant() -> None:
    code = BURN + "def first(): burn(0.1)\ndef second(): burn(0.1)\nfirst(); second()"

    samples = await sample_command(*python_program(code))

    assert samples.share(ON_CPU, "first") > 0
    assert samples.share(ON_CPU, "second") > 0


@pytest.mark.parametrize("start_child", ["subprocess", "fork", "shell"])
@pytest.mark.alone
async def test_a_short_lived_child_is_sampled(start_child: str) -> None:
    child = BURN + "def child(): burn(0.2)\n"
    commands = {
        "subprocess": python_program(
            f"import subprocess; subprocess.run({python_program(child + 'child()')})"
        ),
        "fork": python_program(child + "import os\nos.wait() if os.fork() else child()"),
        "shell": ("sh", "-c", f"{PYTHON_IN_SHELL} -c '{child}child()'; true"),
    }

    samples = await sample_command(*commands[start_child])

    assert samples.share(ON_CPU, "child") > 0


@pytest.mark.alone  # On a busy machine, a minute gives too few samples.
async def test_the_start_of_short_lived_forks_gets_its_share() -> None:
    code = (
        BURN
        + """
import os
def first(): burn(0.015)
def second(): burn(0.015)
while True:
    if not os.fork(): first(); second(); os._exit(0)
    os.wait()
"""
    )

    def late_samples_in(function: str) -> int:
        """Count after the first seconds, in which new processes are looked for more often."""
        on_cpu = samples.of(ON_CPU)
        late = (sample for sample in on_cpu if sample.time > on_cpu[0].time + 8)
        return sum(function in samples.functions(sample) for sample in late)

    async with sampling(python_program(code)) as samples:
        await until(lambda: late_samples_in("first") + late_samples_in("second") >= 200)

    assert late_samples_in("first") > 0.6 * late_samples_in("second")


DEEP_AND_BACK = """
def wait(): print(flush=True); input()
def descend(depth): descend(depth - 1) if depth else wait()
descend(500)
wait()
"""


def test_a_deep_stack_is_named_although_the_thread_has_returned_since() -> None:
    with processes(python_program(DEEP_AND_BACK)) as (process,), Memory(process.pid) as memory:
        assert read_line(process)
        reader = ATTACH_BY_RUNTIME[PYTHON](LoadedProgram(memory, proc_bytes(f"{process.pid}/maps")))
        assert isinstance(reader, FrameListReader)
        reader.capture(process.pid)
        frames = reader.capture(process.pid)
        send_line(process, b"return")
        assert read_line(process)

        stack = reader.symbolize(process.pid, frames)

    assert [location.function for location in stack] == ["<module>", *501 * ["descend"], "wait"]


async def test_kvtops_own_launcher_is_not_sampled() -> None:
    samples = await sample_command("sleep", "0.1")

    assert samples.of(WALL_CLOCK) == []
    assert samples.statuses == []


@pytest.mark.slow
async def test_shares_agree_with_the_cpu_time_used() -> None:
    code = BURN + "def long(): burn(0.007)\ndef short(): burn(0.003)\nwhile True: long(); short()"

    async with sampling(python_program(code)) as samples:
        await until(lambda: len(samples.of(ON_CPU)) >= 600)

    # Five standard deviations of 600 samples, since their weights differ.
    assert samples.share(ON_CPU, "long") == pytest.approx(0.7, abs=0.1)
    assert samples.share(ON_CPU, "short") == pytest.approx(0.3, abs=0.1)


@pytest.mark.alone
async def test_a_stalled_sampler_does_not_make_up_for_the_time_it_missed() -> None:
    samples = RuntimeSamples()
    with processes(SPIN) as (process,):
        sampler = RuntimeDriver(samples.table, [process.pid])
        async with running(sampler, samples.emit):
            await until(lambda: samples.of(ON_CPU))
            os.kill(sampler.child_pids[0], signal.SIGSTOP)
            await asyncio.sleep(1.0)
            resumed_at = time.monotonic()
            os.kill(sampler.child_pids[0], signal.SIGCONT)
            await until(lambda: samples.of(ON_CPU)[-1].time > resumed_at)

    assert max(sample.period for sample in samples.of(ON_CPU)) < 0.5e9


@pytest.mark.alone  # It creates the CPU contention itself.
async def test_a_thread_that_was_just_woken_gets_no_cpu_time_where_it_slept() -> None:
    code = """
import threading, time
def rest(): time.sleep(0.01)
def work():
    while True:
        for number in range(60_000): pass
        rest()
for _ in range(4): threading.Thread(target=work).start()
"""
    with processes(SPIN, SPIN, SPIN):
        async with sampling(python_program(code)) as samples:
            await until(lambda: len(samples.in_function(ON_CPU, "work")) > 100)

    assert samples.share(ON_CPU, "rest") < 0.1
    assert samples.in_function(WALL_CLOCK, "rest")


@pytest.mark.alone
async def test_a_very_short_sleep_gets_no_extra_cpu_time() -> None:
    """On a busy machine, the sampler often gets the CPU just because its target goes to sleep."""
    code = """
import time
def nap(): time.sleep(1e-5)
while True:
    for number in range(40_000): pass
    nap()
"""
    program = python_program(code)
    async with sampling(*[program] * 2 * len(os.sched_getaffinity(0))) as samples:
        await until(lambda: len(samples.of(ON_CPU)) > 300)

    assert samples.share(ON_CPU, "nap") < 0.15


@pytest.mark.skipif(not Path("/proc/self/sched").exists(), reason="needs CONFIG_SCHED_DEBUG")
@pytest.mark.alone
async def test_a_system_call_at_which_threads_are_preempted_gets_no_extra_cpu_time() -> None:
    """Reading its CPU clock makes the kernel notice that a thread's time slice is over."""
    code = """
import threading, time
def read_clock(): time.thread_time()
def work():
    while True:
        for number in range(60_000): pass
        read_clock()
        time.sleep(0.005)
for _ in range(3): threading.Thread(target=work).start()
"""
    with processes(SPIN, SPIN, SPIN):
        async with sampling(python_program(code)) as samples:
            await until(lambda: len(samples.of(ON_CPU)) > 200)

    assert samples.share(ON_CPU, "read_clock") < 0.1


async def test_a_script_that_execs_python_is_sampled() -> None:
    samples, script = RuntimeSamples(), f"read line; exec {PYTHON_IN_SHELL} -c 'input()'"
    with processes(("/bin/sh", "-c", script), python_program("input()")) as (shell, other):
        sampler = RuntimeDriver(samples.table, [shell.pid, other.pid])
        async with running(sampler, samples.emit):
            await until(lambda: sampler.sampled_pids == {other.pid})
            send_line(shell, b"go")
            await until(lambda: shell.pid in sampler.sampled_pids)


async def test_several_processes_are_sampled_at_once() -> None:
    async with sampling(SPIN, SPIN, SPIN) as samples:
        await until(lambda: len({sample.pid for sample in samples.of(ON_CPU)}) == 3)


async def test_threads_have_their_kernel_names() -> None:
    code = """
import _thread
def spin():
    with open("/proc/thread-self/comm", "w") as comm: comm.write("spinner")
    while True: pass
_thread.start_new_thread(spin, ())
input()
"""
    async with sampling(python_program(code)) as samples:
        await until(lambda: any(sample.comm == "spinner" for sample in samples.of(ON_CPU)))


async def test_names_are_decoded_and_escaped() -> None:
    code = """
def wait(): input()
name = "größe_数_\\x1b[2J"
wait.__code__ = wait.__code__.replace(co_name=name, co_qualname=name)
wait()
"""
    async with sampling(python_program(code)) as samples:
        await until(lambda: samples.in_function(WALL_CLOCK, r"größe_数_\x1b[2J"))


async def test_a_very_deep_stack_keeps_its_innermost_frames() -> None:
    code = f"""
import sys
sys.setrecursionlimit({4 * MAX_DEPTH})
def wait(): input()
def descend(depth): descend(depth - 1) if depth else wait()
descend({2 * MAX_DEPTH})
"""
    async with sampling(python_program(code)) as samples:
        sample, *_ = await until(lambda: samples.in_function(WALL_CLOCK, "wait"))

    assert samples.functions(sample)[0] == TRUNCATED.function


async def test_idle_threads_are_covered_by_few_long_samples() -> None:
    code = """
import threading
for _ in range(50): threading.Thread(target=threading.Event().wait).start()
print(flush=True)
input()
"""
    samples = RuntimeSamples()

    def threads_with_long_samples() -> set[int]:
        return {sample.tid for sample in samples.of(WALL_CLOCK) if sample.period >= 0.5e9}

    with processes(python_program(code)) as (process,):
        assert read_line(process)
        async with running(RuntimeDriver(samples.table, [process.pid]), samples.emit):
            await until(lambda: threads_with_long_samples() == set(threads_of(process.pid)))


async def test_threads_that_tick_do_not_take_the_samples_of_a_busy_one() -> None:
    ticking = """
import threading, time
def tick():
    while True: time.sleep(0.05)
for _ in range(50): threading.Thread(target=tick).start()
"""
    async with sampling(python_program(ticking), python_program(TWO_THREADS)) as samples:

        def has_more_cpu_samples_than_rounds() -> bool:
            rounds = len(samples.in_function(WALL_CLOCK, "compute"))
            return len(samples.in_function(ON_CPU, "compute")) > 2 * rounds > 0

        await until(has_more_cpu_samples_than_rounds)


@pytest.mark.alone
async def test_threads_that_live_for_less_than_a_round_get_their_share() -> None:
    code = """
import threading
def accept(): burn(0.004)
def handle(): burn(0.004)
while True:
    accept()
    thread = threading.Thread(target=handle)
    thread.start()
    thread.join()
"""
    async with sampling(python_program(BURN + code)) as samples:
        await until(lambda: len(samples.in_function(ON_CPU, "burn")) >= 400)

    assert samples.share(ON_CPU, "handle") > samples.share(ON_CPU, "accept") / 2


async def test_the_exit_of_a_target_is_no_error() -> None:
    samples = RuntimeSamples()
    with processes(SPIN) as (process,):
        sampler = RuntimeDriver(samples.table, [process.pid])
        async with running(sampler, samples.emit):
            await until(lambda: samples.of(ON_CPU))
            process.kill()
            await until(lambda: not sampler.sampled_pids)

    assert {status.health for status in samples.statuses} == {Health.STARTING, Health.OK}


async def test_a_killed_sampler_is_an_error_and_its_cpu_time_still_counts() -> None:
    samples = RuntimeSamples()
    with processes(SPIN) as (process,):
        sampler = RuntimeDriver(samples.table, [process.pid])
        task = asyncio.create_task(sampler.run(samples.emit))
        cpu_seconds = await until(lambda: sampler.cpu_seconds)
        os.kill(sampler.child_pids[0], signal.SIGKILL)

        with pytest.raises(SamplerError):
            await task

    assert sampler.cpu_seconds >= cpu_seconds


QUEUE_AND_LOCK = """import queue, threading
empty, full, held = queue.SimpleQueue(), queue.SimpleQueue(), threading.Lock()
for job in range(9): full.put(job)
held.acquire()
def takes(): empty.get()
def takes_with_timeout(): print(empty.get(timeout=600))
def takes_bound(take=empty.get): take()
def iterates():
    for job in iter(empty.get, None): pass
def locks():
    full.get()
    with held: pass
def locks_after_bound(take=full.get):
    take()
    with held: pass
def locks_in_loop():
    for job in iter(full.get, None):
        with held: pass
for function in takes, takes_with_timeout, takes_bound, iterates, locks, locks_after_bound:
    threading.Thread(target=function).start()
locks_in_loop()
"""


@with_every_python
async def test_a_simple_queue_is_told_from_a_lock(python: str) -> None:
    if version_of(python) < (3, 7):
        return  # It has no SimpleQueue.
    consumers = {"takes", "takes_with_timeout", "takes_bound", "iterates"}

    def callers_of_get() -> set[str]:
        waits = samples.in_function(WALL_CLOCK, "SimpleQueue.get")
        return {samples.functions(wait)[-2] for wait in waits}

    async with sampling([python, "-c", QUEUE_AND_LOCK]) as samples:
        lockers = "locks", "locks_after_bound", "locks_in_loop"
        await until(lambda: all(map(samples.intervals_in, lockers)))
        await until(lambda: callers_of_get() == consumers)
