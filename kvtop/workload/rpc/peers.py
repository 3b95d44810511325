"""Connections to the other nodes: Raft messages leave one-way and may be lost, as Raft allows.

A node first sends its own address on every connection, so that a running cluster learns where a new
node is. The addresses of the command line stay, though: the way to a node may lead through a relay.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Collection, Mapping
from dataclasses import dataclass

from kvtop.workload.raft.types import AppendEntries, InstallSnapshot, Message
from kvtop.workload.rpc.channel import Channel
from kvtop.workload.rpc.kv_pb2 import Members
from kvtop.workload.rpc.raft_messages import MessageCodec

logger = logging.getLogger("node")

RAFT_MESSAGE, ANNOUNCE = b"raft2", b"announce"
"""Names of one-way requests. The first one changes with the format of entries and snapshots."""
MAX_UNSENT = 32 << 20
"""Bytes that may wait for a slow peer; what comes on top is dropped."""
_MAX_SHORT_MESSAGE = 64 << 10
_SLOWEST_LINK_BYTES_A_SECOND = 1 << 20
"""A slower link may get a long message twice."""
MAX_NODES = 1000


@dataclass(frozen=True, slots=True)
class NodeAddress:
    host: str
    port: int

    def __str__(self) -> str:
        return f"{self.host}:{self.port}"


class _Link:
    """Two connections to one node, so that heartbeats overtake a long message on a slow link."""

    def __init__(self, address: NodeAddress, greeting: tuple[bytes, bytes]) -> None:
        host, port = address.host, address.port
        self._main = Channel(host, port, min_backoff=0.01, max_backoff=0.2, greeting=greeting)
        self._urgent = Channel(host, port, min_backoff=0.01, max_backoff=0.2, greeting=greeting)
        self._last_long_message: tuple[int, int, int] | None = None
        """Number of the connection, term and start; None if the last message was short."""
        self._may_repeat_at = 0.0

    def start(self) -> None:
        self._main.start()
        self._urgent.start()

    def close(self) -> None:
        self._main.close()
        self._urgent.close()

    def send(self, message: Message, body: bytes) -> bool:
        """Send a message; a long one not again while a slow link may still carry it."""
        is_congested = self._main.is_congested
        if not isinstance(message, (AppendEntries, InstallSnapshot)):
            return (self._urgent if is_congested else self._main).send(RAFT_MESSAGE, body)
        long_message = None
        if len(body) > _MAX_SHORT_MESSAGE:
            start = message.prev_index if isinstance(message, AppendEntries) else message.offset
            long_message = self._main.connections, message.term, start
            now = asyncio.get_running_loop().time()
            if long_message == self._last_long_message and now < self._may_repeat_at:
                return True
            self._may_repeat_at = now + 1 + len(body) / _SLOWEST_LINK_BYTES_A_SECOND
        is_full = is_congested and self._main.unsent > MAX_UNSENT
        sent = not is_full and self._main.send(RAFT_MESSAGE, body)
        self._last_long_message = long_message if sent else None
        return sent


class Peers:
    def __init__(
        self,
        own_id: int,
        addresses: Mapping[int, NodeAddress],
        introduction: Members,
        codec: MessageCodec,
    ) -> None:
        """``introduction`` has this node's own address, for the other nodes."""
        self.addresses = dict(addresses)
        self._own_id = own_id
        self.cluster = introduction.cluster
        self._codec = codec
        self._greeting = ANNOUNCE, introduction.SerializeToString()
        self._links = {
            node: _Link(addresses[node], self._greeting) for node in addresses if node != own_id
        }
        self.partitioned = False
        """An injected fault: while it is set, all messages to and from other nodes are lost."""
        self._started = False
        self._warned = False

    def start(self) -> None:
        self._started = True
        for link in self._links.values():
            link.start()

    def members(self) -> Members:
        return members(self.cluster, self.addresses)

    def learn_addresses(self, announced: Members, voters: Collection[int]) -> None:
        """Connect to the addresses that a node announces. ValueError if its cluster is another.

        Only a node that is not among the ``voters`` may change its address.
        """
        if announced.cluster != self.cluster:
            self._warn_of_stranger(announced)
            raise ValueError("a node of another cluster")
        for node, address in read_addresses(announced).items():
            known_address = self.addresses.get(node)
            if node == self._own_id or address == known_address:
                continue
            if known_address and node in voters:
                continue
            if not known_address and len(self.addresses) >= MAX_NODES:
                continue
            if node in self._links:
                self._links.pop(node).close()
            self.addresses[node] = address
            self._links[node] = link = _Link(address, self._greeting)
            if self._started:
                link.start()

    def _warn_of_stranger(self, announced: Members) -> None:
        """Log the first node of another cluster: this may be why there is no leader."""
        if not self._warned:
            self._warned = True
            for node, address in read_addresses(announced).items():
                logger.warning(
                    "refused node%d at %s: its configuration file or its data is of another "
                    "cluster. Use the same file for all nodes (localhost is not the same as "
                    "127.0.0.1), then start them again.",
                    node,
                    address,
                )

    def send(self, message: Message) -> bool:
        """Return False if the message was dropped: the peer is not connected or too slow."""
        if self.partitioned:
            return True  # As in a real partition, the sender does not learn of the loss.
        link = self._links.get(message.receiver)
        return link is not None and link.send(message, self._codec.encode(message))

    def close(self) -> None:
        for link in self._links.values():
            link.close()


def members(cluster: int, addresses: Mapping[int, NodeAddress]) -> Members:
    result = Members(cluster=cluster)
    for node, address in sorted(addresses.items()):
        result.members.add(id=node, host=address.host, port=address.port)
    return result


def read_addresses(announced: Members) -> dict[int, NodeAddress]:
    return {member.id: NodeAddress(member.host, member.port) for member in announced.members}


def parse_address(text: str) -> NodeAddress:
    host, _, port = text.rpartition(":")
    if not host or not port.isascii() or not port.isdigit() or not 0 <= int(port) <= 65535:
        raise ValueError(f"{text!r} is not HOST:PORT")
    return NodeAddress(host.strip("[]"), int(port))


def parse_peers(text: str) -> dict[int, NodeAddress]:
    addresses: dict[int, NodeAddress] = {}
    for part in text.split(","):
        node, _, address = part.partition("=")
        if not node.isascii() or not node.isdigit() or int(node) in addresses:
            raise ValueError(f"{part!r} is not ID=HOST:PORT with an id of its own")
        addresses[int(node)] = parse_address(address)
    return addresses
