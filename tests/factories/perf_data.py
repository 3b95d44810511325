"""A minimal perf.data file, in the layout that ``perf record -g`` writes."""

from __future__ import annotations

import struct

# Record types, from <linux/perf_event.h>
PERF_RECORD_COMM = 3
PERF_RECORD_SAMPLE = 9
PERF_RECORD_MMAP2 = 10


def record(kind: int, body: bytes, misc: int = 2) -> bytes:
    """Return a record with its ``perf_event_header``, padded to a multiple of eight bytes."""
    body += bytes(-len(body) % 8)
    return struct.pack("=IHH", kind, misc, 8 + len(body)) + body


def perf_data(*more: bytes) -> bytes:
    """Return a file with one program, one mapping, three samples, and ``more`` records."""
    sample_type = 1 | 2 | 4 | 32 | 256  # PERF_SAMPLE_IP, TID, TIME, CALLCHAIN and PERIOD
    attr = struct.pack("=IIQQQQQ", 1, 112, 0, 250_000, sample_type, 0, 1 << 18).ljust(128, b"\0")
    sample_id = struct.pack("=IIQ", 7, 8, 0)
    mapping = struct.pack("=IIQQQIIQQII", 7, 8, 0x400000, 0x1000, 0, 8, 1, 1, 0, 5, 2)
    records = [record(PERF_RECORD_COMM, struct.pack("=II8s", 7, 8, b"app") + sample_id, 0)]
    records.append(
        record(PERF_RECORD_MMAP2, mapping + b"/nowhere/app".ljust(16, b"\0") + sample_id)
    )
    for second in (1, 2, 3):
        sample = struct.pack("=QIIQQ", 0x400100, 7, 8, second * 10**9, 250_000)
        callchain = struct.pack("=4Q", 3, (1 << 64) - 512, 0x400100, 0x400200)
        records.append(record(PERF_RECORD_SAMPLE, sample + callchain))
    data = b"".join([*records, *more])
    header = struct.pack(
        "=12Q", 104, len(attr), 104, len(attr), 104 + len(attr), len(data), *[0] * 6
    )
    return b"PERFILE2" + header + attr + data
