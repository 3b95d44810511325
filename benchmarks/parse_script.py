"""Measure how many samples of ``perf script`` output kvtop parses per second of CPU time.

    python -m benchmarks.parse_script
    perf script -F comm,pid,tid,time,event,period,ip,sym,dso --ns --no-inline > text
    python -m benchmarks.parse_script text

Without a file, the input is synthetic: 100,000 samples of five processes with 20,000 unique stacks
(``benchmarks.micro.profile``). It is fed in chunks of 64 KiB, as from a pipe.
"""

from __future__ import annotations

import argparse
import gc
import statistics
import time
from collections.abc import Callable
from pathlib import Path

from benchmarks.micro.profile import make_text
from kvtop.collectors.perf.script import ScriptParser
from kvtop.events import Role
from kvtop.profile.ring import SampleRing
from kvtop.profile.stacks import StackTable

SAMPLES_PER_STACK = 5
CHUNK_BYTES = 1 << 16


def parse(text: bytes, keep: bool) -> tuple[float, ScriptParser, StackTable]:
    """Parse ``text`` and return the CPU seconds. With ``keep``, also store the samples."""
    table = StackTable()
    ring = SampleRing(table, 600, 300_000)
    parser = ScriptParser(table)
    start = time.process_time()
    for offset in range(0, len(text), CHUNK_BYTES):
        samples = parser.feed(text[offset : offset + CHUNK_BYTES])
        if keep:
            for sample in samples:
                ring.append(sample, "node0", Role.LEADER)
    return time.process_time() - start, parser, table


def parse_cached(text: bytes) -> float:
    """Return the CPU seconds for parsing ``text`` with a warm stack cache."""
    parser = ScriptParser(StackTable(), cache_size=1 << 20)
    start = 0.0
    for _ in range(2):
        start = time.process_time()
        for offset in range(0, len(text), CHUNK_BYTES):
            parser.feed(text[offset : offset + CHUNK_BYTES])
    return time.process_time() - start


def only_split(text: bytes) -> float:
    """Return a lower bound for any parser: the CPU seconds to split and hash the samples."""
    start = time.process_time()
    for offset in range(0, len(text), CHUNK_BYTES):
        for block in text[offset : offset + CHUNK_BYTES].decode(errors="replace").split("\n\n"):
            hash(block.split(": ", 2)[-1])
    return time.process_time() - start


def main() -> None:
    arguments = argparse.ArgumentParser(description=__doc__)
    arguments.add_argument("file", type=Path, nargs="?", help="output of perf script")
    arguments.add_argument("--rounds", type=int, default=7)
    arguments.add_argument("--samples", type=int, default=100_000, help="of the synthetic input")
    options = arguments.parse_args()
    unique_stacks = options.samples // SAMPLES_PER_STACK
    text = options.file.read_bytes() if options.file else make_text(options.samples, unique_stacks)
    _, parser, table = parse(text, keep=False)
    frames = text.count(b"\n\t")
    print(
        f"{parser.samples:,} samples, {len(text) / 1e6:.0f} MB, {len(table):,} unique stacks, "
        f"{frames / parser.samples:.0f} frames per sample"
    )
    # The same garbage collector settings as in a live run.
    gc.freeze()
    gc.set_threshold(50_000, 50, 100)
    variants: dict[str, Callable[[], float]] = {
        "parsed": lambda: parse(text, keep=False)[0],
        "parsed, every stack seen before": lambda: parse_cached(text),
        "only split and hashed": lambda: only_split(text),
        "parsed and kept in the ring": lambda: parse(text, keep=True)[0],
    }
    for name, run in variants.items():
        rates = [parser.samples / run() for _ in range(options.rounds)]
        print(
            f"{name}: {statistics.median(rates) / 1000:.0f} k samples/s of CPU time "
            f"(best {max(rates) / 1000:.0f} k)"
        )


if __name__ == "__main__":
    main()
