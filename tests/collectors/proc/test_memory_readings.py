"""What a reading says about the memory of a process that grows."""

from __future__ import annotations

import sys
from subprocess import Popen
from typing import Any

import pytest

from kvtop.collectors.proc.process import ProcessMonitor
from kvtop.collectors.proc.sockets import Sockets
from kvtop.linux.procfs import read_stat
from kvtop.model.events import MemoryActivity
from tests.collectors.helpers import processes, read_line, send_line

pytestmark = pytest.mark.live

MB = 1_000_000
EXECUTE_INPUT = sys.executable, "-c", "while True: exec(input()); print('done', flush=True)"


def execute(process: Popen[Any], statement: bytes) -> None:
    send_line(process, statement)
    assert read_line(process)


def monitor_of(process: Popen[Any]) -> ProcessMonitor:
    execute(process, b"pass")
    stat = read_stat(process.pid)
    assert stat is not None
    return ProcessMonitor("app", process.pid, stat, Sockets(), lambda pid, processes: None)


def read_memory(monitor: ProcessMonitor) -> MemoryActivity:
    stat = read_stat(monitor.pid)
    assert stat is not None
    return monitor.read_activity(stat, 1.0, 1.0).memory


def test_small_blocks_are_in_the_heap_and_a_large_one_is_not() -> None:
    with processes(EXECUTE_INPUT) as (process,):
        monitor = monitor_of(process)
        execute(process, b"kept = [b'x' * size for size in [1000] * 20_000 + [50_000_000]]")
        assert 20 * MB < (read_memory(monitor).malloc_heap or 0) < 40 * MB


def test_a_poll_finds_the_floor_between_two_buffers() -> None:
    with processes(EXECUTE_INPUT) as (process,):
        monitor = monitor_of(process)
        execute(process, b"buffer = bytearray(b'x') * 50_000_000")
        read_memory(monitor)
        execute(process, b"del buffer")
        monitor.poll_memory()
        execute(process, b"buffer = bytearray(b'x') * 50_000_000")
        memory = read_memory(monitor)

    assert memory.lowest_rss is not None
    assert memory.lowest_rss < memory.rss - 40 * MB
