"""Measure how much different profilers slow down a cluster that runs at full load.

    python -m benchmarks.sampling_cost [--rounds 8] [--settled 5] [PROFILER ...]

Each period with a profiler is compared with the periods without it just before and after, which
cancels most drift in the speed of the disk. The profilers are:

    dwarf, fp   perf record -p of every process, at 99 Hz into /dev/null
    machine     the same with -a
    stat        perf stat with kvtop's counters
    kvtop       all of a headless kvtop, attached to every process
    nothing     a control that shows the precision of the method
    other       a control: an unrelated program that uses 10% of a core

Two ratios are printed. One is throughput. The other is the cluster's own CPU time per operation,
which shows the work that perf adds in the kernel and barely depends on other load.
"""

from __future__ import annotations

import argparse
import re
import signal
import statistics
import subprocess
import sys
import time
from collections.abc import Sequence
from pathlib import Path

import psutil

from kvtop.collectors.perf.command import DWARF
from kvtop.collectors.perf.stat import EVENTS
from kvtop.workload.supervisor.protocol import Start, Stress
from kvtop.workload.supervisor.temporary_cluster import TemporaryCluster

PERIOD_SECONDS = 4.0
WARM_UP_SECONDS = 4.0
SETTLE_SECONDS = 5.0
"""The default time for a profiler to start, since perf script loads all symbols first. kvtop needs
longer to reach its steady state: it polls less often after 30 s."""
UNRELATED_PROGRAM = """
import time
while True:
    end = time.thread_time() + 0.001
    while time.thread_time() < end:
        pass
    time.sleep(0.009)
"""


def profiler_command(profiler: str, pids: str) -> list[str]:
    record = ["perf", "record", "-q", "-F", "99", "-o", "/dev/null"]
    return {
        "nothing": ["sleep", "1000"],
        "other": [sys.executable, "-c", UNRELATED_PROGRAM],
        "dwarf": [*record, "--call-graph", DWARF, "-p", pids],
        "fp": [*record, "-g", "-p", pids],
        "stat": [
            "perf",
            "stat",
            "-o",
            "/dev/null",
            "-I",
            "1000",
            "-e",
            ",".join(EVENTS),
            "-p",
            pids,
        ],
        "machine": [*record, "--call-graph", DWARF, "-a"],
        "kvtop": [sys.executable, "-m", "kvtop", "--json", "--refresh", "1", "--attach", pids],
    }[profiler]


class ClusterMeter:
    """Measures a running cluster with its clients."""

    def __init__(self, cluster: TemporaryCluster) -> None:
        self._cluster = cluster
        children = psutil.Process().children(recursive=True)
        self._processes = [
            p for p in children if "kvtop.workload.supervisor.main" not in p.cmdline()
        ]
        self.pids = ",".join(str(p.pid) for p in self._processes)

    def until(self, moment: float) -> Stress:
        """Wait for the first load statistics at or after ``moment``."""
        while True:
            event = self._cluster.wait_for(Stress)
            assert isinstance(event, Stress)
            if event.time >= moment:
                return event

    def measure(self) -> tuple[float, float]:
        """Return the throughput and the CPU seconds per operation in the next period."""
        first, before = self.until(time.monotonic()), self._cpu()
        last = self.until(first.time + PERIOD_SECONDS)
        operations = last.total_operations - first.total_operations
        return operations / (last.time - first.time), (self._cpu() - before) / operations

    def _cpu(self) -> float:
        return sum(sum(p.cpu_times()[:2]) for p in self._processes)

    def switches(self) -> float:
        """Return the context switches per second of CPU time."""
        before, cpu = self._switch_count(), self._cpu()
        self.until(time.monotonic() + PERIOD_SECONDS)
        return (self._switch_count() - before) / (self._cpu() - cpu)

    def _switch_count(self) -> int:
        tasks = (task for p in self._processes for task in Path(f"/proc/{p.pid}/task").iterdir())
        texts = ((task / "status").read_text() for task in tasks)
        return sum(int(n) for text in texts for n in re.findall(r"ctxt_switches:\s+(\d+)", text))

    def measure_with(self, profiler: str, settled: float) -> tuple[float, float]:
        """Measure one period while a profiler runs."""
        with subprocess.Popen(
            profiler_command(profiler, self.pids),
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
        ) as process:
            self.until(time.monotonic() + settled)
            result = self.measure()
            if process.poll() is not None:
                raise SystemExit(f"{profiler} exited with {process.returncode}")
            process.send_signal(signal.SIGINT)
        self.until(time.monotonic() + 1.0)
        return result


def measure(
    profilers: list[str], rounds: int, settled: float
) -> dict[str, list[tuple[float, float]]]:
    """Return the throughput ratio and the CPU ratio of each round, by profiler."""
    ratios: dict[str, list[tuple[float, float]]] = {profiler: [] for profiler in profilers}
    with TemporaryCluster(Start()) as cluster:
        run = ClusterMeter(cluster)
        run.until(time.monotonic() + WARM_UP_SECONDS)
        print(f"{run.switches():,.0f} context switches per second of the cluster's CPU time")
        before = run.measure()
        for number in range(rounds):
            first = number % len(profilers)  # Rotate the order.
            for profiler in profilers[first:] + profilers[:first]:
                during, after = run.measure_with(profiler, settled), run.measure()
                baseline = map(statistics.mean, zip(before, after, strict=True))
                rate, cpu = (value / base for value, base in zip(during, baseline, strict=True))
                ratios[profiler].append((rate, cpu))
                before = after
    return ratios


def _format_mean(values: Sequence[float]) -> str:
    error = statistics.stdev(values) / len(values) ** 0.5
    return f"{statistics.mean(values):.3f} +- {error:.3f}"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=8)
    parser.add_argument("--settled", type=float, default=SETTLE_SECONDS)
    parser.add_argument("profilers", nargs="*", default=["nothing", "other", "dwarf", "kvtop"])
    options = parser.parse_args()
    print("profiler   throughput         CPU per operation")
    for profiler, ratios in measure(options.profilers, options.rounds, options.settled).items():
        rates, cpus = zip(*ratios, strict=True)
        print(f"{profiler:8}  {_format_mean(rates)}    {_format_mean(cpus)}")


if __name__ == "__main__":
    main()
