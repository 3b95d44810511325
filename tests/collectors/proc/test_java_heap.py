"""The heap of a JVM, from a file of performance counters that this process maps as a JVM would."""

from __future__ import annotations

import mmap
import os
import struct
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvtop.collectors.proc.java_heap import HeapMonitor, value_offsets
from kvtop.model.events import HeapActivity, ThreadActivity
from tests.environment import needs_tool

THREADS = [ThreadActivity(8, "VM Thread", 0.0, 0.0, 0)]
MAGIC = b"\xca\xfe\xc0\xc0"


def counters(
    used: int = 10,
    full: int = 0,
    ticks: int = 0,
    policy: str = "GarbageFirst",
    limit: int = 100,
    cause: str = "Allocation Failure",
    young_start: int = 1,
) -> bytes:
    numbers = {
        "generation.1.space.0.used": used,
        "generation.1.maxCapacity": limit,
        "collector.0.lastEntryTime": young_start,
        "collector.1.lastEntryTime": 2,
        "collector.1.invocations": full,
        "collector.0.time": ticks,
        "collector.1.time": ticks,
    }
    values = {name: struct.pack("=q", number) for name, number in numbers.items()}
    for name, text in {"policy.name": policy, "cause": "No GC", "lastCause": cause}.items():
        values[name] = text.encode().ljust(24, b"\0")
    data = struct.pack("=4s20xII", MAGIC, 32, len(values))
    for name, value in values.items():
        data += struct.pack("=II8xI44s", 64 + len(value), 20, 64, f"sun.gc.{name}".encode()) + value
    return data


@pytest.fixture
def file(tmp_path: Path) -> Iterator[Path]:
    path = tmp_path / "hsperfdata_app" / "1"
    path.parent.mkdir()
    path.write_bytes(counters(full=5, ticks=10**9))
    with path.open("rb") as opened, mmap.mmap(opened.fileno(), 0, prot=mmap.PROT_READ):
        yield path


def started_monitor(pid: int = 0) -> HeapMonitor:
    monitor = HeapMonitor(pid or os.getpid())
    monitor.read(THREADS, 1.0)
    return monitor


@pytest.mark.live
def test_a_reading_has_the_collections_since_the_previous_one(file: Path) -> None:
    monitor = started_monitor()
    file.write_bytes(counters(used=99, full=8, ticks=1_050_000_000))

    assert monitor.read(THREADS, 1.0) == HeapActivity(
        99, 100, full_collections=3, pause_seconds=0.1
    )


@pytest.mark.live
def test_a_reading_has_the_emptiest_heap_that_a_poll_saw(file: Path) -> None:
    monitor = started_monitor()
    monitor.poll()
    file.write_bytes(counters(used=99, full=5, ticks=10**9))

    assert monitor.read(THREADS, 1.0) == HeapActivity(10, 100, 0, 0.0)


@pytest.mark.live
@pytest.mark.parametrize(
    "content",
    [
        b"",
        counters(used=101, full=5, ticks=10**9),
        counters(full=4, ticks=10**9),
        counters(used=2**60, limit=2**60, full=5, ticks=10**9),
        counters(full=10**6, ticks=11 * 10**8),
        counters(full=50, ticks=10**9),
        counters(full=6, ticks=10**18),
    ],
    ids=[
        "cut off",
        "above its limit",
        "counts backward",
        "larger than the process",
        "too many collections",
        "collections without pauses",
        "longer than its life",
    ],
)
def test_impossible_counters_are_not_reported(file: Path, content: bytes) -> None:
    monitor = started_monitor()
    file.write_bytes(content)

    assert monitor.read(THREADS, 1.0) is None


@pytest.mark.live
@pytest.mark.parametrize(
    ("cause", "young_start", "expected"),
    [("Allocation Failure", 1, True), ("System.gc()", 1, False), ("Allocation Failure", 3, False)],
    ids=["forced", "asked for", "that of a young collection"],
)
def test_the_cause_tells_a_lack_of_space(
    file: Path, cause: str, young_start: int, expected: bool
) -> None:
    monitor = started_monitor()
    file.write_bytes(counters(full=6, ticks=10**9, cause=cause, young_start=young_start))

    heap = monitor.read(THREADS, 1.0)

    assert heap is not None and heap.lacks_space is expected


@pytest.mark.live
def test_a_concurrent_collector_is_left_out(file: Path) -> None:
    file.write_bytes(counters(policy="Shenandoah"))

    assert started_monitor().read(THREADS, 1.0) is None


@pytest.mark.live
def test_nothing_is_known_without_the_file() -> None:
    assert started_monitor().read(THREADS, 1.0) is None


@given(start=st.integers(0, 100), garbage=st.binary(max_size=40), size=st.integers(0, 500))
def test_every_value_of_a_damaged_file_lies_within_it(
    start: int, garbage: bytes, size: int
) -> None:
    data = bytearray(counters())
    data[start : start + len(garbage)] = garbage

    assert all(0 < offset < size for offset in value_offsets(bytes(data[:size])).values())


@pytest.mark.live
@needs_tool("javac")
@pytest.mark.parametrize("collector", ["G1", "Serial", "Parallel"])
def test_the_full_collections_of_a_real_jvm_are_counted(collector: str, tmp_path: Path) -> None:
    source = tmp_path / "Collect.java"
    source.write_text(
        "class Collect { public static void main(String[] arguments) throws Exception {"
        " do { System.gc(); System.out.println(); } while (System.in.read() >= 0); } }"
    )
    command = ["java", f"-XX:+Use{collector}GC", "-Xmx96m", str(source)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0) as jvm:
        assert jvm.stdin and jvm.stdout
        jvm.stdout.readline()
        monitor = started_monitor(jvm.pid)
        jvm.stdin.write(b"\n")
        jvm.stdout.readline()
        heap = monitor.read(THREADS, 1.0)

    assert heap is not None and heap.full_collections == 1 and not heap.lacks_space
    assert 64 << 20 <= heap.max_old_bytes < 97 << 20
