"""Compares the store's write and linearizable read throughput with etcd's.

Both systems run three nodes on this machine, store 256-byte values, and call fdatasync on a
majority before they acknowledge a write. Each load runs in two ways:

- shared: all clients use one connection, so their requests are batched;
- per-client: each client has its own connection, like independent processes.

The systems take turns, and the one that goes first alternates. The Markdown table shows medians
over the rounds. Clients and servers compete for the CPUs, so its last column shows the clients'
CPU time per operation. Run it on an idle machine. It uses the first etcd in PATH.
"""

from __future__ import annotations

import argparse
import json
import math
import os
import shutil
import statistics
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any, NamedTuple

from benchmarks.store_etcd import EtcdCluster
from kvtop.util.histogram import Histogram
from kvtop.workload.clerk.load import split_evenly
from kvtop.workload.supervisor.protocol import Start
from kvtop.workload.supervisor.temporary_cluster import TemporaryCluster

Run = dict[str, float]
MIN_CALIBRATION_SECONDS = 0.25
"""A shorter run says too little about the throughput."""
SHARED, PER_CLIENT = "shared", "per-client"


class Scenario(NamedTuple):
    """Closed-loop clients that all write, or all read."""

    operation: str
    clients: int
    connections: str


SCENARIOS = (
    Scenario("write", 1, SHARED),  # with one client, both cases are the same
    Scenario("write", 8, SHARED),
    Scenario("write", 64, SHARED),
    Scenario("read", 64, SHARED),
    Scenario("write", 8, PER_CLIENT),
    Scenario("write", 64, PER_CLIENT),
    Scenario("read", 64, PER_CLIENT),
)


@dataclass(frozen=True, slots=True)
class System:
    """A running cluster and the command that starts a ``stress_worker`` process for it."""

    name: str
    command: list[str]
    task: dict[str, Any]
    processes: int

    def run(self, scenario: Scenario, operations: int) -> Run:
        """Run ``operations`` in total and return throughput, latencies and client CPU time."""
        workers = [
            self._start_worker(scenario, clients, max(1, operations // scenario.clients))
            for clients in split_evenly(scenario.clients, self.processes)
        ]
        for worker in workers:
            assert worker.stdout is not None
            assert worker.stdout.readline() == b"ready\n"
        for worker in workers:
            assert worker.stdin is not None
            worker.stdin.write(b"go\n")
            worker.stdin.flush()
        return combine([json.loads(worker.communicate()[0]) for worker in workers])

    def calibrate(self, scenario: Scenario, seconds: float) -> int:
        """Return the number of operations that takes about ``seconds``."""
        operations = minimum = scenario.clients * 20
        while True:
            rate = self.run(scenario, operations)["rate"]
            if operations >= rate * MIN_CALIBRATION_SECONDS:
                return max(minimum, math.ceil(rate * seconds))
            operations = math.ceil(rate * MIN_CALIBRATION_SECONDS * 2)

    def _start_worker(
        self, scenario: Scenario, clients: int, operations: int
    ) -> subprocess.Popen[bytes]:
        reads, writes = (1, 0) if scenario.operation == "read" else (0, 1)
        mix = {
            "clients": clients,
            "reads": reads,
            "writes": writes,
            "value_size": 256,
            "keys": 10_000,
            "operations": operations,
        }
        task = self.task | {"mix": mix, "connection_per_client": scenario.connections == PER_CLIENT}
        return subprocess.Popen(
            [*self.command, json.dumps(task)], stdin=subprocess.PIPE, stdout=subprocess.PIPE
        )


def combine(results: list[dict[str, Any]]) -> Run:
    """Combine the results of the workers of one run."""
    latency = Histogram()
    for result in results:
        latency.merge(Histogram.from_json(result["latency"]))
    began = min(result["began"] for result in results)
    ended = max(result["ended"] for result in results)
    return {
        "rate": latency.count / (ended - began),
        "p50": latency.quantile(0.5) or 0.0,
        "p99": latency.quantile(0.99) or 0.0,
        "errors": sum(result["errors"] for result in results),
        "cpu": sum(result["cpu"] for result in results) / latency.count,
    }


def alternate(
    systems: list[System], scenario: Scenario, seconds: float, rounds: int
) -> dict[str, list[Run]]:
    """Run each system once per round, reversing their order every round."""
    operations = {system.name: system.calibrate(scenario, seconds) for system in systems}
    runs: dict[str, list[Run]] = {system.name: [] for system in systems}
    for _ in range(rounds):
        for system in systems:
            runs[system.name].append(system.run(scenario, operations[system.name]))
        systems = systems[::-1]
    return runs


def summarize(scenario: Scenario, runs: dict[str, list[Run]]) -> dict[str, Any]:
    """Return medians over the rounds, and the range of the rounds' throughput ratios."""
    summary: dict[str, Any] = scenario._asdict()
    for system, results in runs.items():
        for metric in ("rate", "p50", "p99", "cpu"):
            summary[f"{system}_{metric}"] = statistics.median(run[metric] for run in results)
        summary[f"{system}_errors"] = sum(run["errors"] for run in results)
    rounds = zip(runs["kvtop"], runs["etcd"], strict=True)
    ratios = [kvtop["rate"] / etcd["rate"] for kvtop, etcd in rounds]
    return summary | {
        "ratio": statistics.median(ratios),
        "ratio_min": min(ratios),
        "ratio_max": max(ratios),
    }


def table(summaries: list[dict[str, Any]]) -> Iterator[str]:
    """Yield the lines of a Markdown table."""
    yield (
        "| connections | operation | clients | kvtop /s | etcd /s | ratio (min-max) "
        "| kvtop p50 / p99 ms | etcd p50 / p99 ms | errors | client CPU us |"
    )
    yield "|---|---|--:|--:|--:|--:|--:|--:|--:|--:|"
    for row in summaries:
        yield (
            f"| {row['connections']} | {row['operation']} | {row['clients']} "
            f"| {row['kvtop_rate']:,.0f} | {row['etcd_rate']:,.0f} "
            f"| {row['ratio']:.2f} ({row['ratio_min']:.2f}-{row['ratio_max']:.2f}) "
            f"| {row['kvtop_p50'] * 1e3:.2f} / {row['kvtop_p99'] * 1e3:.2f} "
            f"| {row['etcd_p50'] * 1e3:.2f} / {row['etcd_p99'] * 1e3:.2f} "
            f"| {row['kvtop_errors'] + row['etcd_errors']} "
            f"| {row['kvtop_cpu'] * 1e6:.0f} / {row['etcd_cpu'] * 1e6:.0f} |"
        )


def main() -> int:
    """Run the benchmark and print its results."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--seconds", type=float, default=4.0, help="approximate length of a run")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--processes", type=int, default=1, help="client processes")
    parser.add_argument("--connections", choices=(SHARED, PER_CLIENT), help="default: both")
    parser.add_argument("--json", action="store_true")
    arguments = parser.parse_args()
    if shutil.which("etcd") is None:
        parser.error("etcd is missing: apt install etcd-server")
    version = subprocess.run(["etcd", "--version"], capture_output=True, text=True, check=True)
    print(version.stdout.splitlines()[0], file=sys.stderr)
    with EtcdCluster() as etcd, TemporaryCluster(Start(no_stress=True)) as store:
        targets = {node: [address.host, address.port] for node, address in store.addresses.items()}
        systems = [
            System(
                "kvtop",
                [sys.executable, "-m", "kvtop.workload.clerk.stress_worker"],
                {"targets": targets, "parent": os.getpid()},
                arguments.processes,
            ),
            System(
                "etcd",
                [sys.executable, "-m", "benchmarks.store_etcd"],
                {"target": etcd.leader},
                arguments.processes,
            ),
        ]
        summaries = []
        for scenario in SCENARIOS:
            if arguments.connections in (None, scenario.connections):
                runs = alternate(systems, scenario, arguments.seconds, arguments.rounds)
                summaries.append(summarize(scenario, runs))
                print(f"{scenario}: done", file=sys.stderr)
    print(json.dumps(summaries) if arguments.json else "\n".join(table(summaries)))
    return 0


if __name__ == "__main__":
    sys.exit(main())
