"""The live stream on real perf: known truth in C, Python by name, faults, nothing left behind."""

from __future__ import annotations

import asyncio
import os
import re
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path

import psutil
import pytest

from kvtop.collectors.perf.pipe import LOST
from kvtop.collectors.perf.record import PerfRecord
from kvtop.collectors.perf.stream import write_script_text
from kvtop.events import Health, Marker, StackSample
from kvtop.linux.output_files import existing_directory
from kvtop.linux.permissions import call_graph_options, read_paranoid
from kvtop.linux.subprocesses import output_of
from tests.collectors.helpers import (
    FIXTURES,
    Heard,
    answer,
    compiled,
    needs_perf,
    needs_perf_jit,
    order,
    processes,
    running,
    until,
)
from tests.faults.helpers import put_before_perf
from tests.machine import NOBODY, on_machine

pytestmark = [pytest.mark.e2e, needs_perf]


def remove_dump(pid: int) -> None:
    """What -X perf_jit of a process left behind."""
    Path(f"/tmp/jit-{pid}.dump").unlink()


class Live(Heard):
    """A collector that runs, and what it emitted."""

    def __init__(self, pids: list[int], call_graph: str = "auto") -> None:
        super().__init__()
        self.record = PerfRecord(self.table, pids, frequency=199, call_graph=call_graph)

    async def more(self, count: int, wanted: Callable[[StackSample], bool]) -> list[StackSample]:
        """Wait for so many new samples of a kind."""
        before = len(self.samples)
        await until(lambda: sum(map(wanted, self.samples[before:])) >= count)
        return [s for s in self.samples[before:] if wanted(s)]


@asynccontextmanager
async def live(pids: list[int], call_graph: str = "auto") -> AsyncIterator[Live]:
    run = Live(pids, call_graph)
    async with running(run.record, run.events.append):
        await until(lambda: run.record.attached.is_set() or bool(run.statuses))
        yield run


@pytest.fixture(scope="module")
def spin_program(tmp_path_factory: pytest.TempPathFactory) -> str:
    return str(compiled(tmp_path_factory.mktemp("spin"), "spin.c"))


LOSING = """
import os, struct, subprocess, sys
if sys.argv[1] != "record":
    os.execv(REAL, ["perf", *sys.argv[1:]])
records = subprocess.Popen([REAL, *sys.argv[1:]], stdout=subprocess.PIPE).stdout
sys.stdout.buffer.write(records.read(16))
MAPPING, NAME, is_another_program = 10, 3, False
while head := records.read(8):
    kind, flags, size = struct.unpack("=IHH", head)
    data = records.read(size - 8)
    is_another_program |= kind == NAME and flags >> 13 & 1 == 1
    if kind == MAPPING and ({condition}):
        head, data = {instead}
    sys.stdout.buffer.write(head + data)
    sys.stdout.buffer.flush()
"""
"""A perf that loses the records of some mappings, as a real one does on a full machine."""


@pytest.mark.parametrize("graph", ["fp", "dwarf"])
async def test_a_program_whose_mappings_perf_lost_has_its_stacks_soon(
    spin_program: str, graph: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    losing = LOSING.format(condition="is_another_program", instead='b"", b""')
    put_before_perf(tmp_path, losing, monkeypatch)
    with processes(["sh", "-c", f"read _; exec {spin_program}"]) as (program,):
        async with live([program.pid], graph) as run:
            order(program, b"")
            await run.more(20, lambda s: "main" in run.symbols(s))


async def test_perf_takes_no_whole_core_after_the_end_of_a_target(spin_program: str) -> None:
    with processes([spin_program], [spin_program]) as (first, other):
        async with live([first.pid, other.pid]) as run:
            await run.more(50, lambda s: s.pid == first.pid)
            first.kill()
            await asyncio.sleep(1.0)
            children = [psutil.Process(pid) for pid in run.record.child_pids]
            began, before = time.monotonic(), sum(sum(c.cpu_times()[:2]) for c in children)
            await run.more(400, lambda s: s.pid == other.pid)
            used = sum(sum(c.cpu_times()[:2]) for c in children) - before
            # Left alone perf record wants two cores from then on.
            assert used < 0.4 * (time.monotonic() - began)


@needs_perf_jit
async def test_python_functions_by_name_after_late_calls_and_a_restart() -> None:
    family = [sys.executable, str(FIXTURES / "python_family.py")]
    with processes(family) as (parent,):
        answer(parent)
        dumps = []
        async with live([parent.pid], "dwarf") as run:
            pids = []
            for words in (b"start", b"kill\nstart"):
                order(parent, words)
                pids.append(int(answer(parent)))
                dumps.append(Path(f"/tmp/jit-{pids[-1]}.dump"))
                pid = pids[-1]
                # Until a function's name has been flushed and read its stacks are cut off.
                await run.more(1, lambda s, p=pid: s.pid == p and "called_late" in run.symbols(s))
                samples = await run.more(200, lambda s, p=pid: s.pid == p)
                whole = [s for s in samples if not run.table.is_truncated(s.stack)]
                assert len(whole) >= 0.95 * len(samples)
                found = {name for s in whole for name in run.symbols(s)}
                assert {"hot_outer", "hot_inner", "called_late", "_start"} <= found
            assert pids[0] != pids[1]
            order(parent, b"quit")
            await until(lambda: bool(run.statuses) and "exited" in run.statuses[-1].reason)
        for dump in dumps:
            dump.unlink()
            # perf inject would have left one of these per function.
            assert not jit_objects(dump)


@needs_perf_jit
async def test_python_functions_have_names_after_samples_were_lost_at_their_start(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The record of the file with the names is lost as well."""
    # It ends as the mapping's did, with the thread and time: perf 7 refuses a record without them.
    end = "data[data.index(0, 64) // 8 * 8 + 8 :]"
    lost = f'struct.pack("=IHH", {LOST}, 0, 24 + len({end})), struct.pack("=QQ", 1, 9) + {end}'
    losing = LOSING.format(condition='b"/jit-" in data', instead=lost)
    put_before_perf(tmp_path, losing, monkeypatch)
    with processes([sys.executable, str(FIXTURES / "python_family.py")]) as (parent,):
        answer(parent)
        async with live([parent.pid], "dwarf") as run:
            # The names that there are when it begins are looked for anyway.
            await asyncio.sleep(2.0)
            order(parent, b"start")
            pid = int(answer(parent))
            await run.more(50, lambda s: s.pid == pid and "hot_outer" in run.symbols(s))
            order(parent, b"quit")
    remove_dump(pid)


async def test_what_is_past_can_be_saved_and_read_by_perf(
    spin_program: str, tmp_path: Path
) -> None:
    with processes([spin_program]) as (program,):
        async with live([program.pid]) as run:
            await run.more(100, lambda s: True)
            data = tmp_path / "perf.data"
            with existing_directory(tmp_path) as directory:
                saved = run.record.window.write(directory, 0.0)
                await write_script_text(directory)
    assert saved >= 100
    assert (tmp_path / "perf.unfold").read_text().count("by_three") > saved / 2
    report = ["perf", "report", "-i", str(data), "--stdio", "--children", "-g", "none", "-F"]
    code, text, _ = await output_of([*report, "overhead_children,overhead,sym"])
    assert code == 0
    share = re.search(r"([\d.]+)% +([\d.]+)% +\[\.\] by_three", text)
    assert share is not None and float(share[1]) > 50 > float(share[2])


async def test_a_saved_profile_holds_the_program_that_was_replaced(
    spin_program: str, tmp_path: Path
) -> None:
    program = shutil.copy(spin_program, tmp_path / "server")
    with processes([str(program)]) as (server,):
        await until(lambda: "server" in Path(f"/proc/{server.pid}/maps").read_text())
        program.unlink()
        async with live([server.pid]) as run:
            await run.more(50, lambda _: True)
            with existing_directory(tmp_path) as directory:
                assert run.record.window.write(directory, 0.0) >= 50
    report = ["perf", "report", "-i", str(tmp_path / "perf.data"), "--stdio", "--sort", "dso,sym"]
    _, text, _ = await output_of(report, 60)
    assert re.search(r"\bserver +\[\.\] leaf\b", text)


@needs_perf_jit
async def test_perf_started_again_sees_the_children_of_before() -> None:
    family = [sys.executable, str(FIXTURES / "python_family.py")]
    with processes(family) as (parent,):
        answer(parent)
        async with live([parent.pid], "dwarf") as run:
            order(parent, b"start")
            child = int(answer(parent))
            await run.more(20, lambda s: s.pid == child)
            os.kill(run.record.child_pids[0], signal.SIGKILL)
            await until(lambda: any(isinstance(e, Marker) for e in run.events))
            await run.more(1, lambda s: s.pid == child and "hot_inner" in run.symbols(s))
            order(parent, b"quit")
            await until(lambda: "exited" in run.statuses[-1].reason)
        remove_dump(child)


async def test_perf_killed_in_the_middle_leaves_no_file() -> None:
    """perf would read the vdso from a file in /tmp, which only an orderly end removes."""
    code = "import time\nwhile True: time.monotonic()"
    left = vdso_files()
    with processes([sys.executable, "-c", code]) as (program,):
        async with live([program.pid], "dwarf") as run:

            def in_vdso(sample: StackSample) -> bool:
                frames = map(run.table.frame, run.table.frames(sample.stack))
                return any(frame.object == "[vdso]" for frame in frames)

            samples = await run.more(20, in_vdso)
            assert sum(not run.table.is_truncated(s.stack) for s in samples) >= 18
            assert any("clock_gettime" in name for s in samples for name in run.symbols(s))
            os.kill(run.record.child_pids[1], signal.SIGKILL)
            await until(lambda: run.statuses[-1].health is Health.DEGRADED)
    await until(lambda: vdso_files() <= left)  # another perf's go away with it


@needs_perf_jit
async def test_stacks_may_be_deeper_than_perf_shows_by_default() -> None:
    code = (
        "import ctypes, time\n"
        "def deep(n):\n"
        "    return deep(n - 1) if n else sum(range(100_000))\n"
        "while True: deep(50), ctypes.CDLL(None).fflush(None)\n"
    )
    with processes([sys.executable, "-X", "perf_jit", "-c", code]) as (program,):
        async with live([program.pid], "dwarf,65528") as run:
            samples = await run.more(100, lambda s: s.pid == program.pid)
    depths = [run.symbols(s).count("deep") for s in samples if not run.table.is_truncated(s.stack)]
    assert len(depths) >= 0.9 * len(samples)
    assert max(depths) == 51
    assert max(len(run.table.frames(s.stack)) for s in samples) > 127


@needs_perf_jit
async def test_threads_that_come_and_go_have_whole_stacks_and_names() -> None:
    """A function for each thread, compiled when the thread begins and gone with it."""
    code = (
        "import ctypes, threading, time\n"
        "flush = ctypes.CDLL(None).fflush\n"
        "def spin(end):\n"
        "    while time.thread_time() < end: sum(range(2000))\n"
        "print('ready', flush=True)\n"
        "for n in range(10_000):\n"
        "    exec(f'def thread_{n}(): spin(0.2)', globals())\n"
        "    one = threading.Thread(target=globals().pop(f'thread_{n}'))\n"
        "    one.start()\n"
        "    while one.is_alive(): flush(None), time.sleep(0.03)\n"
    )
    with processes([sys.executable, "-X", "perf_jit", "-c", code]) as (program,):
        # perf misses what a program maps while it attaches: the dump must be there before.
        assert answer(program)
        async with live([program.pid], "dwarf") as run:
            await run.more(20, lambda s: True)
            samples = await run.more(300, lambda s: s.tid != s.pid)
    whole = [s for s in samples if not run.table.is_truncated(s.stack)]
    assert len(whole) >= 0.95 * len(samples)
    own = {s.tid: {n for n in run.symbols(s) if re.fullmatch(r"thread_\d+", n)} for s in whole}
    assert len(own) >= 5
    # No thread seems to run another one's function.
    names = [name for found in own.values() for name in found]
    assert len(names) == len(set(names)) >= 0.6 * len(own)


def vdso_files() -> set[Path]:
    return set(Path("/tmp").glob("perf-vdso.so-*"))


def jit_objects(dump: Path) -> list[Path]:
    return list(dump.parent.glob(f"jitted-{dump.stem.removeprefix('jit-')}-*"))


async def test_a_lonely_sample_does_not_wait_for_the_next() -> None:
    """What perf script holds back, to sort and in its buffer, is pushed out when it is quiet."""
    code = "input()\nfor _ in range(20_000_000): pass\ninput()"
    with processes([sys.executable, "-c", code]) as (program,):
        async with live([program.pid], "fp") as run:
            order(program, b"")
            await until(lambda: run.record.forwarded > 0 and idle(program.pid))
            await until(lambda: len(run.samples) == run.record.forwarded)


def idle(pid: int) -> bool:
    return psutil.Process(pid).status() == psutil.STATUS_SLEEPING


@pytest.mark.parametrize("mode", ["fp", "dwarf"])
def test_an_ordinary_user_may_record_stacks(mode: str) -> None:
    def record() -> str:
        command = ["perf", "record", *call_graph_options(mode), "-o", "/dev/null", "--", "true"]
        done = subprocess.run(command, capture_output=True, text=True, cwd="/", check=False)
        return done.stderr if done.returncode else ""

    if (read_paranoid() or 0) > 2:
        pytest.skip("ordinary users may not use perf here")
    assert not on_machine({}, record, user=NOBODY)
