"""Reads ``/tmp/perf-PID.map``, in which a run-time compiler names its functions, as it grows.

A line is ``START SIZE NAME``, the numbers in hexadecimal (jit-interface.txt in perf's sources).
perf script reads such a file once, at the first sample in compiled code. It never names functions
that are written there later. Where a compiler uses memory again, as V8 does all the time, it gives
the old name. It also ignores a file of another user: as root, those of all users' programs.
"""

from __future__ import annotations

import os
import re
import stat
from bisect import bisect_right, insort
from pathlib import Path

from kvtop.linux.procfs import number_inside

_NAME = re.compile(r"/tmp/perf-(\d+)\.map")


def map_pid(path: str) -> int | None:
    """The PID in the name of an object that is a map; None for other objects."""
    match = _NAME.fullmatch(path)
    return None if match is None else int(match[1])


def find_map(pid: int) -> Path | None:
    """Where the map of a process is, in its own mount and PID namespace or in ours.

    None if there is none, or one that neither its owner nor root wrote.
    """
    inside = number_inside(str(pid)) or pid
    for path in (Path(f"/proc/{pid}/root/tmp/perf-{inside}.map"), Path(f"/tmp/perf-{pid}.map")):
        try:
            status = path.lstat()
        except OSError:
            continue
        if stat.S_ISREG(status.st_mode) and status.st_uid in (0, os.geteuid(), _owner(pid)):
            return path
    return None


def _owner(pid: int) -> int | None:
    try:
        return Path(f"/proc/{pid}").stat().st_uid
    except OSError:
        return None


class PerfMap:
    def __init__(self, pid: int) -> None:
        self._pid = pid
        self._forget()
        self._answers: dict[int, str | None] = {}
        self._has_grown = False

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
        self._file = 0, 0
        self._tail = b""
        """The last bytes that were read: if they have changed, the file was written anew."""
        self._bytes_read = 0
        self._starts: list[int] = []
        self._functions: dict[int, tuple[int, int, bytes]] = {}
        """By start: a number that rises from line to line of the map, the end, the name."""

    def _read_new_lines(self) -> None:
        path = find_map(self._pid)
        if path is None:
            return
        try:
            fd = os.open(path, os.O_RDONLY | os.O_NONBLOCK | os.O_NOFOLLOW | os.O_CLOEXEC)
        except OSError:
            return
        try:
            status = os.fstat(fd)
            tail = self._tail
            if (status.st_dev, status.st_ino) != self._file or (
                os.pread(fd, len(tail), self._bytes_read - len(tail)) != tail
            ):
                self._forget()
                self._file = status.st_dev, status.st_ino
            size = max(0, min(status.st_size, 64 << 20) - self._bytes_read)
            new = os.pread(fd, size, self._bytes_read)
        except OSError:
            return
        finally:
            os.close(fd)
        complete_lines = new[: new.rfind(b"\n") + 1]
        if complete_lines:
            self._bytes_read += len(complete_lines)
            self._tail = (self._tail + complete_lines)[-256:]
            self._add_functions(complete_lines)
            self._has_grown = True

    def _add_functions(self, text: bytes) -> None:
        new_starts: list[int] = []
        for number, line in enumerate(text.splitlines(), self._bytes_read - len(text)):
            parts = line.split(None, 2)
            try:
                start, size = int(parts[0], 16), int(parts[1], 16)
                name = parts[2]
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
