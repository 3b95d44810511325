"""The machine screen in a terminal: attaching to a service, and opening it from another run."""

from __future__ import annotations

import sys
import time
from pathlib import Path

import pytest

from kvtop.linux.procfs import descendants
from tests.collectors.helpers import KVTOP, needs_perf, processes
from tests.e2e.terminal import Terminal

pytestmark = [pytest.mark.e2e, needs_perf]

HOG = "def crunch():\n    while True:\n        sum(range(1000))\n\ncrunch()\n"


def test_enter_leads_to_the_source_line_and_escape_leaves_no_helper(tmp_path: Path) -> None:
    script = tmp_path / "planted.py"
    script.write_text(HOG)
    with (
        processes(["setsid", sys.executable, script]),
        Terminal([*KVTOP, "-a"], 120, 40, tmp_path) as terminal,
    ):
        terminal.wait_for(r"planted\.py .* crunch")
        helpers = len(descendants(terminal.shell_pid))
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
        while len(descendants(terminal.shell_pid)) > helpers:
            assert time.monotonic() < deadline
            time.sleep(0.2)
        terminal.keys("q")
        assert terminal.wait_exit() == 0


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
