"""Finds names of Go functions in binaries that were stripped of their symbols.

The runtime needs the table that goes from code to names for its own tracebacks, so no tool
removes it: section ``.gopclntab``. It has these parts:

    head     a number for the layout (Go 1.2, 1.16, 1.18 or 1.20), how many functions there are,
             and where the other parts begin
    pairs    of each function, in order: its address, and where its record is
    records  of each function: its address, where its name is, and more
    names

Sources: Go's ``debug/gosym`` and ``runtime/symtab.go``.
"""

from __future__ import annotations

import re
import struct
from bisect import bisect_right
from collections.abc import Iterator
from dataclasses import dataclass
from functools import lru_cache

from kvtop.symbols.elf import ElfError, ElfFile, ElfSection, read_object, string_at

GO_TABLE_SECTIONS = ".gopclntab", ".data.rel.ro.gopclntab"
"""Sections of which every Go program has one."""
_GO_1_2, _GO_1_16, _GO_1_18, _GO_1_20 = 0xFFFFFFFB, 0xFFFFFFFA, 0xFFFFFFF0, 0xFFFFFFF1
_VARINT = re.compile(rb"[\x80-\xff]{0,4}[\x00-\x7f]")
_TEXT_IN_MODULEDATA = 22 * 8
_MODULE_PATH = re.compile(r"[\w-]+(\.[\w-]+)+/")
_MAX_BUILD_INFO_BYTES = 1 << 20  # Kubernetes, with 200 modules, needs 20 kB
_DEPENDENCY = re.compile(rb"\ndep\t(\S+)\t")


@dataclass(frozen=True, slots=True)
class GoTable:
    """The function table of one file: ``pairs`` of (address, place of the function's record).

    ``data`` is the section, and what ends in ``_at`` an offset in it.
    """

    data: bytes
    count: int
    """How many functions there are."""
    base: int
    """What addresses are relative to; 0 if the table holds whole ones."""
    pair: struct.Struct
    pairs_at: int
    records_at: int
    """What the places of records count from."""
    names_at: int
    lines_at: tuple[int, ...] = ()
    """Since Go 1.18: where the lists of files, their names, and the tables of `_values` begin."""

    def name(self, address: int) -> str | None:
        if (record := self._record(address)) is None:
            return None
        # An address (of the width of the first of a pair) and the place of the name.
        return (
            string_at(self.data, self.names_at + self._number(record + self.pair.size // 2)) or None
        )

    def source_location(self, address: int) -> tuple[str, int]:
        """File and line; of code that was inlined from another file, the function's line before."""
        if not self.lines_at or (record := self._record(address)) is None:
            return "", 0
        lists_at, names_at, tables_at = self.lines_at
        start, files, lines, first_file = (self._number(record + at) for at in (0, 20, 24, 32))
        offset = max(0, address - self.base - start)
        files_until = [*self._values(tables_at + files, offset)]
        own = files_until[0][0]
        offset = min(offset, max(end for file, end in files_until if file == own) - 1)
        *_, (line, _) = self._values(tables_at + lines, offset)
        return string_at(
            self.data, names_at + self._number(lists_at + 4 * (first_file + own))
        ), line

    def _values(self, at: int, offset: int) -> Iterator[tuple[int, int]]:
        """Up to an offset in a function: each value of a table, and the offset where it ends."""
        numbers = (
            sum((byte & 127) << 7 * place for place, byte in enumerate(match[0]))
            for match in _VARINT.finditer(self.data, max(0, at), at + (1 << 16))
        )
        value, end = -1, 0
        while end <= offset:
            change = next(numbers, 0)
            value += ~(change >> 1) if change & 1 else change >> 1
            end += (next(numbers, 0) or offset + 1) * (self.data[6] or 1)
            yield value, end

    def _number(self, at: int) -> int:
        return int.from_bytes(self.data[at : at + 4], "little", signed=True)

    def _record(self, address: int) -> int | None:
        target = address - self.base
        if not self._start(0) <= target < self._start(self.count):
            return None
        index = bisect_right(range(self.count), target, lo=1, key=self._start) - 1
        return self.records_at + self._pair(index)[1]

    def _pair(self, index: int) -> tuple[int, int]:
        start, place = self.pair.unpack_from(self.data, self.pairs_at + index * self.pair.size)
        return start, place

    def _start(self, index: int) -> int:
        # Behind the last pair stands one more address: the end of the code.
        return self._pair(index)[0]


def _code_start(elf: ElfFile, table: ElfSection) -> int | None:
    """The address of the code, which the loader writes into the table of a position-independent
    file. From Go 1.26 on it is in the runtime's ``moduledata``, a section of its own."""
    begin = elf.relocated(table.address + 8 + 2 * 8)
    module = elf.section(".go.module")
    if begin is not None or module is None or module.size < _TEXT_IN_MODULEDATA + 8:
        return begin
    (begin,) = struct.unpack_from("<Q", elf.read(module), _TEXT_IN_MODULEDATA)
    return begin or elf.relocated(module.address + _TEXT_IN_MODULEDATA)


def go_table(elf: ElfFile) -> GoTable | None:
    section = elf.section(*GO_TABLE_SECTIONS)
    if section is None or section.size < 8 + 8 * 8:
        return None
    try:
        data = elf.read(section)
        magic, pad, _, pointer = struct.unpack_from("<IHBB", data)
        count, _, *places = struct.unpack_from("<8Q", data, 8)
        if pad or pointer != 8:
            return None
        base: int | None = 0
        lines_at: list[int] = []
        pair = struct.Struct("<QQ")
        if magic == _GO_1_2:
            pairs_at, records_at, names_at = 16, 0, 0
        elif magic == _GO_1_16:
            names_at, _, _, _, pairs_at, _ = places
            records_at = pairs_at
        elif magic in (_GO_1_18, _GO_1_20):
            code_at, names_at, *lines_at, pairs_at = places
            records_at, pair = pairs_at, struct.Struct("<II")
            base = code_at or _code_start(elf, section)
        else:
            return None
    except ElfError:
        return None
    end = pairs_at + count * pair.size + pair.size
    if base is None or not 0 < count <= 10_000_000 or end > len(data):
        return None
    return GoTable(data, count, base, pair, pairs_at, records_at, names_at, tuple(lines_at))


def dependency_module(pid: int, path: str, symbol: str) -> str:
    """Return ``[github.com/lib/pq]`` for a function of that module, or '' for the program's own."""
    if not _MODULE_PATH.match(symbol):
        return ""
    name = symbol.replace("%2e", ".")
    for module in _dependencies(pid, path):
        if name.startswith((f"{module}/", f"{module}.")):
            return f"[{module}]"
    return ""


@lru_cache(maxsize=64)
def _dependencies(pid: int, path: str) -> tuple[str, ...]:
    """Return the modules that a Go program was built with."""

    def read(elf: ElfFile) -> tuple[str, ...]:
        info = elf.section(".go.buildinfo")
        if info is None or info.size > _MAX_BUILD_INFO_BYTES:
            return ()
        return tuple(name.decode(errors="replace") for name in _DEPENDENCY.findall(elf.read(info)))

    return read_object(pid, path, read) or ()
