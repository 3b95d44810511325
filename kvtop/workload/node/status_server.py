"""A node's HTTP status port.

GET /status returns a `NodeReport`, /requests the `RequestTotals`, and /health 200 or 503.
"""

from __future__ import annotations

import json
import os
import socket
import time
from bisect import bisect_left
from collections.abc import Callable, Collection
from http import HTTPStatus
from itertools import accumulate
from math import inf

from msgspec import to_builtins

from kvtop.util.histogram import Histogram
from kvtop.util.http_server import HttpServer, encode_response, text_response
from kvtop.workload.node.kvserver import KvServer
from kvtop.workload.raft.types import RaftRole
from kvtop.workload.rpc.owner import is_trusted, peer_user
from kvtop.workload.rpc.provider import Provider
from kvtop.workload.status import NodeReport, PeerProgress, RequestTotals, node_name

_LATENCY_BOUNDS = (*(1e-6 * 2 ** (step / 4) for step in range(12, 105)), inf)
"""The upper bounds of the latency buckets, in seconds. They run from 8 µs to about a minute, in
steps of 19%."""


def build_report(server: KvServer, provider: Provider, started: float) -> NodeReport:
    """Return the node's current status. ``started`` is when its process started."""
    raft, options, persister = server.raft, server.options, server.persister
    sync_latency = server.disk.sync_latency.merged()
    snapshot = persister.snapshot
    config = raft.configuration
    is_learner = options.id in config.learners and raft.role is RaftRole.FOLLOWER
    now = time.monotonic()
    return NodeReport(
        time=now,
        name=node_name(options.id),
        id=options.id,
        pid=os.getpid(),
        role="learner" if is_learner else raft.role.value,
        term=raft.term,
        vote=raft.vote,
        leader=None if raft.leader is None else node_name(raft.leader),
        commit=raft.log.committed,
        applied=raft.applied_index,
        last_index=raft.log.last_index,
        first_index=raft.log.snapshot_index + 1,
        peers=_peer_progress(server),
        voters=tuple(sorted(config.voters)),
        learners=tuple(sorted(config.learners)),
        keys=len(server.machine.map),
        sessions=server.machine.session_count,
        elections=server.elections,
        leader_changes=server.leader_changes,
        fdatasyncs=server.disk.syncs,
        fdatasync_p50=sync_latency.quantile(0.5),
        fdatasync_p99=sync_latency.quantile(0.99),
        fdatasync_max=sync_latency.maximum if sync_latency.count else None,
        wal_bytes=server.disk.bytes_written,
        wal_segments=persister.segment_count,
        queued_writes=server.writes.count,
        queued_reads=server.reads.count,
        queued_syncs=persister.queue_length,
        client_connections=len(provider.connections),
        requests=server.requests,
        snapshot_index=snapshot.meta.index if snapshot else None,
        snapshot_size=snapshot.size if snapshot else None,
        snapshot_running=server.disk.saving_snapshot,
        uptime=now - started,
        fdatasync_buckets=tuple(sorted(sync_latency.log2_buckets().items())),
        failure=server.failure or server.disk.full_reason,
        cluster=options.cluster,
        fdatasync_seconds=server.disk.sync_seconds,
        leader_seconds=None if server.elected_at is None else now - server.elected_at,
        campaign_seconds=server.campaign_seconds,
        first_commit_seconds=server.first_commit_seconds,
        unproven=raft.hard_state.is_unproven,
        removed=tuple(sorted(config.removed)),
    )


def request_totals(server: KvServer) -> RequestTotals:
    """Return the counts and the latency histogram of the requests answered so far."""
    latencies = Histogram()
    latencies.merge(server.reads.latencies)
    latencies.merge(server.write_latencies)
    counts = [0] * len(_LATENCY_BOUNDS)
    for seconds, count in latencies.durations():
        counts[bisect_left(_LATENCY_BOUNDS, seconds)] += count
    buckets = zip((f"{bound:.4g}" for bound in _LATENCY_BOUNDS), accumulate(counts), strict=True)
    return RequestTotals(server.reads.latencies.count, server.write_latencies.count, tuple(buckets))


def _peer_progress(server: KvServer) -> tuple[PeerProgress, ...]:
    return tuple(
        PeerProgress(
            name=node_name(node),
            id=node,
            match=progress.match,
            next=progress.next,
            state=progress.state.value,
            inflight_messages=progress.inflight,
            inflight_bytes=progress.inflight_bytes,
            snapshot_offset=progress.transfer.offset if progress.transfer else None,
        )
        for node, progress in sorted(server.raft.peers.items())
    )


class StatusServer(HttpServer):
    """The HTTP server for a node's /status, /requests and /health pages."""

    def __init__(
        self,
        report: Callable[[], NodeReport],
        totals: Callable[[], RequestTotals],
        names: Collection[str] = (),
        is_shared: bool = False,
    ) -> None:
        """Create the server. ``names`` are DNS names by which clients may address this node.

        Unless ``is_shared`` is set, only this user and root are served.
        """
        super().__init__(self._status_page, (*names, socket.gethostname()))
        self._report = report
        self._totals = totals
        self._is_shared = is_shared

    def refusal(self, connection: socket.socket) -> str:
        """Refuse other users, unless the store is shared. Raises OSError."""
        if self._is_shared or is_trusted(
            peer_user(connection.getsockname(), connection.getpeername())
        ):
            return ""
        return "The store belongs to another user."

    def _status_page(self, path: bytes) -> bytes:
        if path == b"/status":
            return _json_response(self._report().to_json())
        if path == b"/requests":
            return _json_response(to_builtins(self._totals()))
        if path == b"/health":
            if problem := self._report().problem:
                return text_response(HTTPStatus.SERVICE_UNAVAILABLE, problem)
            return text_response(HTTPStatus.OK, "ok")
        return text_response(HTTPStatus.NOT_FOUND, "try /status or /health")


def _json_response(data: object) -> bytes:
    return encode_response(HTTPStatus.OK, "application/json", f"{json.dumps(data)}\n".encode())
