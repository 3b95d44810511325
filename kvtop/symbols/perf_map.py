"""Follows ``/tmp/perf-PID.map``, the file in which a JIT compiler names the code it generates.

Each line is ``START SIZE NAME``, with hexadecimal numbers (jit-interface.txt in perf's sources).
kvtop keeps ``perf script`` away from these files, for two reasons. perf reads a map only once, so
it misses new functions and shows stale names where V8 reuses memory. And perf 6.1 trusts any file
of that name, although every user can write to /tmp.

A fork inherits its parent's code memory, and both may then compile different functions to one
address. `PerfMaps` decides whose map names an address.
"""

from __future__ import annotations

import os
import re
import time
from bisect import bisect_right, insort
from collections import OrderedDict
from contextlib import suppress
from functools import cached_property
from io import FileIO
from itertools import takewhile
from math import inf
from typing import NamedTuple

from kvtop.linux import gateway
from kvtop.linux.procfs import ancestors, namespace_pid, read_stat, start_of_stack

UNREADABLE_DIRECTORY = "/dev/null"
"""The directory that replaces /tmp in perf map paths, so that perf cannot open them."""
MAX_FUNCTIONS = 500_000
"""The most JIT functions to keep, which take about 100 MB. A large JVM has 100,000."""

_MAP_PATH = re.compile(rf"(?:/tmp|{UNREADABLE_DIRECTORY}(?:/\d+)?)/perf-(\d{{1,10}})\.map")
_MAX_MAPS = 64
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

_Entry = tuple[int, int, bytes, bool]
"""A line of a perf map: (sequence number, end address, name, whether it has replaced a line with
another name). Later lines have higher numbers."""


class _Found(NamedTuple):
    name: str
    """The name in the newest line that covers an address."""
    is_reused: bool
    """Whether an older line gives the address another name."""


def map_pid(path: str) -> int | None:
    """Return the PID in the name of a perf map, or None if the path is another kind of object."""
    match = _MAP_PATH.fullmatch(path)
    return None if match is None else int(match[1])


def has_perf_map(pid: int) -> bool:
    """Return whether a process has a perf map that its own user or root wrote."""
    with suppress(OSError):
        if (file := open_map(pid)) is not None:
            file.close()
            return True
    return False


def open_map(pid: int) -> FileIO | None:
    """Return a process's perf map, or None if it has none. Raises OSError if it is unreadable."""
    path = f"/tmp/perf-{namespace_pid(str(pid)) or pid}.map"
    # Most processes have no map, and asking the gateway costs a thousand times more than this.
    if gateway.context_of(pid).shares_root and not os.path.lexists(path):
        return None
    with suppress(FileNotFoundError):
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


class PerfMaps:
    """The perf maps of the processes that were sampled most recently."""

    def __init__(self) -> None:
        self._maps: OrderedDict[int, PerfMap] = OrderedDict()

    def find(
        self, pid: int, mapped_by: int, address: int, is_executing: bool
    ) -> tuple[str, int] | None:
        """Return the function at an address of ``pid``, and the PID whose map names it, or None.

        ``mapped_by`` is the process that has mapped the memory: ``pid``, or an ancestor from which
        ``pid`` has inherited it. ``is_executing`` is False for a return address.
        """
        own = self._map_of(pid)
        if (found := own.find(address)) is not None:
            return None if found.is_reused and own.is_shared else (found.name, pid)
        if own.is_unreadable:
            return None
        suppliers = [] if mapped_by == pid else own.forked_from_until(mapped_by)
        # A fork that is about to exec has only return addresses in generated code.
        if is_executing and not own.is_open:
            for ancestor in suppliers or own.forked_from:
                self._map_of(ancestor).share()
        for ancestor in suppliers:
            if (found := self._map_of(ancestor).find(address)) is not None:
                # The map does not say which of several names the address had at the fork.
                return None if found.is_reused else (found.name, ancestor)
        return None

    def has_new_names(self) -> bool:
        """Return whether an earlier call of `find` may now give a different result."""
        # Do not stop at the first change: each map reports its changes only once.
        changes = [perf_map.has_new_names() for perf_map in self._maps.values()]
        return any(changes)

    def _map_of(self, pid: int) -> PerfMap:
        if pid not in self._maps:
            while (
                len(self._maps) >= _MAX_MAPS or sum(map(len, self._maps.values())) > MAX_FUNCTIONS
            ):
                self._maps.popitem(last=False)
            self._maps[pid] = PerfMap(pid)
        self._maps.move_to_end(pid)
        return self._maps[pid]


class PerfMap:
    """The JIT functions in one process's perf map. New lines are read before each lookup."""

    def __init__(self, pid: int) -> None:
        self.is_shared = False
        """Whether a fork runs generated code without a map of its own. Such a fork writes to this
        map, through the descriptor that it has inherited."""
        self.is_unreadable = False
        """Whether the process may have a map that kvtop cannot open."""
        self._pid = pid
        self._file: FileIO | None = None
        self._opened_at = -inf
        self._path_on_host, self._had_path = f"/tmp/perf-{pid}.map", False
        self._is_original_file = False
        """Whether the open file is the process's real perf map, rather than a copy made by the
        gateway. A copy never grows, and is recognized by its link count of 0.
        """
        self._past_lookups: dict[int, _Found | None] = {}
        self._has_new_lines = self._is_newly_shared = False
        self._clear()

    def __len__(self) -> int:
        return len(self._entries)

    def __del__(self) -> None:
        if self._file is not None:
            self._file.close()

    @property
    def is_open(self) -> bool:
        """Whether the process had a map at the latest lookup."""
        return self._file is not None

    @cached_property
    def forked_from(self) -> list[int]:
        """The living ancestors of which the process is a copy, the nearest first."""
        stack = start_of_stack(self._pid)
        return list(takewhile(lambda pid: 0 != stack == start_of_stack(pid), ancestors(self._pid)))

    def forked_from_until(self, ancestor: int) -> list[int]:
        """Return `forked_from` up to and including an ancestor, which may have exited."""
        return [*takewhile(lambda pid: pid != ancestor, self.forked_from), ancestor]

    def share(self) -> None:
        """Set `is_shared`."""
        self._is_newly_shared |= not self.is_shared
        self.is_shared = True

    def name(self, address: int) -> str | None:
        """Return the newest function that contains an address, or None."""
        found = self.find(address)
        return None if found is None else found.name

    def find(self, address: int) -> _Found | None:
        """Return what the map says about an address, or None if no line covers it."""
        self._read_new_lines()
        found = self._find(address)
        if len(self._past_lookups) < _MAX_REMEMBERED_LOOKUPS:
            self._past_lookups[address] = found
        return found

    def has_new_names(self) -> bool:
        """Return whether an earlier call of `find` would now give a different result.

        Each change is reported once.
        """
        self._read_new_lines()
        if not self._has_new_lines and not self._is_newly_shared:
            return False
        changed = [
            address
            for address, found in self._past_lookups.items()
            if self._find(address) != found or (self._is_newly_shared and found and found.is_reused)
        ]
        self._has_new_lines = self._is_newly_shared = False
        for address in changed:
            del self._past_lookups[address]
        return bool(changed)

    def _find(self, address: int) -> _Found | None:
        index = bisect_right(self._starts, address)
        starts = self._starts[max(0, index - _MAX_STALE_ENTRIES) : index]
        entries = map(self._entries.__getitem__, starts)
        containing = [entry for entry in entries if address < entry[1]]
        if not containing:
            return None
        _, _, name, _ = max(containing)  # Where ranges overlap, the newest line wins.
        is_reused = any(other != name or has_replaced for _, _, other, has_replaced in containing)
        return _Found(os.fsdecode(name), is_reused)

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
        is_due = was_replaced or time.monotonic() - self._opened_at >= _REOPEN_SECONDS
        if not is_due and not self._has_appeared():
            return self._file
        if self._file is not None:
            self._file.close()
        self._had_path = os.path.lexists(self._path_on_host)
        self._file, self._opened_at, self.is_unreadable = None, time.monotonic(), False
        try:
            self._file = open_map(self._pid)
        except OSError:
            self.is_unreadable = True
        self._is_original_file = self._link_count() > 0
        if was_replaced and self._file is not None:
            self._clear()
        return self._file

    def _has_appeared(self) -> bool:
        """Return whether a map has been created, so that a fork's ancestors no longer decide."""
        return not self._had_path and os.path.lexists(self._path_on_host)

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
            name, has_replaced = name[:_MAX_NAME_BYTES], False
            if start in self._entries:
                _, _, older_name, has_replaced = self._entries[start]
                has_replaced |= older_name != name
            else:
                new_starts.append(start)
            self._entries[start] = sequence_number, start + size, name, has_replaced
        if len(new_starts) >= _MIN_ENTRIES_TO_RESORT:
            self._starts = sorted([*self._starts, *new_starts])
        else:
            for start in new_starts:
                insort(self._starts, start)
