"""Runs a fixed number of operations on a cluster, in several processes, and adds up their results.

`run_load` starts the processes: ``python -m kvtop.workload.clerk.stress_worker JSON`` where JSON
has ``parent``, ``targets`` ({id: [host, port]}) and ``mix`` (the fields of ``load.Mix``). Each
prints "ready", waits for a line, works, and prints ``{"began", "ended", "cpu", "reads", "writes",
"errors", "latency"}`` in seconds.
"""

from __future__ import annotations

import asyncio
import json
import os
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from dataclasses import asdict, replace
from typing import Any

import uvloop

from kvtop.workload.clerk.clerk import Clerk, ClerkError, Cluster
from kvtop.workload.clerk.load import Load, Mix
from kvtop.workload.histogram import Histogram
from kvtop.workload.process import die_with_parent, module_command
from kvtop.workload.rpc.peers import NodeAddress

_QUANTILES = (("p50", 0.5), ("p90", 0.9), ("p99", 0.99), ("p99.9", 0.999), ("p99.99", 0.9999))


class StressFailed(Exception):
    """The load did not finish; the text says why."""


def run_load(addresses: Mapping[int, NodeAddress], mix: Mix) -> dict[str, Any]:
    """Run the load, and return its figures. Raises StressFailed.

    ``seconds`` is from the first worker's start to the last one's end.
    """
    count = min(mix.clients, os.cpu_count() or 1)
    workers = [
        _start_worker(addresses, replace(mix, clients=(mix.clients + count - 1 - number) // count))
        for number in range(count)
    ]
    try:
        for worker in workers:
            _read_line(worker)
        for worker in workers:
            assert worker.stdin is not None
            worker.stdin.write(b"go\n")
            worker.stdin.flush()
        return _sum([json.loads(_read_line(worker)) for worker in workers])
    finally:
        for worker in workers:
            worker.kill()
            worker.communicate()


def _start_worker(addresses: Mapping[int, NodeAddress], mix: Mix) -> subprocess.Popen[bytes]:
    targets = {node: [address.host, address.port] for node, address in addresses.items()}
    task = {"parent": os.getpid(), "targets": targets, "mix": asdict(mix)}
    return subprocess.Popen(
        [*module_command("kvtop.workload.clerk.stress_worker"), json.dumps(task)],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        process_group=0,  # Ctrl-C is not for them: they die with this process
    )


def _read_line(worker: subprocess.Popen[bytes]) -> bytes:
    assert worker.stdout is not None
    line = worker.stdout.readline()
    if not line:
        raise StressFailed(f"a process of clients ended early with code {worker.wait()}")
    return line


def _sum(parts: Sequence[dict[str, Any]]) -> dict[str, Any]:
    latency = Histogram()
    for part in parts:
        latency.merge(Histogram.from_json(part["latency"]))
    seconds = max(part["ended"] for part in parts) - min(part["began"] for part in parts)
    return {
        "operations": latency.count,
        **{name: sum(part[name] for part in parts) for name in ("reads", "writes", "errors")},
        "seconds": seconds,
        "operations_per_second": latency.count / seconds,
        "latency_seconds": {name: latency.quantile(share) for name, share in _QUANTILES},
        "latency_max_seconds": latency.maximum,
    }


async def _run(task: dict[str, Any]) -> None:
    targets = {int(node): NodeAddress(*address) for node, address in task["targets"].items()}
    cluster = Cluster(targets)
    printed: list[str] = []

    def print_first_error(error: ClerkError) -> None:
        if not printed:
            printed.append(str(error))
            print(f"kvtop: {error}", file=sys.stderr)

    mix = Mix(**task["mix"])
    load = Load(mix, lambda number: Clerk(cluster, deadline=5.0), print_first_error)
    await Clerk(cluster, deadline=10.0).get(b"")  # finds the leader before the clock runs
    await run_on_cue(load)
    await cluster.close()


async def run_on_cue(load: Load) -> None:
    """The protocol in the module's docstring, from "ready" on."""
    print("ready", flush=True)
    await asyncio.get_running_loop().run_in_executor(None, sys.stdin.readline)
    began, cpu = time.monotonic(), time.process_time()
    await load.run()
    ended = time.monotonic()
    counts = load.take_counts()
    result = {
        "began": began,
        "ended": ended,
        "reads": counts.reads,
        "writes": counts.writes,
        "errors": counts.errors,
        "cpu": time.process_time() - cpu,
        "latency": counts.latency.to_json(),
    }
    print(json.dumps(result), flush=True)


def main() -> int:
    task = json.loads(sys.argv[1])
    die_with_parent(task["parent"])
    try:
        uvloop.run(_run(task))
    except ClerkError as error:
        print(f"kvtop: {error}", file=sys.stderr)
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
