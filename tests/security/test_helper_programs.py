"""The programs that parse a target's files never run as root on behalf of another user."""

from __future__ import annotations

import asyncio
import os
import shutil
import subprocess
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import closing, contextmanager
from pathlib import Path

import psutil
import pytest

from kvtop.collectors.perf.annotate.perf_data import AnnotateError, SampleRange, run_tool
from kvtop.collectors.perf.command import Sampling
from kvtop.collectors.perf.record import PerfRecord
from kvtop.collectors.perf.script import late_lines
from kvtop.collectors.perf.script.parser import ScriptParser
from kvtop.collectors.perf.script.source_frames import SourceFrames
from kvtop.collectors.runtime_sampler.collector import RuntimeDriver
from kvtop.linux import subprocesses
from kvtop.linux.credentials import CAP_SYS_PTRACE, NOBODY
from kvtop.linux.procfs import proc_link, proc_text
from kvtop.linux.running_children import running_children
from kvtop.model.events import ON_CPU, WALL_CLOCK
from kvtop.model.profile.frames import Frame, FrameKind
from kvtop.model.profile.stacks import StackTable
from kvtop.symbols import debuginfod
from kvtop.symbols.dwarf import reader as dwarf_reader
from kvtop.symbols.dwarf.memory import MIN_SHARE_BYTES
from kvtop.symbols.dwarf.reader import DwarfReader
from kvtop.symbols.elf import symbol_table
from kvtop.symbols.objects import CodeAddress, ObjectSymbols
from tests.collectors.helpers import CollectedEvents, running, until
from tests.environment import needs_perf
from tests.factories.stacks import symbols_of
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
async def test_objdump_runs_without_privileges(
    sandbox: Sandbox, log_user_of: Callable[[str], Path]
) -> None:
    log, output = log_user_of("objdump"), CollectedEvents()
    program = compile_c(BUSY_C_PROGRAM, sandbox.directory / "busy")
    target = wait_until_ready(sandbox.start(program))
    record = PerfRecord(output.table, Sampling((target.pid,), 499, "auto"))
    work = Frame("work", "busy", FrameKind.NATIVE, str(program.with_suffix(".c")))

    async with running(record, output.emit):
        await until(lambda: record.code_address(work))
        listing = await record.annotate(work, SampleRange(0, time.monotonic()))

    assert listing.instructions
    assert any("volatile" in line for line in listing.files[0].lines)
    assert set(log.read_text().split()) == {str(NOBODY.uid)}


async def test_a_tool_that_is_stopped_is_timed_out_and_ended() -> None:
    children = set(psutil.Process().children())

    with pytest.raises(AnnotateError, match="took longer"):
        await run_tool(["sh", "-c", "kill -STOP $$"], timeout=0.5)

    assert set(psutil.Process().children()) <= children


def address_of_work(program: Path) -> int:
    table = symbol_table(program)
    assert table is not None
    return next(start for start in table.starts if table.name(start) == "work")


def work_in_target(sandbox: Sandbox, program: Path) -> CodeAddress:
    """Start the program as the attacker, and return the address of its function ``work``."""
    target = wait_until_ready(sandbox.start(program))
    return CodeAddress(target.pid, str(program), address_of_work(program), raw=False)


@pytest.fixture
def work(sandbox: Sandbox) -> CodeAddress:
    return work_in_target(sandbox, compile_c(BUSY_C_PROGRAM, sandbox.directory / "busy"))


@contextmanager
def helper_of(
    reader: DwarfReader | None, work: CodeAddress, others: frozenset[int] | None = None
) -> Iterator[psutil.Process]:
    """Check that a reader finds the line of ``work``, and yield its idle helper.

    If the helper may have started already, ``others`` are the children from before that.
    """
    assert reader is not None
    others = running_children() if others is None else others
    with closing(reader):
        reader.ask([work.address])
        reader.wait(60)
        (call,) = reader.take_answers()[work.address]
        assert (Path(call.file).name, call.line) == ("busy.c", 4)
        (pid,) = running_children() - others
        yield psutil.Process(pid)


def test_the_dwarf_helper_has_only_the_rights_of_the_targets_user(work: CodeAddress) -> None:
    with helper_of(DwarfReader.open(work), work) as helper:
        status = proc_text(f"{helper.pid}/status")

        assert {*helper.uids(), *helper.gids()} == {ATTACKER}
        assert f"CapPrm:\t{0:016x}" in status and "NoNewPrivs:\t1" in status


def test_the_dwarf_helper_inherits_only_its_file_and_its_socket(
    sandbox: Sandbox, work: CodeAddress
) -> None:
    with sandbox.write_secret_file().open() as secret:
        os.set_inheritable(secret.fileno(), True)
        with helper_of(DwarfReader.open(work), work) as helper:
            opened = {str(link.readlink()) for link in Path(f"/proc/{helper.pid}/fd").iterdir()}

            assert opened == {work.path, proc_link(f"{helper.pid}/fd/0"), os.devnull}
            assert helper.environ().keys() <= {"LD_LIBRARY_PATH"}
            assert helper.cwd() == "/"


def test_the_dwarf_helper_of_a_small_file_has_a_small_limit_on_its_memory(
    work: CodeAddress,
) -> None:
    with helper_of(DwarfReader.open(work), work) as helper:
        limits = proc_text(f"{helper.pid}/limits")

    soft, hard, *_ = limits.partition("Max data size")[2].split()
    assert soft == hard
    assert MIN_SHARE_BYTES < int(hard) < MIN_SHARE_BYTES + (1 << 20)


async def test_a_dwarf_helper_that_its_user_has_stopped_is_timed_out_and_ended(
    work: CodeAddress, monkeypatch: pytest.MonkeyPatch
) -> None:
    reader = DwarfReader.open(work)
    with helper_of(reader, work) as helper:
        monkeypatch.setattr(dwarf_reader, "MAX_SECONDS_PER_QUESTION", 0.1)
        helper.suspend()

        reader.ask([work.address])
        await until(lambda: not reader.is_busy and not helper.is_running())

        assert reader.take_answers() == {work.address: ()}
        assert "did not finish" in reader.problem


@pytest.mark.parametrize(
    "limit",
    [
        "kvtop.collectors.perf.script.late_lines.MAX_SECONDS_AT_END",
        "kvtop.linux.subprocesses._MAX_SECONDS_WITHOUT_WORK",
    ],
    ids=["in all", "without work"],
)
async def test_a_report_does_not_wait_for_a_stopped_dwarf_helper(
    work: CodeAddress, monkeypatch: pytest.MonkeyPatch, limit: str
) -> None:
    monkeypatch.setattr(dwarf_reader, "MAX_SECONDS_PER_QUESTION", 3600)
    monkeypatch.setattr(late_lines, "MAX_SECONDS_AT_END", 3600)
    monkeypatch.setattr(subprocesses, "_MAX_SECONDS_WITHOUT_WORK", 3600)
    monkeypatch.setattr(limit, 0.1)
    sources, output = SourceFrames(), CollectedEvents()
    function = Frame("work", "busy", FrameKind.NATIVE)
    others = running_children()
    address = sources.locate(function, work)
    assert address is not None
    with helper_of(address.reader, work, others) as helper:
        helper.suspend()
        (waiting,) = sources.frames(function, address)

        await asyncio.wait_for(late_lines.LateLines(sources).finish(output.emit), 60)

        await until(lambda: not helper.is_running())
    assert output.table.frames_behind(waiting) == [function]
    assert "busy lacks source lines" in output.statuses[-1].reason


def test_a_fetched_debug_file_is_kept_from_the_targets_user(
    sandbox: Sandbox, monkeypatch: pytest.MonkeyPatch
) -> None:
    fetched = compile_c(BUSY_C_PROGRAM, sandbox.root_only / "busy")
    monkeypatch.setattr(dwarf_reader, "debug_file", lambda code: fetched)
    target = sandbox.start("sleep", "60")
    work = CodeAddress(target.pid, "/bin/sleep", address_of_work(fetched), raw=False)

    with helper_of(DwarfReader.open(work), work) as helper:
        assert set(helper.uids()) == {NOBODY.uid}


def split_debug_info(program: Path, debug_file: Path) -> None:
    subprocess.run(["objcopy", "--only-keep-debug", program, debug_file], check=True)
    subprocess.run(["objcopy", "-g", f"--add-gnu-debuglink={debug_file}", program], check=True)
    debug_file.chmod(0o644)


def test_a_debug_link_beside_the_program_gives_lines(sandbox: Sandbox) -> None:
    program = compile_c(BUSY_C_PROGRAM, sandbox.directory / "busy")
    split_debug_info(program, sandbox.directory / "busy.debug")
    work = work_in_target(sandbox, program)

    with helper_of(DwarfReader.open(work), work) as helper:
        assert set(helper.uids()) == {ATTACKER}


def test_a_debug_link_cannot_lead_to_a_root_only_file(sandbox: Sandbox) -> None:
    program = compile_c(BUSY_C_PROGRAM, sandbox.directory / "busy")
    split_debug_info(program, sandbox.root_only / "busy.debug")
    sandbox.plant("symlink", sandbox.directory / "busy.debug", sandbox.root_only / "busy.debug")

    assert DwarfReader.open(work_in_target(sandbox, program)) is None


async def test_fetched_names_are_used_as_soon_as_they_arrive(
    sandbox: Sandbox, monkeypatch: pytest.MonkeyPatch
) -> None:
    program = compile_c(BUSY_C_PROGRAM, sandbox.directory / "busy")
    names, address = symbol_table(program), address_of_work(program)
    assert names is not None
    compile_c(BUSY_C_PROGRAM, program, "-s")
    download: Future[debuginfod.DebugFile | None] = Future()
    monkeypatch.setenv("DEBUGINFOD_URLS", "http://127.0.0.1:1")
    monkeypatch.setattr("kvtop.symbols.objects.fetch_names", lambda elf: download)
    table, sources = StackTable(), SourceFrames()
    frames = ScriptParser(table, symbols=ObjectSymbols(), sources=sources).frames
    stack = table.stack_id(frames.parse([f"\t{address:16x} [unknown] ({program})"], os.getpid()))
    await frames.update_names()

    download.set_result(debuginfod.DebugFile(program, names))
    await frames.update_names()
    (late,) = sources.late_frames()
    table.fill_in(late.frames)

    assert symbols_of(table, stack) == ("work",)
