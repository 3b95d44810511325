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
from kvtop.collectors.perf.held_files import HeldFiles
from kvtop.collectors.perf.pipe import PIPE_HEADER, EventAttr, PipeReader, Record
from kvtop.collectors.perf.substitute_files import DELETED, SubstituteFiles
from kvtop.collectors.perf.synthetic_records import current_mappings
from kvtop.collectors.symbols.objects import remember_mapping
from kvtop.linux import gateway
from kvtop.linux.procfs import shares_mount_namespace

MAX_BYTES = 64 << 20
MAX_SECONDS = 30.0
"""A build on two cores reaches both limits together. They also bound the delay of the report."""
_BYTES_PER_RECORD = 150  # besides its data
_BYTES_PER_TURN = 256 << 10
"""perf script takes about 10 ms for them. In between, perf record's pipe is read."""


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
        self._has_free_cpu: Callable[[], bool] = lambda: True
        self.files = HeldFiles(substitutes)
        self._entries: deque[_Entry] = deque()
        self._bytes = 0
        self._waiting_since = 0.0
        self._kept_pids: set[int] = set()

    @property
    def may_have_samples(self) -> bool:
        """Whether any wait, or may do so later."""
        return not self._is_closed or bool(self._entries)

    def open(self, has_free_cpu: Callable[[], bool]) -> None:
        """Let records wait unless ``has_free_cpu``, which is asked whenever some arrive."""
        self._is_closed, self._has_free_cpu = False, has_free_cpu

    def feed(self, data: bytes, attr: EventAttr | None, now: float) -> bytes:
        """Take whole records, and return the bytes to forward now. Call it again while emptying."""
        if attr is None:
            return data
        may_wait = not self._is_closed and not self._has_free_cpu()
        if not self._entries:
            if not may_wait or not data:
                return data
            self._waiting_since = now
            self.is_empty.clear()
        bytes_before = self._bytes
        for record in PipeReader().feed(PIPE_HEADER + data):
            self._add(record, attr)
        if now - self._waiting_since > MAX_SECONDS:
            self._is_closed = True
        self.is_emptying |= self._is_closed or not may_wait
        if not self.is_emptying:
            return b""
        return self._take(self._bytes - bytes_before + _BYTES_PER_TURN, attr)

    def close(self) -> None:
        """Let nothing wait any longer."""
        self._is_closed = True
        self.is_emptying = bool(self._entries)

    def discard(self) -> None:
        """Drop what is left, because the stream has ended."""
        self._entries.clear()
        self.is_empty.set()
        self.close()
        self.files.close()

    def _add(self, record: Record, attr: EventAttr) -> None:
        if record.type == pipe.SAMPLE:
            pid, time_ns = attr.pid_and_time(record.data)
            if pid not in self._kept_pids:
                self._keep_process(pid, attr, time_ns)
        self._append(_Entry(record))

    def _keep_process(self, pid: int, attr: EventAttr, time_ns: int) -> None:
        """Its mappings may be inherited, or have reached perf script before the wait began."""
        self._kept_pids.add(pid)
        gateway.remember(pid)
        if not shares_mount_namespace(pid):
            self._is_closed = True  # Only a running process leads to a container's files.
        if self._bytes > MAX_BYTES:
            return
        for mapping in current_mappings(pid, attr, time_ns - 1):
            mapped = pipe.read_mmap2(mapping.data)
            # The earlier record of a deleted file has the better chance to lead to it.
            if mapped is not None and not mapped.filename.endswith(DELETED):
                self._append(_Entry(mapping, is_repeated=True))

    def _append(self, entry: _Entry) -> None:
        self._entries.append(entry)
        self._bytes += entry.size
        mapped = _mapped_code(entry.record)
        if self._bytes > MAX_BYTES or (mapped is not None and not self.files.hold(mapped)):
            self._is_closed = True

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


def _mapped_code(record: Record) -> pipe.MmapRecord | None:
    is_code = record.type == pipe.MMAP2 and not record.misc & pipe.MISC_DATA
    return pipe.read_mmap2(record.data) if is_code else None
