"""A target cannot exhaust kvtop, or break its parsers, by what it maps or shows in /proc."""

from __future__ import annotations

import os
import signal
import sys
from collections import defaultdict
from contextlib import suppress
from pathlib import Path

import psutil
import pytest

from kvtop.cli.headless.loop import START_TIMEOUT_SECONDS
from kvtop.collectors.perf.pipe import MmapRecord, Record, as_record
from kvtop.collectors.perf.rewriter import substitute_files
from kvtop.collectors.perf.rewriter.synthetic_records import file_id, make_mmap2
from kvtop.linux import gateway, procfs
from kvtop.linux.subprocesses import MAX_HEAP_BYTES, output_of
from kvtop.util.token_bucket import TokenBucket
from tests.collectors.helpers import KVTOP, until
from tests.collectors.perf.records import ATTR
from tests.environment import needs_perf
from tests.security.attacker import ATTACKER, Sandbox
from tests.security.targets import BUSY_C_PROGRAM, compile_c, dead_mount, wait_until_ready

pytestmark = pytest.mark.live

LONG_COMMAND_LINE = """
#include <stdio.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/prctl.h>
#include <unistd.h>
int main(void) {
    unsigned long size = 8 << 20, heap = (unsigned long)sbrk(0);
    char *text = memset(mmap(0, size, 3, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0), 'x', size - 1);
    unsigned long start = (unsigned long)text, end = start + size;
    struct prctl_mm_map map = {
        heap, heap + 1, heap, heap, heap, heap, heap, start, end, end - 1, end - 1};
    map.exe_fd = -1;
    printf("%d\\n", prctl(PR_SET_MM, PR_SET_MM_MAP, &map, sizeof map, 0)); fflush(stdout); pause();
}
"""
LONG_MAPS = """
import ctypes, os, time
for _ in range(60):
    os.mkdir("d" * 250)
    os.chdir("d" * 250)
file = os.open("f", os.O_CREAT | os.O_RDWR)
for _ in range(3000):
    ctypes.CDLL(None).mmap(None, 4096, 1, 2, file, 0)
print("ready")
time.sleep(60)
"""
CARRIAGE_RETURN_IN_A_PATH = """
import mmap, time
file = open("a\\rb", "w+b")
file.truncate(4096)
mapping = mmap.mmap(file.fileno(), 0)
print("ready")
time.sleep(60)
"""


def test_a_command_line_is_cut_off(sandbox: Sandbox) -> None:
    target = sandbox.start(compile_c(LONG_COMMAND_LINE, sandbox.directory / "long"))
    assert target.stdout is not None
    if int(target.stdout.readline()):
        pytest.skip("needs a kernel with PR_SET_MM_MAP")

    (argument,) = procfs.arguments(target.pid)

    assert len(argument) == procfs.MAX_COMMAND_LINE_BYTES


def test_a_memory_map_is_cut_off(sandbox: Sandbox) -> None:
    target = sandbox.start_python(LONG_MAPS)

    path_bytes = sum(len(mapping.file) for mapping in procfs.read_mappings(target.pid))

    assert 0 < path_bytes <= procfs.MAX_FILE_BYTES


def test_a_carriage_return_does_not_end_a_mapping(sandbox: Sandbox) -> None:
    target = sandbox.start_python(CARRIAGE_RETURN_IN_A_PATH)

    paths = [mapping.file for mapping in procfs.read_mappings(target.pid)]

    assert str(sandbox.attacker_home / "a\rb") in paths


def mapping_record(pid: int, path: str, file: bytes = bytes(16)) -> Record:
    mapping = MmapRecord(pid, pid, 0x1000, 0x1000, 0, path.encode(), file)
    return as_record(make_mmap2(mapping, ATTR, 0))


def test_a_huge_deleted_program_is_not_held(sandbox: Sandbox) -> None:
    program = compile_c(BUSY_C_PROGRAM, sandbox.directory / "sparse")
    os.truncate(program, substitute_files.MAX_TOTAL_BYTES + 1)
    target = wait_until_ready(sandbox.start(program))
    record = mapping_record(target.pid, f"{program} (deleted)", file_id(program.stat()))
    program.unlink()

    assert substitute_files.SubstituteFiles().substitute(record, ATTR) == record


async def test_quick_requests_cannot_occupy_the_event_loop(
    sandbox: Sandbox, monkeypatch: pytest.MonkeyPatch
) -> None:
    budgets = defaultdict[int, TokenBucket](lambda: TokenBucket(rate=0.1, burst=0.05))
    monkeypatch.setattr(gateway, "_event_loop_budgets", budgets)
    target = sandbox.start("sleep", "60", user=ATTACKER + 2)

    def open_many_files() -> None:
        for _ in range(1000):
            os.close(gateway.open_file(target.pid, "/etc/passwd", 1 << 20))

    with pytest.raises(TimeoutError, match="too many files"):
        open_many_files()


async def test_a_helper_cannot_take_memory_without_bound() -> None:
    allocate = f"import mmap; mmap.mmap(-1, {MAX_HEAP_BYTES}, mmap.MAP_PRIVATE)"

    _, _, error = await output_of([sys.executable, "-I", "-c", allocate], within=60)

    assert "Cannot allocate memory" in error


RUNS_PYTHON_SAMPLER = """
import asyncio, sys
from kvtop.collectors.runtime_sampler.collector import RuntimeDriver
from kvtop.model.profile.stacks import StackTable
asyncio.run(RuntimeDriver(StackTable(), [int(sys.argv[1])]).run(lambda event: None))
"""


async def test_a_stopped_python_sampler_does_not_outlive_kvtop(sandbox: Sandbox) -> None:
    target = sandbox.start_python("print(1)\nwhile True: pass")
    parent = sandbox.start(
        sys.executable, "-P", "-c", RUNS_PYTHON_SAMPLER, str(target.pid), user=0, group=0
    )
    (sampler,) = await until(lambda: psutil.Process(parent.pid).children())
    await until(lambda: any(file.path.endswith("/mem") for file in sampler.open_files()))
    sampler.send_signal(signal.SIGSTOP)  # as its user may
    await until(lambda: sampler.status() == psutil.STATUS_STOPPED)

    parent.kill()

    try:
        await until(lambda: not procfs.process_exists(sampler.pid))
    finally:
        with suppress(psutil.NoSuchProcess):
            sampler.kill()


def is_perf_blocked_on_fuse(pid: int) -> bool:
    """Return whether a perf of kvtop waits for a FUSE mount, itself or through the gateway."""
    of_perf = of_all = ""
    for child in psutil.Process(pid).children(recursive=True):
        with suppress(psutil.NoSuchProcess):
            channel = procfs.proc_text(f"{child.pid}/wchan")
            of_perf += channel if child.name() == "perf" else ""
            of_all += channel
    return "fuse" in of_perf or ("seccomp" in of_perf and "fuse" in of_all)


def start_in_directory(sandbox: Sandbox) -> tuple[int, Path]:
    """Start a busy program, and return its PID and the directory of its executable."""
    directory = sandbox.directory / "bin"
    directory.mkdir()
    directory.chmod(0o755)
    program = compile_c(BUSY_C_PROGRAM, directory / "busy")
    return wait_until_ready(sandbox.start(program)).pid, directory


@needs_perf
@pytest.mark.alone
async def test_perf_on_a_dead_mount_does_not_outlive_kvtop(sandbox: Sandbox) -> None:
    pid, directory = start_in_directory(sandbox)
    with dead_mount(directory):
        parent = sandbox.start(*KVTOP, "--once", "--duration", "60", str(pid), user=0, group=0)
        await until(lambda: is_perf_blocked_on_fuse(parent.pid))
        children = psutil.Process(parent.pid).children(recursive=True)

        parent.kill()

        await until(lambda: not any(procfs.process_exists(child.pid) for child in children))


@needs_perf
@pytest.mark.alone
def test_kvtop_exits_although_perf_cannot_be_killed(sandbox: Sandbox) -> None:
    pid, directory = start_in_directory(sandbox)
    with dead_mount(directory, unkillable=True):
        parent = sandbox.start(*KVTOP, "--once", "--duration", "1", str(pid), user=0, group=0)

        # perf 7 blocks before its first sample, so kvtop ends only when it gives up on that.
        exit_code = parent.wait(timeout=START_TIMEOUT_SECONDS + 60)

    assert exit_code == 1  # no samples
