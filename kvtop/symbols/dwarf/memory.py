"""Divides one budget of memory among all helpers.

A helper reserves its share before it starts, and cannot exceed it. The share follows the size of
its file, so 22 kB that unpack to gigabytes get hardly more than any small library.
"""

from __future__ import annotations

import os
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from kvtop.symbols.elf import ElfFile

TOTAL_BYTES = 4 << 30
MAX_SHARE_BYTES = 3 << 30
"""This leaves room for the libraries of a very large program."""
MIN_SHARE_BYTES = 64 << 20
_BYTES_PER_BYTE_OF_FILE, _BYTES_PER_UNPACKED_BYTE = 4, 2
"""For what is parsed, and for compressed sections. Large programs have needed about half."""
_MAX_COMPRESSION_RATIO = 100
"""It is usually 4. The names of nested templates have reached 46 with zstd."""
_BYTES_FOR_DWZ_FILE = 256 << 20
"""A distribution moves what the files of a package have in common into another file."""


def share_of(elf: ElfFile, is_from_distribution: bool) -> int:
    """Return the bytes of heap that the helper of a file gets."""
    size = os.fstat(elf.fileno()).st_size
    unpacked = min(sum(map(elf.unpacked_size, elf.sections)), _MAX_COMPRESSION_RATIO * size)
    share = MIN_SHARE_BYTES + _BYTES_PER_BYTE_OF_FILE * size + _BYTES_PER_UNPACKED_BYTE * unpacked
    if is_from_distribution and elf.section(".gnu_debugaltlink") is not None:
        share += _BYTES_FOR_DWZ_FILE
    return min(share, MAX_SHARE_BYTES)


class MemoryBudget:
    """Bytes that threads reserve. One that finds too few waits, and asks the others to finish."""

    def __init__(self, total_bytes: int) -> None:
        self._changed = threading.Condition()
        self._free_bytes = total_bytes
        self._holders: list[Callable[[], None]] = []
        self._waiters = 0

    @property
    def is_short(self) -> bool:
        """Whether some thread waits for memory."""
        return self._waiters > 0

    @contextmanager
    def reserve(self, size: int, on_shortage: Callable[[], None]) -> Iterator[None]:
        """Hold some bytes within the block. Another thread calls ``on_shortage`` as it waits."""
        with self._changed:
            if self._free_bytes < size:
                self._waiters += 1
                for notify in self._holders:
                    notify()
                self._changed.wait_for(lambda: self._free_bytes >= size)
                self._waiters -= 1
            self._free_bytes -= size
            self._holders.append(on_shortage)
        try:
            yield
        finally:
            with self._changed:
                self._free_bytes += size
                self._holders.remove(on_shortage)
                self._changed.notify_all()
