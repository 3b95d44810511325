"""The software counters are there when perf is missing."""

from __future__ import annotations

import json
import re
import sys
from pathlib import Path

import pytest

from tests.collectors.helpers import kvtop, processes
from tests.e2e.reports import Report, reports_until

pytestmark = pytest.mark.live

SOFTWARE_EVENTS = {"task-clock", "context-switches", "page-faults"}
SLEEPER = (sys.executable, "-c", "import time\nwhile True: time.sleep(0.001), b'x' * 40_000_000")
BRIEF_THREADS = """
import resource, sys, threading, time
for _ in range(1500):
    thread = threading.Thread(target=time.sleep, args=(0.001,))
    thread.start()
    thread.join()
used = resource.getrusage(resource.RUSAGE_SELF)
print("own count:", used.ru_nvcsw + used.ru_nivcsw, file=sys.stderr)
"""
"""/proc never shows the context switches of these threads."""


@pytest.fixture(autouse=True)
def no_perf(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", str(tmp_path))


def counted(report: Report) -> set[str]:
    return {reading["event"] for reading in report["counters"] if reading["value"]}


@pytest.mark.parametrize("target", ["attach", "command", "demo"])
def test_the_counters_come_from_proc_without_perf(target: str) -> None:
    with processes(SLEEPER) as (program,):
        argv = {"attach": ["-p", str(program.pid)], "command": ["--", *SLEEPER], "demo": []}

        reports_until(lambda reports: counted(reports[-1]) >= SOFTWARE_EVENTS, *argv[target])


@pytest.mark.parametrize("command", ["stat", "--once"])
def test_a_command_has_the_context_switches_of_its_resource_usage(command: str) -> None:
    result = kvtop(command, "--json", "--full", "--", sys.executable, "-c", BRIEF_THREADS)

    (own_count,) = re.findall(r"own count: (\d+)", result.stderr)
    totals = json.loads(result.stdout)["totals"]
    (switches,) = (total for total in totals if total["event"] == "context-switches")
    assert switches["value"] == pytest.approx(int(own_count), rel=0.05)
    assert not switches["multiplexed"]


def test_a_crash_says_that_its_stack_needs_perf() -> None:
    result = kvtop("--once", "--", sys.executable, "-c", "import os; os.abort()")

    assert "Its stack was not recorded. Recording it needs perf." in " ".join(result.stderr.split())
