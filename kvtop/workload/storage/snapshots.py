"""Snapshot files, which hold the whole state machine at one log index (Raft paper, section 7).

    header     magic, version, metadata length, CRC-32 of the metadata
    metadata   JSON: index, term and members
    data
    trailer    CRC-32 of the data

A file is written under a temporary name, synced, and then renamed, so it is complete or absent.
"""

from __future__ import annotations

import json
import os
import struct
import zlib
from collections.abc import Iterable
from pathlib import Path
from typing import BinaryIO

from msgspec import Struct

from kvtop.workload.raft.types import Configuration, SnapshotMeta
from kvtop.workload.storage.directory import REPLACE_NODE_HINT, sync_directory

_HEADER = struct.Struct("<8sIII")
_MAGIC = b"KVTOPSNP"
_VERSION = 3
_CRC = struct.Struct("<I")
_BUFFER_BYTES = 1 << 20
_MAX_UNSYNCED_BYTES = 8 << 20
"""A snapshot is synced each time this much has been written. Syncing more at once would delay the
WAL's fdatasync on the same disk."""


class DamagedSnapshot(Exception):
    """A snapshot file is corrupt, or has another format."""


class SnapshotFile(Struct, frozen=True):
    """A durable snapshot. Its data is the ``size`` bytes at ``offset`` in the file."""

    path: Path
    meta: SnapshotMeta
    offset: int
    size: int
    checksum: int

    def read(self, offset: int, size: int) -> bytes:
        """Return up to ``size`` bytes at ``offset`` within the data. Raises OSError."""
        with self.path.open("rb") as file:  # os.pread would return at most 2 GiB
            file.seek(self.offset + offset)
            return file.read(min(size, self.size - offset))


def save_snapshot(directory: Path, meta: SnapshotMeta, chunks: Iterable[bytes]) -> SnapshotFile:
    """Write a durable snapshot. Raises OSError, and then leaves no temporary file."""
    path = directory / f"{meta.index:016x}-{meta.term:016x}.snapshot"  # sorts by index
    temporary = path.with_name(f"{path.name}.tmp")
    try:
        with temporary.open("wb", buffering=_BUFFER_BYTES) as file:
            offset, size, crc = encode_snapshot(file, meta, chunks)
            file.flush()
            os.fsync(file.fileno())
        temporary.rename(path)
    except BaseException:
        temporary.unlink(missing_ok=True)
        raise
    sync_directory(path.parent)
    return SnapshotFile(path, meta, offset, size, crc)


def encode_snapshot(
    file: BinaryIO, meta: SnapshotMeta, chunks: Iterable[bytes]
) -> tuple[int, int, int]:
    """Write a snapshot to an open regular file. Return the offset, size and CRC of its data."""
    meta_json = json.dumps(
        {
            "index": meta.index,
            "term": meta.term,
            "voters": sorted(meta.config.voters),
            "learners": sorted(meta.config.learners),
            "removed": sorted(meta.config.removed),
        }
    ).encode()
    header = _HEADER.pack(_MAGIC, _VERSION, len(meta_json), zlib.crc32(meta_json)) + meta_json
    size = crc = unsynced = 0
    file.write(header)
    for chunk in chunks:
        crc = zlib.crc32(chunk, crc)
        size += len(chunk)
        unsynced += file.write(chunk)
        if unsynced >= _MAX_UNSYNCED_BYTES:
            file.flush()
            os.fdatasync(file.fileno())
            unsynced = 0
    file.write(_CRC.pack(crc))
    return len(header), size, crc


def open_newest_snapshot(directory: Path) -> SnapshotFile | None:
    """Verify and return the newest snapshot, if any, and delete unfinished ones.

    Raises DamagedSnapshot. An older snapshot is no fallback, because the log after it is gone.
    """
    sync_directory(directory)  # The previous process may have been killed right after a rename.
    for leftover in directory.glob("*.tmp"):
        leftover.unlink(missing_ok=True)
    paths = sorted(directory.glob("*.snapshot"))
    try:
        return open_snapshot(paths[-1]) if paths else None
    except DamagedSnapshot as error:
        raise DamagedSnapshot(f"{error}. {REPLACE_NODE_HINT}") from None


def remove_other_snapshots(directory: Path, kept: SnapshotFile) -> None:
    """Delete all snapshots but ``kept``."""
    for path in directory.glob("*.snapshot"):
        if path != kept.path:
            path.unlink()


def open_snapshot(path: Path) -> SnapshotFile:
    """Read a snapshot's metadata and verify its checksums. Raises DamagedSnapshot, OSError."""
    with path.open("rb") as file:
        try:
            meta = _read_metadata(file)
            offset = file.tell()
            size = path.stat().st_size - offset - _CRC.size
            checksum = _verify_data(file, size)
        except (ValueError, struct.error) as error:
            raise DamagedSnapshot(f"{path} {error}") from None
    return SnapshotFile(path, meta, offset, size, checksum)


def _read_metadata(file: BinaryIO) -> SnapshotMeta:
    header = file.read(_HEADER.size).ljust(_HEADER.size, b"\0")
    magic, version, length, crc = _HEADER.unpack(header)
    meta_json = file.read(length)
    if (magic, version, crc) != (_MAGIC, _VERSION, zlib.crc32(meta_json)):
        raise ValueError("is not a snapshot that this version of kvtop can read")
    fields = json.loads(meta_json)
    config = Configuration(
        voters=frozenset(fields.get("voters", ())),
        learners=frozenset(fields.get("learners", ())),
        removed=frozenset(fields.get("removed", ())),
    )
    return SnapshotMeta(fields["index"], fields["term"], config)


def _verify_data(file: BinaryIO, size: int) -> int:
    """Return the CRC of the next ``size`` bytes.

    Raises ValueError if it differs from the CRC stored after them.
    """
    checksum = 0
    for start in range(0, size, _BUFFER_BYTES):
        checksum = zlib.crc32(file.read(min(_BUFFER_BYTES, size - start)), checksum)
    if size < 0 or file.read() != _CRC.pack(checksum):
        raise ValueError("does not match its checksum")
    return checksum
