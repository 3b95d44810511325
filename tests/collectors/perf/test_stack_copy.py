"""Tests trimming the copy of the user stack in a sample."""

from __future__ import annotations

import platform
import struct

import pytest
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

TID, TIME, REGS, STACK, SOURCE = 1 << 1, 1 << 2, 1 << 12, 1 << 13, 1 << 15
POINTER = 0x7000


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


@pytest.mark.parametrize("trimmed", [False, True])
@pytest.mark.parametrize(
    ("code", "left"),
    [
        ((), 56),
        ((POINTER - 8, POINTER + 24, POINTER + 32), 24),
        ((POINTER - 8, POINTER), 56),
        ((POINTER + 4096,), 56),
    ],
)
def test_the_copy_ends_where_jit_code_begins(
    code: tuple[int, ...], left: int, trimmed: bool
) -> None:
    """If a thread's stack lies right below JIT code, the kernel copies that code too."""
    register_mask = 1 | 0b11 << (31 if platform.machine() == "aarch64" else 7)
    layout = EventAttr(1, 0, TID | TIME | REGS | STACK, True, False, 64, user_regs=register_mask)
    pid_tid_time = struct.pack("=IIQ", 7, 7, 5)
    regs = struct.pack("=QQQQ", 2, 1, POINTER, 3)
    stack = bytes(range(64))
    data = record(SAMPLE, pid_tid_time + regs + struct.pack("=Q64sQ", 64, stack, 56))
    if trimmed:
        data = trim_stack(data, layout)
    data = trim_stack(data, layout, code)
    begin = 8 + len(pid_tid_time) + len(regs) + 8
    assert struct.unpack_from("=Q", data, begin - 8) == (left,)
    assert data[begin:] == stack[:left] + struct.pack("=Q", left)
    assert int.from_bytes(data[6:8], "little") == len(data)
