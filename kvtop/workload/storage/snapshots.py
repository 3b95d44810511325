"""Snapshot files: the whole state at one index of the log. Only the newest is kept.

A file is written under another name, synced and renamed. It has a header {magic, version, meta
length, crc of the meta}, the meta as JSON, the data, and a CRC-32 of the data.
"""

from __future__ import annotations

import json
import os
import struct
import zlib
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import BinaryIO

from kvtop.workload.raft.types import Configuration, SnapshotMeta
from kvtop.workload.storage.directory import REPLACE_NODE_HINT, sync_directory

_HEADER = struct.Struct("<8sIII")
_MAGIC = b"KVTOPSNP"
_VERSION = 2
_CRC = struct.Struct("<I")
_BUFFER_BYTES = 1 << 20
_MAX_UNSYNCED_BYTES = 8 << 20
"""More at once would hold up the fdatasync of the log."""


class DamagedSnapshot(Exception):
    """The newest snapshot cannot be read; the text says which and what to do."""


@dataclass(frozen=True, slots=True)
class SnapshotFile:
    """A durable snapshot: its data is ``size`` bytes from ``offset`` on."""

    path: Path
    meta: SnapshotMeta
    offset: int
    size: int
    checksum: int
    """CRC-32 of the data."""

    def read(self, offset: int, size: int) -> bytes:
        with self.path.open("rb") as file:  # not ``os.pread``, which returns 2 GiB at most
            file.seek(self.offset + offset)
            return file.read(min(size, self.size - offset))


def save_snapshot(directory: Path, meta: SnapshotMeta, pieces: Iterable[bytes]) -> SnapshotFile:
    path = directory / f"{meta.index:016x}-{meta.term:016x}.snapshot"
    return write_snapshot(path, meta, pieces)


def write_snapshot(path: Path, meta: SnapshotMeta, pieces: Iterable[bytes]) -> SnapshotFile:
    """Write a durable snapshot, whose data comes in ``pieces``. After an error there is no file."""
    temporary = path.with_name(f"{path.name}.tmp")
    try:
        with temporary.open("wb", buffering=_BUFFER_BYTES) as file:
            offset, size, crc = encode_snapshot(file, meta, pieces)
            file.flush()
            os.fsync(file.fileno())
        temporary.rename(path)
    except BaseException:
        temporary.unlink(missing_ok=True)
        raise
    sync_directory(path.parent)
    return SnapshotFile(path, meta, offset, size, crc)


def encode_snapshot(
    file: BinaryIO, meta: SnapshotMeta, pieces: Iterable[bytes]
) -> tuple[int, int, int]:
    """Write a snapshot to an open regular file; return the offset, size and CRC of its data."""
    meta_json = json.dumps(
        {
            "index": meta.index,
            "term": meta.term,
            "voters": sorted(meta.config.voters),
            "learners": sorted(meta.config.learners),
            "bootstrapped": sorted(meta.config.bootstrapped),
        }
    ).encode()
    head = _HEADER.pack(_MAGIC, _VERSION, len(meta_json), zlib.crc32(meta_json)) + meta_json
    size = crc = unsynced = 0
    file.write(head)
    for piece in pieces:
        crc = zlib.crc32(piece, crc)
        size += len(piece)
        unsynced += file.write(piece)
        if unsynced >= _MAX_UNSYNCED_BYTES:
            file.flush()
            os.fdatasync(file.fileno())
            unsynced = 0
    file.write(_CRC.pack(crc))
    return len(head), size, crc


def open_newest_snapshot(directory: Path) -> SnapshotFile | None:
    """Open the newest snapshot, and verify its checksums; remove half-written ones.

    Raises DamagedSnapshot: older ones do not help, because the log behind them is gone.
    """
    sync_directory(directory)  # the rename of a writer that was killed may not be on disk
    for leftover in directory.glob("*.tmp"):
        leftover.unlink(missing_ok=True)
    paths = sorted(directory.glob("*.snapshot"))
    try:
        return open_snapshot(paths[-1]) if paths else None
    except DamagedSnapshot as error:
        raise DamagedSnapshot(f"{error}. {REPLACE_NODE_HINT}") from None


def remove_other_snapshots(directory: Path, kept: SnapshotFile) -> None:
    for path in directory.glob("*.snapshot"):
        if path != kept.path:
            path.unlink()


def open_snapshot(path: Path) -> SnapshotFile:
    """Open a snapshot, and verify its checksums. Raises DamagedSnapshot, OSError."""
    with path.open("rb") as file:
        try:
            magic, version, length, meta_crc = _HEADER.unpack(
                file.read(_HEADER.size).ljust(_HEADER.size, b"\0")
            )
            text = file.read(length)
            if magic != _MAGIC or version != _VERSION or zlib.crc32(text) != meta_crc:
                raise ValueError("is no snapshot of this version of kvtop")
            fields = json.loads(text)
            offset = _HEADER.size + length
            size = path.stat().st_size - offset - _CRC.size
            checksum = 0
            for start in range(0, size, _BUFFER_BYTES):
                checksum = zlib.crc32(file.read(min(_BUFFER_BYTES, size - start)), checksum)
            if size < 0 or (checksum,) != _CRC.unpack(file.read()):
                raise ValueError("does not match its checksum")
        except (ValueError, struct.error) as error:
            raise DamagedSnapshot(f"{path} {error}") from None
    members = [frozenset(fields.get(kind, ())) for kind in ("voters", "learners", "bootstrapped")]
    meta = SnapshotMeta(fields["index"], fields["term"], Configuration(*members))
    return SnapshotFile(path, meta, offset, size, checksum)
