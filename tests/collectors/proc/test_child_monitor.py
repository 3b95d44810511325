"""The count of child processes, which comes from both /proc and perf."""

from __future__ import annotations

import os
import subprocess
import threading
import time

import pytest

from kvtop.collectors.proc.process import ChildMonitor
from tests.collectors.helpers import processes

pytestmark = pytest.mark.live


def test_a_start_that_perf_reports_an_interval_late_counts_once() -> None:
    forks = iter([0, 1])
    monitor = ChildMonitor(os.getpid(), lambda pid, processes: next(forks))
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE):
        assert monitor.poll(threading.get_native_id())
        monitor.read(1.0, 0.0)

        assert monitor.read(1.0, 0.0).started == 0


def test_a_child_from_before_the_first_poll_is_no_start() -> None:
    with processes(["sleep", "60"]):
        time.sleep(2 / os.sysconf("SC_CLK_TCK"))  # Start times are counted in ticks.
        monitor = ChildMonitor(os.getpid(), lambda pid, processes: None)

        assert monitor.poll(threading.get_native_id())
        assert monitor.read(1.0, 0.0).started == 0
