"""The addresses of nodes, as text and in messages."""

from __future__ import annotations

from collections.abc import Mapping

from msgspec import Struct

from kvtop.workload.rpc.kv_pb2 import Members

_MAX_PORT = 65535


class NodeAddress(Struct, frozen=True):
    """The host and TCP port on which a node listens."""

    host: str
    port: int

    def __str__(self) -> str:
        return f"{self.host}:{self.port}"


def members(cluster: int, addresses: Mapping[int, NodeAddress]) -> Members:
    """Build a ``Members`` message from a cluster ID and the address of each node."""
    message = Members(cluster=cluster)
    for node, address in sorted(addresses.items()):
        message.members.add(id=node, host=address.host, port=address.port)
    return message


def read_addresses(message: Members) -> dict[int, NodeAddress]:
    """Return the addresses in a ``Members`` message, by node ID."""
    return {member.id: NodeAddress(member.host, member.port) for member in message.members}


def parse_address(text: str) -> NodeAddress:
    """Parse ``HOST:PORT``. An IPv6 host may be in brackets. Raises ValueError."""
    host, _, port = text.rpartition(":")
    if not host or "/" in host or not _is_decimal(port) or int(port) > _MAX_PORT:
        raise ValueError(f"{text!r} is not HOST:PORT")
    return NodeAddress(host.strip("[]"), int(port))


def parse_peers(text: str) -> dict[int, NodeAddress]:
    """Parse a comma-separated list of ``ID=HOST:PORT``. Raises ValueError."""
    addresses: dict[int, NodeAddress] = {}
    for item in text.split(","):
        node, _, address = item.partition("=")
        if not _is_decimal(node) or int(node) in addresses:
            raise ValueError(f"{item!r} is not ID=HOST:PORT with a unique ID")
        addresses[int(node)] = parse_address(address)
    return addresses


def _is_decimal(text: str) -> bool:
    return text.isascii() and text.isdigit()
