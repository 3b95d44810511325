"""Builds records of perf's stream."""

from __future__ import annotations

import struct

from kvtop.collectors.perf.pipe import EventAttr, Record

ATTR = EventAttr(1, 0, 6, True, False)


def event(kind: int, body: bytes, misc: int = 0) -> Record:
    return Record(kind, misc, struct.pack("=IHH", kind, misc, 8 + len(body)) + body)
