"""The file format of the write-ahead log, and its recovery.

The log is a sequence of segment files. Each is filled with zeros before use, so that fdatasync
never has to write file metadata:

    header    magic, version, sequence, salt, CRC                    64 bytes
    batch     magic, payload length, number, CRC, end marker         24 bytes
              payload (see `wal_records`)                            padded to 8 bytes
    batch     ...
    zeros     up to the end of the file

The salt is random and part of every batch's CRC, so a stored value cannot pass for a batch.

Invariant: a batch is written only after the previous one has been synced. A crash can therefore
tear only the last batch, which was never acknowledged and is safe to discard. Any other bad batch
is corruption, and recovery refuses to continue.

A last batch with a bad CRC could be either. It counts as torn only if one of its sectors, or its
end, still holds the preallocated zeros. `encode_batch` ensures that a complete batch never does.
etcd tells the two apart in a similar way (isTornEntry in its wal package).
"""

from __future__ import annotations

import os
import struct
import zlib
from collections.abc import Iterator
from pathlib import Path

from msgspec import Struct, field

from kvtop.workload.storage.directory import REPLACE_NODE_HINT, sync_directory

SEGMENT_SIZE = 16 << 20
FIRST_BATCH = 64
"""The byte offset of the first batch in a segment."""

_SEGMENT_HEADER = struct.Struct("<8sIQQI")
_SEGMENT_MAGIC = b"KVTOPWAL"
_VERSION = 2
_SALT_BYTES = 8

_BATCH_HEADER = struct.Struct("<IIQII")
_BATCH_MAGIC = 0x4C41574B
_CRC_PREFIX = struct.Struct("<QIQ")
"""The salt, payload length and batch number, which the CRC covers along with the payload."""
_ALIGNMENT = 8
_MASK_SHIFT = 56
"""The bit position of the XOR mask (see `encode_batch`) in a batch's number field. The mask
occupies the top byte.
"""
_ALL_ONES = 0xFFFFFFFF

_SECTOR_BYTES = 512
"""The unit that a disk writes atomically."""
_ZERO_SECTOR = bytes(_SECTOR_BYTES)
_ZEROS = bytes(1 << 20)


class DamagedLog(Exception):
    """The log is corrupt. The message says where, and what to do."""


class Segment(Struct):
    """One file of the log. Sequence numbers are consecutive."""

    path: Path
    sequence: int
    salt: int
    size: int
    last_index: int = 0
    """An upper bound on the log indexes in the segment. A snapshot at that index makes the segment
    obsolete."""


class Batch(Struct):
    """The WAL data of one fdatasync. Batch numbers are consecutive across segments."""

    segment: Segment
    number: int
    payload: bytes


class Scan(Struct):
    """What `read_batches` found. It is complete only after the last batch has been read."""

    segments: list[Segment] = field(default_factory=list)
    end: int = FIRST_BATCH
    """The offset in the last segment at which the next batch belongs."""
    last_batch_number: int = 0
    torn_bytes: int = 0
    """The size of the torn last batch that was discarded, or 0."""


# --- writing -----------------------------------------------------------------------------------


def batch_size(payload_size: int) -> int:
    """Return the bytes that a batch takes in a segment, including its header and padding."""
    size = _BATCH_HEADER.size + payload_size
    return size + -size % _ALIGNMENT


def encode_batch(salt: int, number: int, payload: bytes) -> bytes:
    """Serialize a batch.

    Recovery treats a sector of zeros as the sign of a torn write. A payload that contains a
    sector's worth of zeros is therefore XORed with a one-byte mask.
    """
    if _ZERO_SECTOR in payload:
        # A sector filled with the mask would become zeros, so the mask must not fill one.
        masks = (mask for mask in range(1, 256) if bytes((mask,)) * _SECTOR_BYTES not in payload)
        mask = next(masks, 0)
        payload = _xor(payload, mask)
        number |= mask << _MASK_SHIFT
    crc = _batch_crc(salt, number, payload)
    header = _BATCH_HEADER.pack(_BATCH_MAGIC, len(payload), number, crc, _end_marker(payload))
    return (header + payload).ljust(batch_size(len(payload)), b"\0")


def fill_with_zeros(path: Path, size: int) -> None:
    """Create a durable file of zeros. On failure, delete the file and raise OSError.

    This avoids fallocate, because the first write to each fallocated extent still updates metadata.
    """
    try:
        with path.open("wb") as file:
            for start in range(0, size, len(_ZEROS)):
                file.write(_ZEROS[: size - start])
            file.flush()
            os.fdatasync(file.fileno())
    except OSError:
        path.unlink()
        raise


def create_segment(directory: Path, sequence: int, spare: Path | None, size: int) -> Segment:
    """Create a durable, empty segment.

    ``spare``, if given, is a preallocated file of ``size`` zero bytes that becomes the segment.
    """
    temporary = spare
    if temporary is None:
        temporary = directory / "new.tmp"
        fill_with_zeros(temporary, size)
    salt = int.from_bytes(os.urandom(_SALT_BYTES), "little")
    _write_and_sync(temporary, 0, _encode_segment_header(sequence, salt))
    path = directory / f"{sequence:016d}.wal"
    temporary.rename(path)
    sync_directory(directory)
    return Segment(path, sequence, salt, size)


def _encode_segment_header(sequence: int, salt: int) -> bytes:
    crc = zlib.crc32(_SEGMENT_HEADER.pack(_SEGMENT_MAGIC, _VERSION, sequence, salt, 0))
    return _SEGMENT_HEADER.pack(_SEGMENT_MAGIC, _VERSION, sequence, salt, crc)


def _batch_crc(salt: int, number: int, payload: bytes) -> int:
    return zlib.crc32(payload, zlib.crc32(_CRC_PREFIX.pack(salt, len(payload), number)))


def _end_marker(payload: bytes) -> int:
    r"""Return a batch's end marker: the bitwise complement of ``len(payload.rstrip(b"\0"))``.

    Recovery needs that length to tell the payload's own trailing zeros from a torn write. The
    complement is never 0, so a marker of 0 shows that the header itself is incomplete.
    """
    return len(payload.rstrip(b"\0")) ^ _ALL_ONES


def _xor(payload: bytes, mask: int) -> bytes:
    return payload.translate(bytes(byte ^ mask for byte in range(256)))


def _write_and_sync(path: Path, position: int, data: bytes) -> None:
    remaining = memoryview(data)
    descriptor = os.open(path, os.O_WRONLY)
    try:
        while remaining:
            written = os.pwrite(descriptor, remaining, position)
            position += written
            remaining = remaining[written:]
        os.fdatasync(descriptor)
    finally:
        os.close(descriptor)


# --- recovery ----------------------------------------------------------------------------------


def read_batches(directory: Path, scan: Scan, read_only: bool = False) -> Iterator[Batch]:
    """Yield all complete batches in order, and fill in ``scan``. Raises DamagedLog, OSError.

    Unless ``read_only`` is set, the last batch is then rewritten and synced, so that everything
    yielded is durable. That batch may exist only in the page cache, if its writer was killed or its
    sync failed. Syncing alone would not be enough, because a failed sync marks the pages as clean.
    """
    if not read_only:
        sync_directory(directory)
    paths = sorted(directory.glob("*.wal"))
    for path in paths:
        data = path.read_bytes()
        segment = _parse_segment_header(path, data)
        if scan.segments and segment.sequence != scan.segments[-1].sequence + 1:
            raise _damaged_in_the_middle(path, f"follows {scan.segments[-1].path.name}")
        scan.segments.append(segment)

        last_batch_at = position = FIRST_BATCH
        while (batch := _parse_batch(data, position, segment)) is not None:
            previous = scan.last_batch_number
            if previous and batch.number != previous + 1:
                raise _damaged_in_the_middle(path, f"has batch {batch.number} after {previous}")
            yield batch
            scan.last_batch_number = batch.number
            last_batch_at = position
            position += batch_size(len(batch.payload))
        scan.end = position

        is_last_segment = path == paths[-1]
        torn_bytes = _torn_batch_size(data, position, segment, is_last_segment)
        if is_last_segment and not read_only:
            scan.torn_bytes = torn_bytes
            # Erase the torn batch too. Its remains could look like corruption at the next start.
            _write_and_sync(path, last_batch_at, data[last_batch_at:position] + bytes(torn_bytes))


def _parse_segment_header(path: Path, data: bytes) -> Segment:
    if len(data) >= FIRST_BATCH:
        _, _, sequence, salt, _ = _SEGMENT_HEADER.unpack_from(data)
        if data.startswith(_encode_segment_header(sequence, salt)):
            return Segment(path, sequence, salt, len(data))
    raise DamagedLog(f"{path} has no valid header. {REPLACE_NODE_HINT}")


def _parse_batch(data: bytes, position: int, segment: Segment) -> Batch | None:
    payload_start = position + _BATCH_HEADER.size
    if payload_start > len(data):
        return None
    magic, length, number, crc, end_marker = _BATCH_HEADER.unpack_from(data, position)
    if magic != _BATCH_MAGIC or payload_start + length > len(data):
        return None
    payload = data[payload_start : payload_start + length]
    if crc != _batch_crc(segment.salt, number, payload) or end_marker != _end_marker(payload):
        return None
    if mask := number >> _MASK_SHIFT:
        payload = _xor(payload, mask)
        number ^= mask << _MASK_SHIFT
    return Batch(segment, number, payload)


def _torn_batch_size(data: bytes, position: int, segment: Segment, is_last_segment: bool) -> int:
    """Return the size of the torn batch at ``position``, or 0 if only zeros follow.

    Raises DamagedLog if the data there is corrupt rather than torn.
    """
    size = len(data[position:].rstrip(b"\0"))
    if not size:
        return 0
    # Anything that was written later proves that this batch had been synced.
    if not is_last_segment or _has_later_batch(data, position, segment):
        raise _damaged_in_the_middle(segment.path, f"has a bad batch at byte {position}")
    if not _is_torn(data, position, segment.salt):
        raise DamagedLog(
            f"{segment.path} has a damaged last batch at byte {position}. It was written "
            f"completely, so its entries may have been acknowledged. {REPLACE_NODE_HINT}"
        )
    return size


def _has_later_batch(data: bytes, position: int, segment: Segment) -> bool:
    magic = _BATCH_MAGIC.to_bytes(4, "little")
    while (position := data.find(magic, position + 1)) != -1:
        if position % _ALIGNMENT == 0 and _parse_batch(data, position, segment) is not None:
            return True
    return False


def _is_torn(data: bytes, position: int, salt: int) -> bool:
    """Return whether part of the invalid batch at ``position`` was never written."""
    if position + _BATCH_HEADER.size > len(data):
        return False
    magic, length, number, crc, end_marker = _BATCH_HEADER.unpack_from(data, position)
    if not magic or not end_marker:
        return True  # The header is incomplete.
    start = position + _BATCH_HEADER.size
    if crc == _batch_crc(salt, number, data[start : start + length]):
        return False  # The payload is complete, so the end marker is damaged.
    nonzero_length = end_marker ^ _ALL_ONES
    end = start + nonzero_length
    if magic != _BATCH_MAGIC or nonzero_length > length or end > len(data):
        return False  # No partial write produces such a header.
    if not data[end - 1]:
        return True  # A short write can end at any byte, for example at RLIMIT_FSIZE.
    for sector_start in range(position - position % _SECTOR_BYTES, end, _SECTOR_BYTES):
        if not any(data[max(sector_start, position) : min(sector_start + _SECTOR_BYTES, end)]):
            return True
    return False


def _damaged_in_the_middle(path: Path, problem: str) -> DamagedLog:
    return DamagedLog(f"the log is damaged in the middle: {path} {problem}. {REPLACE_NODE_HINT}")
