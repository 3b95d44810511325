"""The files of the write-ahead log, called segments: how they are written, and read at the start.

    header    magic, version, sequence, salt, crc                     64 bytes
    batch     magic, payload length, number, crc, end, then payload   up to a multiple of 8 bytes
    batch ...
    zeros     up to the size of the file

`wal_records` says what is in a payload. The salt is random and part of every checksum, so no value
of a client looks like a batch.

One fdatasync makes one batch durable, and the next batch is written only after it. So a crash can
leave only the last batch half written, or torn. Recovery cuts that off. Any other bad batch is
damage, and recovery stops. How it tells the two apart: in a torn batch, a sector of the disk still
has the zeros that the file was filled with. `encode_batch` makes sure that a whole batch has none.
"""

from __future__ import annotations

import os
import struct
import zlib
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path

from kvtop.workload.storage.directory import REPLACE_NODE_HINT, sync_directory

SEGMENT_SIZE = 16 << 20
_HEADER = struct.Struct("<8sIQQI")
FIRST_BATCH = 64
_MAGIC = b"KVTOPWAL"
_VERSION = 2
_BATCH = struct.Struct("<IIQII")
_BATCH_SIZE = _BATCH.size
_COMPLEMENT = 0xFFFFFFFF
_SECTOR = 512
"""Bytes that a disk writes whole or not at all."""
_BATCH_MAGIC = 0x4C41574B
_ALIGNMENT = 8
_ZEROS = bytes(1 << 20)
_ZERO_SECTOR = bytes(_SECTOR)
_MASK_SHIFT = 56
"""Bits of the batch number in its field; the mask of `encode_batch` is above them."""


class DamagedLog(Exception):
    """The log cannot be trusted; the text says where and what to do."""


@dataclass(slots=True)
class Segment:
    path: Path
    sequence: int
    salt: int
    size: int
    last_index: int = 0
    """The highest index of an entry in it; 0 if there is none."""


@dataclass(slots=True)
class Batch:
    segment: Segment
    number: int
    payload: bytes


@dataclass(slots=True)
class Scan:
    """What `read_batches` found on disk; it is complete once all batches were read."""

    segments: list[Segment] = field(default_factory=list)
    end: int = FIRST_BATCH
    """Where the next batch goes in the last segment."""
    number: int = 0
    """Number of the last whole batch."""
    torn_bytes: int = 0
    """Bytes of a torn last batch that were cut off."""


def _salted_crc(salt: int, length: int, number: int, payload: bytes) -> int:
    return zlib.crc32(payload, zlib.crc32(struct.pack("<QIQ", salt, length, number)))


def _end_complement(payload: bytes) -> int:
    """Return where the zeros at the payload's end begin: they do not say whether it is torn.

    It is stored as a complement, which is never 0: a 0 there was not written.
    """
    return len(payload.rstrip(b"\0")) ^ _COMPLEMENT


def batch_size(payload_size: int) -> int:
    """Return the bytes that a batch takes in the file, up to where the next one may begin."""
    size = _BATCH_SIZE + payload_size
    return size + -size % _ALIGNMENT


def _masked(payload: bytes, mask: int) -> bytes:
    """XOR each byte with the mask; a second time, that gives the payload back."""
    return payload.translate(bytes(byte ^ mask for byte in range(256)))


def encode_batch(salt: int, number: int, payload: bytes) -> bytes:
    """Make the bytes of a batch. A payload with a sector of zeros is masked, so it has none."""
    if _ZERO_SECTOR in payload:
        unused = (mask for mask in range(1, 256) if bytes((mask,)) * _SECTOR not in payload)
        mask = next(unused, 0)
        payload = _masked(payload, mask)
        number |= mask << _MASK_SHIFT
    crc = _salted_crc(salt, len(payload), number, payload)
    head = _BATCH.pack(_BATCH_MAGIC, len(payload), number, crc, _end_complement(payload))
    return head + payload + bytes(-(_BATCH_SIZE + len(payload)) % _ALIGNMENT)


def fill_with_zeros(path: Path, size: int) -> None:
    """Allocate a file for real: overwriting it later changes no metadata. OSError if full."""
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
    """Create a durable segment; ``spare`` is a zero-filled file to use."""
    temporary = spare if spare is not None else directory / "new.tmp"
    if spare is None:
        fill_with_zeros(temporary, size)
    salt = int.from_bytes(os.urandom(8), "little")
    fields = _HEADER.pack(_MAGIC, _VERSION, sequence, salt, 0)
    header = _HEADER.pack(_MAGIC, _VERSION, sequence, salt, zlib.crc32(fields))
    descriptor = os.open(temporary, os.O_WRONLY)
    try:
        os.pwrite(descriptor, header, 0)
        os.fdatasync(descriptor)
    finally:
        os.close(descriptor)
    path = directory / f"{sequence:016d}.wal"
    temporary.rename(path)
    sync_directory(directory)
    return Segment(path, sequence, salt, size)


def read_batches(directory: Path, scan: Scan) -> Iterator[Batch]:
    """Yield every whole batch in order; fill ``scan``, and make all of it durable.

    The last batch may be in the page cache alone: its writer was killed before the sync ended, or
    the sync failed, which leaves pages that no later sync writes. So it is written once more.
    Raises DamagedLog, OSError.
    """
    sync_directory(directory)
    paths = sorted(directory.glob("*.wal"))
    for path in paths:
        data = path.read_bytes()
        segment = _read_header(path, data)
        if scan.segments and segment.sequence != scan.segments[-1].sequence + 1:
            raise DamagedLog(_refusal(path, f"follows {scan.segments[-1].path.name}"))
        scan.segments.append(segment)
        last_batch_at = position = FIRST_BATCH
        while (batch := _batch_at(data, position, segment)) is not None:
            if scan.number and batch.number != scan.number + 1:
                text = f"has batch {batch.number} after {scan.number}"
                raise DamagedLog(_refusal(path, text))
            yield batch
            scan.number = batch.number
            last_batch_at = position
            position += batch_size(len(batch.payload))
        scan.end = position
        is_last_segment = path == paths[-1]
        torn_bytes = _measure_torn_batch(data, position, segment, is_last_segment)
        if is_last_segment:
            scan.torn_bytes = torn_bytes
            # With zeros behind it: the rest of a torn batch would look like damage next time.
            _write_again(segment, last_batch_at, data[last_batch_at:position] + bytes(torn_bytes))


def _measure_torn_batch(data: bytes, position: int, segment: Segment, is_last: bool) -> int:
    """Return the bytes of a torn batch at the log's end, or 0. Raises DamagedLog for other data."""
    size = len(data[position:].rstrip(b"\0"))
    if not size:
        return 0
    # A later segment is begun only when all of this one is durable.
    if not is_last or _has_batch_behind(data, position, segment):
        raise DamagedLog(_refusal(segment.path, f"has a bad batch at byte {position}"))
    if not _is_torn(data, position):
        raise DamagedLog(
            f"{segment.path} has a damaged last batch at byte {position}: it was written whole, "
            f"and its entries may have been acknowledged. {REPLACE_NODE_HINT}"
        )
    return size


def _refusal(path: Path, problem: str) -> str:
    where = f"{path} {problem}, and the log goes on behind it: it is damaged in its middle"
    return f"{where}. {REPLACE_NODE_HINT}"


def _read_header(path: Path, data: bytes) -> Segment:
    if len(data) >= FIRST_BATCH:
        magic, version, sequence, salt, crc = _HEADER.unpack_from(data)
        fields = _HEADER.pack(magic, version, sequence, salt, 0)
        if magic == _MAGIC and version == _VERSION and crc == zlib.crc32(fields):
            return Segment(path, sequence, salt, len(data))
    raise DamagedLog(f"{path} has no valid header. {REPLACE_NODE_HINT}")


def _batch_at(data: bytes, position: int, segment: Segment) -> Batch | None:
    """Return the batch that begins at ``position``; None if there is no whole one."""
    if position + _BATCH_SIZE > len(data):
        return None
    magic, length, number, crc, complement = _BATCH.unpack_from(data, position)
    start = position + _BATCH_SIZE
    if magic != _BATCH_MAGIC or start + length > len(data):
        return None
    payload = data[start : start + length]
    if crc != _salted_crc(segment.salt, length, number, payload):
        return None
    if complement != _end_complement(payload):
        return None
    if mask := number >> _MASK_SHIFT:
        payload = _masked(payload, mask)
        number ^= mask << _MASK_SHIFT
    return Batch(segment, number, payload)


def _has_batch_behind(data: bytes, position: int, segment: Segment) -> bool:
    magic = _BATCH_MAGIC.to_bytes(4, "little")
    start = data.find(magic, position + 1)
    while start != -1:
        if start % _ALIGNMENT == 0 and _batch_at(data, start, segment) is not None:
            return True
        start = data.find(magic, start + 1)
    return False


def _is_torn(data: bytes, position: int) -> bool:
    """Whether a bad last batch was never written whole: its end or a sector is still zeros."""
    if position + _BATCH_SIZE > len(data):
        return False
    magic, length, _, _, complement = _BATCH.unpack_from(data, position)
    if not magic or not complement:
        return True  # the header is not whole
    payload_end = complement ^ _COMPLEMENT
    end = position + _BATCH_SIZE + payload_end
    if magic != _BATCH_MAGIC or payload_end > length or end > len(data):
        return False  # no crash writes such a header
    if not data[end - 1]:
        return True  # a write can end anywhere, at a limit of the file's size for example
    first_sector = position // _SECTOR * _SECTOR
    for start in range(first_sector, end, _SECTOR):
        if not any(data[max(start, position) : min(start + _SECTOR, end)]):
            return True
    return False


def _write_again(segment: Segment, position: int, data: bytes) -> None:
    remaining = memoryview(data)
    descriptor = os.open(segment.path, os.O_WRONLY)
    try:
        while remaining:
            written = os.pwrite(descriptor, remaining, position)
            position += written
            remaining = remaining[written:]
        os.fdatasync(descriptor)
    finally:
        os.close(descriptor)
