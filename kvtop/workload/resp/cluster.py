"""Replies for Redis Cluster clients, which ask which node serves which keys.

The store is presented as a cluster with one shard: the leader is the master of all hash slots, and
the followers are its replicas. The formats are those of the Redis Cluster specification,
https://redis.io/docs/latest/operate/oss_and_stack/reference/cluster-spec/.
"""

from __future__ import annotations

import binascii
from collections.abc import Mapping

from kvtop.workload.resp.types import CommandKind, CommandSpec, array, bulk, integer
from kvtop.workload.rpc.addresses import NodeAddress

SLOT_COUNT = 16384

_FLAGS = {CommandKind.READ: [b"+readonly\r\n"], CommandKind.WRITE: [b"+write\r\n"]}


def hash_slot(key: bytes) -> int:
    """Return the hash slot of a key: the CRC-16/XMODEM of its ``{tag}``, or of the whole key."""
    tag_start = key.find(b"{")
    tag_end = key.find(b"}", tag_start + 1)
    if tag_start >= 0 and tag_end > tag_start + 1:
        key = key[tag_start + 1 : tag_end]
    return binascii.crc_hqx(key, 0) % SLOT_COUNT


def describe_slots(leader: int, addresses: Mapping[int, NodeAddress]) -> bytes:
    """Encode the reply to CLUSTER SLOTS: one range of slots, with the master listed first."""
    leader_first = sorted(addresses, key=lambda node: (node != leader, node))
    entries = [_describe_node(node, addresses[node]) for node in leader_first]
    return array([array([integer(0), integer(SLOT_COUNT - 1), *entries])])


def _describe_node(node: int, address: NodeAddress) -> bytes:
    name = b"%040x" % node  # Clients expect 40 hexadecimal digits.
    return array([bulk(address.host.encode()), integer(address.port), bulk(name)])


def describe_command(name: bytes, spec: CommandSpec) -> bytes:
    """Encode one entry of the reply to COMMAND. Clients use it to find the keys in a request."""
    # The arity includes the command name. A negative arity is a minimum.
    arity = spec.min_args + 1
    if spec.max_args != spec.min_args:
        arity = -arity
    flags = array(_FLAGS.get(spec.kind, []))
    first_key = last_key = key_step = integer(0 if spec.kind is CommandKind.LOCAL else 1)
    return array([bulk(name.lower()), integer(arity), flags, first_key, last_key, key_step])
