"""The programs that parse a target's files never run as root on behalf of another user."""

from __future__ import annotations

import asyncio
import os
import shutil
import signal
import subprocess
import time
from collections.abc import Callable
from concurrent.futures import Future
from pathlib import Path
from unittest.mock import Mock

import psutil
import pytest

from kvtop.collectors.perf.annotate import resolver
from kvtop.collectors.perf.annotate.source_lines import (
    AnnotateError,
    SampleRange,
    addr2line,
    run_tool,
)
from kvtop.collectors.perf.command import Sampling
from kvtop.collectors.perf.record import PerfRecord
from kvtop.collectors.perf.script import ScriptParser
from kvtop.collectors.runtime_sampler.collector import RuntimeDriver
from kvtop.linux import subprocesses
from kvtop.linux.credentials import CAP_SYS_PTRACE, NOBODY
from kvtop.linux.procfs import proc_link, proc_text
from kvtop.model.events import ON_CPU, WALL_CLOCK, CollectorStatus, Event
from kvtop.model.profile.frames import Frame, FrameKind
from kvtop.model.profile.stacks import StackTable
from kvtop.symbols import debuginfod
from kvtop.symbols.elf import symbol_table
from kvtop.symbols.objects import CodeAddress, ObjectSymbols
from tests.collectors.helpers import running, until
from tests.environment import needs_perf
from tests.runtimes.samples import RuntimeSamples
from tests.security.attacker import ATTACKER, Sandbox
from tests.security.targets import BUSY_C_PROGRAM, compile_c, container_command, wait_until_ready

pytestmark = pytest.mark.live

MOSTLY_ASLEEP = """
import time
def compute():
    end = time.thread_time() + 0.02
    while time.thread_time() < end: pass
def rest():
    time.sleep(0.1)
print("ready")
while True: compute(); rest()
"""


@pytest.fixture
def containerized_python(sandbox: Sandbox) -> int:
    """Provide the PID of an ordinary user's Python in its own PID and mount namespaces."""
    user = f"--setuid={ATTACKER}", f"--setgid={ATTACKER}"
    command = [*container_command(), *user, "python3", "-u", "-c", MOSTLY_ASLEEP]
    container = wait_until_ready(sandbox.start(*command, user=0, group=0))
    (python,) = psutil.Process(container.pid).children()
    return python.pid


async def test_the_python_sampler_has_no_privileges_and_stays_outside_of_a_container(
    containerized_python: int,
) -> None:
    samples = RuntimeSamples()
    sampler = RuntimeDriver(samples.table, [containerized_python])

    async with running(sampler, samples.emit):
        await until(lambda: samples.of(WALL_CLOCK))
        pid = sampler.child_pids[0]
        status, environment = proc_text(f"{pid}/status"), proc_text(f"{pid}/environ")
        pid_namespace = proc_link(f"{pid}/ns/pid")

    capabilities = CAP_SYS_PTRACE if "hidepid=" in proc_text("self/mounts") else 0
    assert pid_namespace == proc_link("self/ns/pid")
    assert f"Uid:\t{NOBODY.uid}\t{NOBODY.uid}\t{NOBODY.uid}" in status
    assert f"CapPrm:\t{capabilities:016x}" in status
    variables = {entry.partition("=")[0] for entry in environment.split("\0") if entry}
    assert variables <= {"LC_ALL", "LD_LIBRARY_PATH"}


async def test_the_python_sampler_tells_sleeping_from_running_in_a_container(
    containerized_python: int,
) -> None:
    samples = RuntimeSamples()

    async with running(RuntimeDriver(samples.table, [containerized_python]), samples.emit):
        await until(lambda: len(samples.of(ON_CPU)) >= 100)

    assert samples.share(ON_CPU, "compute") > 0.9
    assert samples.in_function(WALL_CLOCK, "rest")


@pytest.fixture
def log_user_of(sandbox: Sandbox, monkeypatch: pytest.MonkeyPatch) -> Callable[[str], Path]:
    """Provide a function that wraps a program, and returns the file where it logs its user ID."""
    wrappers = sandbox.directory / "bin"
    wrappers.mkdir()
    wrappers.chmod(0o755)

    def wrap(name: str) -> Path:
        program = shutil.which(name)
        if program is None:
            pytest.skip(f"needs {name}")
        log = wrappers / f"{name}.log"
        log.touch()
        log.chmod(0o666)
        (wrappers / name).write_text(f'#!/bin/sh\n/usr/bin/id -u >>{log}\nexec {program} "$@"\n')
        (wrappers / name).chmod(0o755)
        return log

    monkeypatch.setenv("PATH", f"{wrappers}:{os.environ['PATH']}")
    return wrap


@needs_perf
@pytest.mark.parametrize(("tool", "uid"), [("addr2line", ATTACKER), ("objdump", NOBODY.uid)])
async def test_binutils_run_without_privileges(
    tool: str, uid: int, sandbox: Sandbox, log_user_of: Callable[[str], Path]
) -> None:
    log = log_user_of(tool)
    program = compile_c(BUSY_C_PROGRAM, sandbox.directory / "busy")
    target = wait_until_ready(sandbox.start(program))
    record = PerfRecord(StackTable(), Sampling((target.pid,), 499, "auto"))
    work = Frame("work", "busy", FrameKind.NATIVE)

    async with running(record, lambda event: None):
        await until(lambda: record.code_address(work))
        listing = await record.annotate(work, SampleRange(0, time.monotonic()))

    assert listing.instructions
    assert any("volatile" in line for line in listing.files[0].lines)
    assert set(log.read_text().split()) == {str(uid)}


@pytest.mark.parametrize("before_exec", [True, False])
async def test_a_tool_that_its_user_has_stopped_is_timed_out_and_ended(
    sandbox: Sandbox, monkeypatch: pytest.MonkeyPatch, before_exec: bool
) -> None:
    if before_exec:
        monkeypatch.setattr(
            subprocesses, "die_with_parent", lambda *_: signal.raise_signal(signal.SIGSTOP)
        )
    confinement = subprocesses.Confinement(NOBODY)
    children = set(psutil.Process().children())

    with pytest.raises(AnnotateError, match="took longer"):
        await run_tool(["sh", "-c", "kill -STOP $$"], timeout=0.5, confinement=confinement)

    assert set(psutil.Process().children()) <= children


async def test_a_report_does_not_wait_for_every_stopped_lookup(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(resolver, "_MAX_WAIT_SECONDS", 0.01)
    events = list[Event]()
    lines = resolver.NativeLines(
        lambda _: Mock(CodeAddress), lambda *_: asyncio.Future(), events.append
    )
    lines.request_hottest_line(Frame("work", "busy", FrameKind.NATIVE))

    await lines.wait_until_idle()

    assert isinstance(events[-1], CollectorStatus) and "lines are missing" in events[-1].reason


def address_of_work(program: Path) -> int:
    table = symbol_table(program)
    assert table is not None
    return next(start for start in table.starts if table.name(start) == "work")


async def test_a_fetched_debug_file_is_kept_from_the_targets_user(
    sandbox: Sandbox, log_user_of: Callable[[str], Path]
) -> None:
    log = log_user_of("addr2line")
    fetched = compile_c(BUSY_C_PROGRAM, sandbox.root_only / "busy")
    target = sandbox.start("sleep", "60")

    place = await addr2line(target.pid, "/bin/sleep", fetched, [address_of_work(fetched)])

    assert "busy.c:" in place
    assert int(log.read_text()) == NOBODY.uid


def split_debug_info(program: Path, debug_file: Path) -> None:
    subprocess.run(["objcopy", "--only-keep-debug", program, debug_file], check=True)
    subprocess.run(["objcopy", "-g", f"--add-gnu-debuglink={debug_file}", program], check=True)
    debug_file.chmod(0o644)


async def test_a_debug_link_beside_the_program_gives_lines(sandbox: Sandbox) -> None:
    program = compile_c(BUSY_C_PROGRAM, sandbox.directory / "busy")
    split_debug_info(program, sandbox.directory / "busy.debug")
    target = wait_until_ready(sandbox.start(program))

    place = await addr2line(target.pid, str(program), None, [address_of_work(program)])

    assert "busy.c:4" in place


async def test_a_debug_link_cannot_lead_to_a_root_only_file(sandbox: Sandbox) -> None:
    program = compile_c(BUSY_C_PROGRAM, sandbox.directory / "busy")
    split_debug_info(program, sandbox.root_only / "busy.debug")
    sandbox.plant("symlink", sandbox.directory / "busy.debug", sandbox.root_only / "busy.debug")
    target = wait_until_ready(sandbox.start(program))

    place = await addr2line(target.pid, str(program), None, [address_of_work(program)])

    assert "busy.c:4" not in place


async def test_fetched_names_are_used_as_soon_as_they_arrive(
    sandbox: Sandbox, monkeypatch: pytest.MonkeyPatch
) -> None:
    program = compile_c(BUSY_C_PROGRAM, sandbox.directory / "busy")
    names, address = symbol_table(program), address_of_work(program)
    assert names is not None
    compile_c(BUSY_C_PROGRAM, program, "-s")
    download: Future[debuginfod.DebugFile | None] = Future()
    monkeypatch.setenv("DEBUGINFOD_URLS", "http://127.0.0.1:1")
    monkeypatch.setattr(debuginfod, "fetch_names", lambda elf: download)
    table = StackTable()
    frames = ScriptParser(table, symbols=ObjectSymbols()).frames
    (frame_id,) = frames.parse([f"\t{address:16x} [unknown] ({program})"], os.getpid())
    await frames.update_names()

    download.set_result(debuginfod.DebugFile(program, names))
    await frames.update_names()

    assert table.frame(frame_id).symbol == "work"
