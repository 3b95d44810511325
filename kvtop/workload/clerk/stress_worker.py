"""Runs a fixed number of operations against a cluster, spread over several worker processes.

`run_load` starts each worker as ``python -m kvtop.workload.clerk.stress_worker TASK``. TASK is a
JSON object:

    parent                  the PID that the worker must not outlive
    targets                 {node ID: [host, port]}
    mix                     the fields of `load.Mix`
    connection_per_client   optional; by default a worker's clients share one connection

A worker connects, prints "ready" and waits for a line on standard input, so that all workers start
together. At the end it prints its result as one JSON object (see `run_on_cue`).
"""

from __future__ import annotations

import asyncio
import json
import os
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any

import uvloop
from msgspec import to_builtins
from msgspec.structs import replace

from kvtop.util.histogram import Histogram
from kvtop.util.process import die_with_parent, module_command
from kvtop.workload.clerk.clerk import Clerk, ClerkError, Cluster
from kvtop.workload.clerk.load import Load, Mix, split_evenly
from kvtop.workload.rpc.addresses import NodeAddress

_QUANTILES = {"p50": 0.5, "p90": 0.9, "p99": 0.99, "p99.9": 0.999, "p99.99": 0.9999}
_CONNECT_DEADLINE_SECONDS = 10.0
_OPERATION_DEADLINE_SECONDS = 5.0

_SECONDS_TO_EXIT = 5.0
"""How long a worker that has reported its result may take to exit before it is killed."""


class StressFailed(Exception):
    """A worker process exited before it had finished."""


def run_load(
    addresses: Mapping[int, NodeAddress], mix: Mix, latencies: Histogram | None = None
) -> dict[str, Any]:
    """Run the load with one worker per CPU and return the combined results. Raises StressFailed.

    The result's ``seconds`` runs from the start of the first worker to the end of the last. The
    latency of each operation is also added to ``latencies``, if that is given.
    """
    workers = [
        _start_worker(addresses, replace(mix, clients=clients))
        for clients in split_evenly(mix.clients, os.cpu_count() or 1)
    ]
    try:
        for worker in workers:
            _read_line(worker)  # "ready"
        for worker in workers:
            assert worker.stdin is not None
            worker.stdin.write(b"go\n")
            worker.stdin.flush()
        results = [json.loads(_read_line(worker)) for worker in workers]
        for worker in workers:
            # Let the worker exit by itself. A profile of this process would report a killed child
            # as a failure.
            with suppress(subprocess.TimeoutExpired):
                worker.wait(_SECONDS_TO_EXIT)
        latency = Histogram()
        for result in results:
            latency.merge(Histogram.from_json(result["latency"]))
        if latencies is not None:
            latencies.merge(latency)
        return _combine(results, latency)
    finally:
        for worker in workers:
            worker.kill()
            worker.communicate()


def _start_worker(addresses: Mapping[int, NodeAddress], mix: Mix) -> subprocess.Popen[bytes]:
    targets = {node: [address.host, address.port] for node, address in addresses.items()}
    task = {"parent": os.getpid(), "targets": targets, "mix": to_builtins(mix)}
    return subprocess.Popen(
        [*module_command("kvtop.workload.clerk.stress_worker"), json.dumps(task)],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        process_group=0,  # Keeps Ctrl-C away from the workers. They die with this process.
    )


def _read_line(worker: subprocess.Popen[bytes]) -> bytes:
    assert worker.stdout is not None
    line = worker.stdout.readline()
    if not line:
        raise StressFailed(f"a client process exited early with code {worker.wait()}")
    return line


def _combine(results: Sequence[dict[str, Any]], latency: Histogram) -> dict[str, Any]:
    began = min(result["began"] for result in results)
    seconds = max(result["ended"] for result in results) - began
    return {
        "operations": latency.count,
        **{name: sum(result[name] for result in results) for name in ("reads", "writes", "errors")},
        "seconds": seconds,
        "operations_per_second": latency.count / seconds,
        "latency_seconds": {name: latency.quantile(share) for name, share in _QUANTILES.items()},
        "latency_max_seconds": latency.maximum,
    }


async def _run(task: dict[str, Any]) -> None:
    addresses = {int(node): NodeAddress(*address) for node, address in task["targets"].items()}
    mix = Mix(**task["mix"])
    connection_count = mix.clients if task.get("connection_per_client") else 1
    clusters = [Cluster(addresses) for _ in range(connection_count)]
    for cluster in clusters:
        # Find the leader and connect to it before the clock starts.
        await Clerk(cluster, deadline=_CONNECT_DEADLINE_SECONDS).get(b"")
    has_printed_error = False

    def connect(client: int) -> Clerk:
        return Clerk(clusters[client % connection_count], deadline=_OPERATION_DEADLINE_SECONDS)

    def print_first_error(error: ClerkError) -> None:
        nonlocal has_printed_error
        if not has_printed_error:
            has_printed_error = True
            print(f"kvtop: {error}", file=sys.stderr)

    await run_on_cue(Load(mix, connect, print_first_error))
    for cluster in clusters:
        await cluster.close()


async def run_on_cue(load: Load) -> None:
    """Print "ready", wait for a line on standard input, run the load and print its result.

    The result is a JSON object. Its ``began`` and ``ended`` are CLOCK_MONOTONIC times, and ``cpu``
    is the worker's CPU seconds.
    """
    print("ready", flush=True)
    await asyncio.get_running_loop().run_in_executor(None, sys.stdin.readline)
    began, cpu_before = time.monotonic(), time.process_time()
    await load.run()
    ended = time.monotonic()
    counts = load.take_counts()
    result = {
        "began": began,
        "ended": ended,
        "reads": counts.reads.count,
        "writes": counts.writes.count,
        "errors": counts.errors,
        "cpu": time.process_time() - cpu_before,
        "latency": counts.latency.to_json(),
    }
    print(json.dumps(result), flush=True)


def main() -> int:
    """Run one worker process and return its exit code."""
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
