"""Measure the CPU time of ``kvtop flame``, and of flamegraph.pl and inferno if they are installed.

    python -m benchmarks.flame_command [--rounds 5] [--stacks 20000 100000]

Each result is the best of several runs, in user plus system time, including interpreter startup.
The profiles are synthetic (``benchmarks.micro.profile``), with about 25 frames per stack.
"""

from __future__ import annotations

import argparse
import random
import resource
import shutil
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from benchmarks.micro.profile import make_fold
from kvtop.formats.folded import write_folded
from kvtop.formats.svg.write import write_svg
from kvtop.profile.model import ProfileMeta
from kvtop.profile.stacks import StackTable


def perf_text(table: StackTable, counts: dict[int, int], samples: int) -> str:
    """Draw random samples from a profile, and format them as ``perf script`` does."""
    texts = {}
    for stack in counts:
        lines = []
        for frame_id in reversed(table.frames(stack)):
            frame = table.frame(frame_id)
            lines.append(f"\t{4096 + 16 * frame_id:16x} {frame.symbol}+0x4 (/lib/{frame.object})")
        texts[stack] = "\n".join(lines)
    chosen = random.Random(1).choices(list(counts), list(counts.values()), k=samples)
    return "".join(
        f"server  4211 [000] {100 + n / 1000:.6f}:   10101010 cpu-clock:pppH: \n{texts[stack]}\n\n"
        for n, stack in enumerate(chosen)
    )


def best_cpu_seconds(command: list[str], source: Path, rounds: int) -> float:
    """Return the lowest CPU time of a command and its children, with ``source`` as input."""
    best = float("inf")
    for _ in range(rounds):
        before = resource.getrusage(resource.RUSAGE_CHILDREN)
        with source.open("rb") as stdin:
            subprocess.run(command, stdin=stdin, stdout=subprocess.DEVNULL, check=True)
        after = resource.getrusage(resource.RUSAGE_CHILDREN)
        spent = after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime
        best = min(best, spent)
    return best


def svg_writer_seconds(table: StackTable, counts: dict[int, int]) -> float:
    started_at = time.process_time()
    write_svg({"": counts}, table, ProfileMeta("benchmark"))
    return time.process_time() - started_at


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--stacks", type=int, nargs="+", default=[20_000, 100_000])
    parser.add_argument("--samples", type=int, default=100_000, help="in the perf script text")
    options = parser.parse_args()
    kvtop = [sys.executable, "-m", "kvtop", "flame"]
    tools = {"kvtop flame": kvtop}
    tools |= {
        name: [name] for name in ("flamegraph.pl", "inferno-flamegraph") if shutil.which(name)
    }
    with tempfile.TemporaryDirectory(prefix="kvtop-") as directory:
        source = Path(directory, "input")
        for stacks in options.stacks:
            table = StackTable()
            counts = make_fold(table, stacks)
            if stacks == options.stacks[0]:
                best = min(svg_writer_seconds(table, counts) for _ in range(2 * options.rounds))
                print(f"write_svg alone, {stacks:,} stacks: {best:.3f} s")
                source.write_text(perf_text(table, counts, options.samples))
                seconds = best_cpu_seconds(kvtop, source, options.rounds)
                print(f"perf script text, {options.samples:,} samples -> SVG: {seconds:.2f} s")
            source.write_text(write_folded(counts, table))
            for name, command in tools.items():
                seconds = best_cpu_seconds(command, source, options.rounds)
                print(f"{name}, {stacks:,} folded stacks -> SVG: {seconds:.2f} s")


if __name__ == "__main__":
    main()
