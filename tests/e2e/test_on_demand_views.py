"""The views that start a collector of their own, in a real terminal."""

from __future__ import annotations

import re
import sys
from pathlib import Path

import psutil
import pytest

from tests.collectors.helpers import KVTOP, processes
from tests.e2e.terminal import Terminal
from tests.environment import TRACEPOINTS, needs, needs_perf

pytestmark = [
    pytest.mark.live,
    needs_perf,
    needs(TRACEPOINTS),
]

SYNCS_AND_SLEEPS = """
import os, tempfile, time
with tempfile.TemporaryFile() as file:
    while True:
        os.fdatasync(file.fileno())
        time.sleep(0.01)
"""


def run_command(terminal: Terminal, search: str) -> None:
    """Run the first command that the help screen lists for a search."""
    terminal.keys("?")
    terminal.wait_for("Search")
    terminal.keys(search)
    terminal.wait_for(rf"{search}[^\n]*\n[\s\S]*{search}")
    terminal.keys("Enter")


def quit_and_check_children(terminal: Terminal) -> None:
    children = psutil.Process(terminal.shell_pid).children(recursive=True)
    assert any(child.name() == "perf" for child in children)
    terminal.keys("q")
    assert terminal.wait_exit() == 0
    _, survivors = psutil.wait_procs(children, timeout=30)
    assert survivors == []


def test_off_cpu_flamegraph_is_shown_and_saved_in_milliseconds(tmp_path: Path) -> None:
    with (
        processes([sys.executable, "-c", SYNCS_AND_SLEEPS]) as (program,),
        Terminal([*KVTOP, "--attach", str(program.pid)], 120, 40, tmp_path) as terminal,
    ):
        terminal.wait_for("task-clock")
        terminal.keys("w")
        terminal.wait_for("Flamegraph · off-CPU")
        run_command(terminal, "idle waits")
        terminal.wait_for(r"all · [1-9][\d,]* ms[\s\S]*<module>[\s\S]*including idle waits")
        terminal.keys("s")
        terminal.wait_for("Saved")
        quit_and_check_children(terminal)

    (saved,) = tmp_path.glob("*.svg")
    # For a Python program, the saved graph is the one with its Python frames.
    assert re.search(r"&lt;module&gt; \([\d,]+ ms", saved.read_text())


@pytest.mark.slow
@needs(TRACEPOINTS)
def test_system_call_trace_counts_the_calls_of_the_target(tmp_path: Path) -> None:
    with (
        processes([sys.executable, "-c", SYNCS_AND_SLEEPS]) as (program,),
        Terminal([*KVTOP, "--attach", str(program.pid)], 120, 40, tmp_path) as terminal,
    ):
        terminal.wait_for("task-clock")
        run_command(terminal, "system calls")
        terminal.wait_for(r"System calls[\s\S]*fdatasync +[\d.,]+")
        terminal.wait_for(r"clock_nanosleep +[\d.,]+")
        quit_and_check_children(terminal)
