"""Measures the CPU time that watching costs each member of an etcd cluster. Needs root and etcd.

    python -m benchmarks.cluster_cost

It alternates between the cluster alone and under kvtop. The figure includes all that runs in a
member's own time: the status pages, pings and test reads, perf's samples, and the BPF hooks.
"""

from __future__ import annotations

import argparse
import http.client
import subprocess
import threading
import time
from collections.abc import Sequence
from pathlib import Path
from statistics import median

from benchmarks.peers.etcd import EtcdCluster, etcd_version
from benchmarks.terminal_run import KVTOP, compile_kvtop

_SECONDS_TO_START = 5.0


def cpu_seconds(pid: int) -> float:
    """Add up the threads' run times, which unlike /proc/PID/stat are not counted in ticks."""
    files = Path(f"/proc/{pid}/task").glob("*/schedstat")
    return sum(int(file.read_text().split()[0]) for file in files) / 1e9


def cores_used(pids: Sequence[int], seconds: float) -> list[float]:
    before = list(map(cpu_seconds, pids))
    time.sleep(seconds)
    return [(cpu_seconds(pid) - old) / seconds for pid, old in zip(pids, before, strict=True)]


def write_until(stop: threading.Event, address: str, rate: int) -> None:
    connection, due = http.client.HTTPConnection(address), time.monotonic()
    while rate and not stop.wait(due - time.monotonic()):
        connection.request("POST", "/v3/kv/put", b'{"key":"YQ==","value":"Yg=="}')
        connection.getresponse().read()
        due += 1 / rate


def measure(rate: int, rounds: int, seconds: float) -> None:
    """Print one row: the busiest member alone, and the most that any member gained."""
    stop, alone, added = threading.Event(), [], []
    with EtcdCluster() as cluster:
        writer = threading.Thread(target=write_until, args=(stop, cluster.leader, rate))
        writer.start()
        for _ in range(rounds):
            alone.append(cores_used(cluster.pids, seconds))
            duration = str(_SECONDS_TO_START + seconds)
            command = [*KVTOP, "-p", str(cluster.pids[0]), "--once", "--duration", duration]
            with subprocess.Popen(command, stdout=subprocess.DEVNULL):
                time.sleep(_SECONDS_TO_START)
                watched = cores_used(cluster.pids, seconds)
            added.append([new - old for new, old in zip(watched, alone[-1], strict=True)])
        stop.set()
        writer.join()
    busiest, cost = (max(map(median, zip(*each, strict=True))) for each in (alone, added))
    print(f"| {rate} | {busiest:.1%} | {cost:+.1%} |")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=10.0, help="of each measurement")
    options = parser.parse_args()
    compile_kvtop()
    print(f"| writes/s to {etcd_version()} | the leader alone | added by kvtop |\n|--:|--:|--:|")
    for rate in 0, 100:
        measure(rate, options.rounds, options.seconds)


if __name__ == "__main__":
    main()
