"""Measure how profiling and ``python -X perf_jit`` affect the throughput of the cluster.

    python -m benchmarks.profiling_cost [--rounds 5] [--seconds 10] [--warm-up 4] [SETUP ...]

The setups take turns, and each is compared with the plain run of the same round. "profiled" is all
of a headless kvtop (perf record at 99 Hz, perf script, perf stat) on the cluster's own cores.
"""

from __future__ import annotations

import argparse
import json
import statistics
import subprocess
import sys
import time
from functools import partial

from kvtop.workload.supervisor.protocol import Start, Stress
from kvtop.workload.supervisor.temporary_cluster import TemporaryCluster


def plain_throughput(python_frames: str, seconds: float, warm_up: float) -> float:
    """Return the operations per second of a cluster that is not profiled."""
    with TemporaryCluster(Start(python_frames=python_frames)) as cluster:
        started_at = time.monotonic()
        first = last = None
        while last is None or last.time - started_at < warm_up + seconds:
            event = cluster.wait_for(Stress)
            assert isinstance(event, Stress)
            if first is None and event.time - started_at >= warm_up:
                first = event
            last = event
        assert first is not None
        return (last.total_operations - first.total_operations) / (last.time - first.time)


def profiled_throughput(python_frames: str, seconds: float, warm_up: float) -> float:
    """Return the operations per second of a cluster that runs under kvtop."""
    lines = round(warm_up + seconds) + 1
    process = subprocess.run(
        [
            *(sys.executable, "-m", "kvtop", "--json", "--full", "--refresh", "1"),
            *("-n", str(lines), "--python-frames", python_frames, "--rate", "0"),
        ],
        capture_output=True,
        check=True,
    )
    stress = [json.loads(line)["stress"] for line in process.stdout.splitlines()]
    first, last = stress[round(warm_up)], stress[-1]
    return float(
        (last["total_operations"] - first["total_operations"]) / (last["time"] - first["time"])
    )


SETUPS = {
    "plain": partial(plain_throughput, "off"),
    "profiled": partial(profiled_throughput, "off"),
    "-X perf_jit": partial(plain_throughput, "jit"),
    "-X perf_jit, profiled": partial(profiled_throughput, "jit"),
}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=float, default=10)
    parser.add_argument("--warm-up", type=float, default=4)
    parser.add_argument("setups", nargs="*", choices=[*SETUPS, []], default=[], metavar="SETUP")
    arguments = parser.parse_args()
    rates: dict[str, list[float]] = {
        setup: [] for setup in dict.fromkeys(("plain", *(arguments.setups or SETUPS)))
    }
    for _ in range(arguments.rounds):
        for setup, values in rates.items():
            values.append(SETUPS[setup](arguments.seconds, arguments.warm_up))
    print(f"{'setup':<24}{'median ops/s':>13}{'of plain':>10}   lowest..highest of the rounds")
    for setup, values in rates.items():
        ratios = [rate / plain for rate, plain in zip(values, rates["plain"], strict=True)]
        print(
            f"{setup:<24}{statistics.median(values):>13,.0f}{statistics.median(ratios):>10.2f}"
            f"   {min(ratios):.2f}..{max(ratios):.2f}"
        )


if __name__ == "__main__":
    main()
