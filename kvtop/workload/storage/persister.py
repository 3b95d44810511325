"""Owns the data directory of one node: recovers it at start-up, then writes the WAL and snapshots.

A writer thread combines all queued writes into one batch with one fdatasync (group commit). If the
disk is full, it waits for space. After any other error it never writes again, because a failed
fdatasync leaves the file's contents unknown (Rebello et al., "Can Applications Recover from fsync
Failures?", 2020).
"""

from __future__ import annotations

import errno
import os
import queue
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from pathlib import Path

from msgspec import Struct

from kvtop.util.process import start_thread
from kvtop.workload.raft.base import bootstrap
from kvtop.workload.raft.entries import EntryCodec
from kvtop.workload.raft.log import entries_after
from kvtop.workload.raft.types import Entry, HardState, RaftSnapshot, Ready, SnapshotMeta
from kvtop.workload.storage import origin, wal
from kvtop.workload.storage.directory import (
    REPLACE_NODE_HINT,
    RESTORED_MARKER,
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
    origin_record,
    restart_record,
    truncate_record,
)
from kvtop.workload.tracing import RequestTracer

_REMEDIES = {
    errno.ENOSPC: "free some space",
    errno.EDQUOT: "free some space or raise the disk quota",
    errno.EFBIG: "raise the node's limit on the size of a file (prlimit --fsize)",
    errno.ENOMEM: "free some memory",
}
"""The errors after which a write is retried, and what the operator must do about each."""
_FULL_DISK_RETRY_SECONDS = 0.5
_SEGMENT_HEADROOM_BYTES = 4096
"""Room for the header and the first batch, when a segment is sized for one oversized batch."""
_SPARE_SEGMENT = "spare.tmp"


class Recovered(Struct, frozen=True):
    """The durable state that a node found at start-up."""

    hard_state: HardState
    snapshot: SnapshotFile | None
    entries: list[Entry]
    """The entries after the snapshot."""
    torn_bytes: int
    seconds: float

    @property
    def is_empty(self) -> bool:
        """Whether this node has never voted or stored anything."""
        return not self.hard_state.term and self.snapshot is None and not self.entries


class Durable(Struct, frozen=True):
    """All writes up to ``number`` are durable. The fdatasync of ``size`` bytes took ``seconds``."""

    number: int
    seconds: float
    size: int


class SnapshotSaved(Struct, frozen=True):
    """A snapshot is durable."""

    file: SnapshotFile


class DiskFailed(Struct, frozen=True):
    """A write failed for good. Nothing will become durable any more."""

    message: str


class DiskFull(Struct, frozen=True):
    """Writes are waiting for disk space, or have resumed if ``message`` is empty."""

    message: str


class SnapshotFailed(Struct, frozen=True):
    """A snapshot could not be saved. The node keeps working, but its log keeps growing."""

    message: str


PersisterEvent = Durable | SnapshotSaved | DiskFailed | DiskFull | SnapshotFailed


class LogWrite(Struct, frozen=True):
    """The data to store for one Raft `Ready`, which ``number`` identifies.

    A ``snapshot`` from the leader, if any, is stored before the WAL ``records``.
    """

    number: int
    records: bytes
    last_index: int
    """The highest entry index in the records, or 0."""
    hard_state: HardState | None = None
    snapshot: RaftSnapshot | None = None


class _DeleteSegments(Struct, frozen=True):
    snapshot_index: int


class _Stopped(Exception):
    """Aborts a snapshot because the node is stopping."""


def make_log_write(ready: Ready, codec: EntryCodec) -> LogWrite:
    """Encode everything that a Ready needs to store."""
    records = []
    last_index = 0
    if ready.hard_state is not None:
        records.append(hard_state_record(ready.hard_state))
    if ready.truncate_from is not None:
        records.append(truncate_record(ready.truncate_from))
    if ready.entries:
        first_index, last_index = ready.entries[0].index, ready.entries[-1].index
        records.append(entries_record(first_index, len(ready.entries), codec.pack(ready.entries)))
    return LogWrite(ready.number, b"".join(records), last_index, ready.hard_state, ready.snapshot)


def describe_write_error(error: Exception) -> str:
    """Return a message for the operator that says what failed and what to do."""
    if remedy := _remedy(error):
        reason = str(error) or "out of memory"
        return f"writes are paused: {reason}. They resume as soon as you {remedy}."
    return f"writing the log failed: {error}. Check the disk, then restart this node."


def _remedy(error: Exception) -> str:
    number = errno.ENOMEM if isinstance(error, MemoryError) else getattr(error, "errno", 0)
    return _REMEDIES.get(number, "")


class Persister:
    """The durable state of one node. Call `recover`, then `start`.

    The event loop can write small batches itself, with `write_now`. Everything else runs in
    background threads, which report their results as `PersisterEvent`s:

    - "wal" writes the batches that `write` queues;
    - "wal-spare" preallocates the next segment;
    - "snapshot" saves one snapshot.

    Invariant: nothing is reported as durable before this process has seen its sync succeed.
    """

    def __init__(self, directory: Path, segment_size: int = wal.SEGMENT_SIZE) -> None:
        """Create and lock the directory. Raises DirectoryInUse, OSError."""
        self._directory_lock = lock_directory(directory)
        self._restored_marker = directory / RESTORED_MARKER
        self._log_directory = directory / "log"
        self._snapshot_directory = directory / "snapshots"
        for path in (self._log_directory, self._snapshot_directory):
            make_directory(path)
        sync_directory(directory)
        self._segment_size = segment_size
        self._tracer: RequestTracer | None = None
        self.sync_delay = 0.0
        """Seconds added to the fdatasync of each batch, to inject a slow disk."""

        self._log_lock = threading.Lock()
        """Guards the WAL state, from ``_segments`` to ``_spare_thread``. Take it before
        ``_snapshot_lock``."""
        self._segments: list[wal.Segment] = []
        """The WAL's segments, oldest first."""
        self._descriptor = -1
        self._position = 0
        self._last_batch_number = 0
        self._hard_state = HardState()
        self._last_index = 0
        self._failed = False
        """Whether the WAL file's state is unknown. It is set before each write or sync, and cleared
        only when the state is known again."""
        self._is_waiting_for_space = False
        self._spare_thread: threading.Thread | None = None

        self._snapshot_lock = threading.Lock()
        self.snapshot: SnapshotFile | None = None
        """The newest durable snapshot. Its index never decreases."""

        self._queue: queue.SimpleQueue[LogWrite | _DeleteSegments | None] = queue.SimpleQueue()
        self._report: Callable[[PersisterEvent], None] = lambda event: None
        self._writer_thread: threading.Thread | None = None
        self._snapshot_threads: list[threading.Thread] = []
        self._stopping = threading.Event()

    @property
    def lacks_log(self) -> bool:
        """Whether the directory has no WAL segment, although it was not just restored."""
        return not (any(self._log_directory.glob("*.wal")) or self._restored_marker.exists())

    @property
    def segment_count(self) -> int:
        """The number of WAL segments on disk."""
        return len(self._segments)

    @property
    def queue_length(self) -> int:
        """The number of jobs that the writer thread has not started yet."""
        return self._queue.qsize()

    def recover(
        self, load: Callable[[SnapshotFile | None, list[Entry]], None] = lambda *_: None
    ) -> Recovered:
        """Read the snapshot and the WAL. Raises DamagedLog, DamagedSnapshot, OSError.

        If the log is new or a copy, the hard state is marked as unproven. ``load`` gets the
        snapshot and the entries before anything is changed, so that it can refuse them by raising.
        """
        started = time.monotonic()
        for leftover in self._log_directory.glob("*.tmp"):
            leftover.unlink(missing_ok=True)
        self.snapshot = open_newest_snapshot(self._snapshot_directory)
        meta = self.snapshot.meta if self.snapshot else bootstrap(())

        # This comes first, because reading the log changes its modification time.
        is_unstamped_original = origin.is_unstamped_original(self._log_directory)

        scan, replay = wal.Scan(), Replay()
        last_written: wal.Segment | None = None
        for batch in wal.read_batches(self._log_directory, scan):
            last_index = replay.apply(batch.payload)
            batch.segment.last_index = max(batch.segment.last_index, last_index)
            last_written = batch.segment
        entries = self._entries_after_snapshot(meta, replay)
        load(self.snapshot, entries)

        origin.create_stamp(self._log_directory)
        if last_written is None:
            is_original = False
        elif replay.fingerprint is None:
            is_original = is_unstamped_original and bool(entries or meta.term)
        else:
            is_original = replay.fingerprint == origin.fingerprint(last_written.path)

        self._segments = scan.segments
        self._last_batch_number = scan.last_batch_number
        self._hard_state = hard_state = replay.hard_state
        if not is_original:
            self._hard_state = hard_state = hard_state._replace(is_unproven=True)
        self._last_index = entries[-1].index if entries else meta.index
        if self._segments:
            self._descriptor = os.open(self._segments[-1].path, os.O_WRONLY)
            self._position = scan.end
            if replay.fingerprint != origin.fingerprint(self._segments[-1].path):
                # This includes an empty segment, after a crash in `_begin_segment`.
                self._write_origin()
        else:
            self._begin_segment(0)
        if not entries and not replay.ends_at(meta.index, meta.term):
            # The snapshot replaces the stored log. Without this record, the next entry would look
            # like a gap or a continuation of the old entries.
            self._write_batch(restart_record(meta.index))
        self._restored_marker.unlink(missing_ok=True)
        seconds = time.monotonic() - started
        return Recovered(hard_state, self.snapshot, entries, scan.torn_bytes, seconds)

    def _entries_after_snapshot(self, meta: SnapshotMeta, replay: Replay) -> list[Entry]:
        if replay.restarted_at is not None and replay.restarted_at > meta.index:
            raise wal.DamagedLog(
                f"the log starts after a snapshot at {replay.restarted_at}, which is missing from "
                f"{self._snapshot_directory}. {REPLACE_NODE_HINT}"
            )
        try:
            return list(entries_after(meta, replay.entries))
        except ValueError as error:
            raise wal.DamagedLog(f"{error}. {REPLACE_NODE_HINT}") from None

    def start(self, report: Callable[[PersisterEvent], None]) -> None:
        """Start the writer thread. ``report`` is called from background threads."""
        self._report = report
        self._writer_thread = start_thread("wal", self._write_log)

    def trace(self, tracer: RequestTracer) -> None:
        """Report syncs to ``tracer`` from now on. Call this after `start`."""
        assert self._writer_thread is not None
        tracer.watch_disk_thread(self._writer_thread)
        self._tracer = tracer

    def write(self, write: LogWrite) -> None:
        """Queue a write. A `Durable` event with its number or a later one follows."""
        self._queue.put(write)

    def write_now(self, write: LogWrite) -> Durable | None:
        """Write and sync ``write`` in the calling thread. It must not contain a snapshot.

        Returns None, having written nothing, if that would block for longer than one sync. The
        caller should then queue it with `Persister.write`. Raises OSError, after which the
        Persister is unusable.
        """
        if not self._log_lock.acquire(blocking=False):
            return None
        try:
            if not self._queue.empty():
                return None  # Writes must stay in order.
            if self._position + wal.batch_size(len(write.records)) > self._segments[-1].size:
                return None
            return self._commit([write])
        except Exception as error:
            if not self._can_retry(error):
                raise
            return None
        finally:
            self._log_lock.release()

    def save_snapshot(self, meta: SnapshotMeta, chunks: Iterable[bytes]) -> None:
        """Save a snapshot in a new thread, then delete the segments that it covers."""
        self._snapshot_threads = [thread for thread in self._snapshot_threads if thread.is_alive()]
        try:
            thread = start_thread("snapshot", self._save_snapshot, meta, chunks)
        except RuntimeError as error:  # the thread limit is reached
            self._report(SnapshotFailed(f"writing a snapshot failed: {error}"))
        else:
            self._snapshot_threads.append(thread)

    def stop(self) -> None:
        """Finish the queued writes, abort any snapshot in progress, and unlock the directory."""
        self._stopping.set()
        if self._writer_thread is not None:
            self._queue.put(None)
            self._writer_thread.join()
        for thread in self._snapshot_threads:
            thread.join()
        if self._spare_thread is not None:
            self._spare_thread.join()
        if self._descriptor >= 0:
            os.close(self._descriptor)
            self._descriptor = -1
        self._directory_lock.close()

    # --- the writer thread ---------------------------------------------------------------------

    def _write_log(self) -> None:
        try:
            must_stop = False
            while not must_stop:
                writes, must_stop = self._take_group()
                if writes:
                    with self._log_lock:
                        durable = self._commit_group(writes)
                    self._report(durable)
        except Exception as error:
            self._report(DiskFailed(describe_write_error(error)))

    def _take_group(self) -> tuple[list[LogWrite], bool]:
        """Wait for work, then return (the queued writes, whether to stop after them).

        The list ends early at a write that contains a snapshot.
        """
        writes: list[LogWrite] = []
        job = self._queue.get()
        while job is not None:
            if isinstance(job, _DeleteSegments):
                with self._log_lock:
                    self._delete_segments(job.snapshot_index)
            else:
                writes.append(job)
                if job.snapshot is not None:
                    return writes, False
            try:
                job = self._queue.get_nowait()
            except queue.Empty:
                return writes, False
        return writes, True

    def _commit_group(self, writes: list[LogWrite]) -> Durable:
        *earlier, last = writes
        if last.snapshot is None:
            return self._retry_while_full(self._commit, writes)
        if earlier:
            self._report(self._retry_while_full(self._commit, earlier))
        self._install_snapshot(last.snapshot)
        return self._retry_while_full(self._commit, [last])

    def _install_snapshot(self, snapshot: RaftSnapshot) -> None:
        """Store a snapshot from the leader and discard the log.

        The snapshot is durable before the restart record that refers to it, and that record is
        durable before anything is deleted. A crash between any two steps is recoverable.
        """
        index = snapshot.meta.index
        with self._snapshot_lock:
            if self.snapshot is None or self.snapshot.meta.index < index:
                self.snapshot = self._retry_while_full(
                    save_snapshot, self._snapshot_directory, snapshot.meta, [snapshot.data]
                )
            self._retry_while_full(self._write_batch, restart_record(index))
            remove_other_snapshots(self._snapshot_directory, self.snapshot)
        self._delete_segments(index)

    def _retry_while_full[T](self, write: Callable[..., T], *arguments: object) -> T:
        while True:
            try:
                result = write(*arguments)
            except Exception as error:
                if not self._can_retry(error):
                    raise
                if not self._is_waiting_for_space:
                    self._is_waiting_for_space = True
                    self._report(DiskFull(describe_write_error(error)))
                if self._stopping.wait(_FULL_DISK_RETRY_SECONDS):
                    raise
                if self.snapshot is not None:
                    # A deletion may be queued behind this write, and would free some space.
                    self._delete_segments(self.snapshot.meta.index)
            else:
                if self._is_waiting_for_space:
                    self._is_waiting_for_space = False
                    self._report(DiskFull(""))
                return result

    def _can_retry(self, error: Exception) -> bool:
        return not self._failed and bool(_remedy(error))

    # --- writing batches, with _log_lock held --------------------------------------------------

    def _commit(self, writes: list[LogWrite]) -> Durable:
        for write in writes:
            self._last_index = max(self._last_index, write.last_index)
            if write.hard_state is not None:
                self._hard_state = write.hard_state
        records = b"".join([write.records for write in writes])
        seconds = self._write_batch(records) if records else 0.0
        return Durable(writes[-1].number, seconds, len(records))

    def _write_batch(self, payload: bytes) -> float:
        """Write and sync one batch. Return the seconds that the sync took. Raises OSError."""
        if self._failed:
            raise OSError(errno.EIO, "an earlier write to the log failed")
        size = wal.batch_size(len(payload))
        if self._position + size > self._segments[-1].size:
            self._begin_segment(size)
        segment = self._segments[-1]
        self._append_bytes(wal.encode_batch(segment.salt, self._last_batch_number + 1, payload))
        seconds = self._sync()

        self._last_batch_number += 1
        self._position += size
        segment.last_index = max(segment.last_index, self._last_index)
        if self._position > segment.size // 2 and self._spare_thread is None:
            with suppress(RuntimeError):  # Without a thread, _begin_segment allocates it.
                self._spare_thread = start_thread("wal-spare", self._prepare_spare)
        return seconds

    def _append_bytes(self, data: bytes) -> None:
        """Write ``data`` to the current segment at ``_position``.

        If the write fails partway, the written bytes are reset to zeros before OSError is raised.
        """
        remaining = memoryview(data)
        written = 0
        self._failed = True
        try:
            while written < len(data):
                written += os.pwrite(
                    self._descriptor, remaining[written:], self._position + written
                )
        except OSError:
            if written:
                # Once there is a later segment, a partial batch would look like corruption.
                os.pwrite(self._descriptor, bytes(written), self._position)
            self._failed = False
            raise
        self._failed = False

    def _sync(self) -> float:
        started = time.monotonic()
        self._failed = True
        if self.sync_delay:
            time.sleep(self.sync_delay)
        os.fdatasync(self._descriptor)
        self._failed = False
        ended = time.monotonic()
        if self._tracer is not None:
            self._tracer.record_sync(started, ended)
        return ended - started

    def _begin_segment(self, batch_bytes: int) -> None:
        """Switch to a new segment that has room for a batch of ``batch_bytes``.

        Invariant: every segment starts with the hard state and its own fingerprint, so older ones
        can be deleted.
        """
        if self._spare_thread is not None:
            self._spare_thread.join()
            self._spare_thread = None
        needed = batch_bytes + _SEGMENT_HEADROOM_BYTES
        spare = self._log_directory / _SPARE_SEGMENT
        can_use_spare = needed <= self._segment_size and spare.exists()
        segment = wal.create_segment(
            self._log_directory,
            sequence=self._segments[-1].sequence + 1 if self._segments else 1,
            spare=spare if can_use_spare else None,
            size=max(self._segment_size, needed),
        )
        if self._descriptor >= 0:
            os.close(self._descriptor)
        self._descriptor = os.open(segment.path, os.O_WRONLY)
        self._segments.append(segment)
        self._position = wal.FIRST_BATCH
        self._write_origin()

    def _write_origin(self) -> None:
        """Write the hard state and the current segment's fingerprint, both or neither."""
        records = hard_state_record(self._hard_state)
        records += origin_record(origin.fingerprint(self._segments[-1].path))
        if self._position + wal.batch_size(len(records)) > self._segments[-1].size:
            self._begin_segment(0)
        else:
            self._write_batch(records)

    def _delete_segments(self, snapshot_index: int) -> None:
        while len(self._segments) > 1 and self._segments[0].last_index <= snapshot_index:
            self._segments.pop(0).path.unlink()

    # --- the other threads ---------------------------------------------------------------------

    def _prepare_spare(self) -> None:
        path = self._log_directory / "preparing.tmp"
        with suppress(OSError):  # The writer reports a full disk when it needs the segment.
            wal.fill_with_zeros(path, self._segment_size)
            path.rename(self._log_directory / _SPARE_SEGMENT)

    def _save_snapshot(self, meta: SnapshotMeta, chunks: Iterable[bytes]) -> None:
        try:
            with self._snapshot_lock:
                file = self.snapshot
                if file is None or file.meta.index < meta.index:
                    chunks = self._until_stopped(chunks)
                    file = self.snapshot = save_snapshot(self._snapshot_directory, meta, chunks)
                    remove_other_snapshots(self._snapshot_directory, file)
        except _Stopped:
            return
        except Exception as error:
            self._report(SnapshotFailed(f"writing a snapshot failed: {error}"))
            return
        self._queue.put(_DeleteSegments(file.meta.index))
        self._report(SnapshotSaved(file))

    def _until_stopped(self, chunks: Iterable[bytes]) -> Iterator[bytes]:
        for chunk in chunks:
            if self._stopping.is_set():
                raise _Stopped
            yield chunk
