"""Measure how long kvtop takes to respond to a key while its cluster runs at full load.

    python -m benchmarks.screen_latency [--presses 30] [KVTOP OPTIONS]

It pauses and resumes the display, and opens and closes the flamegraph, in a real pseudo-terminal. A
key press lasts until text that only its response contains has been drawn. It also prints the CPU
use of the kvtop process meanwhile, without perf and the cluster.
"""

from __future__ import annotations

import argparse
import os
import random
import statistics
import time

from benchmarks.terminal import FIRST_SAMPLES, KvtopTerminal, total_cpu_seconds

ESCAPE = b"\x1b"
STEPS = {
    "pause": (b" ", "PAUSED"),
    "resume": (b" ", "space pause"),
    "open the flamegraph": (b"f", "snapshot at"),
    "close the flamegraph": (ESCAPE, "perf top"),
}
"""The key of each step, and the text that shows its effect."""


def measure_latencies(terminal: KvtopTerminal, presses: int) -> dict[str, list[float]]:
    """Return the milliseconds of every press, by step."""
    latencies: dict[str, list[float]] = {step: [] for step in STEPS}
    for _ in range(presses):
        for step, (key, response) in STEPS.items():
            terminal.read(random.uniform(0.2, 0.7))  # a random point in the refresh interval
            latencies[step].append(1000 * terminal.press(key, response))
    return latencies


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--presses", type=int, default=30)
    parser.add_argument("--settle", type=float, default=10.0, help="seconds before the first press")
    arguments, kvtop_options = parser.parse_known_args()
    with KvtopTerminal(["--rate", "0", *kvtop_options]) as terminal:
        terminal.wait_for(FIRST_SAMPLES)
        terminal.read(arguments.settle)
        started_at, cpu_before = time.monotonic(), total_cpu_seconds([terminal.process])
        latencies = measure_latencies(terminal, arguments.presses)
        cpu_seconds = total_cpu_seconds([terminal.process]) - cpu_before
        cpu_share = cpu_seconds / (time.monotonic() - started_at)
    for step, values in latencies.items():
        median = statistics.median(values)
        print(f"{step:<22}median {median:6.1f} ms  worst {max(values):6.1f} ms  n {len(values)}")
    print(f"CPU of kvtop itself   {cpu_share:6.1%} of one core")
    print(f"load average          {os.getloadavg()[0]:6.1f} on {os.cpu_count()} cores")


if __name__ == "__main__":
    main()
