"""Reads ``/tmp/perf-PID.map``, in which a JIT compiler names its functions, as the file grows.

A line is ``START SIZE NAME``, with the numbers in hexadecimal (jit-interface.txt in perf's
sources). kvtop keeps ``perf script`` away from these files, for two reasons. perf reads a map only
once, so it misses new functions and shows stale names where V8 reuses memory. And perf 6.1 trusts
any file of that name, although every user can write to /tmp.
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
from kvtop.linux.procfs import namespace_pid

UNREADABLE_DIRECTORY = "/dev/null"
"""Takes the place of /tmp in the names that perf sees: no file can exist below it."""
_NAME = re.compile(rf"(?:/tmp|{UNREADABLE_DIRECTORY})/perf-(\d{{1,10}})\.map")
_MAX_BYTES = 64 << 20
_MAX_BYTES_PER_READ = 1 << 20
_MAX_NAME_BYTES = 4096
MAX_FUNCTIONS = 500_000
"""About 100 MB of memory. A large JVM has 100,000 compiled methods."""
_REOPEN_SECONDS = 1.0


def map_pid(path: str) -> int | None:
    """Return the PID in the name of a perf map, or None if the path is another kind of object."""
    match = _NAME.fullmatch(path)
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
        return FileIO(gateway.open_private_file(pid, path, _MAX_BYTES))
    return None


class PerfMap:
    """The functions in the map of one process."""

    def __init__(self, pid: int) -> None:
        self._pid = pid
        self._file: FileIO | None = None
        self._opened_at = -inf
        self._links_when_opened = 0
        self._forget()
        self._answers: dict[int, str | None] = {}
        self._has_grown = False

    def __len__(self) -> int:
        return len(self._functions)

    def __del__(self) -> None:
        if self._file is not None:
            self._file.close()

    def name(self, address: int) -> str | None:
        self._read_new_lines()
        name = self._find(address)
        if len(self._answers) < 20_000:
            self._answers[address] = name
        return name

    def has_new_names(self) -> bool:
        """Whether `name` would now return another name for an address that it was asked for."""
        self._read_new_lines()
        if not self._has_grown:
            return False
        self._has_grown = False
        old = [address for address, name in self._answers.items() if self._find(address) != name]
        for address in old:
            del self._answers[address]
        return bool(old)

    def _find(self, address: int) -> str | None:
        index = bisect_right(self._starts, address)
        # Old functions may begin between an address and the start of its own function.
        starts = self._starts[max(0, index - 100) : index]
        containing = [start for start in starts if address < self._functions[start][1]]
        if not containing:
            return None
        # Where ranges overlap, the last line counts.
        start = max(containing, key=lambda start: self._functions[start])
        return self._functions[start][2].decode(errors="replace")

    def _forget(self) -> None:
        self._tail = b""
        """The last bytes that were read: if they have changed, the file was written anew."""
        self._bytes_read = 0
        self._starts: list[int] = []
        self._functions: dict[int, tuple[int, int, bytes]] = {}
        """By start: a number that rises from line to line of the map, the end, the name."""

    def _current_file(self) -> FileIO | None:
        """Return the open map. It is opened again if it was replaced, or is only a copy."""
        links = 0 if self._file is None else os.fstat(self._file.fileno()).st_nlink
        if links:
            return self._file
        was_replaced = self._links_when_opened > 0
        if not was_replaced and time.monotonic() - self._opened_at < _REOPEN_SECONDS:
            return self._file
        if self._file is not None:
            self._file.close()
        self._file, self._opened_at = _open_map(self._pid), time.monotonic()
        self._links_when_opened = 0
        if self._file is not None:
            self._links_when_opened = os.fstat(self._file.fileno()).st_nlink
            if was_replaced:
                self._forget()
        return self._file

    def _read_new_lines(self) -> None:
        with suppress(OSError):
            file = self._current_file()
            while file is not None and self._read_chunk(file.fileno()):
                pass

    def _read_chunk(self, descriptor: int) -> bool:
        """Read the next complete lines, and return whether there were any."""
        if os.pread(descriptor, len(self._tail), self._bytes_read - len(self._tail)) != self._tail:
            self._forget()
        if len(self._functions) >= MAX_FUNCTIONS:
            return False
        unread = min(os.fstat(descriptor).st_size, _MAX_BYTES) - self._bytes_read
        new = os.pread(descriptor, max(0, min(unread, _MAX_BYTES_PER_READ)), self._bytes_read)
        complete_lines = new[: new.rfind(b"\n") + 1]
        if complete_lines:
            self._bytes_read += len(complete_lines)
            self._tail = (self._tail + complete_lines)[-256:]
            self._add_functions(complete_lines)
            self._has_grown = True
        return bool(complete_lines)

    def _add_functions(self, text: bytes) -> None:
        new_starts: list[int] = []
        for number, line in enumerate(text.splitlines(), self._bytes_read - len(text)):
            if len(self._functions) >= MAX_FUNCTIONS:
                break
            parts = line.split(None, 2)
            try:
                start, size = int(parts[0], 16), int(parts[1], 16)
                name = parts[2][:_MAX_NAME_BYTES]
            except (IndexError, ValueError):
                continue
            if start not in self._functions:
                new_starts.append(start)
            self._functions[start] = number, start + size, name
        if len(new_starts) < 64:
            for start in new_starts:
                insort(self._starts, start)
        else:
            self._starts = sorted({*self._starts, *new_starts})
