"""The wire format of Raft messages."""

from __future__ import annotations

from contextlib import suppress

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from kvtop.workload.raft import types as raft
from kvtop.workload.raft.entries import EntryCodec
from kvtop.workload.rpc import raft_messages
from kvtop.workload.rpc.raft_messages import MessageCodec

ids = st.integers(0, 2**32 - 1)
numbers = st.integers(0, 2**63)
header = (ids, ids, numbers)
configurations = st.builds(
    raft.Configuration,
    st.frozensets(ids, max_size=3),
    st.frozensets(ids, max_size=2),
    st.frozensets(ids),
).map(lambda config: replace(config, removed=config.removed - config.members))
snapshot_metas = st.builds(raft.SnapshotMeta, numbers, numbers, configurations)


@st.composite
def append_entries(draw: st.DrawFn) -> raft.AppendEntries:
    prev_index = draw(st.integers(0, 2**60))
    items = draw(st.lists(st.tuples(numbers, st.sampled_from(raft.EntryKind), st.binary())))
    entries = tuple(raft.Entry(prev_index + 1 + i, *item) for i, item in enumerate(items))
    return raft.AppendEntries(
        draw(ids),
        draw(ids),
        draw(numbers),
        prev_index,
        draw(numbers),
        entries,
        draw(numbers),
    )


messages = st.one_of(
    st.builds(raft.PreVote, *header, numbers, numbers),
    st.builds(raft.PreVoteReply, *header, st.booleans(), numbers),
    st.builds(raft.Vote, *header, numbers, numbers, st.booleans(), numbers),
    st.builds(raft.VoteReply, *header, st.booleans(), numbers, numbers),
    append_entries(),
    st.builds(
        raft.AppendEntriesReply,
        *header,
        st.booleans(),
        numbers,
        numbers,
        st.none() | numbers,
        numbers,
    ),
    st.builds(raft.Heartbeat, *header, numbers, numbers, numbers, numbers, st.booleans()),
    st.builds(raft.HeartbeatReply, *header, numbers, numbers),
    st.builds(
        raft.InstallSnapshot, *header, snapshot_metas, numbers, numbers, st.binary(max_size=50)
    ),
    st.builds(raft.InstallSnapshotReply, *header, numbers, numbers, st.booleans(), numbers),
    st.builds(raft.TimeoutNow, *header),
)


@given(messages)
def test_message_survives_a_round_trip(message: raft.RaftMessage) -> None:
    codec = MessageCodec(7, EntryCodec())
    assert MessageCodec(7, EntryCodec()).decode(codec.encode(message)) == message


def test_every_message_type_has_a_wire_format() -> None:
    declared = {message_type.__name__ for message_type in raft.RaftMessage.__subclasses__()}
    assert {message_type.__name__ for message_type in raft_messages._LAYOUTS} == declared


def test_message_from_a_different_cluster_is_rejected() -> None:
    data = MessageCodec(1, EntryCodec()).encode(raft.TimeoutNow(0, 1, 2))
    with pytest.raises(ValueError, match="different cluster"):
        MessageCodec(2, EntryCodec()).decode(data)


@given(st.binary(max_size=100))
def test_arbitrary_bytes_decode_or_raise_value_error(data: bytes) -> None:
    with suppress(ValueError):
        MessageCodec(0, EntryCodec()).decode(data)


@given(messages, st.data())
def test_truncated_message_is_rejected(message: raft.RaftMessage, data: st.DataObject) -> None:
    if isinstance(message, raft.InstallSnapshot):
        # A shorter chunk is a valid one: the follower counts the bytes, and asks for the rest.
        message = replace(message, data=b"")
    encoded = MessageCodec(7, EntryCodec()).encode(message)
    missing = data.draw(st.integers(1, len(encoded)))
    with pytest.raises(ValueError, match=r"not a Raft message|entries|truncated"):
        MessageCodec(7, EntryCodec()).decode(encoded[:-missing])
