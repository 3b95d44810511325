"""Tests polling the status of nodes over real HTTP connections."""

from __future__ import annotations

import asyncio
import json
import time
from collections.abc import Callable
from pathlib import Path

import pytest
from msgspec.structs import fields

from kvtop.collectors.cluster.catalog import path_of
from kvtop.collectors.cluster.certificates import Certificates
from kvtop.collectors.cluster.collector import MAX_SILENT_SECONDS, ClusterCollector
from kvtop.collectors.cluster.description import load_description
from kvtop.collectors.cluster.membership import Membership
from kvtop.collectors.cluster.pages import TIMEOUT_SECONDS
from kvtop.model.events import (
    CollectorStatus,
    Event,
    Health,
    NodeProbes,
    NodeState,
    NodeStatus,
    Role,
)
from kvtop.workload.status import NodeReport
from tests.collectors.cluster.stores import DESCRIPTION, membership_of
from tests.collectors.helpers import collect, of_kind

pytestmark = pytest.mark.live


def newest_answers(events: list[Event]) -> dict[str, NodeStatus]:
    return {status.name: status for status in of_kind(events, NodeStatus) if status.lag is not None}


def started_collector() -> ClusterCollector:
    membership = Membership(load_description(path_of("raft")), Certificates())
    return ClusterCollector(membership, is_started=True, counts_throughput=False)


def report(name: str, role: str, commit: int, term: int = 3) -> NodeReport:
    """Return a report in which all other fields are 0."""
    named = {"name": name, "role": role, "commit": commit, "term": term, "leader": "node0"}
    named |= {"keys": 5, "fdatasync_p99": 0.002, "peers": (), "voters": (0, 1, 2), "learners": ()}
    named |= {"snapshot_running": False, "failure": ""}
    needed = [field.name for field in fields(NodeReport) if field.required]
    return NodeReport(**(dict.fromkeys(needed, 0) | named))  # type: ignore[arg-type]


async def serve(respond: Callable[[], bytes | None]) -> tuple[asyncio.Server, int]:
    """Start a status server. If ``respond`` returns None, the node hangs."""

    async def handle(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        request = await reader.readuntil(b"\r\n\r\n")
        body = respond() if b"/status" in request else b"{}"
        if body is None:
            await asyncio.sleep(10)
        else:
            writer.write(b"HTTP/1.0 200 OK\r\nContent-Length: %d\r\n\r\n%s" % (len(body), body))
        writer.close()

    server = await asyncio.start_server(handle, "127.0.0.1", 0)
    return server, server.sockets[0].getsockname()[1]


async def test_lag_is_measured_against_the_leader_of_the_highest_term() -> None:
    reports = [
        report("node0", "leader", 100, term=3),
        report("node1", "follower", 93),
        report("node2", "leader", 500, term=2),
    ]
    collector = started_collector()
    servers = []
    for item in reports:
        body = json.dumps(item.to_json()).encode()
        server, port = await serve(lambda body=body: body)  # type: ignore[misc]
        servers.append(server)
        collector.set_process(item.name, 4242, NodeState.UP, port)
    events = await collect(
        collector,
        lambda events: len(newest_answers(events)) == 3 and bool(of_kind(events, CollectorStatus)),
    )
    for server in servers:
        server.close()
    statuses = {e.name: e for e in events if isinstance(e, NodeStatus)}
    assert statuses["node0"].role is Role.LEADER and statuses["node0"].lag == 0
    assert statuses["node1"].role is Role.FOLLOWER and statuses["node1"].lag == 7
    assert statuses["node1"].fdatasync_p99 == 0.002 and statuses["node1"].keys == 5
    assert statuses["node2"].lag == 0
    status = next(e for e in events if isinstance(e, CollectorStatus))
    assert status.health is Health.OK


async def test_a_silent_node_has_no_metrics_and_a_paused_one_is_not_polled() -> None:
    polls = 0

    def hang() -> None:
        nonlocal polls
        polls += 1

    server, port = await serve(hang)
    collector = started_collector()
    collector.seconds_to_start = 0.0
    collector.set_process("node0", 7, NodeState.UP, port)
    events = await collect(collector, lambda events: any(isinstance(e, NodeStatus) for e in events))
    silent = next(e for e in events if isinstance(e, NodeStatus))
    assert silent.state is NodeState.UP and silent.role is Role.UNKNOWN
    assert silent.commit is silent.lag is silent.keys is None and "no response" in silent.error
    assert polls
    polls = 0
    collector.set_process("node0", 7, NodeState.PAUSED, port)
    events = await collect(collector, lambda events: any(isinstance(e, NodeStatus) for e in events))
    paused = next(e for e in events if isinstance(e, NodeStatus))
    assert (paused.state, paused.pid, paused.error) == (NodeState.PAUSED, 7, "")
    assert not polls
    server.close()


@pytest.mark.slow
async def test_a_node_is_not_blamed_for_a_timeout_while_kvtop_was_stalled() -> None:
    body = json.dumps(report("node0", "leader", 100).to_json()).encode()
    polls = 0

    def stall_once() -> bytes:
        nonlocal polls
        polls += 1
        if polls == 2:
            time.sleep(1.1 * max(MAX_SILENT_SECONDS, TIMEOUT_SECONDS))  # It shares the event loop.
        return body

    server, port = await serve(stall_once)
    collector = started_collector()
    collector.set_process("node0", 7, NodeState.UP, port)

    events = await collect(collector, lambda events: polls > 3)

    server.close()
    assert not any(status.error for status in of_kind(events, NodeStatus))


async def test_a_starting_node_is_up_once_it_responds() -> None:
    body = json.dumps(report("node0", "candidate", 0).to_json()).encode()
    collector = started_collector()
    collector.set_process("node0", 7, NodeState.STARTING, 1)
    events = await collect(collector, lambda events: any(isinstance(e, NodeStatus) for e in events))
    assert next(e.state for e in events if isinstance(e, NodeStatus)) is NodeState.STARTING
    server, port = await serve(lambda: body)
    collector.set_process("node0", 7, NodeState.STARTING, port)
    events = await collect(
        collector, lambda events: 0 in [e.commit for e in of_kind(events, NodeStatus)]
    )
    server.close()
    newest = [e for e in events if isinstance(e, NodeStatus)][-1]
    assert newest.state is NodeState.UP and newest.role is Role.CANDIDATE


async def test_a_node_that_has_responded_is_never_starting_again() -> None:
    body = json.dumps(report("node0", "follower", 0).to_json()).encode()
    responses = [body]
    server, port = await serve(lambda: responses.pop() if responses else None)
    collector = started_collector()
    collector.set_process("node0", 7, NodeState.STARTING, port)
    events = await collect(
        collector, lambda events: any(e.error for e in of_kind(events, NodeStatus))
    )
    server.close()
    states = [e.state for e in events if isinstance(e, NodeStatus)]
    assert states[0] is NodeState.UP and states[-1] is NodeState.UP
    assert any(isinstance(e, CollectorStatus) and e.health is Health.UNAVAILABLE for e in events)


async def test_a_node_that_never_responds_stops_counting_as_starting() -> None:
    collector = started_collector()
    collector.seconds_to_start = 1.0
    collector.set_process("node0", 7, NodeState.STARTING, 1)
    events = await collect(
        collector, lambda events: any(e.error for e in of_kind(events, NodeStatus))
    )
    states = [e.state for e in events if isinstance(e, NodeStatus)]
    assert states[0] is NodeState.STARTING and states[-1] is NodeState.UP


async def test_a_test_read_with_a_servers_error_is_counted(tmp_path: Path) -> None:
    async def handle(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        status = 503 if b"/read" in await reader.readuntil(b"\r\n\r\n") else 200
        writer.write(b'HTTP/1.0 %d X\r\n\r\n{"role": "leader"}' % status)
        writer.close()

    membership = membership_of(tmp_path, 'test_read = [{ request = "/read" }]' + DESCRIPTION)
    async with await asyncio.start_server(handle, "127.0.0.1", 0) as server:
        await membership.add_endpoints([("", *server.sockets[0].getsockname())])
        events = await collect(
            ClusterCollector(membership), lambda events: bool(of_kind(events, NodeProbes))
        )

    first = of_kind(events, NodeProbes)[0]
    assert first.failed_reads and not first.test_reads
