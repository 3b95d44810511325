"""Finds which of a process's pages are in RAM, so that a memory scan can skip the rest.

Reading any other page faults it in. The kernel swaps it in, fetches it from its file or maps zeros,
and the process keeps the new page tables. Reading the page map changes nothing, and takes no more
permissions than reading the memory does. Source: proc_pid_pagemap(5).
"""

from __future__ import annotations

import os
import re
from bisect import bisect_right
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from io import FileIO
from operator import attrgetter
from typing import NamedTuple

from kvtop.linux.credentials import CAP_SYS_ADMIN, without_capabilities
from kvtop.linux.procfs import Memory, live_task

MAX_SCANNED_ADDRESS_SPACE_BYTES = 128 << 30
"""The most address space that one scan covers. A target can reserve any amount, and the page map
takes 1 ms per GB to read."""
_BYTES_PER_STEP = 256 << 20
_MAX_REMEMBERED_PAGES = 50_000
"""The most pages that `ResidentMemory` caches as resident (about 4 MB of cache). Without the cache,
checking the page map would double the cost of each small read.
"""
_PAGE_BYTES = os.sysconf("SC_PAGE_SIZE")
_ENTRY_BYTES = 8
_IS_PRESENT = bytes(byte >> 7 for byte in range(256))
"""A `bytes.translate` table that maps the top byte of a pagemap entry to its "page present" bit."""
_PRESENT_PAGES = re.compile(rb"\x01\x01*")  # Unlike \x01+, this is searched for as a literal.
_STOP = attrgetter("stop")
_PRESENT, _FILE_OR_SHMEM, _EXCLUSIVE = 0x80, 0x20, 0x01
"""Bits in the top byte of a pagemap entry."""
_PAGES_SAMPLED = 2000
"""This gives a share to about 1% if most pages are resident, and takes a few milliseconds."""


class PageSample(NamedTuple):
    """Counts of sampled pages. Each includes the next."""

    resident: int
    shared: int
    """The pages that another process maps too."""
    inherited: int
    """The shared pages that are anonymous, and so come from fork(2)."""


class PageMap(FileIO):
    """An open /proc/PID/pagemap. Where it cannot be read, no page counts as resident."""

    @classmethod
    def of_process(cls, pid: int) -> PageMap:
        """Open a process's pagemap with physical addresses hidden. Raises OSError.

        Hiding them makes the descriptor safe to pass to another process.
        """
        with without_capabilities(CAP_SYS_ADMIN):
            return cls(f"/proc/{live_task(pid)}/pagemap")

    def resident(self, start: int, end: int) -> list[range]:
        """Return the runs of addresses from ``start`` to ``end`` that are in RAM, in order."""
        first, last = start // _PAGE_BYTES, (end - 1) // _PAGE_BYTES
        try:
            data = os.pread(self.fileno(), (last + 1 - first) * _ENTRY_BYTES, first * _ENTRY_BYTES)
        except OSError, OverflowError:
            return []
        pages = data[_ENTRY_BYTES - 1 :: _ENTRY_BYTES].translate(_IS_PRESENT)
        base = first * _PAGE_BYTES
        return [
            range(
                max(start, base + run.start() * _PAGE_BYTES),
                min(end, base + run.end() * _PAGE_BYTES),
            )
            for run in _PRESENT_PAGES.finditer(pages)
        ]

    def sample(self, mappings: Iterable[range]) -> PageSample:
        """Examine evenly spaced pages of the mappings."""
        parts = list(_parts_within_limit(mappings))
        step = sum(map(len, parts)) // _PAGES_SAMPLED + _PAGE_BYTES
        entries, skipped = bytearray(), 0
        for part in parts:
            for address in part[skipped::step]:
                with suppress(OSError, OverflowError):
                    offset = address // _PAGE_BYTES * _ENTRY_BYTES
                    entries += os.pread(self.fileno(), _ENTRY_BYTES, offset)[-1:]
            skipped = (skipped - len(part)) % step
        resident = [flags for flags in entries if flags & _PRESENT]
        shared = [flags for flags in resident if not flags & _EXCLUSIVE]
        inherited = sum(not flags & _FILE_OR_SHMEM for flags in shared)
        return PageSample(len(resident), len(shared), inherited)

    def scan(self, mappings: Iterable[range]) -> Iterator[list[range]]:
        """Scan the mappings in chunks, and yield a list of resident address ranges for each chunk.

        Many of the lists are empty.
        """
        for part in _parts_within_limit(mappings):
            for start in part[::_BYTES_PER_STEP]:
                yield self.resident(start, min(start + _BYTES_PER_STEP, part.stop))


def _parts_within_limit(mappings: Iterable[range]) -> Iterator[range]:
    """Yield the address ranges to scan, at most `MAX_SCANNED_ADDRESS_SPACE_BYTES` in total.

    If a mapping exceeds its share of the limit, only its two ends are scanned. Pages are most
    likely in use there: reserved space fills from the start, and the kernel merges neighboring
    mappings onto either end.
    """
    by_size = sorted(mappings, key=lambda mapping: mapping.stop - mapping.start)
    remaining_bytes = MAX_SCANNED_ADDRESS_SPACE_BYTES
    for index, mapping in enumerate(by_size):
        half_share = remaining_bytes // (len(by_size) - index) // (2 * _PAGE_BYTES) * _PAGE_BYTES
        size = mapping.stop - mapping.start
        if size <= 2 * half_share:
            yield mapping
        else:
            yield range(mapping.start, mapping.start + half_share)
            yield range(mapping.stop - half_share, mapping.stop)
        remaining_bytes -= min(size, 2 * half_share)


class ResidentMemory(Memory):
    """A view of an open `Memory` in which a page that is not in RAM reads as zeros.

    It caches which pages are resident, so use it only for a few seconds.
    """

    def __init__(self, memory: Memory, pagemap: PageMap, exempt: Sequence[range] = ()) -> None:
        """Wrap ``memory``.

        A read that starts in one of the sorted ``exempt`` address ranges skips the check for
        residency, and so may fault pages in.
        """
        FileIO.__init__(self, memory.fileno(), closefd=False)
        self._memory = memory
        self._pagemap = pagemap
        self._exempt = exempt
        self._readable_pages: set[int] = set()

    def at(self, address: int, size: int) -> bytes:
        """Return up to ``size`` bytes at ``address``."""
        page = address // _PAGE_BYTES
        if page in self._readable_pages and address % _PAGE_BYTES + size <= _PAGE_BYTES:
            return self._memory.at(address, size)
        wanted = range(address, address + size)
        runs = (
            [wanted] if self._is_exempt(address) else self._pagemap.resident(address, wanted.stop)
        )
        if runs == [wanted]:
            if size and len(self._readable_pages) < _MAX_REMEMBERED_PAGES:
                self._readable_pages.add(page)
            return self._memory.at(address, size)
        data = bytearray(size)
        for run in runs:
            part, offset = self._memory.at(run.start, len(run)), run.start - address
            data[offset : offset + len(part)] = part
        return bytes(data)

    def _is_exempt(self, address: int) -> bool:
        index = bisect_right(self._exempt, address, key=_STOP)
        return index < len(self._exempt) and self._exempt[index].start <= address
