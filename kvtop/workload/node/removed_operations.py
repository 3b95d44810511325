"""Recognizes data that needs kvtop 2.1's key expiry, transactions or multi-key commands.

Ignoring those would silently change the data, so it is refused. All other data of 2.1 is valid.
That includes two operations that 2.1 logged for clients that used none of these features:
LEGACY_DELETE for every Redis DEL, and LEGACY_CLOCK for a write during an election.
"""

from __future__ import annotations

import struct
from contextlib import suppress
from pathlib import Path

from google.protobuf.message import DecodeError
from google.protobuf.unknown_fields import UnknownFieldSet

from kvtop.workload.raft.types import EntryKind
from kvtop.workload.rpc import kv_pb2 as kv
from kvtop.workload.storage import wal
from kvtop.workload.storage.snapshots import DamagedSnapshot, SnapshotFile, open_snapshot
from kvtop.workload.storage.wal_records import Replay

_OPERATIONS = frozenset(kv.Operation.values())
_EXPIRY_COUNT = struct.Struct("<12xI")
"""Where the header of a 2.1 snapshot has the number of keys that expire."""


class RemovedOperation(ValueError):
    """Data cannot be read without an operation that the store no longer has."""

    def __init__(self, source: Path | str) -> None:
        super().__init__(
            f"{source} uses key expiry, transactions or other Redis commands that were removed "
            "after kvtop 2.1. To keep the data, run it with 2.1, PERSIST the keys that expire, "
            "save it with kvtop kv backup, and --restore that file into another --dir."
        )


def is_removed(command: kv.Command) -> bool:
    """Return whether a command has an operation or an option that cannot be applied."""
    operation = command.operation
    if operation == kv.LEGACY_CLOCK:
        return False
    if operation == kv.LEGACY_DELETE:
        return len(command.legacy_keys) != 1
    if operation == kv.DELETE and command.HasField("expected"):
        return True
    return operation not in _OPERATIONS or len(UnknownFieldSet(command)) > 0


def has_expiring_keys(snapshot_data: bytes) -> bool:
    """Return whether a snapshot has expiry times. Its header is enough."""
    return _EXPIRY_COUNT.unpack_from(snapshot_data) != (0,)


def check_snapshot(snapshot: SnapshotFile) -> None:
    """Raise RemovedOperation if a snapshot or a backup has expiry times."""
    if has_expiring_keys(snapshot.read(0, _EXPIRY_COUNT.size)):
        raise RemovedOperation(snapshot.path)


def check_directory(directory: Path, skip_entry: int) -> None:
    """Raise RemovedOperation if a node's data needs one. Unlike recovery, this writes nothing.

    Recovery reports damaged and unreadable files. The entry at ``skip_entry`` is ignored.
    """
    with suppress(wal.DamagedLog, DamagedSnapshot, DecodeError, OSError):
        snapshot_index = 0
        if paths := sorted(directory.glob("snapshots/*.snapshot")):
            snapshot = open_snapshot(paths[-1])
            check_snapshot(snapshot)
            snapshot_index = snapshot.meta.index
        replay = Replay()
        for batch in wal.read_batches(directory / "log", wal.Scan(), read_only=True):
            replay.apply(batch.payload)
        for entry in replay.entries:
            if entry.index <= snapshot_index or entry.index == skip_entry:
                continue
            if entry.kind is not EntryKind.NORMAL:
                continue
            if any(map(is_removed, kv.Batch.FromString(entry.data).commands)):
                raise RemovedOperation(directory)
