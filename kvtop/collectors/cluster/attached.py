"""Polls the nodes of a running ``raft_server`` for their status and the requests they answered."""

from __future__ import annotations

import asyncio
import time
from collections import Counter
from contextlib import suppress

from msgspec.structs import replace

from kvtop.collectors.cluster.status import TIMEOUT, ClusterCollector, TargetsCallback, follow
from kvtop.collectors.cluster.store_processes import NodeProcess, Store, nodes_of, status_host
from kvtop.linux.procfs import process_exists
from kvtop.model.events import (
    CollectorStatus,
    Emit,
    Health,
    NodeState,
    NodeStatus,
    Role,
    StressStats,
    Target,
)
from kvtop.targets.attach import AttachError, target_of
from kvtop.util.histogram import Histogram
from kvtop.util.http_client import HttpError
from kvtop.util.scheduler import seconds_until_tick
from kvtop.workload.status import RequestTotals, fetch_request_totals

_NO_TOTALS = "No node reports its requests. Check that the nodes respond: kvtop kv status."


class AttachedStoreCollector(ClusterCollector):
    """Emits a NodeStatus per node, StressStats for all clients together, and TargetsChanged."""

    def __init__(self, store: Store, on_change: TargetsCallback) -> None:
        super().__init__()
        self._store = store
        self._on_change = on_change
        self._processes: dict[str, NodeProcess] = {}

    @property
    def title(self) -> str:
        """A heading that says whose latencies the charts show."""
        return f"{len(self._nodes)}-node Raft cluster, requests timed in the nodes"

    async def discover_targets(self) -> tuple[Target, ...]:
        """Return the running nodes that may be profiled."""
        self._processes = await asyncio.to_thread(nodes_of, self._store)
        expected = {name for node in self._processes.values() for name in node.local_peers}
        targets = []
        for name in sorted({*self._nodes, *self._processes, *expected}):
            node = self._processes.get(name)
            if node is None:
                self.set_process(name, None, NodeState.DOWN, host="", status_port=0)
                continue
            self.set_process(name, node.pid, NodeState.UP, host="", status_port=node.status_port)
            with suppress(AttachError):  # It has just exited.
                targets.append(replace(target_of(node.pid), label=name, role=Role.UNKNOWN))
        return tuple(targets)

    async def run(self, emit: Emit) -> None:
        """Poll the nodes and track their processes until cancelled."""
        async with asyncio.TaskGroup() as group:
            group.create_task(super().run(emit))
            group.create_task(self._report_requests(emit))
            group.create_task(follow(self.discover_targets, self._on_change, emit))

    async def fetch_node_status(
        self, name: str, pid: int | None, host: str, port: int
    ) -> NodeStatus:
        """Fetch one node's status, but do not believe the PID in it. Raises HttpError."""
        node = self._processes.get(name)
        if node is None or not process_exists(node.pid):
            return NodeStatus(time.monotonic(), name, None, NodeState.DOWN)
        host = await _checked_host(node)
        status = await super().fetch_node_status(name, pid, host, node.status_port)
        return replace(status, pid=node.pid)

    async def _report_requests(self, emit: Emit) -> None:
        """Emit what all nodes have answered since the previous poll."""
        previous: dict[NodeProcess, RequestTotals] = {}
        polled_at, operations = time.monotonic(), 0
        health = Health.STARTING
        while True:
            nodes = list(self._processes.values())
            began, polled_at = polled_at, time.monotonic()
            fetched = zip(nodes, await asyncio.gather(*map(_totals_of, nodes)), strict=True)
            current = {node: totals for node, totals in fetched if totals is not None}
            pairs = [(previous[node], current[node]) for node in current.keys() & previous.keys()]
            if pairs:
                stats = _difference(pairs, polled_at, polled_at - began)
                operations += stats.operations
                emit(replace(stats, total_operations=operations))
            # Why a node has stopped responding is for the Raft pane to say.
            if health is not Health.OK:
                before, health = health, Health.OK if current else Health.UNAVAILABLE
                if health is not before:
                    emit(
                        CollectorStatus(polled_at, "stress", health, "" if current else _NO_TOTALS)
                    )
            previous = current
            await asyncio.sleep(seconds_until_tick(self.interval))


async def _checked_host(node: NodeProcess) -> str:
    """Return where to connect to a node. Call this for each connection: ports change hands."""
    host = await asyncio.to_thread(status_host, node)
    if host is None:
        raise HttpError(f"it does not listen on port {node.status_port} of a loopback address")
    return host


async def _totals_of(node: NodeProcess) -> RequestTotals | None:
    try:
        return await fetch_request_totals(await _checked_host(node), node.status_port, TIMEOUT)
    except HttpError:
        return None


def _difference(
    pairs: list[tuple[RequestTotals, RequestTotals]], now: float, interval: float
) -> StressStats:
    """Add up what is new in each node's second reading. Nodes do not know their clients' errors."""
    buckets, reads = Counter[int](), 0
    for before, after in pairs:
        buckets += Counter(dict(after.latencies)) - Counter(dict(before.latencies))
        reads += max(0, after.reads - before.reads)
    latencies = Histogram.from_buckets(buckets.items(), max(after.longest for _, after in pairs))
    reads = min(reads, latencies.count)
    return StressStats(
        now,
        interval,
        operations=latencies.count,
        errors=0,
        reads=reads,
        writes=latencies.count - reads,
        p50=latencies.quantile(0.5),
        p99=latencies.quantile(0.99),
        p999=latencies.quantile(0.999),
        clients=0,
        total_operations=0,
        total_errors=0,
        buckets=tuple(sorted(latencies.log2_buckets().items())),
    )
