"""Keeps mapped files open while their samples wait, because a command may delete or rebuild them.

perf script opens a file by its path, and does not check that it is the one that was mapped. So it
would name the functions of a program that never ran.
"""

from __future__ import annotations

import os
from contextlib import closing, suppress
from functools import lru_cache

from msgspec import Struct

from kvtop.collectors.perf import pipe
from kvtop.collectors.perf.pipe import EventAttr, MmapRecord, Record
from kvtop.collectors.perf.substitute_files import DELETED, MAX_TOTAL_BYTES, SubstituteFiles
from kvtop.collectors.perf.synthetic_records import rename_mmap2
from kvtop.collectors.perf.unwinding import can_unwind_by_dwarf
from kvtop.collectors.symbols.elf import ElfError, ElfFile, is_held_by_kvtop, open_object
from kvtop.linux import gateway
from kvtop.linux.procfs import proc_link

MAX_FILES = 512
"""Half of the usual limit on descriptors."""
_MAX_PATHS = 4096


class _HeldFile(Struct, frozen=True):
    descriptor: int
    status: os.stat_result

    def has_left(self, path: bytes) -> bool:
        """Ask the descriptor, because to look up a target's path may block."""
        return os.fsencode(proc_link(f"self/fd/{self.descriptor}")) != path

    def is_overwritten(self) -> bool:
        now = os.fstat(self.descriptor)
        return (now.st_mtime_ns, now.st_size) != (self.status.st_mtime_ns, self.status.st_size)


class HeldFiles:
    """The programs and libraries of one stream. Always `close` it."""

    def __init__(self, substitutes: SubstituteFiles) -> None:
        self._substitutes = substitutes
        self._files: dict[tuple[bytes, bytes], _HeldFile | None] = {}
        """By path and `MmapRecord.file`. None stands for a file that was gone already."""
        self._newest_by_path: dict[str, _HeldFile] = {}
        self._total_bytes = 0
        self.has_changed_before_use = lru_cache(_MAX_PATHS)(self._has_changed)
        """Ask this about each path that perf script prints. The first answer stays.

        A file can change after `redirect`, but before perf script opens it. Once that has printed
        a path, it has the file's symbols.
        """

    def hold(self, mapped: MmapRecord) -> bool:
        """Open the file of an executable mapping, and return whether its samples can wait."""
        key = mapped.filename, mapped.file
        if key in self._files or not mapped.filename.startswith(b"/"):
            return True
        if len(self._files) >= MAX_FILES or self._total_bytes > MAX_TOTAL_BYTES:
            return False
        path = os.fsdecode(mapped.filename)
        try:
            descriptor = _open(mapped.pid, path)
        except FileNotFoundError:
            self._files[key] = None
            return True
        except OSError:
            return False
        status = os.fstat(descriptor)
        self._files[key] = self._newest_by_path[path] = _HeldFile(descriptor, status)
        self._total_bytes += status.st_size
        return _has_unwind_tables(descriptor)

    def redirect(self, record: Record, attr: EventAttr) -> Record | None:
        """Return an MMAP2 record that leads to what was mapped; None if the path still does.

        If that content is lost, the record leads nowhere, and its functions stay without names.
        """
        mapped = pipe.read_mmap2(record.data)
        if mapped is None or is_held_by_kvtop(os.fsdecode(mapped.filename)):
            return None
        key = mapped.filename, mapped.file
        if key not in self._files:
            return None
        held = self._files[key]
        if held is not None and not held.is_overwritten():
            if not held.has_left(mapped.filename):
                return None
            if self._substitutes.adopt(mapped, held.descriptor):
                return self._substitutes.substitute(record, attr)
        nowhere = mapped.filename.removesuffix(DELETED) + DELETED
        return record._replace(data=rename_mmap2(record.data, attr, nowhere, mapped.offset))

    def close(self) -> None:
        """Close the files. Those that `redirect` has needed stay open as substitutes."""
        self._newest_by_path.clear()
        for held in filter(None, self._files.values()):
            os.close(held.descriptor)
        self._files.clear()

    def _has_changed(self, path: str) -> bool:
        held = self._newest_by_path.get(path)
        if held is None or is_held_by_kvtop(path):
            return False
        return held.has_left(os.fsencode(path)) or held.is_overwritten()


def _open(pid: int, path: str) -> int:
    if is_held_by_kvtop(path):
        return open_object(pid, path)
    # Without room for a copy, this fails on a network file system.
    return gateway.open_file(pid, path, max_bytes=0)


def _has_unwind_tables(descriptor: int) -> bool:
    """Without them, perf has to be restarted with frame pointers, and only samples tell that."""
    with suppress(OSError, ElfError), closing(ElfFile(os.dup(descriptor))) as elf:
        return can_unwind_by_dwarf(elf)
    return False
