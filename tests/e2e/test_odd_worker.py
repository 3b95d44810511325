"""Among fifty idle workers, the one that blocks or leaks is found."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from kvtop.linux.process_tree import children_of
from tests.collectors.helpers import KVTOP, processes, read_line, send_line
from tests.e2e.reports import Report, reports_until

pytestmark = pytest.mark.live

# The worker that reads a byte gets into trouble.
POOL = """\
import os, sys, threading, time
held = threading.Lock()
held.acquire()
def block():
    held.acquire(timeout=90)
def leak():
    kept, started = [], time.monotonic()
    while (elapsed := time.monotonic() - started) < 60:
        while len(kept) < elapsed * 8:
            kept.append(b"x" * 1_000_000)
        time.sleep(0.1)
def work():
    if os.read(0, 1):
        print(os.getpid(), flush=True)
        globals()[sys.argv[2]]()
for _ in range(50):
    if sys.argv[1] == "threads":
        threading.Thread(target=work).start()
    elif os.fork() == 0:
        work()
        os._exit(0)
print(flush=True)
time.sleep(200)
"""
REPORTS_UNTIL_QUIET = 6


@contextmanager
def pool(directory: Path, workers: str, trouble: str) -> Iterator[subprocess.Popen[bytes]]:
    (script := directory / "pool.py").write_text(POOL)
    with processes([sys.executable, str(script), workers, trouble]) as (master,):
        read_line(master)
        children = children_of(master.pid)
        try:
            yield master
        finally:
            for child in children:
                os.kill(child, signal.SIGKILL)


def wait_for_finding(master: subprocess.Popen[bytes], starts_late: bool, text: str) -> None:
    """Start the trouble, and wait for a finding with a text in which PID is the odd worker's."""
    expected: list[str] = []

    def start_trouble() -> None:
        send_line(master, b"")
        expected.append(text.replace("PID", str(int(read_line(master)))))

    def is_found(reports: list[Report]) -> bool:
        if not expected and len(reports) >= REPORTS_UNTIL_QUIET:
            start_trouble()
        return bool(expected) and expected[0] in json.dumps(reports[-1]["findings"])

    if not starts_late:
        start_trouble()
    reports_until(is_found, str(master.pid))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("workers", "starts_late"), [("threads", True), ("processes", True), ("processes", False)]
)
def test_a_worker_that_only_blocks_is_found(
    tmp_path: Path, workers: str, starts_late: bool
) -> None:
    with pool(tmp_path, workers, "block") as master:
        wait_for_finding(master, starts_late, "block (pool.py:5)")


@pytest.mark.slow
def test_a_worker_that_only_leaks_is_found(tmp_path: Path) -> None:
    with pool(tmp_path, "processes", "leak") as master:
        wait_for_finding(master, True, "(PID)")


@pytest.mark.slow
def test_a_report_says_how_many_threads_were_summed(tmp_path: Path) -> None:
    with pool(tmp_path, "threads", "block") as master:
        command = [*KVTOP, "--once", "--full", "--duration", "8", str(master.pid)]
        output = subprocess.run(command, capture_output=True, check=True, timeout=120).stdout

    assert b"50 threads were idle alike" in output
