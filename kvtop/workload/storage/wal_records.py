"""The records inside WAL batches, and how replaying them rebuilds the Raft state.

A batch's payload is a sequence of records. Each is a u8 kind and a u32 length, then its data.
Stored data is never modified: a truncation of the Raft log is one more record.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator
from enum import IntEnum

from kvtop.workload.raft.entries import unpack_entries
from kvtop.workload.raft.types import Entry, HardState
from kvtop.workload.storage.wal import DamagedLog

_RECORD_HEADER = struct.Struct("<BI")
_TERM_AND_VOTE = struct.Struct("<Qq")
_FIRST_INDEX_AND_COUNT = struct.Struct("<QI")
_INDEX = struct.Struct("<Q")
_NO_VOTE = -1


class _Kind(IntEnum):
    HARD_STATE = 1
    ENTRIES = 2
    TRUNCATE = 3
    RESTART = 4
    UNPROVEN = 5
    ORIGIN = 6


def hard_state_record(state: HardState) -> bytes:
    """Return the records that set the hard state."""
    vote = _NO_VOTE if state.vote is None else state.vote
    record = _record(_Kind.HARD_STATE, _TERM_AND_VOTE.pack(state.term, vote))
    return record + _record(_Kind.UNPROVEN, b"") if state.is_unproven else record


def origin_record(fingerprint: bytes) -> bytes:
    """Return a record that names the file that it is written to. See `origin`."""
    return _record(_Kind.ORIGIN, fingerprint)


def entries_record(first: int, count: int, packed: bytes) -> bytes:
    """Return a record of packed entries, which replace any entries from index ``first`` on."""
    header = _RECORD_HEADER.pack(_Kind.ENTRIES, _FIRST_INDEX_AND_COUNT.size + len(packed))
    return b"".join((header, _FIRST_INDEX_AND_COUNT.pack(first, count), packed))


def truncate_record(first: int) -> bytes:
    """Return a record that deletes the entries from index ``first`` on."""
    return _record(_Kind.TRUNCATE, _INDEX.pack(first))


def restart_record(snapshot_index: int) -> bytes:
    """Return a record that deletes all entries. The log continues after ``snapshot_index``."""
    return _record(_Kind.RESTART, _INDEX.pack(snapshot_index))


def _record(kind: _Kind, data: bytes) -> bytes:
    return _RECORD_HEADER.pack(kind, len(data)) + data


class Replay:
    """The Raft state that results from the records applied so far."""

    def __init__(self) -> None:
        self.hard_state = HardState()
        self.entries: list[Entry] = []
        """The replayed entries, which are contiguous. They may start at any index, because old
        segments are deleted."""
        self.restarted_at: int | None = None
        """The snapshot index in the latest `restart_record`. The log continues after this index."""
        self.fingerprint: bytes | None = None
        """The data of the latest `origin_record`. Logs of kvtop 3.3 and earlier have none."""

    @property
    def last_index(self) -> int | None:
        """The index of the last entry, or else the snapshot index of the latest restart record.

        None if there is neither, in which case the next entry may have any index.
        """
        return self.entries[-1].index if self.entries else self.restarted_at

    def apply(self, payload: bytes) -> int:
        """Apply one batch. Return its highest entry index, or 0. Raises DamagedLog."""
        highest_index = 0
        try:
            for kind, data in _split_records(payload):
                highest_index = max(highest_index, self._apply_record(kind, data))
        except (struct.error, ValueError) as error:
            raise DamagedLog(f"a log batch has a valid checksum but bad data: {error}") from None
        return highest_index

    def ends_at(self, index: int, term: int) -> bool:
        """Return whether the log ends exactly at the entry with this index and term."""
        if self.entries:
            last = self.entries[-1]
            return (last.index, last.term) == (index, term)
        return (self.restarted_at or 0) == index

    def _apply_record(self, kind: int, data: bytes) -> int:
        match kind:
            case _Kind.ENTRIES:
                return self._append(data)
            case _Kind.HARD_STATE:
                term, vote = _TERM_AND_VOTE.unpack(data)
                self.hard_state = HardState(term, None if vote == _NO_VOTE else vote)
            case _Kind.UNPROVEN:
                self.hard_state = self.hard_state._replace(is_unproven=True)
            case _Kind.ORIGIN:
                self.fingerprint = data
            case _Kind.TRUNCATE:
                self._truncate_from(*_INDEX.unpack(data))
            case _Kind.RESTART:
                self.entries.clear()
                (self.restarted_at,) = _INDEX.unpack(data)
            case _:
                raise ValueError(f"unknown record kind {kind}")
        return 0

    def _append(self, data: bytes) -> int:
        first, count = _FIRST_INDEX_AND_COUNT.unpack_from(data)
        entries = unpack_entries(first, count, data[_FIRST_INDEX_AND_COUNT.size :])
        last = self.last_index
        if last is not None and first > last + 1:
            raise ValueError(f"entries {last + 1} to {first - 1} are missing")
        self._truncate_from(first)
        self.entries.extend(entries)
        return int(first + count - 1)

    def _truncate_from(self, index: int) -> None:
        if self.entries:
            del self.entries[max(0, index - self.entries[0].index) :]


def _split_records(payload: bytes) -> Iterator[tuple[int, bytes]]:
    position = 0
    while position < len(payload):
        kind, length = _RECORD_HEADER.unpack_from(payload, position)
        position += _RECORD_HEADER.size
        if position + length > len(payload):
            raise ValueError("a record is truncated")
        yield kind, payload[position : position + length]
        position += length
