"""``--trace`` adds the views of system calls, locks, the disks and memory to reports."""

from __future__ import annotations

import re
import subprocess
import sys
from collections import Counter

import pytest

from kvtop.cli.main import main
from kvtop.config.values import TRACE_VIEWS, trace_views
from kvtop.model.events.trace import TRACE_NAMES
from kvtop.report.schemas import REPORT
from tests.collectors.helpers import kvtop
from tests.environment import TRACEPOINTS, needs, needs_tool
from tests.schemas import parse_valid

PROGRAM = """
import os, subprocess, sys, threading, time
lock = threading.Lock()
lock.acquire()
waiter = threading.Thread(target=lock.acquire)
waiter.start()
for _ in range(300): os.getppid()
time.sleep(0.1)
lock.release()
subprocess.run([sys.executable, "-c", "import os; [os.getsid(0) for _ in range(200)]"])
"""


def test_the_option_accepts_every_view_that_has_a_collector() -> None:
    assert tuple(TRACE_NAMES) == TRACE_VIEWS


@pytest.mark.parametrize(
    ("text", "views"), [("", ()), ("locks,", ("locks",)), ("disk locks,disk", ("locks", "disk"))]
)
def test_a_list_of_views_may_be_empty_or_have_spaces(text, views) -> None:
    assert trace_views(text) == views


@pytest.mark.live
@needs(TRACEPOINTS)
def test_the_whole_machine_takes_only_the_disks_from_the_default_views(monkeypatch) -> None:
    monkeypatch.setenv("KVTOP_TRACE", "syscalls,disk")

    report = parse_valid(REPORT, kvtop("-a", "--once", "--json", "--duration=1").stdout)

    assert "block_io" in report["collectors"]
    assert "syscalls" not in report["collectors"]


@pytest.mark.live
def test_an_unknown_view_is_refused(capsys) -> None:
    assert main(["--once", "--trace", "locks,net", "--", "true"]) == 2
    assert "syscalls, locks, disk, memory, all" in capsys.readouterr().err


@pytest.mark.live
@pytest.mark.slow
@needs(TRACEPOINTS)
def test_a_command_is_traced_from_start_to_end_and_its_recording_has_the_tables(tmp_path) -> None:
    recording = tmp_path / "run.kvtop"

    done = kvtop(
        "--once", "--json", "--trace=all", "-o", recording, "--", sys.executable, "-c", PROGRAM
    )

    report = parse_valid(REPORT, done.stdout)
    traces = report["traces"]
    counts = {row["call"]: row["count"] for row in traces["syscalls"]["rows"]}
    assert (counts["getppid"], counts["getsid"]) == (300, 200)
    callers = {row["caller"] for row in traces["locks"]["rows"] if row["kind"] == "futex"}
    assert callers and "[unknown]" not in callers, traces["locks"]
    assert traces["disk"] is not None
    assert traces["memory"] is not None or report["collectors"]["memory"]["reason"]
    assert parse_valid(REPORT, kvtop(recording, "--json").stdout)["traces"] == traces
    assert "SYSTEM CALLS (in " in kvtop(recording, "--once").stdout


@pytest.mark.live
@needs(TRACEPOINTS)
@needs_tool("strace")
def test_a_short_command_has_the_calls_that_strace_sees(tmp_path) -> None:
    command, log = ("sh", "-c", "(:); exec true"), tmp_path / "strace.txt"
    subprocess.run(["strace", "-fc", "-U", "name,calls", "-o", log, *command], check=True)
    expected = Counter({name: int(n) for name, n in re.findall(r"(\w+) +(\d+)", log.read_text())})
    del expected["total"]

    report = parse_valid(
        REPORT, kvtop("--once", "--json", "--trace=syscalls", "--", *command).stdout
    )

    counts = Counter()
    for row in report["traces"]["syscalls"]["rows"]:
        counts[row["call"]] += row["count"]
    del expected["rt_sigreturn"]  # It does not return.
    assert counts == expected
