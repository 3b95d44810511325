"""Defines benchmarks, which `runner` passes to pyperf.

The cluster benchmarks measure from the clients' side. Every pyperf worker starts a fresh cluster.
"""

from __future__ import annotations

import atexit
import math
from collections.abc import Callable, Mapping, Sequence
from functools import partial

from msgspec import Struct

from kvtop.commands.store.bench.latencies import LatencyHook
from kvtop.util.formatting import plural
from kvtop.util.histogram import Histogram
from kvtop.util.process import module_command
from kvtop.workload.clerk.load import Mix
from kvtop.workload.clerk.stress_worker import StressFailed, run_load
from kvtop.workload.supervisor.protocol import Start
from kvtop.workload.supervisor.temporary_cluster import TemporaryCluster

KEYS = 1000
VALUE_SIZE = 256
_PRELOAD_CLIENTS = 64
_PRELOAD_WRITES = 10 * KEYS
"""Number of writes that fill the store before a read benchmark. Keys are random, so it takes many
writes to create nearly all of them."""

Timer = Callable[[int], float]
"""A function that runs a benchmark for a number of rounds, and returns the elapsed seconds."""


class Benchmark(Struct, frozen=True):
    """An operation to time. Each round of the benchmark performs it ``operations`` times.

    ``prepare`` builds the test data and returns the `Timer` that runs the rounds. It is called only
    in pyperf's worker processes.
    """

    name: str
    description: str
    prepare: Callable[[], Timer]
    operations: int = 1


class Suite(Struct, frozen=True):
    """Benchmarks by name, and the command line that runs them."""

    command: Sequence[str]
    """The command line that runs the suite. It starts with the Python interpreter, and accepts the
    arguments of ``kvtop bench``."""
    benchmarks: Mapping[str, Benchmark]


def _prepare(operation: str, clients: int) -> Timer:
    cluster = TemporaryCluster(Start(no_stress=True)).__enter__()
    atexit.register(cluster.close)
    if operation == "read":
        _load(cluster, "write", _PRELOAD_CLIENTS, _PRELOAD_WRITES, Histogram())
    return lambda rounds: _load(cluster, operation, clients, rounds, LatencyHook.histogram)


def _load(
    cluster: TemporaryCluster, operation: str, clients: int, operations: int, latencies: Histogram
) -> float:
    """Return the seconds that the clients need to run this many operations in total.

    The latency of each operation is added to ``latencies``. Reads are linearizable.
    """
    reads, writes = (1, 0) if operation == "read" else (0, 1)
    per_client = math.ceil(operations / clients)
    mix = Mix(clients, reads, writes, value_size=VALUE_SIZE, keys=KEYS, operations=per_client)
    result = run_load(cluster.addresses, mix, latencies)
    if result["errors"]:
        raise StressFailed(f"{result['errors']:,} operations failed")
    return float(result["seconds"]) * operations / int(result["operations"])


_CLUSTER_BENCHMARKS = tuple(
    Benchmark(
        f"cluster.{operation}.{clients}",
        f"one {operation} on three nodes, with {plural(clients, 'client')}",
        partial(_prepare, operation, clients),
    )
    for operation, clients in (("write", 1), ("write", 8), ("write", 64), ("read", 64))
)
CLUSTER = Suite(
    (*module_command("kvtop"), "bench"),
    {benchmark.name: benchmark for benchmark in _CLUSTER_BENCHMARKS},
)
