"""However kvtop exits, it leaves no process, socket or temporary file behind."""

from __future__ import annotations

import os
import signal
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import psutil
import pytest

from kvtop.linux.procfs import arguments
from tests.collectors.helpers import KVTOP
from tests.e2e.leftovers import Footprint
from tests.e2e.terminal import Terminal
from tests.environment import needs_perf

pytestmark = pytest.mark.live


@pytest.fixture
def terminal(tmp_path: Path) -> Iterator[Terminal]:
    """Provide a terminal in which kvtop shows a cluster that has elected a leader."""
    with Terminal([*KVTOP, "--clients", "2", "--rate", "500"], 120, 40, tmp_path) as terminal:
        terminal.wait_for(r"node. +leader")
        yield terminal


def kvtop_pid(terminal: Terminal) -> int:
    children = psutil.Process(terminal.shell_pid).children()
    return next(child.pid for child in children if "kvtop" in command_line(child))


def wait_until_started(terminal: Terminal, pid: int) -> Footprint:
    """Wait until all three nodes and perf are running, and return the run's footprint."""
    deadline = time.monotonic() + 30
    while True:
        footprint = Footprint.of(pid)
        commands = [command_line(process) for process in footprint.processes]
        nodes = sum("kvtop.workload.node.main" in command for command in commands)
        if nodes == 3 and any(command.startswith("perf record") for command in commands):
            return footprint
        if time.monotonic() > deadline:
            # Unlike an assertion's message, this one is never shortened.
            listing = "\n".join(map(repr, commands))
            pytest.fail(
                f"expected 3 nodes (found {nodes}) and perf record among:\n{listing}\n"
                f"The screen was:\n{terminal.text()}"
            )
        time.sleep(0.1)


def command_line(process: psutil.Process) -> str:
    """Return a process's command line, or '' if it has exited."""
    return " ".join(arguments(process.pid))


def listening_ports(footprint: Footprint) -> list[int]:
    ports = []
    for process in footprint.processes:
        try:
            ports += [
                socket.laddr.port
                for socket in process.net_connections()
                if socket.status == "LISTEN"
            ]
        except psutil.Error:
            continue
    return ports


WAYS_TO_EXIT: dict[str, tuple[Callable[[Terminal, int], None], int | None]] = {
    "q": (lambda terminal, pid: terminal.keys("q"), 0),
    "ctrl-c": (lambda terminal, pid: terminal.keys("C-c"), 0),
    "SIGINT": (lambda terminal, pid: os.kill(pid, signal.SIGINT), 128 + signal.SIGINT),
    "SIGTERM": (lambda terminal, pid: os.kill(pid, signal.SIGTERM), 128 + signal.SIGTERM),
    "SIGHUP": (lambda terminal, pid: os.kill(pid, signal.SIGHUP), 128 + signal.SIGHUP),
    "SIGKILL": (lambda terminal, pid: os.kill(pid, signal.SIGKILL), 128 + signal.SIGKILL),
    "closed terminal": (lambda terminal, pid: terminal.close(), None),
}
"""The action that ends kvtop, and the expected exit code if it can be observed."""


@pytest.mark.slow
@pytest.mark.parametrize("way", WAYS_TO_EXIT)
@needs_perf
def test_exiting_leaves_nothing_behind(terminal: Terminal, way: str) -> None:
    pid = kvtop_pid(terminal)
    footprint = wait_until_started(terminal, pid)
    ports = listening_ports(footprint)
    assert len(ports) >= 3

    stop, exit_code = WAYS_TO_EXIT[way]
    stop(terminal, pid)

    if exit_code is not None:
        assert terminal.wait_exit() == exit_code
    footprint.assert_gone()
    open_ports = {
        socket.laddr.port for socket in psutil.net_connections() if socket.status == "LISTEN"
    }
    assert not open_ports & set(ports)


def test_quitting_while_the_cluster_starts_leaves_nothing_behind(tmp_path: Path) -> None:
    with Terminal([*KVTOP, "--clients", "1"], 120, 40, tmp_path) as terminal:
        terminal.wait_for("q quit")
        footprint = Footprint.of(kvtop_pid(terminal))
        terminal.keys("q")
        assert terminal.wait_exit() == 0
        footprint.assert_gone()


def test_kvtop_exits_with_the_reason_if_the_cluster_cannot_start(tmp_path: Path) -> None:
    (tmp_path / "data" / "cluster-id").mkdir(parents=True)
    with Terminal([*KVTOP, "--dir", "data"], 120, 40, tmp_path) as terminal:
        assert terminal.wait_exit() == 1
        terminal.wait_for("the cluster did not start: .*Is a directory")


def test_a_data_directory_that_cannot_be_created_is_a_usage_error(tmp_path: Path) -> None:
    with Terminal([*KVTOP, "--dir", "/proc/nowhere"], 120, 40, tmp_path) as terminal:
        assert terminal.wait_exit() == 2
        terminal.wait_for("--dir /proc/nowhere: ")


CRASH_ON_FIFTH_REFRESH = """
import sys
from kvtop.app.app import KvtopApp
from kvtop.cli.main import main

ticks = 0

def tick(self, only_due):
    global ticks
    ticks += 1
    if ticks > 4:
        raise MemoryError("planted")  # The dashboard would survive any other error.

KvtopApp.tick = tick
sys.exit(main(["--clients", "1", "--rate", "100"]))
"""


@pytest.mark.slow
def test_a_crash_of_the_user_interface_leaves_nothing_behind(tmp_path: Path) -> None:
    script = tmp_path / "crash.py"
    script.write_text(CRASH_ON_FIFTH_REFRESH)
    with Terminal([sys.executable, str(script)], 120, 40, tmp_path) as terminal:
        deadline = time.monotonic() + 60
        footprint = Footprint.of(terminal.shell_pid)
        while not terminal.exit_file.exists() and time.monotonic() < deadline:
            current = Footprint.of(terminal.shell_pid)
            if len(current.processes) > len(footprint.processes):
                footprint = current
            time.sleep(0.02)
        assert terminal.wait_exit() == 2  # A lack of memory is not a bug.
        assert len(footprint.processes) > 4
        without_shell = footprint.processes[1:]
        Footprint(without_shell, footprint.directories).assert_gone()
