"""Tests off-CPU profiling with the real perf, on programs whose waits are known."""

from __future__ import annotations

import asyncio
import sys
import time
from collections import Counter
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from kvtop.collectors.off_cpu.collector import OffCpu
from kvtop.collectors.perf.substitute_files import SubstituteFiles
from kvtop.events import Health, StackSample, WaitBatch, WaitState, WaitStats
from tests.collectors.helpers import (
    FIXTURES,
    CollectedEvents,
    compiled,
    needs_perf,
    of_kind,
    processes,
    read_line,
    running,
    send_line,
    until,
)
from tests.environment import needs_kernel_samples, needs_perf_jit

pytestmark = [pytest.mark.e2e, needs_perf]


class Live(CollectedEvents):
    """An off-CPU collector and the events that it has emitted."""

    def __init__(self, pids: list[int], call_graph: str = "auto", **limits: int) -> None:
        super().__init__()
        self.collector = OffCpu(self.table, pids, SubstituteFiles(), call_graph, **limits)

    @property
    def waits(self) -> list[StackSample]:
        return [s for e in self.events if isinstance(e, WaitBatch) for s in e.samples]

    @property
    def stats(self) -> list[WaitStats]:
        return of_kind(self.events, WaitStats)

    def nanoseconds_by(self, name: Callable[[StackSample], str | None], pid: int) -> Counter[str]:
        """Return the nanoseconds of a process's waits, grouped by ``name``."""
        sums: Counter[str] = Counter()
        for sample in self.waits:
            if sample.pid == pid and (key := name(sample)) is not None:
                sums[key] += sample.period
        return sums

    def seconds(self, pid: int) -> float:
        return sum(s.period for s in self.waits if s.pid == pid) / 1e9


@asynccontextmanager
async def live(*pids: int, **limits: int) -> AsyncIterator[Live]:
    run = Live(list(pids), **limits)
    async with running(run.collector, run.events.append):
        yield run


@pytest.fixture(scope="module")
def waits_program(tmp_path_factory: pytest.TempPathFactory) -> str:
    return str(compiled(tmp_path_factory.mktemp("waits"), "waits.c"))


SLEEP_UNTIL_INPUT = """
import sys, threading, time
order = threading.Thread(target=sys.stdin.readline, daemon=True)
order.start()
print("ready", flush=True)
while order.is_alive(): time.sleep({})
{}
"""
"""Sleeps in short steps until a line arrives on stdin, then runs the second argument."""


THREAD_PER_REQUEST = """
import threading, time
while True:
    thread = threading.Thread(target=time.sleep, args=(0.05,))
    thread.start()
    thread.join()
"""


def on_cpu(pid: int) -> float:
    """Return the CPU seconds of the main thread, from schedstat (proc(5))."""
    return int(Path(f"/proc/{pid}/task/{pid}/schedstat").read_text().split()[0]) / 1e9


@needs_kernel_samples
async def test_waits_match_the_programs_own_log_and_add_up_to_wall_time(
    waits_program: str, tmp_path: Path
) -> None:
    wait_log = tmp_path / "diary"
    with processes([waits_program, str(wait_log)]) as (program,):
        pid = program.pid
        async with live(pid) as run:
            await until(lambda: bool(run.waits))
            start, cpu_seconds = time.monotonic(), on_cpu(pid)
            await asyncio.sleep(4)
            end, cpu_seconds = time.monotonic(), on_cpu(pid) - cpu_seconds
            await until(lambda: run.waits[-1].time > end)
    within = [s for s in run.waits if s.pid == pid and start < s.time <= end]
    waited = sum(s.period for s in within) / 1e9
    # A wait at either edge is counted entirely or not at all, and the longest takes 0.1 s.
    assert abs(waited + cpu_seconds - (end - start)) < 0.25
    shares: Counter[str] = Counter()
    for sample in within:
        if sample.event == WaitState.BLOCKED:
            names = (n for n in run.symbols(sample) if n in ("sleeps", "reads", "works"))
            shares[next(names, "other")] += sample.period
    blocked = shares["sleeps"] + shares["reads"]
    iterations = [
        [float(word) for word in line.split()] for line in wait_log.read_text().splitlines()
    ]
    slept = sum(sleeps for logged_at, sleeps, _ in iterations if start < logged_at <= end)
    read = sum(reads for logged_at, _, reads in iterations if start < logged_at <= end)
    assert abs(shares["sleeps"] / blocked - slept / (slept + read)) < 0.05
    assert blocked > 0.95 * sum(shares.values())
    states = run.nanoseconds_by(lambda s: s.event if "sleeps" in run.symbols(s) else None, pid)
    assert states[WaitState.BLOCKED] > 0.95 * sum(states.values())
    assert run.stats[-1].stack_every == 1 and run.stats[-1].lost == 0
    assert max(s.switch_rate for s in run.stats) > 10
    assert run.statuses[0].health is Health.OK


@needs_kernel_samples
async def test_threads_that_exit_while_perf_attaches_do_not_break_the_recording() -> None:
    with processes([sys.executable, "-c", THREAD_PER_REQUEST]) as (program,):
        async with live(program.pid) as run:
            await until(lambda: {s.tid for s in run.waits} - {program.pid} or run.statuses)
    assert run.statuses[0].health is Health.OK


@needs_kernel_samples
@needs_perf_jit
async def test_waiting_python_functions_have_symbols() -> None:
    command = [sys.executable, "-X", "perf_jit", str(FIXTURES / "python_waits.py")]
    with processes(command) as (program,):
        async with live(program.pid) as run:
            names = ("naps", "awaits_an_answer")

            def name(sample: StackSample) -> str:
                return next((n for n in run.symbols(sample) if n in names), "other")

            await until(lambda: sum(run.nanoseconds_by(name, program.pid)[n] for n in names) > 3e9)
            shares = run.nanoseconds_by(name, program.pid)
            assert abs(shares["naps"] / sum(shares[n] for n in names) - 60 / 90) < 0.06
            whole = [s for s in run.waits if name(s) == "naps"]
            kernel = [s for s in whole if "schedule" in run.symbols(s)[-1]]
            assert len(kernel) == len(whole)
            assert all(run.symbols(s)[0] in ("_start", "clone3") for s in whole)


@pytest.mark.gate
@needs_kernel_samples
async def test_an_ongoing_wait_is_reported_before_it_ends() -> None:
    with processes([sys.executable, "-c", SLEEP_UNTIL_INPUT.format(0.02, "time.sleep(100)")]) as (
        program,
    ):
        read_line(program)
        async with live(program.pid) as run:

            def naps() -> list[StackSample]:
                return [s for s in run.waits if s.tid == program.pid]

            await until(naps)
            send_line(program, b"sleep on")
            await until(lambda: max(s.period for s in naps()) > 0.9e9)
            long = max(naps(), key=lambda s: s.period)
            assert "clock_nanosleep" in " ".join(run.symbols(long))


@needs_kernel_samples
async def test_retargeting_follows_the_new_process() -> None:
    code = "import time\nwhile True: time.sleep(0.01)"
    naps = [sys.executable, "-c", code]
    with processes(naps, naps) as (first_process, second_process):
        async with live(first_process.pid) as run:
            await until(lambda: run.seconds(first_process.pid) > 0.5)
            assert not run.seconds(second_process.pid)
            run.collector.retarget([second_process.pid])
            await until(lambda: run.seconds(second_process.pid) > 0.5)


@needs_kernel_samples
async def test_a_target_that_exits_does_not_restart_perf() -> None:
    naps = [sys.executable, "-c", "import time\nwhile True: time.sleep(0.01)"]
    with processes(naps, naps) as (first_process, second_process):
        async with live(first_process.pid, second_process.pid) as run:
            await until(
                lambda: (
                    run.seconds(first_process.pid) > 0.5 and run.seconds(second_process.pid) > 0.5
                )
            )
            perf, before = run.collector.child_pids, run.seconds(first_process.pid)
            second_process.kill()
            second_process.wait()
            run.collector.retarget([first_process.pid])
            await until(lambda: run.seconds(first_process.pid) > before + 1)
            assert run.collector.child_pids == perf


@needs_kernel_samples
async def test_too_many_context_switches_are_refused_with_a_message() -> None:
    code = "import time\nprint(flush=True)\nwhile True: time.sleep(0.002)"
    with processes([sys.executable, "-c", code]) as (program,):
        # It hardly switches while it starts.
        read_line(program)
        async with live(program.pid, max_switches=20) as run:
            await until(lambda: bool(run.statuses))
            assert run.statuses[-1].health is Health.UNAVAILABLE
            assert "context switches per second (the limit is 20" in run.statuses[-1].reason
            assert not run.collector.child_pids


@needs_kernel_samples
async def test_recording_stops_when_the_switch_rate_exceeds_the_limit() -> None:
    code = SLEEP_UNTIL_INPUT.format(0.1, "while True: time.sleep(0.002)")
    with processes([sys.executable, "-c", code]) as (program,):
        read_line(program)
        async with live(program.pid, max_switches=100) as run:
            await until(lambda: run.waits)
            send_line(program, b"faster")
            await until(lambda: bool(run.statuses) and "limit" in run.statuses[-1].reason)
            assert [s.health for s in run.statuses] == [Health.OK, Health.UNAVAILABLE]
            assert not run.collector.child_pids


@needs_kernel_samples
async def test_busy_threads_are_sampled_and_quiet_ones_fully_recorded() -> None:
    code = SLEEP_UNTIL_INPUT.format(0.001, "while True: time.sleep(0.3)")
    with processes([sys.executable, "-c", code]) as (program,):
        read_line(program)
        async with live(program.pid, max_stacks=20) as run:
            await until(lambda: any(s.stack_rate and s.since < s.time for s in run.stats))
            first = run.stats[-1]
            assert first.stack_every >= 3 and first.stack_rate < first.switch_rate / 2
            send_line(program, b"rest")
            await until(lambda: run.stats[-1].stack_every == 1)
            assert run.stats[-1].since > first.since, "the recording was restarted"


@needs_kernel_samples
async def test_a_long_wait_of_a_busy_thread_has_at_least_its_kernel_stack() -> None:
    code = "import time\nwhile True:\n for _ in range(200): time.sleep(0.001)\n time.sleep(0.25)"
    with processes([sys.executable, "-c", code]) as (program,):
        run = Live([program.pid], "dwarf", max_stacks=5)

        def in_kernel() -> list[list[str]]:
            stacks = [run.symbols(s) for s in run.waits if s.period > 0.2e9]
            return [symbols for symbols in stacks if symbols[0] == "[user stack not sampled]"]

        async with running(run.collector, run.events.append):
            await until(
                lambda: len(in_kernel()) > 2 and any(s.waits_with_stacks for s in run.stats)
            )
    assert run.stats[-1].stack_every > 10
    assert all("do_nanosleep" in symbols for symbols in in_kernel())
    assert "[stack not sampled]" not in {run.symbols(s)[0] for s in run.waits}
    assert not run.stats[-1].stack_issues, "a kernel-only stack is not truncated"
