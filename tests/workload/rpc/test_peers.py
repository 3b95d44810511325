"""How a node learns the addresses of its peers and sends messages to them."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import closing

import pytest

from kvtop.workload.raft.entries import EntryCodec
from kvtop.workload.raft.types import AppendEntries, Entry, EntryKind, Heartbeat, RaftMessage
from kvtop.workload.rpc.addresses import NodeAddress, members, read_addresses
from kvtop.workload.rpc.peers import MAX_NODES, RAFT_MESSAGE, Peers
from kvtop.workload.rpc.raft_messages import MessageCodec
from tests.collectors.helpers import until

CLUSTER = 77
OWN = NodeAddress("127.0.0.1", 7000)
CONFIGURED = NodeAddress("127.0.0.1", 7001)
ANNOUNCED = NodeAddress("127.0.0.1", 7002)


def make_peers(others: dict[int, NodeAddress]) -> Peers:
    """Return the peers of node 0."""
    codec = MessageCodec(CLUSTER, EntryCodec())
    return Peers(0, {0: OWN, **others}, members(CLUSTER, {0: OWN}), codec)


def address_of(server: asyncio.Server) -> NodeAddress:
    return NodeAddress("127.0.0.1", server.sockets[0].getsockname()[1])


@pytest.fixture
async def peers() -> AsyncIterator[Peers]:
    with closing(make_peers({1: CONFIGURED})) as peers:
        yield peers


async def test_announced_address_of_a_new_node_is_learned(peers: Peers) -> None:
    peers.learn_addresses(members(CLUSTER, {2: ANNOUNCED}), voters={0, 1})

    assert peers.addresses == {0: OWN, 1: CONFIGURED, 2: ANNOUNCED}
    assert read_addresses(peers.members()) == peers.addresses
    assert peers.members().cluster == CLUSTER


async def test_voters_cannot_change_their_addresses(peers: Peers) -> None:
    peers.learn_addresses(members(CLUSTER, {2: ANNOUNCED}), voters={0, 1})

    peers.learn_addresses(members(CLUSTER, {1: ANNOUNCED, 2: CONFIGURED}), voters={0, 1, 2})

    assert peers.addresses == {0: OWN, 1: CONFIGURED, 2: ANNOUNCED}


@pytest.mark.live
async def test_removed_node_can_rejoin_at_a_new_address(peers: Peers) -> None:
    peers.start()

    peers.learn_addresses(members(CLUSTER, {1: ANNOUNCED}), voters={0})

    assert peers.addresses == {0: OWN, 1: ANNOUNCED}


async def test_announcement_from_a_different_cluster_is_rejected(peers: Peers) -> None:
    with pytest.raises(ValueError, match="different cluster"):
        peers.learn_addresses(members(CLUSTER + 1, {2: ANNOUNCED}), voters=())


async def test_number_of_known_nodes_is_bounded(peers: Peers) -> None:
    too_many = dict.fromkeys(range(2, 3 * MAX_NODES), ANNOUNCED)

    peers.learn_addresses(members(CLUSTER, too_many), voters=())

    assert len(peers.addresses) == MAX_NODES


@pytest.mark.live
async def test_connections_to_an_old_address_are_closed_immediately() -> None:
    accepted: list[object] = []  # Keeps the streams from being garbage-collected and closed.
    server = await asyncio.start_server(lambda *streams: accepted.append(streams), "127.0.0.1", 0)
    peers = make_peers({1: address_of(server), 2: address_of(server)})
    peers.start()
    channels = [link._main for link in peers._links.values()]
    await until(lambda: all(channel.connected for channel in channels))

    peers.learn_addresses(members(CLUSTER, {1: ANNOUNCED, 2: ANNOUNCED}), voters=())

    assert not any(channel.connected for channel in channels)
    peers.close()
    server.close()


@pytest.mark.live
async def test_large_message_is_sent_once_and_heartbeats_overtake_it() -> None:
    codec = MessageCodec(CLUSTER, EntryCodec())
    received: asyncio.Queue[RaftMessage] = asyncio.Queue()
    large_frames = 0

    async def read_until_large_frame(reader: asyncio.StreamReader, writer: object) -> None:
        nonlocal large_frames
        while True:
            size = int.from_bytes(await reader.readexactly(4), "big")
            if size > 1 << 20:
                large_frames += 1
                return
            payload = (await reader.readexactly(size))[8:]
            name, body = payload.split(b"\0", 1)
            if name == RAFT_MESSAGE:
                received.put_nowait(codec.decode(body))

    server = await asyncio.start_server(read_until_large_frame, "127.0.0.1", 0)
    peers = make_peers({1: address_of(server)})
    peers.start()
    large_message = AppendEntries(
        0, 1, 1, 0, 0, (Entry(1, 1, EntryKind.NORMAL, bytes(8 << 20)),), 0
    )
    heartbeat = Heartbeat(0, 1, 1, 0)

    await until(lambda: peers.send(large_message))
    for _ in range(20):
        peers.send(large_message)
    async with asyncio.timeout(20):
        while received.empty():
            peers.send(heartbeat)
            await asyncio.sleep(0.01)

    assert await received.get() == heartbeat
    assert peers._links[1]._main.unsent < 9 << 20
    assert large_frames == 1
    peers.close()
    server.close()
