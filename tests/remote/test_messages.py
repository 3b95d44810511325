"""Framing and decoding of the messages between a session and its agent."""

from __future__ import annotations

import json
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvtop.profile.frames import Frame, FrameKind
from kvtop.profile.listing import Instruction, Listing, SourceFile
from kvtop.recording.codec import DecodeError, Decoder, dump_line
from kvtop.remote.messages import MessageParser

DEEPLY_NESTED = b"[" * 99_999 + b"\n"
JSON_VALUES = st.recursive(
    st.none() | st.booleans() | st.integers() | st.text(),
    lambda inner: st.lists(inner),
    max_leaves=9,
)


@given(st.lists(st.tuples(st.text(), JSON_VALUES)), st.integers(1, 9))
def test_messages_are_reassembled_from_chunks_of_any_size(
    messages: list[tuple[str, Any]], size: int
) -> None:
    data = b"".join(dump_line(list(message)) for message in messages)
    parser, parsed = MessageParser(), []
    for start in range(0, len(data), size):
        parsed += parser.feed(data[start : start + size])
    assert parsed == [list(message) for message in messages]


@pytest.mark.parametrize("data", [b"x\n", b"{}\n", b"[]\n", b"[1]\n", b"\xff\n", DEEPLY_NESTED])
def test_a_line_that_is_not_a_message_is_rejected(data: bytes) -> None:
    with pytest.raises(DecodeError):
        list(MessageParser().feed(data))


def test_an_endless_line_is_rejected() -> None:
    parser = MessageParser()
    with pytest.raises(DecodeError):
        for _ in range(20):
            list(parser.feed(b"x" * (1 << 20)))


LISTING = Listing(
    7,
    (SourceFile("/src/a.c", ("int f() {", "}"), 1, {1: 5, 2: 2}, {2: 9}),),
    (Instruction(4096, 5, "mov %rax,%rbx", "/src/a.c", 1), Instruction(4100, 2, "ret")),
    "no line table",
    2.5,
    "sampled",
    9,
    True,
)


@pytest.mark.parametrize(
    "value", [LISTING, Listing(), Frame("f", "a.out", FrameKind.NATIVE, "a.c", 3)]
)
def test_listings_and_frames_survive_a_round_trip(value: object) -> None:
    assert Decoder().value(type(value), json.loads(dump_line(value))) == value


@given(JSON_VALUES)
def test_arbitrary_json_is_rejected_as_a_listing_or_frame(raw: object) -> None:
    for value_type in (Listing, Frame):
        with pytest.raises(DecodeError):
            Decoder().value(value_type, raw)
