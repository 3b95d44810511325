"""Replies for Redis Cluster clients, which ask which node serves which keys.

The store is presented as a cluster with one shard: the leader is the master of all hash slots, and
the followers are its replicas. The formats are those of the Redis Cluster specification,
https://redis.io/docs/latest/operate/oss_and_stack/reference/cluster-spec/.
"""

from __future__ import annotations

import binascii
from collections.abc import Mapping

from msgspec import Struct

from kvtop.workload.resp.types import CommandKind, CommandSpec, array, bulk, integer
from kvtop.workload.rpc.peers import NodeAddress

SLOT_COUNT = 16384

_COMMANDS_WITHOUT_FIXED_KEYS = frozenset(
    (b"DBSIZE", b"KEYS", b"SCAN", b"FLUSHDB", b"FLUSHALL", b"EVAL", b"EVALSHA")
)
_MULTI_KEY_STEPS = {b"MGET": 1, b"EXISTS": 1, b"DEL": 1, b"UNLINK": 1, b"MSET": 2}
"""Commands that take any number of keys, with the distance from one key to the next."""
_FLAGS = {CommandKind.READ: [b"+readonly\r\n"], CommandKind.WRITE: [b"+write\r\n"]}


def hash_slot(key: bytes) -> int:
    """Return the hash slot of a key: the CRC-16/XMODEM of its ``{tag}``, or of the whole key."""
    tag_start = key.find(b"{")
    tag_end = key.find(b"}", tag_start + 1)
    if tag_start >= 0 and tag_end > tag_start + 1:
        key = key[tag_start + 1 : tag_end]
    return binascii.crc_hqx(key, 0) % SLOT_COUNT


class Topology(Struct, frozen=True):
    """One node's view of the cluster."""

    own_id: int
    leader: int
    """While there is no leader, this is ``own_id``, so that clients soon ask this node again."""
    term: int
    addresses: Mapping[int, NodeAddress]
    """The RESP address of each node that has one."""

    def slots(self) -> bytes:
        """Encode the reply to CLUSTER SLOTS: one range of slots, with the master listed first."""
        leader_first = sorted(self.addresses, key=lambda node: (node != self.leader, node))
        entries = [self._slots_entry(node) for node in leader_first]
        return array([array([integer(0), integer(SLOT_COUNT - 1), *entries])])

    def nodes(self) -> bytes:
        """Encode the reply to CLUSTER NODES, which has one line per node."""
        return bulk("".join(self._nodes_line(node) for node in sorted(self.addresses)).encode())

    def info(self, serving: bool) -> bytes:
        """Encode the reply to CLUSTER INFO."""
        lines = [
            f"cluster_state:{'ok' if serving else 'fail'}",
            f"cluster_slots_assigned:{SLOT_COUNT}",
            f"cluster_known_nodes:{len(self.addresses)}",
            "cluster_size:1",
            f"cluster_current_epoch:{self.term}",
        ]
        return bulk("\r\n".join(lines).encode() + b"\r\n")

    def _slots_entry(self, node: int) -> bytes:
        address = self.addresses[node]
        name = _node_name(node)
        return array([bulk(address.host.encode()), integer(address.port), bulk(name.encode())])

    def _nodes_line(self, node: int) -> str:
        address = self.addresses[node]
        is_leader = node == self.leader
        flags = "master" if is_leader else "slave"
        if node == self.own_id:
            flags = f"myself,{flags}"
        master = "-" if is_leader else _node_name(self.leader)
        ping_sent = pong_received = "0"
        fields = [_node_name(node), f"{address}@{address.port}", flags, master]
        fields += [ping_sent, pong_received, str(self.term), "connected"]
        if is_leader:
            fields.append(f"0-{SLOT_COUNT - 1}")
        return " ".join(fields) + "\n"


def _node_name(node: int) -> str:
    """Format a node ID as the 40 hexadecimal digits that clients expect."""
    return f"{node:040x}"


def describe_command(name: bytes, spec: CommandSpec) -> bytes:
    """Encode one entry of the reply to COMMAND. Clients use it to find the keys in a request."""
    # The arity includes the command name. A negative arity is a minimum.
    arity = spec.min_args + 1
    if spec.max_args != spec.min_args:
        arity = -arity
    flags = array(_FLAGS.get(spec.kind, []))
    key_positions = map(integer, _key_positions(name, spec))
    return array([bulk(name.lower()), integer(arity), flags, *key_positions])


def _key_positions(name: bytes, spec: CommandSpec) -> tuple[int, int, int]:
    """Return the position of the first key, that of the last (-1 for the end), and the step."""
    if spec.kind not in (CommandKind.READ, CommandKind.WRITE):
        return 0, 0, 0
    if name in _COMMANDS_WITHOUT_FIXED_KEYS:
        return 0, 0, 0
    if name in _MULTI_KEY_STEPS:
        return 1, -1, _MULTI_KEY_STEPS[name]
    return 1, 1, 1
