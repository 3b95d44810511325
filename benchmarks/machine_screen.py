"""Measures the machine screen beside many processes: key latency, CPU time and the cost of a scan.

    python -m benchmarks.machine_screen [--processes 1000] [--presses 5]

Each of the sleeping processes is a service of its own, which is the worst case for the table.
"""

from __future__ import annotations

import argparse
import random
import statistics
import subprocess
import time
from collections import defaultdict
from contextlib import ExitStack

from benchmarks.terminal_run import KVTOP, TerminalRun, compile_kvtop
from kvtop.collectors.proc.machine_collector import MachineCollector

STEPS = (
    ("pause", b" ", "PAUSED"),
    ("resume", b" ", "quit"),
    ("maximize the services", b"1", "1 Services"),
    ("restore", b"1", "2 CPU"),
)
"""The name, the key, and the text that shows its result."""
SCANS = 5


def scan_milliseconds() -> float:
    """Return the median CPU time of one reading of the machine and all its services."""
    collector, costs = MachineCollector(), []
    collector.begin()
    for _ in range(SCANS):
        time.sleep(0.1)
        before = time.thread_time()
        collector.read()
        costs.append(1000 * (time.thread_time() - before))
    return statistics.median(costs)


def measure(presses: int, settle: float) -> None:
    """Run ``kvtop -a`` and print the results."""
    latencies_ms: dict[str, list[float]] = defaultdict(list)
    with TerminalRun([*KVTOP, "-a"]) as run:
        print(f"first services after {run.wait_for('kvtop itself'):.1f} s")
        run.read(settle)
        before = run.cpu_seconds()
        run.read(settle)
        print(f"kvtop and its helpers use {(run.cpu_seconds() - before) / settle:.1%} of a core")
        for _ in range(presses):
            for name, key, response in STEPS:
                run.read(random.uniform(0.1, 0.3))
                latencies_ms[name].append(1000 * run.press(key, response))
    for name, values in latencies_ms.items():
        print(f"{name:22}median {statistics.median(values):6.1f} ms  worst {max(values):6.1f} ms")
    print(f"one scan: {scan_milliseconds():.1f} ms of CPU time")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--processes", type=int, default=1000)
    parser.add_argument("--presses", type=int, default=5)
    parser.add_argument("--settle", type=float, default=3.0, help="seconds before measuring")
    options = parser.parse_args()
    compile_kvtop()
    with ExitStack() as cleanup:
        for _ in range(options.processes):
            sleeper = subprocess.Popen(["sleep", "600"], start_new_session=True)
            cleanup.callback(sleeper.wait)
            cleanup.callback(sleeper.kill)
        measure(options.presses, options.settle)


if __name__ == "__main__":
    main()
