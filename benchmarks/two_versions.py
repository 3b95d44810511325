"""Compares the CPU usage of two versions of kvtop that watch the same target at the same time.

    python -m benchmarks.two_versions CHECKOUT [--seconds 60] [--pid PID]

Other load on the machine affects both alike, so their ratio is more reliable than either value.
"""

from __future__ import annotations

import argparse
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor

from benchmarks.sampling_cost import ClusterMeter
from benchmarks.terminal_run import SAMPLES_SHOWN, TerminalRun, cpu_usage_text
from kvtop.workload.supervisor.protocol import Start
from kvtop.workload.supervisor.temporary_cluster import TemporaryCluster

WARM_UP_SECONDS = 35.0  # kvtop polls more often during its first half minute


def read_all(runs: Iterable[TerminalRun], seconds: float) -> None:
    """Read the output of all runs for a while."""
    with ThreadPoolExecutor() as pool:
        list(pool.map(lambda run: run.read(seconds), runs))


def compare(checkout: str, pids: str, settle: float, seconds: float) -> None:
    """Attach both versions to the processes, and print the CPU usage of each."""
    options = ["--attach", pids]
    with TerminalRun(options, checkout) as other, TerminalRun(options) as this:
        runs = {"other": other, "this": this}
        for run in runs.values():
            run.wait_for(SAMPLES_SHOWN)
        read_all(runs.values(), settle)
        before = {name: run.cpu_seconds() for name, run in runs.items()}
        read_all(runs.values(), seconds)
        for name, run in runs.items():
            print(f"{name:5}  {cpu_usage_text(before[name], run.cpu_seconds(), seconds)}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("checkout")
    parser.add_argument("--seconds", type=float, default=60)
    parser.add_argument("--settle", type=float, default=WARM_UP_SECONDS)
    parser.add_argument("--pid", help="watch this process instead of a new cluster")
    options = parser.parse_args()
    if options.pid:
        compare(options.checkout, options.pid, options.settle, options.seconds)
        return
    with TemporaryCluster(Start(python_frames="jit", rate=1000)) as cluster:
        compare(options.checkout, ClusterMeter(cluster).pids, options.settle, options.seconds)


if __name__ == "__main__":
    main()
