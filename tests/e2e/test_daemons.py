"""A process that detaches itself is counted, or the count is marked, and it ends with a command."""

from __future__ import annotations

import json
import os
import re
import signal
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import psutil
import pytest

from kvtop.linux.procfs import process_exists
from tests.collectors.helpers import KVTOP, kvtop, processes, read_line, send_line, until
from tests.environment import needs_perf
from tests.faults.helpers import attached

pytestmark = pytest.mark.live

DAEMON_CPU_MS = 500
DETACHES = f"""
import contextlib, os, signal, sys, time
mode = sys.argv[1]
if mode == "on request":
    input()
if mode == "discarded":
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)
done, working = os.pipe()
if not os.fork():
    os.setsid()
    if mode != "discarded" and os.fork():
        os._exit(0)
    os.close(1), os.close(2)
    while time.process_time() < {DAEMON_CPU_MS / 1000}: pass
    open(sys.argv[2], "w").write(str(os.getpid()))
    if mode in ("stays", "holds", "on request"):
        os.close(working)
        while time.process_time() < 60 and mode == "on request": pass
        time.sleep(60)
    os._exit(0)
os.close(working)
with contextlib.suppress(ChildProcessError):  # That is raised once a discarded child is gone.
    os.wait()
os.read(done, 1)
if mode in ("holds", "on request"):
    print(flush=True)
    time.sleep(60)
"""
"""Its daemon works, and writes its PID to a file. The program itself hardly uses the CPU."""


@pytest.fixture
def pid_file(tmp_path: Path) -> Iterator[Path]:
    yield (file := tmp_path / "daemon.pid")
    if file.exists() and process_exists(pid := int(file.read_text())):
        os.kill(pid, signal.SIGKILL)


def detaching(mode: str, pid_file: Path) -> list[str]:
    return [sys.executable, "-c", DETACHES, mode, str(pid_file)]


def task_clock_without_perf(command: str, mode: str, pid_file: Path) -> dict[str, Any]:
    environment = {**os.environ, "PATH": str(pid_file.parent)}
    result = kvtop(command, "--json", "--full", "--", *detaching(mode, pid_file), env=environment)
    totals = json.loads(result.stdout)["totals"]
    return dict(next(total for total in totals if total["event"] == "task-clock"))


@pytest.mark.parametrize("command", ["stat", "--once"])
@pytest.mark.parametrize("mode", ["exits", "stays"])
def test_the_daemon_of_a_command_is_counted(command: str, mode: str, pid_file: Path) -> None:
    total = task_clock_without_perf(command, mode, pid_file)

    assert 0.95 * DAEMON_CPU_MS < total["value"] < 1.9 * DAEMON_CPU_MS
    assert not total["multiplexed"]


@pytest.mark.parametrize("command", ["stat", "--once"])
def test_a_command_that_discards_its_children_is_marked(command: str, pid_file: Path) -> None:
    total = task_clock_without_perf(command, "discarded", pid_file)

    assert total["multiplexed"]


@needs_perf
def test_a_report_has_the_cpu_time_of_discarded_children(pid_file: Path) -> None:
    report = kvtop("--once", "--", *detaching("discarded", pid_file)).stderr

    [milliseconds] = re.findall(r"CPU time: ≥(\d+) ms", report)
    assert int(milliseconds) > 0.95 * DAEMON_CPU_MS


@pytest.mark.parametrize("command", ["stat", "--once"])
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGKILL])
async def test_a_daemon_ends_with_a_stopped_kvtop(
    command: str, number: int, pid_file: Path
) -> None:
    with processes([*KVTOP, command, "--", *detaching("holds", pid_file)]) as (running,):
        read_line(running)
        running.send_signal(number)

        await until(lambda: not process_exists(int(pid_file.read_text())), seconds=30)


@pytest.mark.parametrize("command", ["stat", "--once"])
@pytest.mark.parametrize("name", ["reaper", "keeper"])
def test_a_daemon_ends_if_a_process_between_kvtop_and_its_command_is_killed(
    command: str, name: str, pid_file: Path
) -> None:
    with processes([*KVTOP, command, "--", *detaching("holds", pid_file)]) as (running,):
        read_line(running)
        children = psutil.Process(running.pid).children(recursive=True)
        next(child for child in children if child.name() == name).kill()

        assert running.wait(60) == 128 + signal.SIGKILL
        assert not process_exists(int(pid_file.read_text()))


@pytest.mark.parametrize("command", ["stat", "--once"])
def test_a_daemon_outlives_a_command_that_exits_by_itself(command: str, pid_file: Path) -> None:
    assert kvtop(command, "--", *detaching("stays", pid_file)).returncode == 0

    assert process_exists(int(pid_file.read_text()))


@pytest.mark.parametrize("command", ["stat", "--once"])
def test_a_daemon_that_ignores_signals_ends_with_an_interrupted_command(
    command: str, pid_file: Path
) -> None:
    script = f"trap '' TERM; setsid sleep 60 >&- 2>&- & echo $! >{pid_file}; kill -INT $$"

    assert kvtop(command, "--", "sh", "-c", script).returncode == 128 + signal.SIGINT
    assert not process_exists(int(pid_file.read_text()))


@pytest.mark.parametrize("has_perf", [False, pytest.param(True, marks=needs_perf)])
async def test_the_counts_of_an_attached_program_with_a_new_daemon_are_marked(
    has_perf: bool, pid_file: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    if not has_perf:
        monkeypatch.setenv("PATH", str(pid_file.parent))
    with processes(detaching("on request", pid_file)) as (program,):
        async with attached(program.pid) as session:
            counters, (label,) = session.state.counters, session.state.targets
            await until(lambda: counters.last(label, "task-clock"))
            await session.wait_attached()
            send_line(program, b"")

            await until(lambda: (last := counters.last(label, "task-clock")) and not last.running)
