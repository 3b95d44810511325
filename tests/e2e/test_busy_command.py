"""A command that leaves no CPU free is recorded first, and gets the same report."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from tests.collectors.helpers import KVTOP, compiled, kvtop
from tests.environment import needs_perf

pytestmark = [pytest.mark.live, needs_perf]
REPORT = "--once", "--json", "--full", "--call-graph", "dwarf"
PRINTS_BYTES_FROM_PERF_SCRIPT = """
import os, sys, time, psutil
def spin(seconds):
    while time.process_time() < seconds:
        sum(range(10_000))
spin(2)
helpers = psutil.Process(os.getppid()).children()
(script,) = [each for each in helpers if each.cmdline()[:2] == ["perf", "script"]]
bytes_before = script.io_counters().write_chars
spin(4)
print(script.io_counters().write_chars - bytes_before, file=sys.stderr)
"""
SPINS_UNTIL_INTERRUPTED = """
import sys, time
while time.process_time() < 4:
    sum(range(10_000))
print(file=sys.stderr, flush=True)
while time.process_time() < 60:
    sum(range(10_000))
"""


def use_one_cpu() -> None:
    os.sched_setaffinity(0, {min(os.sched_getaffinity(0))})


def shares_in(output: str) -> dict[str, float]:
    functions: list[dict[str, Any]] = json.loads(output)["profile"]["functions"]
    return {function["symbol"]: function["total_percent"] for function in functions}


def test_nothing_is_unwound_while_the_command_needs_the_cpu() -> None:
    command = sys.executable, "-c", PRINTS_BYTES_FROM_PERF_SCRIPT

    result = kvtop(*REPORT, "--", *command, preexec_fn=use_one_cpu)

    assert result.stderr.splitlines()[0] == "0"
    assert json.loads(result.stdout)["profile"]["samples"] == pytest.approx(4 * 99, rel=0.2)


def test_a_program_that_the_command_replaces_afterwards_keeps_its_names(tmp_path: Path) -> None:
    compiled(tmp_path, "spin_in_name.c", "-DNAME=ran", name="program")
    compiled(tmp_path, "spin_in_name.c", "-DNAME=never_ran", name="newer")
    compiled(tmp_path, "spin_in_name.c", "-DNAME=earlier", name="earlier")
    script = "./earlier; ./program; mv newer program; ./earlier"

    result = kvtop(*REPORT, "--", "sh", "-c", script, cwd=tmp_path, preexec_fn=use_one_cpu)

    shares = shares_in(result.stdout)
    assert "never_ran" not in shares
    assert shares["ran"] == pytest.approx(33, abs=10)


def test_an_interrupted_run_has_the_samples_that_were_waiting() -> None:
    command = [*KVTOP, *REPORT, "--", sys.executable, "-c", SPINS_UNTIL_INTERRUPTED]
    pipes: dict[str, Any] = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE, "text": True}
    with subprocess.Popen(command, preexec_fn=use_one_cpu, **pipes) as process:
        assert process.stderr is not None
        process.stderr.readline()
        process.send_signal(signal.SIGTERM)
        output, _ = process.communicate(timeout=120)

    assert json.loads(output)["profile"]["samples"] > 0.8 * 4 * 99
