"""Parsing of untrusted protobuf messages at a bounded cost."""

from __future__ import annotations

import pytest
from google.protobuf.message import Message
from hypothesis import given
from hypothesis import strategies as st

from kvtop.workload.rpc import kv_pb2 as kv
from kvtop.workload.rpc.envelope_pb2 import Request
from kvtop.workload.rpc.parsing import MAX_FIELDS, MAX_UNCOUNTED_BYTES, BadRequest, parse

LARGE_COMMAND = kv.Command(value=bytes(MAX_UNCOUNTED_BYTES)).SerializeToString()
"""Any message that starts with this is large enough to have its fields counted."""
TOO_MANY = MAX_UNCOUNTED_BYTES // 2 + 1
"""The fewest empty fields, of two bytes each, that are counted."""


@pytest.mark.parametrize(
    "message",
    [
        kv.Batch(commands=[kv.Command()] * TOO_MANY),
        kv.Batch(commands=[kv.Command(legacy_keys=[b""] * TOO_MANY)]),
        Request(bodies=[b""] * TOO_MANY),
    ],
    ids=["commands", "fields of a command", "bodies"],
)
def test_a_message_with_too_many_fields_is_rejected(message: Message) -> None:
    with pytest.raises(BadRequest, match="at most"):
        parse(type(message), message.SerializeToString())


def test_a_value_that_looks_like_many_fields_counts_as_one() -> None:
    lookalike = kv.Batch(commands=[kv.Command()] * 2 * MAX_FIELDS).SerializeToString()
    command = kv.Command(value=lookalike, client=7, delta=-1)

    assert parse(kv.Command, command.SerializeToString()) == command


@given(st.binary(max_size=30))
def test_arbitrary_bytes_are_parsed_as_protobuf_does_or_rejected(suffix: bytes) -> None:
    data = LARGE_COMMAND + suffix
    try:
        parsed = parse(kv.Command, data)
    except BadRequest:
        return
    assert parsed == kv.Command.FromString(data)
