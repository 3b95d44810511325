"""Follows ``/tmp/perf-PID.map``, the file in which a JIT compiler names the code it generates.

Each line is ``START SIZE NAME``, with hexadecimal numbers (jit-interface.txt in perf's sources).
kvtop keeps ``perf script`` away from these files, for two reasons. perf reads a map only once, so
it misses new functions and shows stale names where V8 reuses memory. And perf 6.1 trusts any file
of that name, although every user can write to /tmp.
"""

from __future__ import annotations

import os
import re
import time
from bisect import bisect_right, insort
from contextlib import suppress
from io import FileIO
from math import inf

from kvtop.linux import gateway
from kvtop.linux.procfs import namespace_pid, read_stat

UNREADABLE_DIRECTORY = "/dev/null"
"""The directory that replaces /tmp in perf map paths, so that perf cannot open them."""
MAX_FUNCTIONS = 500_000
"""The most JIT functions to keep, which take about 100 MB. A large JVM has 100,000."""

_MAP_PATH = re.compile(rf"(?:/tmp|{UNREADABLE_DIRECTORY})/perf-(\d{{1,10}})\.map")
_MAX_BYTES = 64 << 20
_MAX_BYTES_PER_READ = 1 << 20
_MAX_NAME_BYTES = 4096
_MAX_REMEMBERED_LOOKUPS = 20_000
_MAX_STALE_ENTRIES = 100
"""How many perf map entries before an address a lookup examines. The nearest one is not enough,
because stale entries can lie between the address and the start of its function.
"""
_MIN_ENTRIES_TO_RESORT = 64  # Fewer are inserted one by one.
_FINGERPRINT_BYTES = 256
_REOPEN_SECONDS = 1.0
_CLOCK_ERROR_SECONDS = 1.0
"""Some file systems round their times down to whole seconds."""

_Entry = tuple[int, int, bytes]
"""A line of a perf map: (sequence number, end address, name). Later lines have higher numbers."""


def map_pid(path: str) -> int | None:
    """Return the PID in the name of a perf map, or None if the path is another kind of object."""
    match = _MAP_PATH.fullmatch(path)
    return None if match is None else int(match[1])


def has_perf_map(pid: int) -> bool:
    """Return whether a process has a perf map that its own user or root wrote."""
    file = _open_map(pid)
    if file is None:
        return False
    file.close()
    return True


def _open_map(pid: int) -> FileIO | None:
    path = f"/tmp/perf-{namespace_pid(str(pid)) or pid}.map"
    # Most processes have no map, and asking the gateway costs a thousand times more than this.
    if gateway.context_of(pid).shares_root and not os.path.lexists(path):
        return None
    with suppress(OSError):
        file = FileIO(gateway.open_private_file(pid, path, _MAX_BYTES))
        if not _is_older_than(file, pid):
            return file
        file.close()
    return None


def _is_older_than(file: FileIO, pid: int) -> bool:
    """Return whether a map was left by an earlier process of this PID. No runtime removes it."""
    age = time.time() - os.fstat(file.fileno()).st_mtime
    written_at = time.clock_gettime(time.CLOCK_BOOTTIME) - age
    return (stat := read_stat(pid)) is not None and written_at < stat.started - _CLOCK_ERROR_SECONDS


class PerfMap:
    """The JIT functions in one process's perf map. New lines are read before each lookup."""

    def __init__(self, pid: int) -> None:
        self._pid = pid
        self._file: FileIO | None = None
        self._opened_at = -inf
        self._is_original_file = False
        """Whether the open file is the process's real perf map, rather than a copy made by the
        gateway. A copy never grows, and is recognized by its link count of 0.
        """
        self._past_lookups: dict[int, str | None] = {}
        self._has_new_lines = False
        self._clear()

    def __len__(self) -> int:
        return len(self._entries)

    def __del__(self) -> None:
        if self._file is not None:
            self._file.close()

    def name(self, address: int) -> str | None:
        """Return the function that contains an address, or None."""
        self._read_new_lines()
        name = self._find(address)
        if len(self._past_lookups) < _MAX_REMEMBERED_LOOKUPS:
            self._past_lookups[address] = name
        return name

    def has_new_names(self) -> bool:
        """Return whether an earlier call of `name` would now give a different result.

        Each change is reported once.
        """
        self._read_new_lines()
        if not self._has_new_lines:
            return False
        self._has_new_lines = False
        changed = [
            address for address, name in self._past_lookups.items() if self._find(address) != name
        ]
        for address in changed:
            del self._past_lookups[address]
        return bool(changed)

    def _find(self, address: int) -> str | None:
        index = bisect_right(self._starts, address)
        starts = self._starts[max(0, index - _MAX_STALE_ENTRIES) : index]
        entries = map(self._entries.__getitem__, starts)
        containing = [(sequence, name) for sequence, end, name in entries if address < end]
        if not containing:
            return None
        _, name = max(containing)  # Where ranges overlap, the newest line wins.
        return os.fsdecode(name)

    def _clear(self) -> None:
        self._bytes_read = 0
        self._fingerprint = b""
        """The last bytes that were read. If they change, the file has been rewritten."""
        self._starts: list[int] = []
        self._entries: dict[int, _Entry] = {}

    def _current_file(self) -> FileIO | None:
        if self._link_count() > 0:
            return self._file
        was_replaced = self._is_original_file
        if not was_replaced and time.monotonic() - self._opened_at < _REOPEN_SECONDS:
            return self._file
        if self._file is not None:
            self._file.close()
        self._file, self._opened_at = _open_map(self._pid), time.monotonic()
        self._is_original_file = self._link_count() > 0
        if was_replaced and self._file is not None:
            self._clear()
        return self._file

    def _link_count(self) -> int:
        return 0 if self._file is None else os.fstat(self._file.fileno()).st_nlink

    def _read_new_lines(self) -> None:
        with suppress(OSError):
            file = self._current_file()
            while file is not None and self._read_chunk(file.fileno()):
                pass

    def _read_chunk(self, descriptor: int) -> bool:
        fingerprint_offset = self._bytes_read - len(self._fingerprint)
        if os.pread(descriptor, len(self._fingerprint), fingerprint_offset) != self._fingerprint:
            self._clear()
        if len(self._entries) >= MAX_FUNCTIONS:
            return False
        unread = min(os.fstat(descriptor).st_size, _MAX_BYTES) - self._bytes_read
        chunk = os.pread(descriptor, max(0, min(unread, _MAX_BYTES_PER_READ)), self._bytes_read)
        complete_lines = chunk[: chunk.rfind(b"\n") + 1]
        if not complete_lines:
            return False
        # The offset of a chunk is larger than the sequence number of any earlier line.
        self._add_entries(complete_lines, first_sequence_number=self._bytes_read)
        self._bytes_read += len(complete_lines)
        self._fingerprint = (self._fingerprint + complete_lines)[-_FINGERPRINT_BYTES:]
        self._has_new_lines = True
        return True

    def _add_entries(self, lines: bytes, first_sequence_number: int) -> None:
        new_starts: list[int] = []
        for sequence_number, line in enumerate(lines.splitlines(), first_sequence_number):
            if len(self._entries) >= MAX_FUNCTIONS:
                break
            try:
                start_text, size_text, name = line.split(None, 2)
                start, size = int(start_text, 16), int(size_text, 16)
            except ValueError:
                continue
            if start not in self._entries:
                new_starts.append(start)
            self._entries[start] = sequence_number, start + size, name[:_MAX_NAME_BYTES]
        if len(new_starts) >= _MIN_ENTRIES_TO_RESORT:
            self._starts = sorted([*self._starts, *new_starts])
        else:
            for start in new_starts:
                insort(self._starts, start)
