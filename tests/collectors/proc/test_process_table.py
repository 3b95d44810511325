"""The work of all processes between two scans."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest

from kvtop.collectors.proc.process_table import ProcessTable

BURN = "import time\nwhile time.process_time() < 0.3: pass\nprint(flush=True); input()"


@pytest.mark.live
@pytest.mark.parametrize("is_seen_alive", [False, True])
def test_the_cpu_time_of_an_exited_child_counts_once(is_seen_alive: bool) -> None:
    table, pipe = ProcessTable(), subprocess.PIPE
    table.scan()
    with subprocess.Popen([sys.executable, "-c", BURN], stdin=pipe, stdout=pipe) as child:
        assert child.stdout is not None and child.stdout.readline()
        seconds = table.scan()[child.pid].cpu_seconds if is_seen_alive else 0.0
        child.communicate(b"\n")

    seconds += table.scan()[os.getpid()].exited_cpu_seconds

    assert 0.27 < seconds < 0.55
