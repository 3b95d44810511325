"""Tests trimming the copy of the user stack in a sample."""

from __future__ import annotations

import struct

from hypothesis import given
from hypothesis import strategies as st

from kvtop.collectors.perf.pipe import (
    HEADER_ATTR,
    PIPE_HEADER,
    SAMPLE,
    EventAttr,
    PipeReader,
    trim_stack,
)
from tests.collectors.perf.test_pipe import record

TID, TIME, STACK, SOURCE = 1 << 1, 1 << 2, 1 << 13, 1 << 15


@given(st.integers(0, 64), st.booleans())
def test_only_the_unused_space_after_the_stack_is_removed(used: int, source: bool) -> None:
    layout = EventAttr(1, 0, TID | TIME | STACK | SOURCE * source, True, False, stack_size=64)
    stack = bytes(range(used)) + b"\xff" * (64 - used)
    body = b"regs....regs...." + struct.pack("=Q64sQ", 64, stack, used)
    tail = b"datasrc." if source else b""
    data = trim_stack(record(SAMPLE, body + tail), layout)
    (parsed,) = PipeReader().feed(PIPE_HEADER + data)
    padded_size = (used + 7) // 8 * 8
    assert parsed.data[8:24] == b"regs....regs...."
    assert struct.unpack_from("=Q", data, 24) == (padded_size,)
    assert data[32 : 32 + used] == bytes(range(used))
    assert data[32 + padded_size :] == struct.pack("=Q", used) + tail
    assert trim_stack(data, layout) == data


def test_the_pipe_reader_trims_samples() -> None:
    attr = bytearray(96)
    struct.pack_into("=Q", attr, 24, TID | TIME | STACK)
    struct.pack_into("=I", attr, 88, 64)
    layout = struct.pack("=IHH", HEADER_ATTR, 0, 8 + len(attr)) + attr
    sample = record(SAMPLE, struct.pack("=IIQQ64sQ", 7, 7, 5, 64, b"used", 4))
    _, parsed = PipeReader().feed(PIPE_HEADER + layout + sample)
    assert parsed.data[8:] == struct.pack("=IIQQ8sQ", 7, 7, 5, 8, b"used", 4)


@given(st.binary(min_size=0, max_size=200))
def test_a_sample_with_another_layout_is_unchanged(body: bytes) -> None:
    layout = EventAttr(1, 0, TID | TIME | STACK, True, False, stack_size=1 << 15)
    data = record(SAMPLE, body)
    assert trim_stack(data, layout) == data
    assert trim_stack(data, EventAttr(1, 0, TID | TIME, True, False)) == data
