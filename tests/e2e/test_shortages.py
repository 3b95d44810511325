"""With too few files or threads, or too little memory, kvtop works or ends with one clear error."""

from __future__ import annotations

import json
import os
import resource
import shlex
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from kvtop.linux import procfs
from kvtop.targets.attach import target_of
from kvtop.util import resources
from tests.collectors.helpers import KVTOP, SPIN, processes
from tests.environment import NOBODY, needs_perf
from tests.machine import on_machine

pytestmark = pytest.mark.live
RUNS_OUT_OF_FILES_WHEN_PERF_STARTS = """
import resource, sys
from kvtop.__main__ import main
from kvtop.collectors.perf.stream import RecordStream

async def run(self, original=RecordStream.run):
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (3, limits[1]))
    try:
        return await original(self)
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, limits)

RecordStream.run = run
sys.exit(main())
"""
RUNS_OUT_OF_THREADS_BEFORE_THE_COMMAND = """
import sys
from kvtop.__main__ import main
from kvtop.session import process_tree

async def probe():
    raise RuntimeError("can't start new thread")

process_tree.probe = probe
sys.exit(main())
"""
RUNS_OUT_OF_PROCESSES_ONCE_PERF_RUNS = """
import sys
from kvtop.__main__ import main
from kvtop.collectors.perf.control import Control

async def run(self):
    raise BlockingIOError

Control.run = run
sys.exit(main())
"""
CANNOT_FORK_IN_THE_LAUNCHER = """
import sys
from kvtop.__main__ import main
from kvtop.collectors import command

fails = "import os\\ndef fork(): raise BlockingIOError\\nos.fork = fork"
command._LAUNCHER = fails + command._LAUNCHER
sys.exit(main())
"""
HAS_ROOM_ONLY_FOR_A_THREADS_STACK = """
import re, resource, sys, threading
from kvtop.__main__ import main
from kvtop.cli import main as cli

def start_thread(*_):
    used = int(re.search(r"VmData:\\s*(\\d+)", open("/proc/self/status").read())[1]) << 10
    resource.setrlimit(resource.RLIMIT_DATA, (used + (8 << 20) + 4096,) * 2)
    threading.Thread().start()

cli._dispatch = start_thread
sys.exit(main())
"""


@pytest.fixture
def attach() -> Iterator[list[str]]:
    with processes(SPIN) as (target,):
        yield ["--once", "--duration", "1", "--attach", str(target.pid)]


def run_after(preparation: str, *command: str) -> subprocess.CompletedProcess[str]:
    """Run a command in a shell that has first run ``preparation``."""
    line = f"{preparation} && exec {shlex.join(command)}"
    return subprocess.run(
        ["bash", "-c", line], stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=120
    )


def assert_refused(result: subprocess.CompletedProcess[str], remedy: str) -> None:
    assert (result.returncode, result.stdout) == (2, ""), result.stderr
    (line,) = result.stderr.splitlines()
    assert remedy in line


@pytest.mark.parametrize("limit", ["-n 5", "-n 8", "-n 12", "-n 20", "-v 60000", "-d 30000"])
def test_a_limit_that_is_too_low_is_named(limit: str, attach: list[str]) -> None:
    result = run_after(f"ulimit {limit}", *KVTOP, *attach)

    assert_refused(result, f"ulimit {limit.split()[0]}")


def test_threads_start_with_an_unlimited_stack_under_a_limit_on_memory(attach: list[str]) -> None:
    result = run_after("ulimit -s unlimited -v 8000000", *KVTOP, *attach)

    assert result.returncode == 0, result.stderr


@pytest.mark.parametrize("limit", ["-v 150000", "-d 80000", "-t 1"])
def test_a_limit_that_stops_the_reading_of_a_file_is_named(limit: str) -> None:
    stacks = "seq -f 'main;work%0100.0f 1' inf"  # Long names use up memory before CPU time.
    if limit.startswith("-t"):
        stacks = r"seq -f $'app 7 %.0f.5: 1 cpu-clock:\n\t11a2 main (/app)\n' inf"
    preparation = f"exec < <({stacks} 2> /dev/null) && ulimit {limit}"

    result = run_after(preparation, *KVTOP, "flame", "--format", "folded")

    assert_refused(result, f"ulimit {limit.split()[0]} allows")
    assert "--no-limits" not in result.stderr


def test_a_limit_on_the_size_of_files_is_named(tmp_path: Path) -> None:
    command = *KVTOP, "flame", "-o", str(tmp_path / "out.svg")

    result = run_after("exec <<< 'main;work 1' && ulimit -f 1", *command)

    assert "ulimit -f allows 1,024 bytes" in result.stderr
    assert list(tmp_path.iterdir()) == []


def test_too_few_files_for_the_demo_are_named() -> None:
    assert_refused(run_after("ulimit -n 24", *KVTOP, "--once"), "limit of open files")


@needs_perf
@pytest.mark.parametrize("files", [38, 48])
def test_a_few_dozen_files_are_enough_for_a_profile(files: int, attach: list[str]) -> None:
    result = run_after(f"ulimit -n {files}", *KVTOP, *attach)

    assert result.returncode == 0, result.stderr
    assert "SELF CPU" in result.stdout
    assert "has exited" not in result.stdout
    assert "failed" not in result.stdout
    assert "has been reached" not in " ".join(result.stdout.split())


@needs_perf
def test_few_files_are_left_to_the_profile_instead_of_the_tracing_of_crashes(
    attach: list[str],
) -> None:
    result = run_after("ulimit -n 100", *KVTOP, *attach, "--json")

    assert json.loads(result.stdout)["collectors"]["crash_stacks"]["health"] == "unavailable"


@needs_perf
def test_a_low_soft_limit_is_raised_for_kvtop_but_not_for_the_command() -> None:
    result = run_after("ulimit -Sn 20", *KVTOP, "stat", "--", "sh", "-c", "ulimit -Sn")

    assert (result.returncode, result.stdout) == (0, "20\n"), result.stderr


def test_a_deleted_working_directory_is_named(attach: list[str], tmp_path: Path) -> None:
    directory = shlex.quote(str(tmp_path / "gone"))
    preparation = f"mkdir {directory} && cd {directory} && rmdir {directory}"

    assert_refused(run_after(preparation, *KVTOP, *attach), "working directory has been deleted")


@pytest.mark.parametrize("arguments", ["--version", "--help", "help dump"])
def test_help_needs_no_working_directory(arguments: str, tmp_path: Path) -> None:
    directory = shlex.quote(str(tmp_path / "gone"))
    preparation = f"mkdir {directory} && cd {directory} && rmdir {directory}"

    result = run_after(preparation, *KVTOP, *arguments.split())

    assert (result.returncode, result.stderr) == (0, "")


@needs_perf
def test_the_start_ends_if_perf_cannot_get_descriptors(attach: list[str]) -> None:
    result = run_after("true", sys.executable, "-c", RUNS_OUT_OF_FILES_WHEN_PERF_STARTS, *attach)

    assert_refused(result, "limit of open files")


@pytest.mark.parametrize(
    "script",
    [
        pytest.param(RUNS_OUT_OF_THREADS_BEFORE_THE_COMMAND, id="probe"),
        pytest.param(CANNOT_FORK_IN_THE_LAUNCHER, id="launcher"),
        pytest.param(RUNS_OUT_OF_PROCESSES_ONCE_PERF_RUNS, id="control", marks=needs_perf),
    ],
)
def test_a_shortage_before_the_command_starts_is_the_only_message(script: str) -> None:
    result = run_after("true", sys.executable, "-c", script, "--once", "--", "true")

    assert_refused(result, "ulimit -u")


def test_a_thread_that_cannot_run_is_not_waited_for() -> None:
    script = HAS_ROOM_ONLY_FOR_A_THREADS_STACK

    result = run_after("ulimit -s 8192 -d 500000", sys.executable, "-c", script)

    assert_refused(result, "ulimit -d allows")


def explanation_under_limit(kind: int, function: Callable[[], object], user: int = 0) -> str:
    """Call a function in a child that has none of a resource left, and explain its error."""

    def run() -> str:
        resource.setrlimit(kind, (0, 0))
        try:
            function()
        except Exception as error:
            return resources.explain_shortage(error)
        return "no error"

    return on_machine({}, run, user)


@pytest.mark.parametrize(
    ("function", "expected"),
    [
        (lambda: threading.Thread().start(), "ulimit -u"),
        (lambda: subprocess.run(["true"]), "ulimit -u"),
    ],
    ids=["thread", "process"],
)
def test_too_few_threads_are_explained(function: Callable[[], object], expected: str) -> None:
    assert expected in explanation_under_limit(resource.RLIMIT_NPROC, function, NOBODY)


@pytest.mark.parametrize(
    "read", [procfs.process_exists, procfs.can_be_sampled, procfs.threads_of, target_of]
)
def test_a_lack_of_descriptors_is_not_taken_for_an_exit(read: Callable[[int], object]) -> None:
    explanation = explanation_under_limit(resource.RLIMIT_NOFILE, lambda: read(os.getppid()))

    assert "limit of open files" in explanation


def test_a_failed_frame_allocation_is_a_shortage_only_under_a_limit(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    error = SystemError("error return without exception set")
    assert resources.explain_shortage(error) == ""

    monkeypatch.setattr(resources, "_DATA_LIMIT_AT_START", 30 << 20)
    assert "ulimit -d allows 30 MB" in resources.explain_shortage(error)
