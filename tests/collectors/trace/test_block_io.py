"""Tests the block I/O view, on synthetic requests and with writes to a real disk."""

from __future__ import annotations

import os
import struct
import sys
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvtop.collectors.perf.trace import GAP, TraceEvent
from kvtop.collectors.trace.block_io import BlockIo, operation
from kvtop.collectors.trace.tracepoints import parse_format
from kvtop.model.events import Event
from kvtop.model.events.trace import BlockRow, TraceReading
from tests.collectors.helpers import SPIN, processes, running, until
from tests.collectors.trace.test_tracepoints import RECORDED
from tests.environment import TRACEPOINTS, needs

ISSUE, COMPLETE = 2104, 2107
# The fields of events/block/block_rq_issue/format, Linux 6.18.
ISSUE_FORMAT = """ID: 2104
	field:dev_t dev;	offset:8;	size:4;	signed:0;
	field:sector_t sector;	offset:16;	size:8;	signed:0;
	field:unsigned int nr_sector;	offset:24;	size:4;	signed:0;
	field:unsigned int bytes;	offset:28;	size:4;	signed:0;
	field:unsigned short ioprio;	offset:32;	size:2;	signed:0;
	field:char rwbs[10];	offset:34;	size:10;	signed:0;
	field:char comm[16];	offset:44;	size:16;	signed:0;
"""
US = 1000


def make_collector() -> BlockIo:
    collector = BlockIo()
    issue, complete = parse_format(ISSUE_FORMAT), parse_format(RECORDED)
    assert issue is not None and complete is not None
    collector.prepare({"block:block_rq_issue": issue, "block:block_rq_complete": complete})
    return collector


def issue(time_ns: int, sector: int, rwbs: bytes, size: int, comm: bytes = b"db") -> TraceEvent:
    raw = struct.pack("=8xI4xQIIH10s16s", 254 << 20, sector, 8, size, 0, rwbs, comm)
    return TraceEvent(time_ns, ISSUE, 0, 0, raw)


def complete(time_ns: int, sector: int, error: int = 0) -> TraceEvent:
    raw = struct.pack("=8xI4xQIiH10s", 254 << 20, sector, 8, error, 0, b"")
    return TraceEvent(time_ns, COMPLETE, 0, 0, raw)


def rows(collector: BlockIo) -> dict[tuple[str, str], BlockRow]:
    collector.end_slice(1.0, 1.0)
    return {(row.operation, row.comm): row for row in collector.rows()}


def test_a_request_lasts_from_issue_to_completion_of_its_sector() -> None:
    collector = make_collector()
    collector.take(
        [
            issue(0, 100, b"WS", 4096),
            issue(10 * US, 200, b"R", 8192, b"re\x1bad"),
            complete(70 * US, 100),
            complete(3010 * US, 200, -5),
            complete(4000 * US, 300),
        ]
    )
    by_key = rows(collector)
    write, read = by_key["write sync", "db"], by_key["read", "re\\x1bad"]
    assert write.requests.total == 70e-6 and write.size == 4096
    assert read.requests.longest == 3e-3 and read.failed == 1
    assert len(by_key) == 2


def test_requests_across_a_gap_are_not_timed() -> None:
    collector = make_collector()
    collector.take([issue(0, 100, b"W", 1), TraceEvent(1, GAP, 0, 0, b""), complete(2, 100)])
    (row,) = rows(collector).values()
    assert (row.requests.count, row.requests.timed, row.size) == (1, 0, 1)


def test_requests_without_a_completion_are_counted_but_not_timed() -> None:
    collector = make_collector()
    # The second request to the sector implies that the first one has completed.
    collector.take([issue(0, 100, b"W", 10), issue(9 * US, 100, b"W", 10), complete(12 * US, 100)])
    (row,) = rows(collector).values()
    assert (row.requests.count, row.requests.timed, row.size) == (2, 1, 20)
    assert row.requests.total == 3e-6


@pytest.mark.parametrize(
    ("rwbs", "expected"),
    [
        ("WS", "write sync"),
        ("FF", "flush"),
        ("FWFS", "flush + write sync through"),
        ("RA", "read ahead"),
        ("WSM", "write sync metadata"),
    ],
)
def test_rwbs_letters_are_spelled_out(rwbs: str, expected: str) -> None:
    assert operation(rwbs) == expected


@given(
    st.lists(
        st.tuples(st.sampled_from([ISSUE, COMPLETE, GAP, 3]), st.binary(max_size=70)), max_size=60
    )
)
def test_any_events_make_printable_rows(events: list[tuple[int, bytes]]) -> None:
    collector = make_collector()
    collector.take(
        [TraceEvent(time_ns, kind, 0, 0, raw) for time_ns, (kind, raw) in enumerate(events)]
    )
    for row in rows(collector).values():
        assert (row.device + row.operation + row.comm).isprintable()
        assert row.requests.timed == row.requests.count


WRITER = """
import os, sys, time
open("/proc/self/comm", "w").write("kvtop-writer")
fd = os.open(sys.argv[1], os.O_WRONLY | os.O_CREAT)
while True:
    os.write(fd, b"x" * 4096)
    os.fdatasync(fd)
    time.sleep(0.02)
"""


@pytest.fixture
def disk(tmp_path: Path) -> None:
    device = tmp_path.stat().st_dev
    if not Path(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}").exists():
        pytest.skip("the temporary directory is not on a block device")


@pytest.mark.live
@needs(TRACEPOINTS)
async def test_writes_to_a_disk_are_seen_with_their_writer(tmp_path: Path, disk: None) -> None:
    events: list[Event] = []

    def seen() -> bool:
        readings = [event for event in events if isinstance(event, TraceReading)]
        writes = [
            row
            for row in (readings[-1].rows if readings else ())
            if isinstance(row, BlockRow) and row.comm == "kvtop-writer" and "write" in row.operation
        ]
        size, timed = sum(row.size for row in writes), sum(row.requests.timed for row in writes)
        return size >= 20 * 4096 and timed >= 5

    # Some kernels show interrupts to perf only on a CPU that is not idle.
    busy = [("nice", *SPIN)] * (os.cpu_count() or 1)
    with processes([sys.executable, "-c", WRITER, str(tmp_path / "log")], *busy):
        async with running(BlockIo(), events.append):
            await until(seen)
