"""The wire format of Raft messages.

A message is little-endian. It has a type code (u8), the cluster ID (u64), and then the fields of
the message in declaration order. Variable-length data follows: the entries of an AppendEntries, or
the configuration and the data of an InstallSnapshot.

Protobuf is not used here. A node handles so many messages that building an object for each of
them took a tenth of its CPU time.
"""

from __future__ import annotations

import struct
from collections.abc import Callable
from operator import attrgetter
from typing import Any

from kvtop.workload.raft import types as raft
from kvtop.workload.raft.entries import EntryCodec
from kvtop.workload.raft.membership import decode_configuration, encode_configuration

_HEADER_FORMAT = "<BQIIQ"
"""The header of a Raft message: type code, cluster ID, sender, receiver and term."""
_LAYOUTS: dict[type[raft.RaftMessage], struct.Struct] = {
    message_type: struct.Struct(_HEADER_FORMAT + field_format)
    for message_type, field_format in (
        (raft.PreVote, "QQ"),
        (raft.PreVoteReply, "?Q"),
        (raft.Vote, "QQ?Q"),
        (raft.VoteReply, "?QQ"),
        (raft.AppendEntries, "QQIQ"),
        (raft.AppendEntriesReply, "?QQQQ"),
        (raft.Heartbeat, "QQQQ?"),
        (raft.HeartbeatReply, "QQ"),
        (raft.InstallSnapshot, "QQIQQ"),
        (raft.InstallSnapshotReply, "QQ?Q"),
        (raft.TimeoutNow, ""),
    )
}
"""The fixed-size part of each message type. A type's position in this dict is its code on the wire,
so add new types at the end."""
_TYPES = tuple(_LAYOUTS)
_TYPE_CODES = {message_type: code for code, message_type in enumerate(_TYPES)}
_FIELD_GETTERS: dict[type[raft.RaftMessage], Callable[[raft.RaftMessage], tuple[Any, ...]]] = {
    message_type: attrgetter(*message_type.__match_args__) for message_type in _TYPES
}


class MessageCodec:
    """Encodes and decodes the Raft messages of one cluster."""

    def __init__(self, cluster: int, entry_codec: EntryCodec) -> None:
        """Create a codec for the cluster with the 64-bit ID ``cluster``.

        Messages with another ID are rejected, in case two clusters use the same ports.
        """
        self._cluster = cluster
        self._entry_codec = entry_codec

    def encode(self, message: raft.RaftMessage) -> bytes:
        """Serialize a message."""
        message_type = type(message)
        fields = _FIELD_GETTERS[message_type](message)
        payload = b""
        if isinstance(message, raft.AppendEntries):
            *leading, entries, commit = fields
            fields = (*leading, len(entries), commit)
            if entries:
                payload = self._entry_codec.pack(entries)
        elif isinstance(message, raft.AppendEntriesReply):
            *leading, conflict_term, nonce = fields
            # Terms are shifted by one, so that 0 can stand for None.
            fields = (*leading, 0 if conflict_term is None else conflict_term + 1, nonce)
        elif isinstance(message, raft.InstallSnapshot):
            *leading, meta, offset, total, data = fields
            config = encode_configuration(meta.config)
            fields = (*leading, meta.index, meta.term, len(config), offset, total)
            payload = config + data
        type_code = _TYPE_CODES[message_type]
        return _LAYOUTS[message_type].pack(type_code, self._cluster, *fields) + payload

    def decode(self, data: bytes) -> raft.RaftMessage:
        """Parse a message. Raises ValueError if it is malformed or from a different cluster."""
        try:
            message_type = _TYPES[data[0]]
            layout = _LAYOUTS[message_type]
            _, cluster, *fields = layout.unpack_from(data)
        except IndexError, struct.error:
            raise ValueError("not a Raft message") from None
        if cluster != self._cluster:
            raise ValueError("message from a different cluster")
        if message_type is raft.AppendEntries:
            sender, receiver, term, prev_index, prev_term, count, commit = fields
            entries: tuple[raft.Entry, ...] = ()
            if count:
                entries = self._entry_codec.unpack(prev_index + 1, count, data[layout.size :])
            fields = [sender, receiver, term, prev_index, prev_term, entries, commit]
        elif message_type is raft.AppendEntriesReply:
            *leading, shifted_term, nonce = fields
            fields = [*leading, shifted_term - 1 if shifted_term else None, nonce]
        elif message_type is raft.InstallSnapshot:
            *leading, index, term, config_size, offset, total = fields
            config_end = layout.size + config_size
            if config_end > len(data):
                raise ValueError("truncated configuration")
            config = decode_configuration(data[layout.size : config_end])
            meta = raft.SnapshotMeta(index, term, config)
            fields = [*leading, meta, offset, total, data[config_end:]]
        return message_type(*fields)
