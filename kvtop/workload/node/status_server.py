"""A node's HTTP status port.

GET /status returns a `NodeReport`, /requests the `RequestTotals`, and /health 200 or 503.
"""

from __future__ import annotations

import asyncio
import json
import os
import socket
import time
from bisect import bisect_left
from collections.abc import Callable, Collection
from http import HTTPStatus
from itertools import accumulate
from math import inf

import h11
from msgspec import to_builtins

from kvtop.util.cross_origin import refusal
from kvtop.util.histogram import Histogram
from kvtop.util.http_stream import encode_response, header_value
from kvtop.workload.node.kvserver import KvServer
from kvtop.workload.raft.types import RaftRole
from kvtop.workload.rpc.flow import FlowControlled
from kvtop.workload.rpc.provider import Listener, Provider
from kvtop.workload.status import NodeReport, PeerProgress, RequestTotals, node_name

_LATENCY_BOUNDS = (*(1e-6 * 2 ** (step / 4) for step in range(12, 105)), inf)
"""From 8 µs to a minute, each 19% above the one before."""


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
    )


def request_totals(server: KvServer) -> RequestTotals:
    """Return what the node has answered so far."""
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


MAX_HEADER_BYTES = 8192
MAX_CONNECTIONS = 64


class _Request(FlowControlled):
    """One connection, which is closed after one request."""

    def __init__(self, server: StatusServer) -> None:
        super().__init__()
        self._server = server
        self._parser = h11.Connection(h11.SERVER)
        self._bytes_left = MAX_HEADER_BYTES

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        connections = self._server.connections
        connections[self] = None
        if len(connections) > MAX_CONNECTIONS:
            # Drop the oldest, so that idle connections cannot lock out other clients.
            oldest = next(iter(connections))
            del connections[oldest]
            oldest.abort()

    def connection_lost(self, exc: Exception | None) -> None:
        super().connection_lost(exc)
        self._server.connections.pop(self, None)

    def data_received(self, data: bytes) -> None:
        if self.transport is None or self.transport.is_closing():
            return
        response = self._parse_and_respond(data)
        if response is not None:
            self.transport.write(response)
            self.close()

    def _parse_and_respond(self, data: bytes) -> bytes | None:
        """Return the response, or None while the request's headers are incomplete."""
        self._parser.receive_data(data[: self._bytes_left])
        self._bytes_left -= len(data)
        try:
            event = self._parser.next_event()
        except h11.RemoteProtocolError:
            return _bad_request()
        if isinstance(event, h11.Request):
            return self._server.respond(event)
        return _bad_request() if self._bytes_left <= 0 else None


class StatusServer(Listener):
    """The HTTP server. It checks Host and Origin, so that web pages cannot query it."""

    def __init__(
        self,
        report: Callable[[], NodeReport],
        totals: Callable[[], RequestTotals],
        names: Collection[str] = (),
    ) -> None:
        """``names`` are DNS names by which clients may address this node."""
        super().__init__(lambda: _Request(self))
        self._report = report
        self._totals = totals
        self._names = (*names, socket.gethostname())

    def respond(self, request: h11.Request) -> bytes:
        """Return the complete HTTP response to a request."""
        if request.method != b"GET":
            return _bad_request()
        host, origin = header_value(request, "host"), header_value(request, "origin")
        if reason := refusal(host, origin, self._names):
            return _text_response(HTTPStatus.FORBIDDEN, reason)
        path = request.target.partition(b"?")[0]
        if path == b"/status":
            return _json_response(self._report().to_json())
        if path == b"/requests":
            return _json_response(to_builtins(self._totals()))
        if path == b"/health":
            if problem := self._report().problem:
                return _text_response(HTTPStatus.SERVICE_UNAVAILABLE, problem)
            return _text_response(HTTPStatus.OK, "ok")
        return _text_response(HTTPStatus.NOT_FOUND, "try /status or /health")


def _json_response(data: object) -> bytes:
    return encode_response(HTTPStatus.OK, "application/json", f"{json.dumps(data)}\n".encode())


def _bad_request() -> bytes:
    return _text_response(HTTPStatus.BAD_REQUEST, "bad request")


def _text_response(status: HTTPStatus, line: str) -> bytes:
    return encode_response(status, "text/plain", f"{line}\n".encode())
