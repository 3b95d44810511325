"""What cluster clients of Redis ask for: who serves which keys. Here the leader serves all."""

from __future__ import annotations

import binascii
from collections.abc import Mapping
from dataclasses import dataclass

from kvtop.workload.resp.types import CommandKind, CommandSpec, array, bulk, integer
from kvtop.workload.rpc.peers import NodeAddress

SLOTS = 16384


def hash_slot(key: bytes) -> int:
    """The slot that Redis Cluster gives a key: CRC-16/XMODEM of it, or of its {tag}."""
    start = key.find(b"{")
    end = key.find(b"}", start + 1)
    if start >= 0 and end > start + 1:
        key = key[start + 1 : end]
    return binascii.crc_hqx(key, 0) % SLOTS


@dataclass(frozen=True, slots=True)
class Topology:
    """The nodes with a RESP port, as node ``own_id`` sees them.

    While there is no leader, ``leader`` is the node itself: clients ask it again soon.
    """

    own_id: int
    leader: int
    term: int
    addresses: Mapping[int, NodeAddress]

    def slots(self) -> bytes:
        nodes = sorted(self.addresses.items(), key=lambda item: (item[0] != self.leader, item[0]))
        entries = [
            array([bulk(address.host.encode()), integer(address.port), bulk(_name(node))])
            for node, address in nodes
        ]
        return array([array([integer(0), integer(SLOTS - 1), *entries])])

    def nodes(self) -> bytes:
        lines = []
        for node, address in sorted(self.addresses.items()):
            flags = "myself," if node == self.own_id else ""
            if node == self.leader:
                role, slots = "master -", f" 0-{SLOTS - 1}"
            else:
                role, slots = f"slave {_name(self.leader).decode()}", ""
            state = f"0 0 {self.term} connected"
            name = f"{_name(node).decode()} {address}@{address.port}"
            lines.append(f"{name} {flags}{role} {state}{slots}\n")
        return bulk("".join(lines).encode())

    def info(self, serving: bool) -> bytes:
        lines = [
            f"cluster_state:{'ok' if serving else 'fail'}",
            f"cluster_slots_assigned:{SLOTS}",
            f"cluster_known_nodes:{len(self.addresses)}",
            "cluster_size:1",
            f"cluster_current_epoch:{self.term}",
        ]
        return bulk("\r\n".join(lines).encode() + b"\r\n")


def _name(node: int) -> bytes:
    """Clients expect 40 hexadecimal digits."""
    return b"%040x" % node


_NO_KEY = frozenset((b"DBSIZE", b"KEYS", b"SCAN", b"FLUSHDB", b"FLUSHALL", b"EVAL", b"EVALSHA"))
_ALL_KEYS = {b"MGET": 1, b"EXISTS": 1, b"DEL": 1, b"UNLINK": 1, b"MSET": 2}
"""Commands with any number of keys, and the distance between two."""


def describe(name: bytes, spec: CommandSpec) -> bytes:
    """An entry of the answer to COMMAND: clients find the keys of a request with it."""
    arity = spec.low + 1 if spec.low == spec.high else -spec.low - 1
    if spec.kind not in (CommandKind.READ, CommandKind.WRITE) or name in _NO_KEY:
        keys = 0, 0, 0
    elif name in _ALL_KEYS:
        keys = 1, -1, _ALL_KEYS[name]
    else:
        keys = 1, 1, 1
    flags = {CommandKind.READ: [b"+readonly\r\n"], CommandKind.WRITE: [b"+write\r\n"]}.get(
        spec.kind, []
    )
    return array([bulk(name.lower()), integer(arity), array(flags), *map(integer, keys)])
