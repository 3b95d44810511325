"""Tests ``--endpoints``: detecting the kind of store, silent members, and local processes."""

from __future__ import annotations

import asyncio
import os
import socket

import pytest

from kvtop.collectors.cluster.endpoints import EndpointsCollector, find_listeners
from kvtop.collectors.cluster.status import EtcdCollector
from kvtop.model.events import Event, NodeState, NodeStatus, Role, TargetsChanged
from kvtop.workload.supervisor.plan import free_ports
from kvtop.workload.supervisor.protocol import Start, Stress
from tests.collectors.helpers import collect
from tests.environment import needs_tool
from tests.workload.harness import SupervisedCluster

pytestmark = pytest.mark.live


def last(events: list[Event]) -> dict[str, NodeStatus]:
    """Return the newest status of each node."""
    return {event.name: event for event in events if isinstance(event, NodeStatus)}


async def test_a_listener_is_found_by_its_address(monkeypatch: pytest.MonkeyPatch) -> None:
    resolve = socket.getaddrinfo

    def resolve_without_dns(host: str, port: int | None, **options: int) -> object:
        address = "127.0.0.1" if host == "localhost" else host
        return resolve(address, port, **options | {"flags": socket.AI_NUMERICHOST})

    monkeypatch.setattr(socket, "getaddrinfo", resolve_without_dns)
    server = await asyncio.start_server(lambda r, w: None, "127.0.0.1", 0)
    port = server.sockets[0].getsockname()[1]
    (other,) = free_ports(1)
    addresses = {
        "here": ("localhost", port),
        "nobody": ("127.0.0.1", other),
        "elsewhere": ("192.0.2.1", port),
        "unknown": ("nosuch.invalid", port),
    }
    assert find_listeners(addresses) == {"here": os.getpid()}
    server.close()


async def test_a_closed_port_and_an_unknown_server_have_different_errors() -> None:
    def greet_and_close(_: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(b"hello\n")
        writer.close()

    server = await asyncio.start_server(greet_and_close, "127.0.0.1", 0)
    port, (closed,) = server.sockets[0].getsockname()[1], free_ports(1)
    collector = EndpointsCollector([("127.0.0.1", port), ("127.0.0.1", closed)], lambda t: None)
    events = await collect(collector, lambda events: len(last(events)) == 2)
    statuses = last(events)
    assert {status.state for status in statuses.values()} == {NodeState.SILENT}
    assert statuses[f"127.0.0.1:{closed}"].error == "Connection refused"
    assert "neither etcd" in statuses[f"127.0.0.1:{port}"].error
    assert all(status.commit is None and status.pid is None for status in statuses.values())
    server.close()


async def test_kvtop_nodes_are_detected_and_profiled() -> None:
    async with SupervisedCluster(Start(no_stress=True)) as cluster:
        nodes = {cluster.started(f"node{n}").status_port: n for n in range(3)}
        collector = EndpointsCollector([("127.0.0.1", p) for p in nodes if p], lambda t: None)
        pids = {cluster.started(f"node{n}").pid for n in range(3)}
        for _ in range(20):
            # On a busy machine, a node may miss the first polls.
            targets = await collector.discover_targets()
            if len(targets) == len(pids):
                break
        assert {target.pid for target in targets} == pids
        assert collector.title == "3 endpoints: kvtop"


@needs_tool("etcd")
async def test_etcd_members_report_their_metrics() -> None:
    async with SupervisedCluster(Start(cluster="etcd", clients=2)) as cluster:
        await cluster.wait_for(Stress, lambda event: event.operations > 0)
        started = [cluster.started(f"node{n}") for n in range(3)]
        ports = {event.name: event.port or 0 for event in started}
        endpoints = EndpointsCollector([("127.0.0.1", p) for p in ports.values()], lambda t: None)
        (silent,) = free_ports(1)
        collector = EtcdCollector()
        for event in started:
            collector.set_process(event.name, event.pid, NodeState.UP, "127.0.0.1", event.port or 0)
        collector.set_process("node3", None, NodeState.STARTING, "127.0.0.1", silent)

        def complete(events: list[Event]) -> bool:
            statuses = last(events)
            measured = [s for s in statuses.values() if s.fdatasync_p99 and s.keys and s.db_size]
            return len(measured) == 3 and all(s.lag is not None for s in measured)

        statuses_by_name = last(await collect(collector, complete))
        assert statuses_by_name.pop("node3").state is NodeState.STARTING
        assert sorted(s.role for s in statuses_by_name.values()).count(Role.LEADER) == 1
        leader = next(s.name for s in statuses_by_name.values() if s.role is Role.LEADER)
        assert {s.leader for s in statuses_by_name.values()} == {leader}
        assert all(
            s.commit and s.applied and s.fdatasyncs and s.term for s in statuses_by_name.values()
        )

        targets = await endpoints.discover_targets()
        assert {target.pid for target in targets} == {event.pid for event in started}
        assert endpoints.title.startswith("3 endpoints: etcd 3.")

        def has_all_targets(events: list[Event]) -> bool:
            changes = [e for e in events if isinstance(e, TargetsChanged)]
            return bool(changes) and len(changes[-1].targets) == 3

        await collect(endpoints, has_all_targets)
