"""The sampled intervals, native stacks and life events of real programs, without BPF."""

from __future__ import annotations

import asyncio
import signal
import subprocess
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from kvtop.collectors.perf.command import Sampling
from kvtop.collectors.perf.record import PerfRecord
from kvtop.collectors.proc.collector import ActivityCollector
from kvtop.model.events import (
    KernelState,
    LifeEvent,
    OnChild,
    OnFile,
    OnTimer,
    Role,
    StackSample,
    Target,
    ThreadExit,
    ThreadInterval,
    ThreadObservations,
    ThreadRename,
    ThreadStart,
    WaitBatch,
)
from tests.collectors.helpers import (
    FIXTURES,
    CollectedEvents,
    compiled,
    of_kind,
    processes,
    read_line,
    running,
    send_line,
    until,
)
from tests.environment import SYS_ADMIN, needs, needs_perf, needs_tool

pytestmark = pytest.mark.live


class Observed(CollectedEvents):
    @property
    def intervals(self) -> list[ThreadInterval]:
        reports = of_kind(self.events, ThreadObservations)
        return [interval for report in reports for interval in report.intervals]

    @property
    def life_events(self) -> list[LifeEvent]:
        reports = of_kind(self.events, ThreadObservations)
        return [event for report in reports for event in report.life_events]

    def waits_in(self, function: str) -> list[StackSample]:
        waits = (wait for batch in of_kind(self.events, WaitBatch) for wait in batch.samples)
        return [wait for wait in waits if function in self.symbols(wait)]

    def seconds_in(self, function: str) -> float:
        return sum(wait.period for wait in self.waits_in(function)) / 1e9

    async def stack_with(self, function: str) -> str:
        wait, *_ = await until(lambda: self.waits_in(function))
        return ";".join(self.symbols(wait))


@asynccontextmanager
async def polling(pid: int) -> AsyncIterator[Observed]:
    run = Observed()
    async with running(ActivityCollector([Target("program", pid, Role.OTHER)]), run.events.append):
        yield run


@asynccontextmanager
async def with_stacks(pid: int, call_graph: str = "auto") -> AsyncIterator[Observed]:
    run = Observed()
    perf = PerfRecord(run.table, Sampling((pid,), 99, call_graph))
    poller = ActivityCollector([Target("program", pid, Role.OTHER)])
    poller.threads.read_stacks(perf.callchains)
    poller.threads.set_watched(True)
    async with running(perf, run.events.append), running(poller, run.events.append):
        yield run


# Stacks


@needs_perf
@pytest.mark.parametrize(
    ("flags", "call_graph"),
    [
        ("-O0", "dwarf"),
        ("-O0", "fp"),
        ("-O2", "dwarf"),
        ("-O2 -fomit-frame-pointer", "dwarf"),
    ],
)
async def test_threads_that_blocked_before_the_attach_have_whole_stacks(
    tmp_path: Path, flags: str, call_graph: str
) -> None:
    with processes([str(compiled(tmp_path, "blocked_threads.cpp", *flags.split()))]) as (program,):
        read_line(program)
        async with with_stacks(program.pid, call_graph) as run:
            assert ";main;calls_reads;reads;" in await run.stack_with("reads")
            assert ";calls_locks;locks;" in await run.stack_with("locks")
            assert ";calls_sleeps;sleeps;" in await run.stack_with("sleeps")

    wait = run.waits_in("locks")[-1]
    (interval,) = (
        candidate
        for candidate in run.intervals
        if (candidate.tid, candidate.end) == (wait.tid, wait.time)
    )
    assert interval.state is KernelState.MUTEX
    assert interval.seconds == pytest.approx(wait.period / 1e9, abs=1e-9)
    assert not run.samples, "the stacks passed through perf script, but are no CPU samples"


@needs_perf
@pytest.mark.alone
async def test_waits_match_the_programs_own_log(tmp_path: Path) -> None:
    log = tmp_path / "diary"
    with processes([str(compiled(tmp_path, "waits.c")), str(log)]) as (program,):
        async with with_stacks(program.pid) as run:
            await until(lambda: len(run.waits_in("sleeps")) > 80)

    _, slept, read = map(
        sum, zip(*(map(float, line.split()) for line in log.read_text().splitlines()), strict=True)
    )
    share = run.seconds_in("sleeps") / (run.seconds_in("sleeps") + run.seconds_in("reads"))
    assert share == pytest.approx(slept / (slept + read), abs=0.05)


@needs_perf
@needs_tool("go")
async def test_go_is_unwound_without_tables(tmp_path: Path) -> None:
    binary = tmp_path / "program"
    await asyncio.to_thread(
        subprocess.run, ["go", "build", "-o", binary, FIXTURES / "blocked_goroutine.go"], check=True
    )
    with processes([str(binary)]) as (program,):
        async with with_stacks(program.pid) as run:
            stack = await run.stack_with("main.sleeps")

    assert "runtime.main;main.main;main.sleeps;syscall.Nanosleep;" in stack
    assert "entersyscall" not in stack


@needs_perf
@needs(SYS_ADMIN)
async def test_root_gets_the_kernels_part_of_the_stack() -> None:
    with processes(["sleep", "600"]) as (program,):
        async with with_stacks(program.pid) as run:
            batch, *_ = await until(lambda: of_kind(run.events, WaitBatch))

    assert "hrtimer_nanosleep" in run.symbols(batch.samples[-1])


# What a thread waits on


@pytest.mark.parametrize(
    ("script", "expected"),
    [
        ("exec sleep 600", OnTimer(600)),
        ("exec 7</dev/full 8</dev/full; flock 7; exec flock 8", OnFile("/dev/full")),
    ],
)
async def test_a_wait_names_its_object(script: str, expected: object) -> None:
    with processes(["sh", "-c", script]) as (program,):
        async with polling(program.pid) as run:
            await until(lambda: expected in [interval.waits_on for interval in run.intervals])


@pytest.mark.parametrize(
    ("call", "expected"),
    [
        ("sendto(b'?', ('127.0.0.1', 9))", KernelState.PEER),
        ("bind(('127.0.0.1', 0))", KernelState.OTHER),
    ],
)
async def test_a_udp_client_waits_for_a_reply_but_a_server_is_idle(
    call: str, expected: KernelState
) -> None:
    code = f"from socket import *; udp = socket(type=SOCK_DGRAM); udp.{call}; print(); udp.recv(1)"
    with processes([sys.executable, "-uc", code]) as (program,):
        read_line(program)
        async with polling(program.pid) as run:
            blocked = await until(
                lambda: [
                    interval
                    for interval in run.intervals
                    if interval.state is not KernelState.RUNNING
                ]
            )

    assert (blocked[-1].state, blocked[-1].waits_on) == (expected, None)


# Life events


async def test_polls_find_a_new_child_and_the_wait_for_it() -> None:
    with processes(["sh", "-c", "read line; cat -; true"]) as (shell,):
        async with polling(shell.pid) as run:
            send_line(shell, b"go")
            (child,) = await until(
                lambda: {
                    rename.pid
                    for rename in of_kind(run.life_events, ThreadRename)
                    if rename.command == "cat -"
                }
            )
            await until(lambda: OnChild(child) in [interval.waits_on for interval in run.intervals])


async def test_a_poll_in_the_middle_of_execve_does_not_lose_the_command(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    answers = iter([""])
    reader = "kvtop.collectors.proc.thread_sampler.read_command"
    monkeypatch.setattr(reader, lambda pid: next(answers, "sleep 600"))
    with processes(["sleep", "600"]) as (program,):
        async with polling(program.pid) as run:
            await until(
                lambda: any(rename.command for rename in of_kind(run.life_events, ThreadRename))
            )


async def test_polls_read_the_wait_status_of_a_zombie() -> None:
    with processes(["sleep", "600"]) as (program,):
        async with polling(program.pid) as run:
            await until(lambda: of_kind(run.life_events, ThreadStart))
            program.terminate()
            (ended,) = await until(lambda: of_kind(run.life_events, ThreadExit))

    assert ended.wait_status == signal.SIGTERM


@needs_perf
async def test_perf_reports_the_life_of_a_short_child() -> None:
    run = Observed()
    with processes(["sh", "-c", "read line; /bin/true; read line"]) as (shell,):
        perf = PerfRecord(run.table, Sampling((shell.pid,), 99, "auto"))
        async with running(perf, run.events.append):
            await perf.attached.wait()
            send_line(shell, b"go")
            await until(lambda: len(run.life_events) == 3)

    started, renamed, ended = sorted(run.life_events, key=lambda event: event.time)
    assert isinstance(started, ThreadStart) and started.creator == shell.pid
    assert isinstance(renamed, ThreadRename) and renamed.name == "true"
    assert isinstance(ended, ThreadExit) and ended.pid == started.pid
