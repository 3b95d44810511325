"""A performance bug for kvtop to find. It runs only while the fault `PlantHotspot` lasts."""

from __future__ import annotations

RECORD_BYTES = 64 << 10
"""A checksum then takes several milliseconds, so that a leader falls behind the default load."""


def audit_checksum(entry: bytes) -> int:
    """Pad a log entry to a record of fixed size, and compute a checksum that nothing uses."""
    record = entry[:RECORD_BYTES].ljust(RECORD_BYTES, b"\0")
    total = 0
    for byte in record:
        total = (total * 31 + byte) & 0xFFFFFFFF
    return total
