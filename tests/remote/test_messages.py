"""Lines, times and listings on their way."""

from __future__ import annotations

import json
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvtop.profile.frames import Frame, FrameKind
from kvtop.profile.listing import Instruction, Listing, SourceFile
from kvtop.recording.codec import DecodeError, Decoder, dump_line
from kvtop.remote.messages import Lines

DEEP = b"[" * 99_999 + b"\n"
VALUES = st.recursive(
    st.none() | st.booleans() | st.integers() | st.text(),
    lambda inner: st.lists(inner),
    max_leaves=9,
)


@given(st.lists(st.tuples(st.text(), VALUES)), st.integers(1, 9))
def test_lines_come_whole_however_they_are_cut(messages: list[tuple[str, Any]], size: int) -> None:
    data = b"".join(dump_line(list(message)) for message in messages)
    lines, got = Lines(), []
    for at in range(0, len(data), size):
        got += lines.feed(data[at : at + size])
    assert got == [list(message) for message in messages]


@pytest.mark.parametrize("data", [b"x\n", b"{}\n", b"[]\n", b"[1]\n", b"\xff\n", DEEP])
def test_what_is_no_message_is_refused(data: bytes) -> None:
    with pytest.raises(DecodeError):
        list(Lines().feed(data))


def test_a_line_without_an_end_is_not_kept() -> None:
    lines = Lines()
    with pytest.raises(DecodeError):
        for _ in range(20):
            list(lines.feed(b"x" * (1 << 20)))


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


def test_listings_and_frames_come_as_they_went() -> None:
    for one in (LISTING, Listing(), Frame("f", "a.out", FrameKind.NATIVE, "a.c", 3)):
        assert Decoder().value(type(one), json.loads(dump_line(one))) == one


@given(VALUES)
def test_nonsense_is_no_listing_and_no_frame(raw: object) -> None:
    for kind in (Listing, Frame):
        with pytest.raises(DecodeError):
            Decoder().value(kind, raw)
