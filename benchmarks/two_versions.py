"""Compare the CPU use of two versions of kvtop that watch the same target at the same time.

    python -m benchmarks.two_versions CHECKOUT [--seconds 60] [--pid PID]

Other load on the machine affects both alike, so their ratio is reliable even when the absolute
numbers are not.
"""

from __future__ import annotations

import argparse
import time
from contextlib import ExitStack
from threading import Thread

from benchmarks.sampling_cost import ClusterMeter
from benchmarks.terminal import FIRST_SAMPLES, KvtopTerminal, total_cpu_seconds
from kvtop.workload.supervisor.protocol import Start
from kvtop.workload.supervisor.temporary_cluster import TemporaryCluster

SETTLE_SECONDS = 35.0
"""kvtop polls more often during its first 30 s."""


def read_all(terminals: list[KvtopTerminal], seconds: float) -> None:
    """Consume the output of all terminals for the given time."""
    threads = [Thread(target=terminal.read, args=(seconds,)) for terminal in terminals]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()


def cpu_seconds(terminal: KvtopTerminal) -> tuple[float, float]:
    """Return the CPU time of kvtop and that of its perf processes."""
    return total_cpu_seconds([terminal.process]), total_cpu_seconds(terminal.perf_processes())


def compare(checkout: str, pids: str, settle_seconds: float, seconds: float) -> None:
    """Attach both versions to ``pids``, and print the CPU use of each."""
    with ExitStack() as stack:
        terminals = [
            stack.enter_context(KvtopTerminal(["--attach", pids], directory))
            for directory in (checkout, ".")
        ]
        for terminal in terminals:
            terminal.wait_for(FIRST_SAMPLES)
        read_all(terminals, settle_seconds)
        started_at, before = time.monotonic(), list(map(cpu_seconds, terminals))
        read_all(terminals, seconds)
        elapsed, after = time.monotonic() - started_at, list(map(cpu_seconds, terminals))
        for index, version in enumerate(("other", "this")):
            pairs = zip(before[index], after[index], strict=True)
            kvtop, perf = ((new - old) / elapsed for old, new in pairs)
            print(f"{version:5}  kvtop {kvtop:6.2%}   perf {perf:6.2%}   total {kvtop + perf:6.2%}")
            print(terminals[index].screen()[0].strip())


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("checkout")
    parser.add_argument("--seconds", type=float, default=60)
    parser.add_argument("--settle", type=float, default=SETTLE_SECONDS, help="seconds of warm-up")
    parser.add_argument("--pid", help="watch this process instead of a cluster")
    options = parser.parse_args()
    with ExitStack() as stack:
        pids = options.pid
        if not pids:
            cluster = stack.enter_context(TemporaryCluster(Start(python_frames="jit")))
            pids = ClusterMeter(cluster).pids
        compare(options.checkout, pids, options.settle, options.seconds)


if __name__ == "__main__":
    main()
