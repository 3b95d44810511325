"""Tests the cache of thread names, which is filled from /proc and from perf's records."""

from __future__ import annotations

import os
import struct
import threading
from pathlib import Path

import pytest

from kvtop.collectors.perf.pipe import COMM, FORK, Record
from kvtop.collectors.thread_names import ThreadNames

GONE = 0x7FFFFFFF
"""Larger than any pid_max, so no thread has this ID."""


@pytest.mark.live
def test_a_name_is_cached_until_it_expires() -> None:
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


@pytest.mark.live
def test_an_exited_thread_keeps_its_last_name() -> None:
    names = ThreadNames(seconds=-1)
    assert names.name(GONE, GONE) == ""
    names.learn(GONE, "worker")
    assert names.name(GONE, GONE) == "worker"


def test_perf_records_name_threads_that_have_already_exited() -> None:
    names = ThreadNames()

    def renamed(tid: int, name: bytes) -> Record:
        return Record(COMM, 0, struct.pack("=8xII16s", GONE, tid, name))

    def forked(tid: int, parent: int) -> Record:
        return Record(FORK, 0, struct.pack("=8xIIIIQ", GONE, GONE, tid, parent, 0))

    for record in (
        renamed(GONE + 1, b"main\x1b[1m"),
        forked(GONE + 2, GONE + 1),
        renamed(GONE + 3, b"worker"),
        forked(GONE + 3, GONE + 1),
    ):
        names.take(record)
    assert names.name(GONE, GONE + 2) == "main\\x1b[1m", "a thread inherits the name of its parent"
    assert names.name(GONE, GONE + 3) == "worker", "records of two CPUs come in any order"
