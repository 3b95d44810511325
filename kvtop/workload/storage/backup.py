"""A backup is a snapshot file, whose data counts as entry 1 of a new cluster's log."""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path
from typing import BinaryIO

from kvtop.workload.raft.types import Configuration, SnapshotMeta
from kvtop.workload.storage.directory import Identity, load_or_save_identity, make_directory
from kvtop.workload.storage.snapshots import SnapshotFile, encode_snapshot, save_snapshot

_PIECE = 1 << 20


def write_backup(file: BinaryIO, pieces: Iterable[bytes]) -> int:
    """Write a backup to an open regular file, and return the size of its data. Raises OSError."""
    _, size, _ = encode_snapshot(file, _meta(()), pieces)
    return size


def restore(backup: SnapshotFile, directory: Path, identity: Identity) -> None:
    """Make the data directory of one node of a new cluster. Raises OSError, ValueError."""
    if (directory / "log").exists():  # without one, a restore may have failed half-way
        raise ValueError(f"{directory} holds data. Start without --restore, or empty it first.")
    snapshots = directory / "snapshots"
    make_directory(snapshots)
    pieces = (backup.read(offset, _PIECE) for offset in range(0, backup.size, _PIECE))
    save_snapshot(snapshots, _meta(identity.voters), pieces)
    load_or_save_identity(directory, identity, replace=True)


def _meta(voters: Iterable[int]) -> SnapshotMeta:
    members = frozenset(voters)
    return SnapshotMeta(1, 0, Configuration(members, bootstrapped=members))
