"""The machine screen in a terminal: attaching to a service, and opening it from another run."""

from __future__ import annotations

import sys
import time
from contextlib import suppress
from pathlib import Path

import psutil
import pytest

from tests.collectors.helpers import KVTOP, processes
from tests.e2e.terminal import Terminal
from tests.environment import needs_perf

pytestmark = [pytest.mark.live, needs_perf]

HOG = """def crunch():
    while True:
        sum(range(1000))

import threading, time
threading.Thread(target=time.sleep, args=[3600]).start()
crunch()
"""
"""Its sleep makes the machine's sampler start its helper, which any program could cause later."""


def helpers_of(terminal: Terminal) -> list[str]:
    """Return kvtop's command lines, without the gateway's, which starts only on demand."""
    commands = []
    for process in psutil.Process(terminal.shell_pid).children(recursive=True):
        with suppress(psutil.Error):
            commands.append(" ".join(process.cmdline()))
    return [command for command in commands if "gateway_worker" not in command]


@pytest.mark.alone  # Other tests' programs would compete for the machine's sampler.
def test_enter_leads_to_the_source_line_and_escape_leaves_no_helper(tmp_path: Path) -> None:
    script = tmp_path / "planted.py"
    script.write_text(HOG)
    with (
        processes(["setsid", sys.executable, script]),
        Terminal([*KVTOP, "-a"], 120, 40, tmp_path) as terminal,
    ):
        terminal.wait_for(r"planted\.py .* crunch")
        deadline = time.monotonic() + 30
        while not any("runtime_sampler.helper" in command for command in helpers_of(terminal)):
            assert time.monotonic() < deadline
            time.sleep(0.2)
        helpers = len(helpers_of(terminal))
        terminal.keys("/")
        terminal.wait_for("Search")
        terminal.keys(*"planted", "Enter")
        terminal.wait_for("enter attach.*quit")

        terminal.keys("Enter")
        terminal.wait_for(r"(?s)crunch \(planted\.py:3\).*esc machine")
        terminal.keys("Enter")
        terminal.wait_for(r"sum\(range\(1000\)\)")
        terminal.keys("Escape")
        terminal.wait_for("esc machine")
        terminal.keys("Escape")
        terminal.wait_for("Services")

        deadline = time.monotonic() + 30
        while len(running := helpers_of(terminal)) > helpers:
            assert time.monotonic() < deadline, running
            time.sleep(0.2)
        terminal.keys("q")
        assert terminal.wait_exit() == 0


@pytest.mark.slow
def test_the_demo_goes_on_below_the_machine_screen(tmp_path: Path) -> None:
    with Terminal(KVTOP, 120, 40, tmp_path) as terminal:
        terminal.wait_for("(?s)leader.*m machine")

        terminal.keys("m")
        terminal.wait_for("(?s)Services.*kvtop's Raft cluster.*esc back")
        terminal.keys("Escape")

        uptime = terminal.wait_for(r"(?s)(up \S+ ).*1 Raft")[1]
        terminal.wait_for(rf"(?s)(?!{uptime})up \S+ .*1 Raft", seconds=15)
        terminal.keys("q")
        assert terminal.wait_exit() == 0
