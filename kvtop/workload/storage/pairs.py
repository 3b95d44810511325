"""Serialization of key-value pairs, as used in snapshots of the state machine.

Each pair is a u32 key length and a u32 value length (little-endian), then the key and the value.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Iterator

# The snapshot thread holds the GIL while it joins a chunk, so chunks are kept small.
_MAX_PAIRS_PER_CHUNK = 256
_MAX_CHUNK_BYTES = 1 << 20
_PARTS_PER_PAIR = 3  # lengths, key, value
_LENGTHS = struct.Struct("<II")


def encode_pairs(pairs: Iterable[tuple[bytes, bytes]]) -> Iterator[bytes]:
    """Yield the serialized pairs in chunks."""
    pack = _LENGTHS.pack
    parts: list[bytes] = []
    size = 0
    for key, value in pairs:
        parts += (pack(len(key), len(value)), key, value)
        size += len(value)
        if len(parts) >= _PARTS_PER_PAIR * _MAX_PAIRS_PER_CHUNK or size >= _MAX_CHUNK_BYTES:
            yield b"".join(parts)
            parts.clear()
            size = 0
    yield b"".join(parts)


def decode_pairs(data: bytes | memoryview) -> Iterator[tuple[bytes, bytes]]:
    """Yield the pairs in ``data``. Raises ValueError if it ends in the middle of one."""
    view = memoryview(data)
    position, end = 0, len(view)
    while position < end:
        if position + _LENGTHS.size > end:
            raise ValueError(f"truncated pair header at byte {position}")
        key_size, value_size = _LENGTHS.unpack_from(view, position)
        position += _LENGTHS.size
        if position + key_size + value_size > end:
            raise ValueError(f"truncated pair at byte {position}")
        key_end = position + key_size
        yield bytes(view[position:key_end]), bytes(view[key_end : key_end + value_size])
        position = key_end + value_size
