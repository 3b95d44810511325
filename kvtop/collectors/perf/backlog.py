"""Lets a command's samples wait until it has ended or a CPU is free, instead of competing with it.

The backlog is a queue in memory between `Rewriter` and perf script. By the time that a sample is
unwound, its process may have exited and its files may have changed. So what the names need is kept
as the records arrive: each process's user and mappings, and its files (`HeldFiles`).

What cannot be kept closes the backlog. The rest of that stream is unwound at once, as in any other
run. Reaching a limit does the same.
"""

from __future__ import annotations

import asyncio
import os
from collections import deque
from collections.abc import Callable

from msgspec import Struct

from kvtop.collectors.perf import pipe
from kvtop.collectors.perf.held_files import MAX_FILES, HeldFiles
from kvtop.collectors.perf.pipe import PIPE_HEADER, EventAttr, MmapRecord, PipeReader, Record
from kvtop.collectors.perf.substitute_files import DELETED, SubstituteFiles
from kvtop.collectors.perf.synthetic_records import current_mappings
from kvtop.collectors.symbols.objects import remember_mapping
from kvtop.linux import gateway

MAX_BYTES = 64 << 20
_MAX_WAITING_BYTES = 48 << 20
"""The rest is for what arrives while these are unwound."""
MAX_SECONDS = 30.0
"""A build on two cores reaches both limits together. They also bound the delay of the report."""
_MAX_UNSAMPLED_PROCESSES = 1024
_BYTES_PER_RECORD = 150  # besides its data


class _Entry(Struct, frozen=True):
    record: Record
    is_repeated: bool = False
    """Whether it is a mapping that perf script knows already, unless its file has changed."""

    @property
    def size(self) -> int:
        return _BYTES_PER_RECORD + len(self.record.data)


class Backlog:
    """Delays the output of one stream's `Rewriter`, and keeps its order. Always `discard` it.

    Once it has begun to empty, it goes on until it is empty, because perf script may open a file at
    any time after it got the mapping.
    """

    def __init__(self, substitutes: SubstituteFiles) -> None:
        self.is_empty = asyncio.Event()
        self.is_empty.set()
        self.is_emptying = False
        self._is_closed = True
        self._has_free_cpu: Callable[[], bool] | None = None
        self.files = HeldFiles(substitutes)
        self._entries: deque[_Entry] = deque()
        self._bytes = 0
        self._waiting_since = 0.0
        self._kept_pids: set[int] = set()
        """The processes that have samples in the queue."""
        self._unsampled_code: dict[int, deque[MmapRecord]] = {}
        """The executable mappings of the others, which may have exited by their first sample."""

    @property
    def may_have_samples(self) -> bool:
        """Whether any wait, or may do so later."""
        return not self._is_closed or bool(self._entries)

    def open(self, has_free_cpu: Callable[[], bool]) -> None:
        """Let records wait unless ``has_free_cpu``, which is asked whenever some arrive."""
        self._is_closed, self._has_free_cpu = False, has_free_cpu

    def feed(self, data: bytes, attr: EventAttr | None, now: float, room: int) -> bytes:
        """Take whole records, and return the bytes to forward now. Call it again while emptying.

        Of what has waited, it returns about ``room`` bytes, and more only if the queue is full.
        """
        if attr is None or self._has_free_cpu is None:
            return data
        records = PipeReader().feed(PIPE_HEADER + data)
        for mapped in filter(None, map(_mapped_code, records)):
            self._note_code(mapped)
        may_wait = not self._is_closed and not self._has_free_cpu()
        if not self._entries:
            if not may_wait or not records:
                return data
            self._waiting_since = now
            self.is_empty.clear()
        for record in records:
            if record.type == pipe.SAMPLE:
                self._keep_process(*attr.pid_and_time(record.data), attr)
            self._append(_Entry(record))
        if self._bytes > _MAX_WAITING_BYTES or now - self._waiting_since > MAX_SECONDS:
            self._is_closed = True
        self.is_emptying |= self._is_closed or not may_wait
        if not self.is_emptying:
            return b""
        return self._take(max(room, self._bytes - MAX_BYTES), attr)

    def close(self) -> None:
        """Let nothing wait any longer."""
        self._is_closed = True
        self.is_emptying = bool(self._entries)

    def discard(self) -> int:
        """Drop what is left, because the stream has ended. Return the number of those samples."""
        samples = sum(entry.record.type == pipe.SAMPLE for entry in self._entries)
        self._entries.clear()
        self._is_closed = True
        self._end_wait()
        return samples

    def _note_code(self, mapped: MmapRecord) -> None:
        """Hold a file only if its process has samples: most that a build starts have none."""
        if not self._entries:
            self.files.accept(mapped)
        if mapped.pid in self._kept_pids:
            self._hold(mapped)
            return
        if len(self._unsampled_code) >= _MAX_UNSAMPLED_PROCESSES:
            del self._unsampled_code[next(iter(self._unsampled_code))]
        self._unsampled_code.setdefault(mapped.pid, deque(maxlen=MAX_FILES)).append(mapped)

    def _keep_process(self, pid: int, time_ns: int, attr: EventAttr) -> None:
        if pid in self._kept_pids:
            return
        self._kept_pids.add(pid)
        gateway.remember(pid)
        for mapped in self._unsampled_code.pop(pid, ()):
            self._hold(mapped)
        if self._bytes <= _MAX_WAITING_BYTES:
            self._repeat_mappings(pid, time_ns - 1, attr)

    def _repeat_mappings(self, pid: int, time_ns: int, attr: EventAttr) -> None:
        """Add those that may be inherited, or have reached perf script before the wait began."""
        for record in current_mappings(pid, attr, time_ns):
            mapped = pipe.read_mmap2(record.data)
            # The earlier record of a deleted file has the better chance to lead to it.
            if mapped is None or mapped.filename.endswith(DELETED):
                continue
            self._append(_Entry(record, is_repeated=True))
            if _mapped_code(record) is not None:
                self._hold(mapped)

    def _hold(self, mapped: MmapRecord) -> None:
        if not self.files.hold(mapped):
            self._is_closed = True

    def _append(self, entry: _Entry) -> None:
        self._entries.append(entry)
        self._bytes += entry.size

    def _take(self, size: int, attr: EventAttr) -> bytes:
        """Remove about ``size`` bytes of the oldest records, and return them."""
        parts = []
        bytes_left = self._bytes - size
        while self._entries and self._bytes > bytes_left:
            entry = self._entries.popleft()
            self._bytes -= entry.size
            is_mapping = entry.record.type == pipe.MMAP2
            parts.append(self._mapping_now(entry, attr) if is_mapping else entry.record.data)
        if not self._entries:
            self._end_wait()
        return b"".join(parts)

    def _mapping_now(self, entry: _Entry, attr: EventAttr) -> bytes:
        redirected = self.files.redirect(entry.record, attr)
        record = redirected or entry.record
        if (mapped := _mapped_code(record)) is not None:
            addresses = range(mapped.address, mapped.address + mapped.length)
            remember_mapping(mapped.pid, os.fsdecode(mapped.filename), addresses, mapped.offset)
        return b"" if entry.is_repeated and redirected is None else record.data

    def _end_wait(self) -> None:
        self.is_emptying = False
        self.is_empty.set()
        self._kept_pids.clear()
        self.files.close()


def _mapped_code(record: Record) -> MmapRecord | None:
    is_code = record.type == pipe.MMAP2 and not record.misc & pipe.MISC_DATA
    return pipe.read_mmap2(record.data) if is_code else None
