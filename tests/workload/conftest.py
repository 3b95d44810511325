"""Fixtures that run real nodes inside the test's own process."""

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path

import pytest
import redis.asyncio

from kvtop.workload.clerk.clerk import Clerk, Cluster
from kvtop.workload.node.kvserver import Options
from kvtop.workload.node.main import Node
from kvtop.workload.rpc.addresses import NodeAddress
from kvtop.workload.supervisor.plan import free_ports
from tests.collectors.helpers import until

ANY_PORT = NodeAddress("127.0.0.1", 0)


async def started(options: Options, resp: dict[int, NodeAddress] | None = None) -> Node:
    """Start a node on the address that its peers expect."""
    node = Node(options, options.peers[options.id], 0, resp or {})
    await node.start()
    return node


async def start_node(directory: Path) -> Node:
    """Start a one-node cluster and wait until it serves requests."""
    address = NodeAddress("127.0.0.1", free_ports(1)[0])
    options = Options(id=0, peers={0: address}, voters=(0,), directory=directory, election_ticks=5)
    return await leader_of([await started(options, {0: ANY_PORT})])


async def restarted(node: Node) -> Node:
    """Take a snapshot, stop the node, and return a new one on the same directory."""
    node.server.take_snapshot()
    await until(lambda: not node.server.disk.saving_snapshot)
    await node.stop()
    return await leader_of([await started(node.server.options, {0: ANY_PORT})])


@pytest.fixture
async def nodes(tmp_path: Path) -> AsyncIterator[list[Node]]:
    """A three-node cluster with a leader. A test may stop some of the nodes."""
    ports = free_ports(6)
    addresses = {node: NodeAddress("127.0.0.1", ports[node]) for node in range(3)}
    resp = {node: NodeAddress("127.0.0.1", ports[3 + node]) for node in range(3)}
    nodes = []
    for number in addresses:
        options = Options(
            id=number, peers=addresses, voters=(0, 1, 2), directory=tmp_path / f"{number}"
        )
        nodes.append(await started(options, resp))
    await leader_of(nodes)
    yield nodes
    for node in nodes:
        await node.stop()


async def leader_of(nodes: list[Node]) -> Node:
    """Wait until one of the nodes serves requests, and return it."""
    return await until(lambda: next((node for node in nodes if node.server.serving), None))


@pytest.fixture
async def node(tmp_path: Path) -> AsyncIterator[Node]:
    node = await start_node(tmp_path)
    yield node
    await node.stop()


@pytest.fixture
async def cluster(node: Node) -> AsyncIterator[Cluster]:
    """A client's connections to the ``node`` fixture."""
    cluster = Cluster({0: NodeAddress("127.0.0.1", node.provider.port)})
    yield cluster
    await cluster.close()


@pytest.fixture
async def clerk(cluster: Cluster) -> Clerk:
    return Clerk(cluster)


@pytest.fixture
async def client(node: Node) -> AsyncIterator[redis.asyncio.Redis]:
    client = redis.asyncio.Redis(host="127.0.0.1", port=node.resp_server.port, protocol=2)
    yield client
    await client.aclose()
