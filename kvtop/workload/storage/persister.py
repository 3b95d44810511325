"""The data directory of one node: recovery at the start, then a thread that writes and syncs.

`disk.Disk` hands over what each Ready stores. The thread joins all that waits into one write and
one fdatasync (group commit), and reports back. On a full disk it waits for space. After any other
error nothing is written any more: the kernel no longer says what is on disk.
"""

from __future__ import annotations

import errno
import os
import queue
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple, TypeVar

from kvtop.workload.process import start_thread
from kvtop.workload.raft.base import bootstrap
from kvtop.workload.raft.entries import EntryCodec
from kvtop.workload.raft.log import entries_after
from kvtop.workload.raft.types import Entry, HardState, Ready, Snapshot, SnapshotMeta
from kvtop.workload.storage import wal
from kvtop.workload.storage.directory import (
    REPLACE_NODE_HINT,
    lock_directory,
    make_directory,
    sync_directory,
)
from kvtop.workload.storage.snapshots import (
    SnapshotFile,
    open_newest_snapshot,
    remove_other_snapshots,
    save_snapshot,
)
from kvtop.workload.storage.wal_records import (
    Replay,
    entries_record,
    hard_state_record,
    restart_record,
    truncate_record,
)
from kvtop.workload.tracing import MIN_STALL_SECONDS, Tracer


@dataclass(frozen=True, slots=True)
class Recovered:
    """What is durable when the node starts, without an unfinished last batch of ``torn_bytes``."""

    hard_state: HardState
    snapshot: SnapshotFile | None
    entries: list[Entry]
    torn_bytes: int
    seconds: float
    wal_bytes: int

    @property
    def is_empty(self) -> bool:
        """Whether this node never voted and never stored anything."""
        return self.hard_state == HardState() and self.snapshot is None and not self.entries


@dataclass(frozen=True, slots=True)
class Durable:
    """All writes up to ``number`` are durable: fdatasync took ``seconds`` for ``size`` bytes."""

    number: int
    seconds: float
    size: int


@dataclass(frozen=True, slots=True)
class SnapshotSaved:
    file: SnapshotFile


@dataclass(frozen=True, slots=True)
class DiskFailed:
    """Nothing is durable from here on; ``text`` is a sentence."""

    text: str


@dataclass(frozen=True, slots=True)
class DiskFull:
    """The log waits for space; ``text`` is a sentence, or "" when it goes on."""

    text: str


@dataclass(frozen=True, slots=True)
class SnapshotFailed:
    """The state could not be saved: the log grows until it can."""

    text: str


PersisterEvent = Durable | SnapshotSaved | DiskFailed | DiskFull | SnapshotFailed
T = TypeVar("T")

_SHORTAGES = (errno.ENOSPC, errno.EDQUOT, errno.EFBIG, errno.ENOMEM)


class LogWrite(NamedTuple):
    """What Ready ``number`` stores: first a received ``snapshot``, then ``records``.

    ``last_index`` is the highest index in the records.
    """

    number: int
    records: bytes
    last_index: int
    hard_state: HardState | None = None
    snapshot: Snapshot | None = None


def make_log_write(ready: Ready, codec: EntryCodec) -> LogWrite:
    records = []
    last = 0
    if ready.hard_state is not None:
        records.append(hard_state_record(ready.hard_state))
    if ready.truncate_from is not None:
        records.append(truncate_record(ready.truncate_from))
    if ready.entries:
        first, last = ready.entries[0].index, ready.entries[-1].index
        packed = codec.pack(ready.entries)
        records.append(entries_record(first, len(ready.entries), packed))
    return LogWrite(ready.number, b"".join(records), last, ready.hard_state, ready.snapshot)


def _is_shortage(error: Exception) -> bool:
    """Whether the same write can succeed later: what it lacked is space or memory."""
    return isinstance(error, MemoryError) or getattr(error, "errno", 0) in _SHORTAGES


def describe_write_error(error: Exception) -> str:
    if _is_shortage(error):
        return f"no more writes: {str(error) or 'no memory'}. Make space, and this node goes on."
    return f"writing the log failed: {error}. Look after the disk, then start it again."


class _Stopped(Exception):
    """The node stops: nobody waits for the snapshot that is being written."""


class Persister:
    """Owns a directory.

    The event loop writes to the log itself if that is quick (`write_now`). For the rest there is
    the log's thread (`_write_log`), and one for each snapshot (`_save_snapshot`): these call
    ``report``.
    """

    def __init__(self, directory: Path, segment_size: int = wal.SEGMENT_SIZE) -> None:
        """Raises DirectoryInUse, OSError."""
        self._lock = lock_directory(directory)
        self._log_directory = directory / "log"
        self._snapshot_directory = directory / "snapshots"
        for path in (self._log_directory, self._snapshot_directory):
            make_directory(path)
        sync_directory(directory)
        # The log, to be changed by who holds its lock. Writes go to the last segment.
        self._log_lock = threading.Lock()
        self._segment_size = segment_size
        self._segments: list[wal.Segment] = []
        self._descriptor = -1
        self._position = 0
        self._last_batch = 0
        """Number of the last batch."""
        self._hard_state = HardState()
        self._last_index = 0
        self._failed = False
        """Whether a write or sync was begun and did not succeed: nothing may be written then."""
        self._waits_for_space = False
        self._tracer: Tracer | None = None
        self.sync_delay = 0.0
        """An injected fault: seconds that are added to the fdatasync of each batch."""
        # The threads.
        self._queue: queue.SimpleQueue[LogWrite | int | None] = queue.SimpleQueue()
        """Writes; the index of a snapshot, which replaces older segments; None to stop."""
        self._report: Callable[[PersisterEvent], None] = lambda report: None
        self._thread: threading.Thread | None = None
        self._spare_thread: threading.Thread | None = None
        """Fills the next segment with zeros."""
        self._stopping = threading.Event()
        self._snapshot_threads: list[threading.Thread] = []
        self._snapshot_lock = threading.Lock()
        self.snapshot: SnapshotFile | None = None

    def recover(self) -> Recovered:
        started = time.monotonic()
        for leftover in self._log_directory.glob("*.tmp"):
            leftover.unlink(missing_ok=True)
        self.snapshot = open_newest_snapshot(self._snapshot_directory)
        meta = self.snapshot.meta if self.snapshot else bootstrap(())
        scan, replay, wal_bytes = wal.Scan(), Replay(), 0
        for batch in wal.read_batches(self._log_directory, scan):
            last_index = replay.apply(batch.payload)
            batch.segment.last_index = max(batch.segment.last_index, last_index)
            wal_bytes += len(batch.payload)
        if replay.restarted_at is not None and replay.restarted_at > meta.index:
            raise wal.DamagedLog(
                f"{self._snapshot_directory} lacks the snapshot at {replay.restarted_at} that "
                f"the log goes on from. {REPLACE_NODE_HINT}"
            )
        try:
            entries = list(entries_after(meta, replay.entries))
        except ValueError as error:
            raise wal.DamagedLog(f"{error}. {REPLACE_NODE_HINT}") from None
        self._segments = scan.segments
        self._last_batch = scan.number
        self._hard_state = replay.hard_state
        self._last_index = entries[-1].index if entries else meta.index
        if self._segments:
            self._descriptor = os.open(self._segments[-1].path, os.O_WRONLY)
            self._position = scan.end
        else:
            self._begin_segment(0)
        if not entries and not replay.ends_at(meta.index, meta.term):
            # The log ends elsewhere than the snapshot: new entries must not look like a gap.
            self._write_batch(restart_record(meta.index))
        seconds = time.monotonic() - started
        return Recovered(
            replay.hard_state, self.snapshot, entries, scan.torn_bytes, seconds, wal_bytes
        )

    def start(self, report: Callable[[PersisterEvent], None]) -> None:
        self._report = report
        self._thread = start_thread("wal", self._write_log)

    def trace(self, tracer: Tracer) -> None:
        """PersisterEvent slow syncs; call it after ``start``."""
        assert self._thread is not None
        tracer.follow_disk_thread(self._thread)
        self._tracer = tracer

    def write(self, write: LogWrite) -> None:
        self._queue.put(write)

    def write_now(self, write: LogWrite) -> Durable | None:
        """Store a write without a snapshot in the caller's thread.

        Return None, and do nothing, if that would take more than one sync: then use ``write``.
        Raises OSError; after that nothing may be written any more.
        """
        if not self._log_lock.acquire(blocking=False):
            return None
        try:
            end = self._position + wal.batch_size(len(write.records))
            if not self._queue.empty() or end > self._segments[-1].size:
                return None
            return self._commit([write])
        except Exception as error:
            if self._failed or not _is_shortage(error):
                raise
            return None
        finally:
            self._log_lock.release()

    def save_snapshot(self, meta: SnapshotMeta, pieces: Iterable[bytes]) -> None:
        """Save a snapshot in a thread of its own, then remove the segments that it replaces."""
        living = [thread for thread in self._snapshot_threads if thread.is_alive()]
        try:
            living.append(start_thread("snapshot", self._save_snapshot, meta, pieces))
        except RuntimeError as error:  # there are too many threads
            self._report(SnapshotFailed(f"writing a snapshot failed: {error}"))
        self._snapshot_threads = living

    def stop(self) -> None:
        self._stopping.set()
        if self._thread is not None:
            self._queue.put(None)
            self._thread.join()
        for thread in self._snapshot_threads:
            thread.join()
        if self._spare_thread is not None:
            self._spare_thread.join()
        if self._descriptor >= 0:
            os.close(self._descriptor)
            self._descriptor = -1
        self._lock.close()

    @property
    def segment_count(self) -> int:
        return len(self._segments)

    @property
    def queue_length(self) -> int:
        return self._queue.qsize()

    # --- the writer's thread -------------------------------------------------------------------

    def _write_log(self) -> None:
        try:
            while True:
                writes, must_stop = self._take_waiting()
                if writes:
                    with self._log_lock:
                        durable = self._commit_group(writes)
                    self._report(durable)
                if must_stop:
                    return
        except Exception as error:
            self._report(DiskFailed(describe_write_error(error)))

    def _take_waiting(self) -> tuple[list[LogWrite], bool]:
        """Return all writes that wait, and whether the thread must stop after them."""
        writes: list[LogWrite] = []
        item = self._queue.get()
        while True:
            if item is None:
                return writes, True
            if isinstance(item, int):
                with self._log_lock:
                    self._remove_segments(item)
            else:
                writes.append(item)
                if item.snapshot is not None:
                    return writes, False
            try:
                item = self._queue.get_nowait()
            except queue.Empty:
                return writes, False

    def _commit_group(self, writes: list[LogWrite]) -> Durable:
        """Store writes together; only the last one can have a snapshot."""
        snapshot = writes[-1].snapshot
        if snapshot is not None:
            if len(writes) > 1:
                self._report(self._with_space(self._commit, writes[:-1]))
            self._install(snapshot)
            writes = writes[-1:]
        return self._with_space(self._commit, writes)

    def _commit(self, writes: list[LogWrite]) -> Durable:
        for write in writes:
            self._last_index = max(self._last_index, write.last_index)
            if write.hard_state is not None:
                self._hard_state = write.hard_state
        records = b"".join([write.records for write in writes])
        seconds = self._write_batch(records) if records else 0.0
        return Durable(writes[-1].number, seconds, len(records))

    def _install(self, snapshot: Snapshot) -> None:
        index = snapshot.meta.index
        with self._snapshot_lock:
            if self.snapshot is None or self.snapshot.meta.index < index:
                self.snapshot = self._with_space(
                    save_snapshot, self._snapshot_directory, snapshot.meta, [snapshot.data]
                )
            self._with_space(self._write_batch, restart_record(index))
            remove_other_snapshots(self._snapshot_directory, self.snapshot)
        self._remove_segments(index)

    def _with_space(self, write: Callable[..., T], *arguments: object) -> T:
        """Call ``write`` in the writer's thread, which waits for space while the disk is full."""
        while True:
            try:
                result = write(*arguments)
            except Exception as error:
                if self._failed or not _is_shortage(error):
                    raise
                if not self._waits_for_space:
                    self._waits_for_space = True
                    self._report(DiskFull(describe_write_error(error)))
                if self._stopping.wait(0.5):
                    raise
                if self.snapshot is not None:
                    self._remove_segments(self.snapshot.meta.index)
            else:
                if self._waits_for_space:
                    self._waits_for_space = False
                    self._report(DiskFull(""))
                return result

    def _write_batch(self, payload: bytes) -> float:
        """Write and sync one batch; return the seconds that fdatasync took. Raises OSError."""
        if self._failed:
            raise OSError(errno.EIO, "an earlier write to the log failed")
        end = self._write(payload)
        started = time.monotonic()
        self._failed = True
        if self.sync_delay:
            time.sleep(self.sync_delay)
        os.fdatasync(self._descriptor)
        self._failed = False
        seconds = time.monotonic() - started
        if seconds >= MIN_STALL_SECONDS and self._tracer is not None:
            self._tracer.slow_sync(started, started + seconds)
        segment = self._segments[-1]
        self._last_batch += 1
        self._position = end
        segment.last_index = max(segment.last_index, self._last_index)
        if end > segment.size // 2 and self._spare_thread is None:
            with suppress(RuntimeError):  # without a thread the segment is filled once it is needed
                self._spare_thread = start_thread("wal-spare", self._prepare_spare)
        return seconds

    def _write(self, payload: bytes) -> int:
        """Write a batch, and return the position behind it. After an OSError nothing is written."""
        segment = self._segments[-1]
        batch = memoryview(wal.encode_batch(segment.salt, self._last_batch + 1, payload))
        if self._position + len(batch) > segment.size:
            self._begin_segment(len(batch))
            return self._write(payload)
        position = self._position
        self._failed = True
        try:
            while batch:
                written = os.pwrite(self._descriptor, batch, position)
                batch = batch[written:]
                position += written
        except OSError:
            if position > self._position:
                # Half a batch would look like damage once there is a next segment.
                os.pwrite(self._descriptor, bytes(position - self._position), self._position)
            self._failed = False
            raise
        self._failed = False
        return position

    def _begin_segment(self, needed: int) -> None:
        """Go on in a new segment with room for ``needed`` bytes.

        It starts with the hard state, so older segments can be removed.
        """
        if self._spare_thread is not None:
            self._spare_thread.join()
            self._spare_thread = None
        hard_state = hard_state_record(self._hard_state)
        needed += wal.batch_size(len(hard_state)) + 4096
        spare = self._log_directory / "spare.tmp"
        fits = needed <= self._segment_size and spare.exists()
        size = max(self._segment_size, needed)
        sequence = self._segments[-1].sequence + 1 if self._segments else 1
        segment = wal.create_segment(self._log_directory, sequence, spare if fits else None, size)
        if self._descriptor >= 0:
            os.close(self._descriptor)
        self._descriptor = os.open(segment.path, os.O_WRONLY)
        self._segments.append(segment)
        self._position = wal.FIRST_BATCH
        self._write_batch(hard_state)

    def _prepare_spare(self) -> None:
        path = self._log_directory / "preparing.tmp"
        with suppress(OSError):  # if the disk is full, the writer says so once it needs the space
            wal.fill_with_zeros(path, self._segment_size)
            path.rename(self._log_directory / "spare.tmp")

    def _remove_segments(self, index: int) -> None:
        while len(self._segments) > 1 and self._segments[0].last_index <= index:
            self._segments.pop(0).path.unlink()

    # --- the snapshot's thread -----------------------------------------------------------------

    def _save_snapshot(self, meta: SnapshotMeta, pieces: Iterable[bytes]) -> None:
        try:
            with self._snapshot_lock:
                file = self.snapshot
                if file is None or file.meta.index < meta.index:
                    pieces = self._until_stopped(pieces)
                    file = self.snapshot = save_snapshot(self._snapshot_directory, meta, pieces)
                    remove_other_snapshots(self._snapshot_directory, file)
        except _Stopped:
            return
        except Exception as error:
            self._report(SnapshotFailed(f"writing a snapshot failed: {error}"))
            return
        self._queue.put(file.meta.index)
        self._report(SnapshotSaved(file))

    def _until_stopped(self, pieces: Iterable[bytes]) -> Iterator[bytes]:
        for piece in pieces:
            if self._stopping.is_set():
                raise _Stopped
            yield piece
