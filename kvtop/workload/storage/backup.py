"""Backup files. A backup is a snapshot file, and a restored cluster starts with it at index 1."""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path
from typing import BinaryIO

from kvtop.workload.raft.types import Configuration, SnapshotMeta
from kvtop.workload.storage.directory import (
    RESTORED_MARKER,
    Identity,
    make_directory,
    save_identity,
)
from kvtop.workload.storage.snapshots import SnapshotFile, encode_snapshot, save_snapshot

_CHUNK_BYTES = 1 << 20


def write_backup(file: BinaryIO, chunks: Iterable[bytes]) -> int:
    """Write a backup to an open regular file, and return the size of its data. Raises OSError."""
    _, size, _ = encode_snapshot(file, _meta(()), chunks)
    return size


def check_can_restore(directory: Path) -> None:
    """Raise ValueError if a node's directory holds data."""
    # A directory without a log may be left from an interrupted restore, which can be repeated.
    if (directory / "log").exists():
        raise ValueError(f"{directory} holds data. Start without --restore, or empty it first.")


def restore(backup: SnapshotFile, directory: Path, identity: Identity) -> None:
    """Create the data directory of one node of a new cluster. Raises OSError, ValueError."""
    check_can_restore(directory)
    snapshots = directory / "snapshots"
    make_directory(snapshots)
    chunks = (backup.read(offset, _CHUNK_BYTES) for offset in range(0, backup.size, _CHUNK_BYTES))
    save_snapshot(snapshots, _meta(identity.voters), chunks)
    (directory / RESTORED_MARKER).touch()
    save_identity(directory, identity)


def _meta(voters: Iterable[int]) -> SnapshotMeta:
    return SnapshotMeta(1, 0, Configuration(frozenset(voters)))
