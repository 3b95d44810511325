"""Splitting a byte stream into frames."""

from __future__ import annotations

from contextlib import suppress
from itertools import pairwise

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvtop.workload.rpc.frames import FrameReader, pack_frame

MAX_FRAME = 64
ID_SIZE = 8
frames = st.lists(st.tuples(st.integers(0, 2**64 - 1), st.binary(max_size=40)), max_size=10)


@given(frames, st.lists(st.integers(0, 400)))
def test_frames_are_reassembled_however_the_stream_is_split(
    sent: list[tuple[int, bytes]], split_points: list[int]
) -> None:
    stream = b"".join(pack_frame(*frame) for frame in sent)
    edges = sorted({0, len(stream), *(point for point in split_points if point < len(stream))})
    reader = FrameReader()

    received = [frame for start, end in pairwise(edges) for frame in reader.feed(stream[start:end])]

    assert received == sent


@given(st.lists(st.binary(min_size=1, max_size=30), max_size=10))
def test_arbitrary_bytes_yield_bounded_frames_or_a_value_error(chunks: list[bytes]) -> None:
    reader = FrameReader(MAX_FRAME)
    with suppress(ValueError):
        for chunk in chunks:
            for _, payload in reader.feed(chunk):
                assert len(payload) <= MAX_FRAME - ID_SIZE


@pytest.mark.parametrize("length", [0, ID_SIZE - 1, MAX_FRAME + 1, 2**32 - 1])
def test_invalid_length_is_rejected(length: int) -> None:
    with pytest.raises(ValueError, match=f"invalid frame length {length}"):
        FrameReader(MAX_FRAME).feed(length.to_bytes(4, "big") + bytes(ID_SIZE))
