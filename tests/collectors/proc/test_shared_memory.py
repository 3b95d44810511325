"""Tests the measurement of the memory that forks share."""

from __future__ import annotations

import sys

import pytest

from kvtop.collectors.proc.shared_memory import SharedMemory
from kvtop.linux.process_tree import children_of
from kvtop.linux.procfs import read_stat
from tests.collectors.helpers import processes, read_line, until

MEGABYTES = 100
FORKS = f"""
import os, sys
data = b"x" * ({MEGABYTES} << 20)
if os.fork() and os.fork():
    print(flush=True)
sys.stdin.read()
"""


@pytest.mark.live
async def test_the_pages_that_forks_share_count_once() -> None:
    with processes((sys.executable, "-c", FORKS)) as (parent,):
        read_line(parent)
        stats = list(filter(None, map(read_stat, (parent.pid, *children_of(parent.pid)))))
        memory = SharedMemory()
        await until(lambda: memory.poll(stats))
        shared = memory.poll(stats)

    assert len(stats) == 3
    total = sum(stat.rss - shared[stat.pid] for stat in stats)
    assert total / 2**20 == pytest.approx(MEGABYTES, abs=20)
