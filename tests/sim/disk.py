"""A node's disk: the real log and snapshots on simulated files, and a queue in front of them.

One synchronisation is under way at a time and covers all writes queued when it began, as group
commit does. A crash may come between any two calls of it.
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
from kvtop.workload.raft.types import Entry, HardState, Ready, Snapshot, SnapshotMeta
from kvtop.workload.storage.persister import (
    DiskFailed,
    Persister,
    PersisterEvent,
    Recovered,
    SnapshotFailed,
    make_log_write,
)
from kvtop.workload.storage.wal import FIRST_BATCH
from tests.sim.files import Killed, PageCache
from tests.sim.invariants import Violation

_SEGMENT = 8 << 10
_MEMORY = Path("/dev/shm")
"""Real disks are slow, and here they prove nothing."""


class State:
    """What the disk holds, as far as the node knows."""

    def __init__(self, hard_state: HardState, snapshot: Snapshot, entries: list[Entry]) -> None:
        self.hard_state = hard_state
        self.snapshot = snapshot
        self.entries = entries

    @property
    def base(self) -> int:
        """Index before the first entry of ``entries``."""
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

    def save(self, snapshot: Snapshot) -> None:
        self.entries = list(entries_after(snapshot.meta, self.entries))
        self.snapshot = snapshot

    def copy(self) -> State:
        return State(self.hard_state, self.snapshot, list(self.entries))

    def __eq__(self, other: object) -> bool:
        return isinstance(other, State) and vars(self) == vars(other)

    def __str__(self) -> str:
        last = self.entries[-1][:2] if self.entries else (self.base, self.snapshot.meta.term)
        return f"{self.hard_state}, snapshot at {self.base}, last entry {last}"


class Disk:
    """What is durable, and the queue in front of it."""

    def __init__(self, name: str, meta: SnapshotMeta) -> None:
        self.queue: deque[Ready] = deque()
        self._name = name
        self._rng = random.Random(f"disk of {name}")
        self.has_rotten = False
        self._empty = Snapshot(meta, b"")
        self.state = State(HardState(), self._empty, [])
        self._possible = [self.state]
        """What a start may find."""
        parent = _MEMORY if _MEMORY.exists() else None
        root = Path(tempfile.mkdtemp(prefix="kvtop-sim-", dir=parent))
        self.files = PageCache(root, self._rng)
        self._root = root
        self._codec = EntryCodec()
        self._persisters: list[Persister] = []
        self._reports: list[PersisterEvent] = []
        self.close = weakref.finalize(self, _remove, root, self._persisters)

    def start(self) -> None:
        while (recovered := self._recover()) is None:
            pass
        file = recovered.snapshot
        snapshot = Snapshot(file.meta, file.read(0, file.size)) if file else self._empty
        self.state = State(recovered.hard_state, snapshot, recovered.entries)
        if self.state not in self._possible:
            expected = " or ".join(map(str, self._possible))
            raise Violation(f"Durability: {self._name} found {self.state}, not {expected}")
        self._possible = [self.state]

    def _recover(self) -> Recovered | None:
        """None if the process died meanwhile."""
        self.files.calls_left = self._rng.choice((-1, -1, -1, self._rng.randrange(12)))
        persister = Persister(self._root, _SEGMENT)
        try:
            with self.files:
                recovered = persister.recover()
        except (Killed, OSError):
            persister.stop()
            return None
        persister._report = self._reports.append
        self._persisters.append(persister)
        return recovered

    def write(self, ready: Ready) -> None:
        """Queue what the Ready stores."""
        self.queue.append(ready)

    def synchronise(self, count: int) -> list[Ready] | None:
        """Make the oldest ``count`` writes durable; None if the disk failed."""
        readys = [self.queue[position] for position in range(count)]
        if not self._write(readys):
            return None
        for ready in readys:
            self.state.store(ready)
            self.queue.popleft()
        return readys

    def _write(self, readys: list[Ready]) -> bool:
        """As the thread of the log does it; False if the disk failed."""
        [persister] = self._persisters
        for ready in readys:
            if ready.must_sync:
                persister.write(make_log_write(ready, self._codec))
        persister._queue.put(None)
        with self.files:
            persister._write_log()
        return self._is_well()

    def crash(self, writing: int, power_loss: bool) -> None:
        """The process dies while it writes the ``writing`` oldest of the queue, or before."""
        self._possible = [self.state.copy()]
        for ready in list(self.queue)[:writing]:
            self._possible.append(self._possible[-1].copy())
            self._possible[-1].store(ready)
        if writing:
            self.files.calls_left = self._rng.choice((0, 1, 1, 2, 3, 5, 8, 13))
            with suppress(Killed):
                self._write(list(self.queue)[:writing])
        self.queue.clear()
        self._persisters.pop().stop()
        if power_loss:
            self.files.lose_power()

    def save_snapshot(self, snapshot: Snapshot) -> bool:
        """Store a snapshot of the node's own, drop the entries it replaces; False if it failed."""
        if snapshot.meta.index > self.state.base:
            with self.files:
                self._persisters[0].save_snapshot(snapshot.meta, [snapshot.data])
            if not self._is_well():
                return False
            self.state.save(snapshot)
        return True

    def _is_well(self) -> bool:
        """Whether nothing failed since the last time."""
        reports, self._reports[:] = self._reports[:], []
        return not any(isinstance(report, DiskFailed | SnapshotFailed) for report in reports)

    def flip_bit(self) -> None:
        """Let one bit of the log's last file rot, without a word; the node must be down."""
        self.has_rotten = True
        path = max((self._root / "log").glob("*.wal"))
        data = bytearray(path.read_bytes())
        end = len(data.rstrip(b"\0"))
        data[self._rng.randrange(FIRST_BATCH, max(end, FIRST_BATCH + 1))] ^= (
            1 << self._rng.randrange(8)
        )
        path.write_bytes(data)

    def holds(self, index: int, term: int) -> bool:
        """Whether the entry is durable here, as itself or inside the snapshot."""
        state = self.state
        if index <= state.base:
            return True
        position = index - state.base - 1
        return position < len(state.entries) and state.entries[position].term == term


def _remove(root: Path, persisters: list[Persister]) -> None:
    for persister in persisters:
        persister.stop()
    shutil.rmtree(root, ignore_errors=True)
