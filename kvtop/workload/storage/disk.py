"""Makes durable what Raft hands over in a `Ready`, then sends the messages that waited for it.

`KvServer` calls it in its event loop. A small write on an idle disk is written and synced in the
loop itself, any other one by the persister's thread.
"""

from __future__ import annotations

import asyncio
import logging
import sys
from collections import deque
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass

from kvtop.workload.histogram import RollingHistogram
from kvtop.workload.raft.entries import EntryCodec
from kvtop.workload.raft.types import Message, Ready, SnapshotMeta
from kvtop.workload.storage.persister import (
    DiskFailed,
    DiskFull,
    Durable,
    Persister,
    PersisterEvent,
    SnapshotFailed,
    SnapshotSaved,
    describe_write_error,
    make_log_write,
)

MAX_BYTES_WRITTEN_IN_LOOP = 64 << 10
"""The loop itself writes and syncs up to this size: a change of threads would cost more."""
MAX_SECONDS_OF_QUICK_SYNC = 0.01
"""After a slower sync the thread writes, until one was quick."""
MAX_SECONDS_OF_LEADERS_QUICK_SYNC = 0.0007
"""Followers' disks may be quicker than the leader's: its loop has to hear of that, not to wait."""
SECONDS_AFTER_FAILED_SNAPSHOT = 5.0
logger = logging.getLogger("node")

Messages = tuple[Message, ...]


class StorageFailed(Exception):
    """Nothing can become durable any more; the text is a sentence."""


@dataclass(frozen=True, slots=True)
class DiskCallbacks:
    """Functions that the disk calls in the loop's thread."""

    durable: Callable[[int], None]
    """Called when all Readies up to this number are durable."""
    send: Callable[[Messages], None]
    """Called with the messages that had to wait for that."""
    snapshot_saved: Callable[[SnapshotMeta, int], object]
    failed: Callable[[str], None]
    """Called with a sentence when nothing can become durable any more."""
    troubled: Callable[[], None]
    """Called when ``Disk.full_reason`` has changed."""


class Disk:
    """All methods are called in the loop's thread."""

    def __init__(self, persister: Persister, codec: EntryCodec, outcomes: DiskCallbacks) -> None:
        self.sync_latency = RollingHistogram()
        """Seconds that fdatasync took."""
        self.syncs = 0
        self.sync_seconds = 0.0
        self.bytes_written = 0
        self.bytes_unsynced = 0
        self.bytes_since_snapshot = 0
        self.saving_snapshot = False
        self.full_reason = ""
        """Why no write can be durable at the moment: a sentence."""
        self._persister = persister
        self._codec = codec
        self._outcomes = outcomes
        self._loop = asyncio.get_running_loop()
        self._unsynced: deque[tuple[int, Messages]] = deque()
        """Numbers of Readys that are not durable, and the messages that wait for each."""
        self._last_sync_seconds = 0.0
        self.node_failed = False
        """Whether the node has stopped serving: then syncs are counted but not reported."""

    def start(self) -> None:
        self._persister.start(self._report_from_thread)

    def stop(self) -> None:
        self._persister.stop()

    def store(self, ready: Ready) -> None:
        """Make a Ready durable, then send its ``messages_after_sync``. Raises StorageFailed."""
        write = make_log_write(ready, self._codec)
        size = len(write.records)
        leads = bool(ready.entries and ready.messages)  # only a leader sends what it stores
        limit = MAX_SECONDS_OF_LEADERS_QUICK_SYNC if leads else MAX_SECONDS_OF_QUICK_SYNC
        is_quick = self._last_sync_seconds <= limit and size <= MAX_BYTES_WRITTEN_IN_LOOP
        durable = None
        if is_quick and not self._unsynced and ready.snapshot is None:
            try:
                durable = self._persister.write_now(write)
            except Exception as error:
                raise StorageFailed(describe_write_error(error)) from error
        self._unsynced.append((ready.number, ready.messages_after_sync))
        self.bytes_unsynced += size
        if durable is None:
            self._persister.write(write)
        else:
            self._synced(durable)

    def send_after(self, messages: Messages) -> None:
        """Send messages when all that was stored so far is durable."""
        if self._unsynced:
            self._unsynced.append((self._unsynced[-1][0], messages))
        else:
            self._outcomes.send(messages)

    def save_snapshot(self, meta: SnapshotMeta, pieces: Iterable[bytes]) -> None:
        self.saving_snapshot = True
        self.bytes_since_snapshot = 0
        self._persister.save_snapshot(meta, pieces)

    def _report_from_thread(self, report: PersisterEvent) -> None:
        with suppress(RuntimeError):  # the loop has ended, and nobody waits for this any more
            self._loop.call_soon_threadsafe(self._reported, report)

    def _reported(self, report: PersisterEvent) -> None:
        if isinstance(report, Durable):
            self._synced(report)
        elif isinstance(report, SnapshotSaved):
            self.saving_snapshot = False
            self._outcomes.snapshot_saved(report.file.meta, report.file.size)
        elif isinstance(report, SnapshotFailed):
            logger.warning("%s", report.text)
            self._loop.call_later(SECONDS_AFTER_FAILED_SNAPSHOT, self._allow_snapshot)
        elif isinstance(report, DiskFull):
            self.full_reason = report.text
            self._outcomes.troubled()
        elif isinstance(report, DiskFailed):
            self._outcomes.failed(report.text)

    def _allow_snapshot(self) -> None:
        self.saving_snapshot = False
        self.bytes_since_snapshot = sys.maxsize // 2  # it is due at once

    def _synced(self, report: Durable) -> None:
        self._last_sync_seconds = report.seconds
        if not self.node_failed:
            self._outcomes.durable(report.number)
            while self._unsynced and self._unsynced[0][0] <= report.number:
                _, messages = self._unsynced.popleft()
                if messages:
                    self._outcomes.send(messages)
        # After the messages: others wait for those.
        self.sync_latency.add(report.seconds)
        self.syncs += 1
        self.sync_seconds += report.seconds
        self.bytes_written += report.size
        self.bytes_unsynced -= report.size
        self.bytes_since_snapshot += report.size
