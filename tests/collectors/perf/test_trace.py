"""Tests decoding tracepoint records: ordering, gaps and hostile bytes."""

from __future__ import annotations

import struct

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvtop.collectors.perf.pipe import (
    HEADER_ATTR,
    LOST,
    PIPE_HEADER,
    SAMPLE,
    PipeFormatError,
    PipeReader,
)
from kvtop.collectors.perf.trace import GAP, TraceEvent, TraceReader

SECOND = 1_000_000_000
FIELDS = 1 << 16 | 1 | 2 | 4 | 1 << 7 | 1 << 8 | 1 << 10
"""IDENTIFIER, IP, TID, TIME, CPU, PERIOD and RAW, as perf record requests them."""


def attr(fields: int = FIELDS) -> bytes:
    body = struct.pack("=IIQQQQQ", 2, 128, 443, 1, fields, 0, 1 << 18).ljust(128, b"\0")
    return struct.pack("=IHH", HEADER_ATTR, 0, 8 + len(body)) + body


def sample(time_ns: int, tid: int, kind: int = 443, size: int = 32) -> bytes:
    raw = struct.pack("=H", kind).ljust(size, b"\0")
    body = struct.pack("=QQIIQQQI", 1, 0, tid, tid, time_ns, 0, 1, size) + raw
    return struct.pack("=IHH", SAMPLE, 0, 8 + len(body)) + body


def lost(count: int, time_ns: int) -> bytes:
    body = struct.pack("=QQ", 1, count) + struct.pack("=IIQQQ", 0, 0, time_ns, 0, 1)
    return struct.pack("=IHH", LOST, 0, 8 + len(body)) + body


class Reader(TraceReader):
    """A TraceReader that takes raw bytes, as perf writes them."""

    def __init__(self) -> None:
        super().__init__()
        self._pipe = PipeReader()

    def read(self, data: bytes, now_ns: int) -> list[TraceEvent]:
        return self.feed(self._pipe.feed(data), now_ns)


def test_events_are_released_in_time_order_once_they_are_old_enough() -> None:
    reader = Reader()
    data = PIPE_HEADER + attr() + sample(3 * SECOND, 3) + sample(SECOND, 1) + sample(2 * SECOND, 2)
    events = reader.read(data, 3 * SECOND)
    assert [event.tid for event in events] == [1, 2]
    assert [event.tid for event in reader.feed([], 4 * SECOND)] == [3]
    assert reader.seen == 3 and events[0].type == 443


def test_lost_events_are_counted_and_leave_a_gap() -> None:
    reader = Reader()
    data = PIPE_HEADER + attr() + sample(SECOND, 1) + lost(9, 2 * SECOND) + sample(3 * SECOND, 3)
    events = reader.read(data, 0) + reader.before(9 * SECOND)
    assert reader.lost == 9
    assert [event.type for event in events] == [443, GAP, 443]


def test_samples_with_unexpected_fields_are_rejected() -> None:
    with pytest.raises(PipeFormatError):
        Reader().read(PIPE_HEADER + attr(FIELDS | 1 << 5), 0)


@given(st.binary(max_size=300), st.booleans())
def test_arbitrary_bytes_give_events_or_a_format_error(data: bytes, has_attr: bool) -> None:
    reader = Reader()
    try:
        reader.read(PIPE_HEADER + attr() if has_attr else PIPE_HEADER, 0)
        reader.read(data, 0)
    except PipeFormatError:
        return
    assert all(event.type >= GAP for event in reader.before(1 << 63))
