"""Benchmarks as data; ``__main__`` gives them to pyperf.

Those of the cluster measure it as its clients see it, a fresh one in every process.
"""

from __future__ import annotations

import atexit
import math
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from kvtop.workload.clerk.load import Mix
from kvtop.workload.clerk.stress_worker import StressFailed, run_load
from kvtop.workload.supervisor.protocol import Start
from kvtop.workload.supervisor.temporary_cluster import TemporaryCluster

KEYS = 1000

Timer = Callable[[int], float]
"""Runs the operation for a number of rounds; returns the seconds that they took."""


@dataclass(frozen=True, slots=True)
class Benchmark:
    """One operation. A round of the timer carries out ``operations`` of them.

    ``prepare`` makes the data and returns the timer; only a process that measures calls it.
    """

    name: str
    text: str
    prepare: Callable[[], Timer]
    operations: int = 1


def _prepare(operation: str, clients: int) -> Timer:
    cluster = TemporaryCluster(Start(no_stress=True)).__enter__()
    atexit.register(cluster.close)
    if operation == "read":
        _load(cluster, "write", 64, 10 * KEYS)  # so that there are keys to read
    return partial(_load, cluster, operation, clients)


def _load(cluster: TemporaryCluster, operation: str, clients: int, operations: int) -> float:
    """Seconds that so many operations of all clients together take; reads are linearizable."""
    reads = int(operation == "read")
    per_client = math.ceil(operations / clients)
    mix = Mix(clients, reads, 1 - reads, value_size=256, keys=KEYS, operations=per_client)
    figures = run_load(cluster.addresses, mix)
    if figures["errors"]:
        raise StressFailed(f"{figures['errors']:,} operations failed")
    return float(figures["seconds"]) * operations / int(figures["operations"])


CLUSTER = tuple(
    Benchmark(
        f"cluster.{operation}.{clients}",
        f"a {operation}, clients: {clients}, three nodes",
        partial(_prepare, operation, clients),
    )
    for operation, clients in (("write", 1), ("write", 8), ("write", 64), ("read", 64))
)
