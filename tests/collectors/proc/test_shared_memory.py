"""Tests the measurement of the memory that forks share."""

from __future__ import annotations

import sys
from collections import Counter

import pytest

from kvtop.collectors.proc import shared_memory
from kvtop.collectors.proc.services import ServiceMeter
from kvtop.collectors.proc.shared_memory import MAX_RSS, SharedMemory
from kvtop.linux.process_tree import children_of
from kvtop.linux.procfs import read_stat
from kvtop.model.events import MachineActivity, Service
from tests.collectors.helpers import processes, read_line, until

MEGABYTES = 100
FORKS = f"""
import os, sys
data = b"x" * ({MEGABYTES} << 20)
if os.fork() and os.fork():
    open("/proc/self/comm", "w").write("master")
    print(flush=True)
sys.stdin.read()
"""


@pytest.mark.live
@pytest.mark.parametrize("max_rss", [MAX_RSS, 0], ids=["counted", "sampled"])
async def test_the_pages_that_forks_share_count_once(
    monkeypatch: pytest.MonkeyPatch, max_rss: int
) -> None:
    monkeypatch.setattr(shared_memory, "MAX_RSS", max_rss)
    with processes((sys.executable, "-c", FORKS)) as (parent,):
        read_line(parent)
        stats = list(filter(None, map(read_stat, (parent.pid, *children_of(parent.pid)))))
        memory = SharedMemory()
        await until(lambda: memory.poll(stats)[parent.pid].total)
        shared = memory.poll(stats)

    assert len(stats) == 3
    total = sum(stat.rss - shared[stat.pid].total for stat in stats)
    assert total / 2**20 == pytest.approx(MEGABYTES, abs=20)


@pytest.mark.live
async def test_small_processes_of_one_program_keep_their_own_pages() -> None:
    with processes(*[("sh", "-c", "echo; read line")] * 3) as shells:
        list(map(read_line, shells))
        # The kernel adds up the RSS in batches for each CPU, so it can be far too low.
        exact = filter(None, (read_stat(shell.pid) for shell in shells))
        stats = [stat._replace(rss=stat.rss // 2) for stat in exact]
        memory = SharedMemory()
        await until(lambda: memory.poll(stats)[shells[0].pid].total)
        shared = memory.poll(stats)

    assert min(stat.rss - shared[stat.pid].total for stat in stats) > 50_000


@pytest.mark.live
def test_the_memory_of_a_service_counts_shared_pages_once() -> None:
    with processes((sys.executable, "-c", FORKS)) as (parent,):
        read_line(parent)
        meter = ServiceMeter()
        meter.begin()
        service = Service("forks", parent.pid, (parent.pid, *children_of(parent.pid)))
        machine = MachineActivity(1.0, 1.0, 0.0, 2)
        (activity,) = meter._measure((service,), machine, [], Counter()).values()

    assert len(service.pids) == 3
    assert activity.memory / 2**20 == pytest.approx(MEGABYTES, abs=25)
