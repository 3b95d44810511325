"""The binary encoding of log entries, shared by the WAL and AppendEntries messages.

Each entry is a u8 kind, a u64 term and a u32 length, all little-endian, followed by its data.
Indexes are not stored, because the entries are contiguous.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence

from kvtop.workload.raft.types import Entry, EntryKind

_HEADER = struct.Struct("<BQI")
_KINDS = tuple(EntryKind)


def pack_entries(entries: Sequence[Entry]) -> bytes:
    """Serialize contiguous entries."""
    pack = _HEADER.pack
    parts = []
    for _, term, kind, data in entries:
        parts.append(pack(kind, term, len(data)))
        parts.append(data)
    return b"".join(parts)


def unpack_entries(first: int, count: int, data: bytes) -> tuple[Entry, ...]:
    """Parse ``count`` entries, numbering them from ``first``. Raises ValueError."""
    unpack, header_size = _HEADER.unpack_from, _HEADER.size
    make = tuple.__new__  # This is a hot path, and Entry() costs twice as much.
    entries = []
    position = 0
    try:
        for index in range(first, first + count):
            kind, term, length = unpack(data, position)
            position += header_size
            end = position + length
            entries.append(make(Entry, (index, term, _KINDS[kind], data[position:end])))
            position = end
    except struct.error, IndexError:
        raise ValueError(f"{count} entries do not fit {len(data)} bytes") from None
    if position != len(data):
        raise ValueError(f"{count} entries are {position} bytes, not {len(data)}")
    return tuple(entries)


class EntryCodec:
    """Packs and unpacks entries, and caches the last result.

    A leader packs the same entries for each peer and for its WAL, and a follower writes the entries
    that it has just unpacked. With the cache, each node converts them only once.
    """

    def __init__(self) -> None:
        self._entries: tuple[Entry, ...] = ()
        self._bytes = b""

    def pack(self, entries: tuple[Entry, ...]) -> bytes:
        """Serialize entries, reusing the cached bytes if the entries are unchanged."""
        if entries != self._entries:
            self._bytes = pack_entries(entries)
            self._entries = entries
        return self._bytes

    def unpack(self, first: int, count: int, data: bytes) -> tuple[Entry, ...]:
        """Parse entries, reusing the cached result if possible. Raises ValueError."""
        starts_at_first = bool(self._entries) and self._entries[0].index == first
        if not starts_at_first or data != self._bytes:
            self._entries = unpack_entries(first, count, data)
            self._bytes = data
        elif len(self._entries) != count:
            raise ValueError(f"expected {count} entries, got {len(self._entries)}")
        return self._entries
