"""Keeps mapped files open while their samples wait, because a command may delete or rebuild them.

perf script opens a file by its path, and does not check that it is the one that was mapped. So it
would name the functions of a program that never ran.
"""

from __future__ import annotations

import os
import re
import sys
from contextlib import closing, suppress
from functools import cached_property, lru_cache

from msgspec import Struct

from kvtop.collectors.perf import pipe
from kvtop.collectors.perf.pipe import EventAttr, MmapRecord, Record
from kvtop.collectors.perf.substitute_files import DELETED, MAX_TOTAL_BYTES, SubstituteFiles
from kvtop.collectors.perf.synthetic_records import rename_mmap2
from kvtop.collectors.perf.unwinding import can_unwind_by_dwarf, has_unwind_tables
from kvtop.collectors.symbols.elf import ElfError, ElfFile, is_held_by_kvtop
from kvtop.linux import gateway
from kvtop.linux.procfs import proc_link, proc_text

MAX_FILES = 512
"""Half of the usual limit on descriptors."""
_MAX_PATHS = 4096


class _Content(Struct, frozen=True):
    """Tells the versions of a file apart."""

    size: int
    modified_ns: int
    build_id: str

    @classmethod
    def of(cls, descriptor: int) -> _Content:
        status = os.fstat(descriptor)
        return cls(status.st_size, status.st_mtime_ns, _build_id(descriptor))

    def is_in(self, descriptor: int) -> bool:
        status = os.fstat(descriptor)
        if (status.st_size, status.st_mtime_ns) == (self.size, self.modified_ns):
            return True
        return bool(self.build_id) and self.build_id == _build_id(descriptor)


class _HeldFile(Struct, frozen=True):
    descriptor: int
    content: _Content


class HeldFiles:
    """The programs and libraries of one stream. Always `close` it when their samples have left."""

    def __init__(self, substitutes: SubstituteFiles) -> None:
        self._substitutes = substitutes
        self._files: dict[tuple[bytes, bytes], _HeldFile | None] = {}
        """By path and `MmapRecord.file`. None stands for a file that was gone already."""
        self._total_bytes = 0
        self._expected_by_path: dict[str, tuple[int, _Content]] = {}
        """What perf script should find there, and a process that may read it."""
        self.has_changed_before_use = lru_cache(_MAX_PATHS)(self._has_changed)
        """Ask this about each path that perf script prints, in a thread. The first answer stays.

        A file can change after `redirect`, but before perf script opens it. Once that has printed
        a path, it has the file's symbols.
        """

    def hold(self, mapped: MmapRecord) -> bool:
        """Open the file of an executable mapping, and return whether its samples can wait."""
        key, path = (mapped.filename, mapped.file), os.fsdecode(mapped.filename)
        if key in self._files or not path.startswith("/"):
            return True
        if is_held_by_kvtop(path):
            return has_unwind_tables(mapped.pid, path)
        if len(self._files) >= MAX_FILES or self._total_bytes > MAX_TOTAL_BYTES:
            return False
        try:
            descriptor = _open(mapped.pid, path)
        except FileNotFoundError:
            self._files[key] = None
            return True
        except OSError:
            return False
        if _mount_of(descriptor) not in self._mounts_in_use:
            os.close(descriptor)  # The command could not unmount it.
            return False
        content = _Content.of(descriptor)
        self._files[key] = _HeldFile(descriptor, content)
        self._total_bytes += content.size
        if len(self._expected_by_path) < _MAX_PATHS or path in self._expected_by_path:
            self._expected_by_path[path] = mapped.pid, content
        # Without them, perf has to be restarted with frame pointers, and only samples tell that.
        return _has_unwind_tables(descriptor)

    def accept(self, mapped: MmapRecord) -> None:
        """Take note that a path is mapped anew, so that its file is the right one again."""
        self._expected_by_path.pop(os.fsdecode(mapped.filename), None)

    def redirect(self, record: Record, attr: EventAttr) -> Record | None:
        """Return an MMAP2 record that leads to what was mapped; None if the path still does.

        If that content is lost, the record leads nowhere, and its functions stay without names.
        """
        mapped = pipe.read_mmap2(record.data)
        if mapped is None or (mapped.filename, mapped.file) not in self._files:
            return None
        held = self._files[mapped.filename, mapped.file]
        if held is not None and held.content.is_in(held.descriptor):
            # Ask the descriptor, because to look up a target's path may block.
            if os.fsencode(proc_link(f"self/fd/{held.descriptor}")) == mapped.filename:
                return None
            if self._substitutes.adopt(mapped, held.descriptor):
                return self._substitutes.substitute(record, attr)
        nowhere = mapped.filename.removesuffix(DELETED) + DELETED
        return record._replace(data=rename_mmap2(record.data, attr, nowhere, mapped.offset))

    def close(self) -> None:
        """Close the files so far. Those that `redirect` has needed stay open as substitutes."""
        for held in filter(None, self._files.values()):
            os.close(held.descriptor)
        self._files.clear()
        self._total_bytes = 0

    @cached_property
    def _mounts_in_use(self) -> set[str]:
        """Those that cannot be unmounted anyway while kvtop runs."""
        mounts = set()
        for path in "/", "/usr", ".", sys.executable:
            with suppress(OSError):
                descriptor = os.open(path, os.O_PATH)
                mounts.add(_mount_of(descriptor))
                os.close(descriptor)
        return mounts

    def _has_changed(self, path: str) -> bool:
        if (expected := self._expected_by_path.get(path)) is None:
            return False
        pid, content = expected
        try:
            descriptor = _open(pid, path)
        except OSError:
            return False  # If perf script has found names, it was in time.
        try:
            return not content.is_in(descriptor)
        finally:
            os.close(descriptor)


def _open(pid: int, path: str) -> int:
    # Without room for a copy, this fails on a network file system.
    return gateway.open_file(pid, path, max_bytes=0)


def _build_id(descriptor: int) -> str:
    with suppress(OSError, ElfError), closing(ElfFile(os.dup(descriptor))) as elf:
        return elf.build_id()
    return ""


def _has_unwind_tables(descriptor: int) -> bool:
    with suppress(OSError, ElfError), closing(ElfFile(os.dup(descriptor))) as elf:
        return can_unwind_by_dwarf(elf)
    return False


def _mount_of(descriptor: int) -> str:
    """Return the ID of a file's mount (proc_pid_fdinfo(5))."""
    match = re.search(r"^mnt_id:\s*(\d+)", proc_text(f"self/fdinfo/{descriptor}"), re.MULTILINE)
    return "" if match is None else match[1]
