"""A node's connections to the other nodes of its cluster.

Raft messages are sent one-way and may be dropped, which Raft tolerates.

A node announces its own address at the start of every connection, so a running cluster learns
where a new node listens. An announcement never replaces the known address of a voter, because the
configured route to it may lead through a proxy.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Collection, Mapping

from kvtop.workload.raft.types import AppendEntries, InstallSnapshot, RaftMessage
from kvtop.workload.rpc.addresses import NodeAddress, members, read_addresses
from kvtop.workload.rpc.channel import Channel
from kvtop.workload.rpc.kv_pb2 import Members
from kvtop.workload.rpc.raft_messages import MessageCodec

logger = logging.getLogger("node")

RAFT_MESSAGE = b"raft4"
"""The name of the one-way RPC that carries Raft messages. Change it whenever their format
changes."""
ANNOUNCE = b"announce"
MAX_NODES = 1000
"""The maximum number of known node addresses, which bounds the outgoing connections. Further
addresses are ignored."""
MAX_UNSENT = 32 << 20
"""Bytes that may be buffered for a slow peer. Beyond that, entries and snapshots are dropped."""
_LARGE_MESSAGE_BYTES = 64 << 10
"""The size above which a message is not retransmitted while its first copy may still be in
transit."""
_MIN_LINK_BYTES_PER_SECOND = 1 << 20
_MAX_LINK_LATENCY_SECONDS = 1.0
"""The latency allowance for a large message. The message is not retransmitted until this time, plus
its transfer time at `_MIN_LINK_BYTES_PER_SECOND`, has passed. On a slower link, it may be sent
twice.
"""


class _Link:
    """Two connections to one peer, so that heartbeats can overtake a large message."""

    def __init__(self, address: NodeAddress, greeting: tuple[bytes, bytes]) -> None:
        host, port = address.host, address.port
        # Peers retry sooner than clients, so a restarted node hears its leader before it times out.
        self._main = Channel(host, port, min_backoff=0.01, max_backoff=0.2, greeting=greeting)
        self._urgent = Channel(host, port, min_backoff=0.01, max_backoff=0.2, greeting=greeting)
        self._large_message_key: tuple[int, int, int] | None = None
        """Identifies the last replication message, so that a retransmission can be recognized:
        (connection count, term, log index or snapshot offset). None unless that message was large
        and was sent.
        """
        self._retransmit_at = 0.0

    def start(self) -> None:
        self._main.start()
        self._urgent.start()

    def close(self) -> None:
        self._main.close()
        self._urgent.close()

    def send(self, message: RaftMessage, body: bytes) -> bool:
        is_congested = self._main.is_congested
        if not isinstance(message, (AppendEntries, InstallSnapshot)):
            channel = self._urgent if is_congested else self._main
            return channel.send(RAFT_MESSAGE, body)

        key = None
        if len(body) > _LARGE_MESSAGE_BYTES:
            position = message.prev_index if isinstance(message, AppendEntries) else message.offset
            key = (self._main.connect_count, message.term, position)
            now = asyncio.get_running_loop().time()
            if key == self._large_message_key and now < self._retransmit_at:
                return True  # The first copy may still be in transit.
            transfer_seconds = len(body) / _MIN_LINK_BYTES_PER_SECOND
            self._retransmit_at = now + _MAX_LINK_LATENCY_SECONDS + transfer_seconds
        is_full = is_congested and self._main.unsent > MAX_UNSENT
        sent = not is_full and self._main.send(RAFT_MESSAGE, body)
        self._large_message_key = key if sent else None
        return sent


class Peers:
    """The addresses of all nodes, and a link to each of the other nodes."""

    def __init__(
        self,
        own_id: int,
        addresses: Mapping[int, NodeAddress],
        announcement: Members,
        codec: MessageCodec,
    ) -> None:
        """Create the links. ``announcement`` holds the cluster ID and this node's address."""
        self.addresses = dict(addresses)
        self.cluster = announcement.cluster
        self.partitioned = False
        """Fault injection: while this is set, all messages to and from peers are lost."""
        self._own_id = own_id
        self._codec = codec
        self._greeting = (ANNOUNCE, announcement.SerializeToString())
        self._links = {
            node: _Link(address, self._greeting)
            for node, address in addresses.items()
            if node != own_id
        }
        self._started = False
        self._warned_of_foreign_node = False

    def start(self) -> None:
        """Start connecting to all peers."""
        self._started = True
        for link in self._links.values():
            link.start()

    def close(self) -> None:
        """Close all connections."""
        for link in self._links.values():
            link.close()

    def send(self, message: RaftMessage) -> bool:
        """Send a Raft message. Return False if the peer is unknown, disconnected or too slow."""
        if self.partitioned:
            return True  # As in a real partition, the sender does not learn of the loss.
        link = self._links.get(message.receiver)
        return link is not None and link.send(message, self._codec.encode(message))

    def members(self) -> Members:
        """Return the cluster ID and all known addresses as a protobuf message."""
        return members(self.cluster, self.addresses)

    def learn_addresses(self, announced: Members, voters: Collection[int]) -> None:
        """Connect to the new or changed addresses in another node's announcement.

        An address that is already known for one of the ``voters`` is never replaced. Raises
        ValueError if the announcement comes from a different cluster.
        """
        if announced.cluster != self.cluster:
            self._warn_of_foreign_node(announced)
            raise ValueError("announcement from a different cluster")
        for node, address in read_addresses(announced).items():
            if self._accepts_address(node, address, voters):
                self._replace_link(node, address)

    def _accepts_address(self, node: int, address: NodeAddress, voters: Collection[int]) -> bool:
        if node == self._own_id:
            return False
        if node not in self.addresses:
            return len(self.addresses) < MAX_NODES
        return address != self.addresses[node] and node not in voters

    def _replace_link(self, node: int, address: NodeAddress) -> None:
        if node in self._links:
            self._links.pop(node).close()
        self.addresses[node] = address
        self._links[node] = link = _Link(address, self._greeting)
        if self._started:
            link.start()

    def _warn_of_foreign_node(self, announced: Members) -> None:
        if self._warned_of_foreign_node:
            return
        self._warned_of_foreign_node = True
        for node, address in read_addresses(announced).items():
            logger.warning(
                "refused node%d at %s: its configuration file or its data belongs to a different "
                "cluster. Use the same file for all nodes (localhost is not the same as "
                "127.0.0.1), then restart them.",
                node,
                address,
            )
