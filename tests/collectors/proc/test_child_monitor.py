"""The count of child processes, which comes from both /proc and perf."""

from __future__ import annotations

import os
import subprocess
import threading

from kvtop.collectors.proc.process import ChildMonitor


def test_a_start_that_perf_reports_an_interval_late_counts_once() -> None:
    forks = iter([0, 1])
    monitor = ChildMonitor(os.getpid(), lambda pid, processes: next(forks))
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE):
        assert monitor.poll(threading.get_native_id())
        monitor.read(1.0, 0.0)

        assert monitor.read(1.0, 0.0).started == 0
