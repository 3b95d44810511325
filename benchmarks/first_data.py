"""Compare how soon two versions of kvtop show their first samples.

    python -m benchmarks.first_data CHECKOUT [--rounds 5]

Another checkout and this one take turns on three targets: a program that uses a whole core, one
that uses a quarter of a core, and the built-in cluster. CPU time is that of the kvtop process.
"""

from __future__ import annotations

import argparse
import compileall
import statistics
import subprocess
import sys
from pathlib import Path
from typing import NamedTuple

from benchmarks.terminal import FIRST_SAMPLES, KvtopTerminal, total_cpu_seconds

PROGRAM = """
import sys, time
while True:
    sum(range(40_000))
    time.sleep(float(sys.argv[1]))
"""
SLEEP_SECONDS_BY_TARGET = {"a whole core": 0.0, "a quarter": 0.003}


class Startup(NamedTuple):
    wall_seconds: float
    cpu_seconds: float


def measure_startup(options: list[str], checkout: str) -> Startup:
    with KvtopTerminal(options, checkout) as terminal:
        return Startup(terminal.wait_for(FIRST_SAMPLES), total_cpu_seconds([terminal.process]))


def compare(target: str, options: list[str], checkouts: dict[str, str], rounds: int) -> None:
    """Start each version once per round, and print a line for each."""
    results: dict[str, list[Startup]] = {version: [] for version in checkouts}
    for _ in range(rounds):
        for version, checkout in checkouts.items():
            results[version].append(measure_startup(options, checkout))
    for version, startups in results.items():
        wall = [startup.wall_seconds for startup in startups]
        cpu = statistics.median(startup.cpu_seconds for startup in startups)
        print(
            f"{target:12} {version:6} {statistics.median(wall):5.2f} s "
            f"({min(wall):.2f}-{max(wall):.2f})   CPU {cpu:5.2f} s"
        )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("checkout")
    parser.add_argument("--rounds", type=int, default=5)
    arguments = parser.parse_args()
    checkouts = {"other": arguments.checkout, "this": "."}
    for checkout in checkouts.values():
        compileall.compile_dir(Path(checkout) / "kvtop", quiet=1)
    for target, sleep_seconds in SLEEP_SECONDS_BY_TARGET.items():
        with subprocess.Popen([sys.executable, "-c", PROGRAM, str(sleep_seconds)]) as program:
            try:
                compare(target, ["--attach", str(program.pid)], checkouts, arguments.rounds)
            finally:
                program.kill()
    compare("the cluster", [], checkouts, arguments.rounds)


if __name__ == "__main__":
    main()
