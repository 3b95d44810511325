"""Symbolizes stripped Go binaries from their ``.gopclntab`` section.

Go's runtime needs this table for its tracebacks, so stripping never removes it. It consists of:

    header      a magic number for the layout (Go 1.2, 1.16, 1.18 or 1.20), the number of
                functions, and the offsets of the other parts
    functab     for each function, sorted by address: its address and the offset of its record
    records     for each function, a ``_func`` struct with the offsets of its name and line table
    names       NUL-terminated strings

See ``debug/gosym/pclntab.go`` and ``runtime/symtab.go`` in Go's sources.
"""

from __future__ import annotations

import re
import struct
from bisect import bisect_right
from collections.abc import Iterator
from dataclasses import dataclass
from functools import lru_cache
from typing import NamedTuple

from kvtop.symbols.elf import ElfError, ElfFile, ElfSection, read_object, string_at

GO_TABLE_SECTIONS = ".gopclntab", ".data.rel.ro.gopclntab"
"""Every Go program has one of these sections."""

_GO_1_2, _GO_1_16, _GO_1_18, _GO_1_20 = 0xFFFFFFFB, 0xFFFFFFFA, 0xFFFFFFF0, 0xFFFFFFF1
_POINTER_SIZE = 8
# runtime.pcHeader: magic, padding, minLC (skipped), ptrSize, nfunc, nfiles (skipped), and six words
# whose meaning depends on the version.
_HEADER = struct.Struct("<IHxBQ8x6Q")
_MIN_INSTRUCTION_SIZE_OFFSET = 6  # pcHeader.minLC
_TEXT_START_OFFSET = 24  # pcHeader.textStart
_GO_1_2_FUNCTAB_OFFSET = 16
_MODULEDATA_TEXT_OFFSET = 22 * _POINTER_SIZE  # moduledata.text
_ABSOLUTE_ENTRY = struct.Struct("<QQ")
_RELATIVE_ENTRY = struct.Struct("<II")  # since Go 1.18
# Members of runtime._func, since Go 1.18.
_FUNC_ENTRY_OFFSET, _FUNC_PCFILE_OFFSET, _FUNC_PCLN_OFFSET, _FUNC_CU_OFFSET = 0, 20, 24, 32

_MAX_FUNCTIONS = 10_000_000
_MAX_PC_VALUE_TABLE_BYTES = 1 << 16
_MAX_BUILD_INFO_BYTES = 1 << 20  # Kubernetes, with 200 modules, needs 20 kB
_VARINT = re.compile(rb"[\x80-\xff]{0,4}[\x00-\x7f]")
_MODULE_PATH = re.compile(r"[\w-]+(\.[\w-]+)+/")
_DEPENDENCY = re.compile(rb"\ndep\t(\S+)\t")


class _LineTableOffsets(NamedTuple):
    """The offsets of the parts that hold source locations."""

    compilation_units: int  # cutab: for each unit, the offsets of its file names
    file_names: int  # filetab
    pc_values: int  # pctab


@dataclass(frozen=True, slots=True)
class GoTable:
    """The function table of one binary. Every offset is relative to the start of ``data``."""

    data: bytes
    count: int
    """The number of functions."""
    base: int
    """The address that entries are relative to; 0 if they are absolute."""
    entry: struct.Struct
    """The layout of a functab entry: the function's address, and the offset of its record."""
    functab_offset: int
    records_offset: int
    names_offset: int
    line_tables: _LineTableOffsets | None = None
    """None before Go 1.18, whose source locations are not supported."""

    def name(self, address: int) -> str | None:
        """Return the function that contains an address, or None."""
        record = self._find_record(address)
        if record is None:
            return None
        # A record starts with the function's address, as wide as in an entry, and then its name.
        address_size = self.entry.size // 2
        return string_at(self.data, self.names_offset + self._int32(record + address_size)) or None

    def source_location(self, address: int) -> tuple[str, int]:
        """Return the file and line of an address, or ("", 0).

        If the function ends in code that was inlined from another file, the result for that code
        is the last line before it in the function's own file.
        """
        tables = self.line_tables
        record = None if tables is None else self._find_record(address)
        if tables is None or record is None:
            return "", 0
        pc = max(0, address - self.base - self._int32(record + _FUNC_ENTRY_OFFSET))
        file_table = tables.pc_values + self._int32(record + _FUNC_PCFILE_OFFSET)
        line_table = tables.pc_values + self._int32(record + _FUNC_PCLN_OFFSET)

        file_ranges = list(self._pc_values(file_table, pc))
        own_file, _ = file_ranges[0]
        last_pc_in_own_file = max(end for file, end in file_ranges if file == own_file) - 1
        *_, (line, _) = self._pc_values(line_table, min(pc, last_pc_in_own_file))

        file_index = self._int32(record + _FUNC_CU_OFFSET) + own_file
        name_offset = self._int32(tables.compilation_units + 4 * file_index)
        return string_at(self.data, tables.file_names + name_offset), line

    def _pc_values(self, table: int, pc: int) -> Iterator[tuple[int, int]]:
        """Decode a pc-value table up to ``pc``, an offset in the function.

        Yield each value with the offset at which it stops applying. The table is a sequence of
        varint pairs: a zigzag-encoded change of the value, and a number of instructions.
        """
        encoded = _VARINT.finditer(self.data, max(0, table), table + _MAX_PC_VALUE_TABLE_BYTES)
        numbers = (_decode_varint(match[0]) for match in encoded)
        instruction_size = self.data[_MIN_INSTRUCTION_SIZE_OFFSET] or 1
        value, end = -1, 0
        while end <= pc:
            change = next(numbers, 0)
            value += ~(change >> 1) if change & 1 else change >> 1
            # If the table ends early, its last value applies to the rest.
            end += (next(numbers, 0) or pc + 1) * instruction_size
            yield value, end

    def _find_record(self, address: int) -> int | None:
        """Return the offset of the record of the function that contains an address."""
        target = address - self.base
        # After the last function, there is one more address: the end of the code.
        if not self._start_of(0) <= target < self._start_of(self.count):
            return None
        index = bisect_right(range(self.count), target, lo=1, key=self._start_of) - 1
        _, record = self._entry_at(index)
        return self.records_offset + record

    def _entry_at(self, index: int) -> tuple[int, int]:
        offset = self.functab_offset + index * self.entry.size
        start, record = self.entry.unpack_from(self.data, offset)
        return start, record

    def _start_of(self, index: int) -> int:
        return self._entry_at(index)[0]

    def _int32(self, offset: int) -> int:
        return int.from_bytes(self.data[offset : offset + 4], "little", signed=True)


def _decode_varint(encoded: bytes) -> int:
    return sum((byte & 0x7F) << 7 * position for position, byte in enumerate(encoded))


def go_table(elf: ElfFile) -> GoTable | None:
    """Load a binary's function table. Return None if it has none, or a damaged one."""
    section = elf.section(*GO_TABLE_SECTIONS)
    if section is None or section.size < _HEADER.size:
        return None
    try:
        table = _parse_table(elf, section)
    except ElfError:
        return None
    if table is None or not 0 < table.count <= _MAX_FUNCTIONS:
        return None
    functab_end = table.functab_offset + (table.count + 1) * table.entry.size
    return table if functab_end <= len(table.data) else None


def _parse_table(elf: ElfFile, section: ElfSection) -> GoTable | None:
    data = elf.read(section)
    magic, padding, pointer_size, count, *words = _HEADER.unpack_from(data)
    if padding or pointer_size != _POINTER_SIZE:
        return None
    if magic == _GO_1_2:
        functab = _GO_1_2_FUNCTAB_OFFSET
        return GoTable(data, count, 0, _ABSOLUTE_ENTRY, functab, records_offset=0, names_offset=0)
    if magic == _GO_1_16:
        names, _, _, _, functab, _ = words
        return GoTable(data, count, 0, _ABSOLUTE_ENTRY, functab, functab, names)
    if magic in (_GO_1_18, _GO_1_20):
        text_start, names, units, file_names, pc_values, functab = words
        base = text_start or _find_text_start(elf, section)
        if base is not None:
            line_tables = _LineTableOffsets(units, file_names, pc_values)
            return GoTable(data, count, base, _RELATIVE_ENTRY, functab, functab, names, line_tables)
    return None


def _find_text_start(elf: ElfFile, table: ElfSection) -> int | None:
    """Return the address of the code, if the table's header does not contain it.

    In a position-independent binary, a relocation fills it in. Since Go 1.26 it is only in the
    runtime's ``moduledata``, which has a section of its own.
    """
    text_start = elf.relocated(table.address + _TEXT_START_OFFSET)
    if text_start is not None:
        return text_start
    module = elf.section(".go.module")
    if module is None or module.size < _MODULEDATA_TEXT_OFFSET + _POINTER_SIZE:
        return None
    (text_start,) = struct.unpack_from("<Q", elf.read(module), _MODULEDATA_TEXT_OFFSET)
    return text_start or elf.relocated(module.address + _MODULEDATA_TEXT_OFFSET)


def dependency_module(pid: int, path: str, symbol: str) -> str:
    """Return ``[github.com/lib/pq]`` for a function of that module, or '' for the program's own."""
    if not _MODULE_PATH.match(symbol):
        return ""
    name = symbol.replace("%2e", ".")  # The linker escapes dots in the last path element.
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
