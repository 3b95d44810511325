"""The in-memory copy of the replicated log."""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Sequence
from operator import attrgetter

from kvtop.workload.raft.types import Entry, SnapshotMeta

_TERM = attrgetter("term")


class LogCorrupted(Exception):
    """A leader tried to overwrite a committed entry. Raft rules this out, so the node must stop."""


def entries_after(meta: SnapshotMeta, entries: Sequence[Entry]) -> Sequence[Entry]:
    """Return the stored entries that follow the snapshot. Raises ValueError for a gap.

    The result is empty if the log ends before the snapshot's last entry, or has a different term at
    that index. Such a snapshot came from a leader, and replaces the whole log (Figure 13, rules 6
    and 7).
    """
    if not entries or entries[0].index == meta.index + 1:
        return entries
    if entries[0].index > meta.index:
        missing = f"entries {meta.index + 1} to {entries[0].index - 1}"
        raise ValueError(f"{missing} are missing between the snapshot and the log")
    position = meta.index - entries[0].index
    if position >= len(entries) or entries[position].term != meta.term:
        return ()
    return entries[position + 1 :]


class RaftLog:
    """The entries after the last compaction, and how far they are stored, committed and applied.

    Invariants:

    - ``snapshot_index <= applying <= committed <= last_index``
    - ``persisted <= last_index``
    - Indexes are contiguous and terms never decrease, so the log can be bisected by term.

    Every parameter called an index is a log index, never a list position.
    """

    def __init__(self, index: int, term: int, entries: Sequence[Entry]) -> None:
        """Create the log from durable entries. Raises ValueError if their indexes have a gap.

        ``index`` and ``term`` are those of the snapshot that precedes the entries.
        """
        for expected, entry in enumerate(entries, index + 1):
            if entry.index != expected:
                raise ValueError(f"log has entry {entry.index} where {expected} belongs")
        self.snapshot_index = index
        """The index of the last entry that was compacted away."""
        self.snapshot_term = term
        """The term of the last compacted entry, for the consistency check of the next entry
        (section 7)."""
        self._entries = list(entries)
        self.last_index = index + len(self._entries)
        self.committed = index
        """The highest index known to be on a quorum. It never decreases."""
        self.applying = index
        """The highest index that was handed to the caller to apply."""
        self.persisted = self.last_index
        """The highest index on this node's disk. It can be below ``committed``, because a quorum
        of other nodes may be faster."""
        self._first_unstable = self.last_index + 1
        """The first entry that has not been handed to the caller to store."""
        self._pending_truncation: int | None = None
        """The index from which the caller must delete stored entries before it appends more."""

    @property
    def last_term(self) -> int:
        """The term of the last entry, even if that was compacted away."""
        return self._entries[-1].term if self._entries else self.snapshot_term

    def term_at(self, index: int) -> int | None:
        """Return the term at ``index``, or None if it is before the snapshot or past the end."""
        if index == self.snapshot_index:
            return self.snapshot_term
        if self.snapshot_index < index <= self.last_index:
            return self._entries[self._position(index)].term
        return None

    def entries_between(self, first: int, last: int) -> Sequence[Entry]:
        """Return the entries from ``first`` to ``last`` inclusive. Both must be in the log."""
        return self._entries[self._position(first) : self._position(last) + 1]

    def batch(self, first: int, max_entries: int, max_bytes: int) -> tuple[tuple[Entry, ...], int]:
        """Return the entries from ``first`` on that fit both limits, and their size.

        The first entry is included even if it alone exceeds ``max_bytes``.
        """
        position = self._position(first)
        candidates = self._entries[position : position + max_entries]
        size = 0
        for count, entry in enumerate(candidates):
            if count and size + len(entry.data) > max_bytes:
                return tuple(candidates[:count]), size
            size += len(entry.data)
        return tuple(candidates), size

    def count_back(self, last: int, max_entries: int, max_bytes: int) -> int:
        """Return how many entries, counting back from ``last``, fit both limits."""
        end = max(0, self._position(last) + 1)
        count = size = 0
        for entry in reversed(self._entries[max(0, end - max_entries) : end]):
            size += len(entry.data)
            if size > max_bytes:
                break
            count += 1
        return count

    def is_up_to_date(self, last_index: int, last_term: int) -> bool:
        """Return whether a candidate's log is at least as up to date as ours (section 5.4.1)."""
        return (last_term, last_index) >= (self.last_term, self.last_index)

    def first_conflict(self, entries: Sequence[Entry]) -> int:
        """Return the position in ``entries`` of the first one that is not in this log.

        Comparing index and term is enough, by the Log Matching property (section 5.3).
        """
        for position, entry in enumerate(entries):
            if self.term_at(entry.index) != entry.term:
                return position
        return len(entries)

    def first_index_of_term(self, term: int) -> int:
        """Return the first index whose term is >= ``term``, or ``last_index + 1`` if none is."""
        return self.snapshot_index + 1 + bisect_left(self._entries, term, key=_TERM)

    def last_index_of_term(self, term: int) -> int:
        """Return the last index whose term is <= ``term``, or ``snapshot_index`` if none is."""
        return self.snapshot_index + bisect_right(self._entries, term, key=_TERM)

    def append(self, entries: Sequence[Entry]) -> None:
        """Append entries that start at ``last_index + 1``."""
        self._entries.extend(entries)
        self.last_index += len(entries)

    def truncate_from(self, index: int) -> None:
        """Delete the entry at ``index`` and all later ones. Raises LogCorrupted if committed."""
        if index <= self.committed:
            raise LogCorrupted(f"entry {index} conflicts, but {self.committed} is committed")
        del self._entries[self._position(index) :]
        self.last_index = index - 1
        self.persisted = min(self.persisted, self.last_index)
        if index < self._first_unstable:
            # A truncation that is already pending starts at _first_unstable, so this one covers it.
            self._first_unstable = self._pending_truncation = index

    def commit_to(self, index: int) -> None:
        """Advance the commit index to ``index``, but not past the end of the log."""
        self.committed = max(self.committed, min(index, self.last_index))

    def take_unstable(self) -> tuple[int | None, tuple[Entry, ...]]:
        """Return the changes to store: the index to truncate from, if any, and the new entries."""
        truncate_from, self._pending_truncation = self._pending_truncation, None
        if self._first_unstable > self.last_index:
            return truncate_from, ()
        entries = tuple(self._entries[self._position(self._first_unstable) :])
        self._first_unstable = self.last_index + 1
        return truncate_from, entries

    def take_committed(self, limit: int) -> tuple[Entry, ...]:
        """Return up to ``limit`` committed entries that no earlier call has returned."""
        if self.applying >= self.committed:
            return ()
        last = min(self.committed, self.applying + limit)
        entries = tuple(self.entries_between(self.applying + 1, last))
        self.applying = last
        return entries

    def compact(self, index: int) -> None:
        """Discard the entries up to ``index``. Raises ValueError if they are still needed."""
        if index > min(self.persisted, self.applying):
            raise ValueError(f"cannot compact to {index}: it is not yet stored and applied")
        if index <= self.snapshot_index:
            return
        self.snapshot_term = self._entries[self._position(index)].term
        del self._entries[: self._position(index) + 1]
        self.snapshot_index = index

    def restore(self, meta: SnapshotMeta) -> None:
        """Replace the whole log with a snapshot from the leader (Figure 13, rule 7)."""
        # Stored but uncommitted entries may differ from the leader's, so they no longer count.
        self.persisted = min(self.persisted, self.committed)
        self._entries.clear()
        self.snapshot_index = self.last_index = meta.index
        self.snapshot_term = meta.term
        self.committed = self.applying = meta.index
        self._first_unstable = meta.index + 1
        self._pending_truncation = None

    def _position(self, index: int) -> int:
        return index - self.snapshot_index - 1
