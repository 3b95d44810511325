"""Tests the readers of /proc against psutil."""

from __future__ import annotations

import os
import subprocess
import sys

import psutil
import pytest

from kvtop.linux.procfs import (
    MachineWrites,
    all_pids,
    ancestors,
    arguments,
    descendants,
    process_exists,
    read_stat,
)
from tests.collectors.helpers import processes, until

SLEEPER = "import os, time; open('/proc/self/comm', 'w').write('a) R (b'); time.sleep(60)"


@pytest.mark.live
async def test_a_name_with_parentheses_does_not_shift_the_fields() -> None:
    with processes([sys.executable, "-c", SLEEPER]) as (sleeper,):
        await until(lambda: (stat := read_stat(sleeper.pid)) is not None and stat.comm == "a) R (b")
        stat, seen = read_stat(sleeper.pid), psutil.Process(sleeper.pid)
        assert (stat.parent, stat.threads, stat.state) == (os.getpid(), 1, seen.status())
        assert abs(stat.cpu - sum(seen.cpu_times()[:2])) < 0.05
        assert abs(stat.rss - seen.memory_info().rss) < 1 << 20
        assert abs(psutil.boot_time() + stat.started - seen.create_time()) < 0.1
        assert arguments(sleeper.pid) == [sys.executable, "-c", SLEEPER]
        assert sleeper.pid in all_pids() and sleeper.pid in descendants(os.getpid())
        assert ancestors(sleeper.pid)[:2] == [os.getpid(), os.getppid()]


@pytest.mark.live
def test_an_exited_process_gives_empty_results() -> None:
    process = subprocess.Popen(["true"])
    process.wait()
    assert read_stat(process.pid) is None
    assert arguments(process.pid) == [] and descendants(process.pid) == []
    assert ancestors(process.pid) == []


@pytest.mark.live
async def test_a_zombie_does_not_exist_and_a_live_process_does() -> None:
    with processes(["sleep", "60"]) as (process,):
        assert process_exists(process.pid)
        process.kill()
        await until(lambda: not process_exists(process.pid), 5)


@pytest.mark.parametrize(("charged", "written"), [(2_000_000, 12_000), (5000, 5000)])
def test_a_process_writes_no_more_than_the_machine(charged: int, written: int) -> None:
    earlier, now = MachineWrites(sent=1000, dirty=0), MachineWrites(sent=9000, dirty=4000)

    assert now.limit(charged, earlier) == written
