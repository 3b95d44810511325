"""What /proc says, against psutil's reading of the same."""

from __future__ import annotations

import os
import struct
import subprocess
import sys
import threading
from pathlib import Path

import psutil

from kvtop.collectors.perf.pipe import COMM, FORK, Record
from kvtop.collectors.thread_names import ThreadNames
from kvtop.linux.procfs import (
    all_pids,
    ancestors,
    arguments,
    descendants,
    process_exists,
    read_stat,
)
from tests.collectors.helpers import processes, until

SLEEPER = "import os, time; open('/proc/self/comm', 'w').write('a) R (b'); time.sleep(60)"


async def test_a_name_with_brackets_does_not_shift_the_fields() -> None:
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


def test_what_is_gone_has_no_reading() -> None:
    process = subprocess.Popen(["true"])
    process.wait()
    assert read_stat(process.pid) is None
    assert arguments(process.pid) == [] and descendants(process.pid) == []
    assert ancestors(process.pid) == []


async def test_a_zombie_does_not_exist_and_a_live_process_does() -> None:
    with processes(["sleep", "60"]) as (process,):
        assert process_exists(process.pid)
        process.kill()
        await until(lambda: not process_exists(process.pid), 5)


GONE = 0x7FFFFFFF
"""More than pid_max allows: no thread has this number."""


def test_a_threads_name_is_read_once_and_again_later() -> None:
    pid, tid = os.getpid(), threading.get_native_id()
    names, later = ThreadNames(), ThreadNames(seconds=-1)
    comm = Path(f"/proc/{pid}/task/{tid}/comm")
    before = comm.read_text()
    try:
        comm.write_text("first\x1b[1m")
        assert names.name(pid, tid) == later.name(pid, tid) == "first\\x1b[1m"
        comm.write_text("second")
        assert names.name(pid, tid) == "first\\x1b[1m"
        assert later.name(pid, tid) == "second"
    finally:
        comm.write_text(before)


def test_a_thread_that_is_gone_keeps_the_name_it_had() -> None:
    names = ThreadNames(seconds=-1)
    assert names.name(GONE, GONE) == ""
    names.learn(GONE, "worker")
    assert names.name(GONE, GONE) == "worker"


def test_perf_names_threads_that_are_gone_before_anybody_looks() -> None:
    names = ThreadNames()

    def renamed(tid: int, name: bytes) -> Record:
        return Record(COMM, 0, struct.pack("=8xII16s", GONE, tid, name))

    def began(tid: int, parent: int) -> Record:
        return Record(FORK, 0, struct.pack("=8xIIIIQ", GONE, GONE, tid, parent, 0))

    for record in (
        renamed(GONE + 1, b"main\x1b[1m"),
        began(GONE + 2, GONE + 1),
        renamed(GONE + 3, b"worker"),
        began(GONE + 3, GONE + 1),
    ):
        names.take(record)
    assert names.name(GONE, GONE + 2) == "main\\x1b[1m", "as the one that began it"
    assert names.name(GONE, GONE + 3) == "worker", "records of two CPUs come in any order"
