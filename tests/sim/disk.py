"""A node's disk: the real `Persister` on top of the simulated page cache.

As with group commit, one sync runs at a time and covers all writes that were queued when it
started. A crash can happen between any two of its system calls. A model of the durable state runs
alongside, and every recovery must arrive at a state that the model allows.
"""

from __future__ import annotations

import random
import shutil
import tempfile
import weakref
from collections import deque
from contextlib import suppress
from pathlib import Path

from kvtop.workload.raft.entries import EntryCodec
from kvtop.workload.raft.log import entries_after
from kvtop.workload.raft.types import Entry, HardState, RaftSnapshot, Ready, SnapshotMeta
from kvtop.workload.storage.persister import (
    DiskFailed,
    Persister,
    PersisterEvent,
    Recovered,
    SnapshotFailed,
    make_log_write,
)
from kvtop.workload.storage.snapshots import save_snapshot
from kvtop.workload.storage.wal import FIRST_BATCH
from tests.sim.files import Killed, PageCache
from tests.sim.invariants import Violation

_SEGMENT_BYTES = 8 << 10
_TMPFS = Path("/dev/shm")
"""The directory for the simulated disks. Durability is simulated, so a real disk would only be
slower."""
_NEVER = -1
_CALLS_BEFORE_CRASH = (0, 1, 1, 2, 3, 5, 8, 13)


class DurableState:
    """The model of a node's durable state."""

    def __init__(self, hard_state: HardState, snapshot: RaftSnapshot, entries: list[Entry]) -> None:
        self.hard_state = hard_state
        self.snapshot = snapshot
        self.entries = entries

    @property
    def base(self) -> int:
        """The index just before the first of ``entries``."""
        return self.snapshot.meta.index

    def store(self, ready: Ready) -> None:
        if ready.snapshot is not None and ready.snapshot.meta.index > self.base:
            self.snapshot = ready.snapshot
            self.entries = []
        if ready.truncate_from is not None:
            del self.entries[max(0, ready.truncate_from - self.base - 1) :]
        self.entries += [entry for entry in ready.entries if entry.index > self.base]
        if ready.hard_state is not None:
            self.hard_state = ready.hard_state

    def save(self, snapshot: RaftSnapshot) -> None:
        self.entries = list(entries_after(snapshot.meta, self.entries))
        self.snapshot = snapshot

    def copy(self) -> DurableState:
        return DurableState(self.hard_state, self.snapshot, list(self.entries))

    def __eq__(self, other: object) -> bool:
        return isinstance(other, DurableState) and vars(self) == vars(other)

    def __str__(self) -> str:
        last = self.entries[-1][:2] if self.entries else (self.base, self.snapshot.meta.term)
        return f"{self.hard_state}, snapshot at {self.base}, last entry {last}"


class Disk:
    """A node's storage, and the queue of writes that are not durable yet."""

    def __init__(self, name: str, meta: SnapshotMeta) -> None:
        self.queue: deque[Ready] = deque()
        self.name = name
        self._rng = random.Random(f"disk of {name}")
        self.is_corrupted = False
        self._empty_snapshot = RaftSnapshot(meta, b"")
        self.state = DurableState(HardState(is_unproven=True), self._empty_snapshot, [])
        self._allowed_states = [self.state]
        """The states that the next recovery is allowed to find."""
        parent = _TMPFS if _TMPFS.exists() else None
        root = Path(tempfile.mkdtemp(prefix="kvtop-sim-", dir=parent))
        self.files = PageCache(root, self._rng)
        self._root = root
        self._codec = EntryCodec()
        self._persisters: list[Persister] = []
        self._reports: list[PersisterEvent] = []
        self.close = weakref.finalize(self, _remove, root, self._persisters)

    def restore(self, backup: RaftSnapshot) -> None:
        """Put a backup on this empty disk, as ``--restore`` does."""
        directory = self._root / "snapshots"
        directory.mkdir()
        with self.files:
            save_snapshot(directory, backup.meta, [backup.data])
        self.state.snapshot = backup

    def copy(self, name: str, is_in_use: bool) -> Disk:
        """Return a new disk with a copy of the files."""
        copy = Disk(name, self._empty_snapshot.meta)
        copy.files.copy_from(self._root, copy._root)
        states = [self.state] if is_in_use else self._allowed_states
        copy._allowed_states = [state.copy() for state in states]
        copy.state = copy._allowed_states[0]
        for state in copy._allowed_states:
            state.hard_state = state.hard_state._replace(is_unproven=True)
        return copy

    def start(self) -> None:
        """Recover, possibly with crashes along the way, and compare the result to the model."""
        while (recovered := self._recover()) is None:
            pass
        file = recovered.snapshot
        snapshot = (
            RaftSnapshot(file.meta, file.read(0, file.size)) if file else self._empty_snapshot
        )
        self.state = DurableState(recovered.hard_state, snapshot, recovered.entries)
        if self.state not in self._allowed_states:
            expected = " or ".join(map(str, self._allowed_states))
            raise Violation(f"Durability: {self.name} found {self.state}, not {expected}")
        self._allowed_states = [self.state]

    def _recover(self) -> Recovered | None:
        """Try to recover. Return None if the process was killed or the disk failed."""
        self.files.calls_left = self._rng.choice((_NEVER, _NEVER, _NEVER, self._rng.randrange(12)))
        persister = Persister(self._root, _SEGMENT_BYTES)
        try:
            with self.files:
                recovered = persister.recover()
        except Killed, OSError:
            persister.stop()
            return None
        persister._report = self._reports.append
        self._persisters.append(persister)
        return recovered

    def write(self, ready: Ready) -> None:
        """Queue the changes of a Ready."""
        self.queue.append(ready)

    def sync(self, count: int) -> list[Ready] | None:
        """Make the oldest ``count`` writes durable and return them, or None if the disk failed."""
        batch = [self.queue[position] for position in range(count)]
        if not self._write(batch):
            return None
        for ready in batch:
            self.state.store(ready)
            self.queue.popleft()
        return batch

    def _write(self, batch: list[Ready]) -> bool:
        """Run the persister's writer thread synchronously. Return False if the disk failed."""
        [persister] = self._persisters
        for ready in batch:
            if ready.must_sync:
                persister.write(make_log_write(ready, self._codec))
        persister._queue.put(None)
        with self.files:
            persister._write_log()
        return self._had_no_failure()

    def crash(self, writing: int, power_loss: bool) -> None:
        """Kill the process at a random point in writing the oldest ``writing`` queued writes."""
        self._allowed_states = [self.state.copy()]
        for ready in list(self.queue)[:writing]:
            self._allowed_states.append(self._allowed_states[-1].copy())
            self._allowed_states[-1].store(ready)
        if writing:
            self.files.calls_left = self._rng.choice(_CALLS_BEFORE_CRASH)
            with suppress(Killed):
                self._write(list(self.queue)[:writing])
        self.queue.clear()
        self._persisters.pop().stop()
        if power_loss:
            self.files.lose_power()

    def save_snapshot(self, snapshot: RaftSnapshot) -> bool:
        """Save a local snapshot and drop the entries it covers. Return False on failure."""
        if snapshot.meta.index > self.state.base:
            with self.files:
                self._persisters[0].save_snapshot(snapshot.meta, [snapshot.data])
            if not self._had_no_failure():
                return False
            self.state.save(snapshot)
        return True

    def _had_no_failure(self) -> bool:
        """Return whether the persister has reported no failure since the last call."""
        reports, self._reports[:] = self._reports[:], []
        return not any(isinstance(report, DiskFailed | SnapshotFailed) for report in reports)

    def flip_bit(self) -> None:
        """Silently corrupt one bit of the last WAL segment. The node must be down."""
        self.is_corrupted = True
        path = max((self._root / "log").glob("*.wal"))
        data = bytearray(path.read_bytes())
        end = len(data.rstrip(b"\0"))
        offset = self._rng.randrange(FIRST_BATCH, max(end, FIRST_BATCH + 1))
        data[offset] ^= 1 << self._rng.randrange(8)
        path.write_bytes(data)

    def holds(self, index: int, term: int) -> bool:
        """Return whether an entry is durable here, in the log or covered by the snapshot."""
        state = self.state
        if index <= state.base:
            return True
        position = index - state.base - 1
        return position < len(state.entries) and state.entries[position].term == term


def _remove(root: Path, persisters: list[Persister]) -> None:
    for persister in persisters:
        persister.stop()
    shutil.rmtree(root, ignore_errors=True)
