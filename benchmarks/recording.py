"""Measure the size of a recording and the CPU time for writing and opening it.

    python -m benchmarks.recording               a synthetic run of ten minutes
    python -m benchmarks.recording FILE          an existing recording
    python -m benchmarks.recording --containers  also compare other compressors and SQLite

The synthetic run has five busy processes sampled at 99 Hz, with 20,000 realistic stacks, plus the
roughly 70 other events per second that a three-node cluster emits.
"""

from __future__ import annotations

import argparse
import bz2
import gzip
import lzma
import random
import sqlite3
import subprocess
import tempfile
import time
import zlib
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

from benchmarks.micro.profile import make_fold
from kvtop.events import (
    CounterReading,
    Event,
    NodeState,
    NodeStatus,
    PipelineStats,
    ProcessUsage,
    Role,
    RuntimeSampleBatch,
    SampleBatch,
    StackSample,
    StressStats,
    WaitBatch,
)
from kvtop.profile.stacks import StackTable
from kvtop.recording.meta import RecordingMeta
from kvtop.recording.player import Player
from kvtop.recording.reader import Recording
from kvtop.recording.writer import RecordingWriter
from kvtop.state.run_state import RunInfo

Batch = SampleBatch | RuntimeSampleBatch | WaitBatch

SAMPLES_PER_SECOND = 5 * 99
STACKS = 20_000
FLUSH_SECONDS = 1.0
GZIP_MEMBER_SECONDS = 10.0
START = 10_000.0
LABELS = ("node0", "node1", "node2", "client0", "client1")
COUNTERS = (
    "task-clock", "context-switches", "cpu-migrations", "page-faults", "cycles", "instructions",
    "cache-references", "cache-misses", "branches", "branch-misses",
)  # fmt: skip
RUN = RunInfo("synthetic", "host", "6.1.0", "6.1.1", "on", START, 1.7e9, has_cluster=True)
META = RecordingMeta(
    "0.1.0", "host", "6.1.0", "6.1.1", "CPU", 8, "", 99, "fp", ("kvtop",), (), 1.7e9, RUN
)


def synthetic_events(table: StackTable, seconds: int) -> Iterator[Event]:
    """Yield events in the order of a live run."""
    rng = random.Random(4)
    counts_by_stack = make_fold(table, STACKS)
    stacks, weights = list(counts_by_stack), list(counts_by_stack.values())
    count = 0
    for second in range(seconds):
        for half in (0.0, 0.5):
            now = START + second + half
            times = sorted(now + rng.random() / 2 for _ in range(SAMPLES_PER_SECOND // 2))
            chosen = rng.choices(stacks, weights, k=len(times))
            samples = []
            for at, stack in zip(times, chosen, strict=True):
                pid = 4100 + rng.randrange(5)
                weight = rng.randrange(20_000_000, 40_000_000)
                ns = round(at * 1e9) / 1e9
                samples.append(StackSample(ns, pid, pid, "python3.13", "cycles:P", weight, stack))
            count += len(samples)
            yield SampleBatch(tuple(samples))
            yield PipelineStats(
                now,
                count,
                0,
                count // 50,
                count // 90,
                0.3,
                "cycles:P",
                99,
                "fp",
                copied_bytes=count * 90,
            )
            for n in range(3):
                index = second * 40 + rng.randrange(40)
                buckets = tuple((k, rng.randrange(90)) for k in range(7, 15))
                yield NodeStatus(
                    *(now, f"node{n}", 4100 + n, NodeState.UP, Role.FOLLOWER, 7, "node1"),
                    commit=index,
                    applied=index,
                    last_index=index + 2,
                    lag=1,
                    fdatasync_p99=rng.random() / 50,
                    fdatasyncs=index * 2,
                    fdatasync_buckets=buckets,
                    keys=9000,
                )
        yield from periodic_events(START + second + 0.9 + rng.random() / 50, rng)


def periodic_events(now: float, rng: random.Random) -> Iterator[Event]:
    """Yield the counters and statistics that are reported once per second."""
    for label in LABELS:
        for event in COUNTERS:
            value = float(rng.randrange(10**6, 10**9))
            yield CounterReading(now, 1.0 + rng.random() / 1e4, label, event, value, "")
        usage = rng.random() * 90
        yield ProcessUsage(now, label, 4100, usage, 41_000_000 + rng.randrange(10**6), 7, "S")
    p50 = rng.random() / 500
    counts = (rng.randrange(4000), 0, 2000, 2000)
    yield StressStats(now, 1.0, *counts, p50, p50 * 7, p50 * 20, 8, rng.randrange(10**6), 0)


def read(path: Path) -> tuple[StackTable, RecordingMeta, list[Event]]:
    recording = Recording.open(path)
    events = list(recording.events())
    return recording.table, recording.meta, events


def event_time(event: Event) -> float | None:
    if isinstance(event, Batch):
        return event.samples[-1].time if event.samples else None
    return getattr(event, "time", None)


def timed(action: Callable[[], object]) -> float:
    """Return the CPU seconds that ``action`` takes."""
    started_at = time.process_time()
    action()
    return time.process_time() - started_at


def write(writer: RecordingWriter, events: list[Event]) -> tuple[float, float]:
    """Write as a live run does. Return the CPU seconds for encoding and for compressing."""
    encode_seconds = compress_seconds = 0.0
    # Flushes follow the clock of the recorded run, not that of the benchmark.
    flushed_at = member_started_at = next(filter(None, map(event_time, events)))
    for event in events:
        encode_seconds += timed(partial(writer.write, event))
        now = event_time(event)
        if now is None or now - flushed_at < FLUSH_SECONDS:
            continue
        started_at = time.process_time()
        ends_member = now - member_started_at >= GZIP_MEMBER_SECONDS
        writer.flush(writer.take(), end=ends_member)
        compress_seconds += time.process_time() - started_at
        flushed_at = now
        if ends_member:
            member_started_at = now
    compress_seconds += timed(lambda: writer.close(0.0))
    return encode_seconds, compress_seconds


def measure(table: StackTable, meta: RecordingMeta, events: list[Event], path: Path) -> None:
    """Write the events to ``path``, read them back, and print the costs."""
    encode_seconds, compress_seconds = write(RecordingWriter(path, meta, table), events)
    size = path.stat().st_size
    recording = Recording.open(path)
    duration = recording.span[1] - recording.span[0]
    samples = sum(len(event.samples) for event in events if isinstance(event, Batch))
    print(f"{samples:,} samples and {len(events):,} events in {duration:,.0f} s")
    print(
        f"{size:,} bytes, {size / max(samples, 1):.1f} per sample, "
        f"{size / duration * 3600 / 1e6:.1f} MB per hour"
    )
    print(
        f"CPU to write: {(encode_seconds + compress_seconds) / duration:.2%} of a core "
        f"(encode {encode_seconds:.2f} s, compress {compress_seconds:.2f} s)"
    )
    print(f"CPU to load the run state: {timed(recording.load_state):.2f} s")
    started_at = time.process_time()
    player = Player(Recording.open(path))
    print(f"CPU to open it for replay: {time.process_time() - started_at:.2f} s")
    seek_seconds = timed(lambda: player.seek(player.end))
    seek_seconds += timed(lambda: player.seek(player.start + duration / 2))
    print(f"CPU to seek to the end and halfway back: {seek_seconds:.2f} s")


def compare_containers(path: Path) -> None:
    """Print the size with other compressors, in chunks of about ten seconds and as a whole."""
    text = gzip.decompress(path.read_bytes())
    lines = text.splitlines(keepends=True)
    lines_per_chunk = max(1, len(lines) // 60)
    chunks = [
        b"".join(lines[at : at + lines_per_chunk]) for at in range(0, len(lines), lines_per_chunk)
    ]
    compressors: dict[str, Callable[[bytes], bytes]] = {
        "gzip -6": lambda data: zlib.compress(data, 6),
        "gzip -9": lambda data: zlib.compress(data, 9),
        "zstd -3": lambda data: _zstd(data, 3),
        "zstd -9": lambda data: _zstd(data, 9),
        "bzip2": bz2.compress,
        "xz": lzma.compress,
    }
    print(f"{len(text):,} bytes of lines; compressed in {len(chunks)} chunks, and as a whole:")
    for name, compress in compressors.items():
        started_at = time.perf_counter()
        chunked_size = sum(len(compress(data)) for data in chunks)
        spent = time.perf_counter() - started_at
        print(f"  {name:<8} {chunked_size:>12,} {len(compress(text)):>12,}   {spent:.2f} s")
    print(f"  sqlite   {_sqlite_size(lines):>12,}   (one row per line, not compressed)")


def _zstd(data: bytes, level: int) -> bytes:
    """Compress with the zstd program, so that no Python package is needed."""
    return subprocess.run(["zstd", f"-{level}", "-c"], input=data, capture_output=True).stdout


def _sqlite_size(lines: list[bytes]) -> int:
    with tempfile.TemporaryDirectory() as directory:
        path = Path(directory) / "db"
        with sqlite3.connect(path) as db:
            db.execute("create table events (line blob)")
            db.executemany("insert into events values (?)", ((line,) for line in lines))
        db.close()
        return path.stat().st_size


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("file", nargs="?", type=Path)
    parser.add_argument("--containers", action="store_true")
    parser.add_argument("--seconds", type=int, default=600, help="of the synthetic run")
    arguments = parser.parse_args()
    table: StackTable = StackTable()
    events: list[Event]
    if arguments.file is None:
        meta, events = META, list(synthetic_events(table, arguments.seconds))
    else:
        table, meta, events = read(arguments.file)
    with tempfile.TemporaryDirectory() as directory:
        path = Path(directory) / "measured.kvtop"
        measure(table, meta, events, path)
        if arguments.containers:
            compare_containers(path)


if __name__ == "__main__":
    main()
