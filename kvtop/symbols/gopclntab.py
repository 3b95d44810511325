"""Reads the functions, frame sizes, inlined calls and lines of a Go program from ``.gopclntab``.

Go's runtime needs this table for its tracebacks, so stripping never removes it. It consists of:

    header      a magic number for the layout (Go 1.2, 1.16, 1.18 or 1.20), the number of
                functions, and the offsets of the other parts
    functab     for each function, sorted by address: its address and the offset of its record
    records     for each function, a ``_func`` struct with the offsets of its name and its tables
    pctab       pc-value tables, which map each instruction of a function to a number: the size of
                the frame, the file, the line, or an entry of the function's inline tree
    names       NUL-terminated strings

Before Go 1.18, only the names are read. See ``runtime/symtab.go`` in Go's sources.
"""

from __future__ import annotations

import dataclasses
import os
import re
import struct
import time
from array import array
from bisect import bisect_right
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from functools import cached_property, lru_cache, partial
from itertools import islice
from typing import NamedTuple

from msgspec import Struct
from msgspec.structs import replace

from kvtop.model.profile.frames import Frame, FrameKind
from kvtop.model.profile.languages.go import GO
from kvtop.model.profile.source_calls import valid_line
from kvtop.symbols.elf import ElfError, ElfFile, ElfSection, read_object, string_at
from kvtop.util.bounded_dict import BoundedDict
from kvtop.util.sanitize import safe_name, safe_text
from kvtop.util.token_bucket import TokenBucket

GO_TABLE_SECTIONS = ".gopclntab", ".data.rel.ro.gopclntab"
"""The possible names of the ELF section that holds a Go program's function table."""

_GO_1_2, _GO_1_16, _GO_1_18, _GO_1_20 = 0xFFFFFFFB, 0xFFFFFFFA, 0xFFFFFFF0, 0xFFFFFFF1
_POINTER_SIZE = 8
# runtime.pcHeader: magic, padding, minLC (skipped), ptrSize, nfunc, nfiles (skipped), and six words
# whose meaning depends on the version.
_HEADER = struct.Struct("<IHxBQ8x6Q")
_MIN_INSTRUCTION_SIZE_OFFSET = 6  # pcHeader.minLC: 1 on x86-64, 4 on AArch64
_TEXT_START_OFFSET = 24  # pcHeader.textStart
_GO_1_2_FUNCTAB_OFFSET = 16
_MODULEDATA_TEXT_OFFSET = 22 * _POINTER_SIZE  # moduledata.text
_MODULEDATA_GOFUNC_WORDS = range(38, 48)
"""The word indices to search for ``moduledata.gofunc``, which is word 38 in Go 1.18, and 40 in Go
1.20 to 1.26."""
_FUNCDATA_SECTIONS = ".rodata", ".data.rel.ro", ".gopclntab"
_ABSOLUTE_ENTRY = struct.Struct("<QQ")
_RELATIVE_ENTRY = struct.Struct("<II")  # since Go 1.18
# runtime._func, as in `_Function`, and nameOff and parentPc of runtime.inlinedCall.
_FUNC_AND_INLINED_CALL = {
    _GO_1_18: (struct.Struct("<Ii8x5I3xB"), struct.Struct("<12xii")),
    _GO_1_20: (struct.Struct("<Ii8x5I7xB"), struct.Struct("<4xii4x")),
}
_PCDATA_INL_TREE_INDEX, _FUNCDATA_INL_TREE = 2, 3

_MAX_FUNCTIONS = 10_000_000
_MAX_PC_VALUE_TABLE_BYTES = 1 << 16
_SHORT_PC_VALUE_TABLE_BYTES = 512
"""Bytes of a pc-value table to decode while the CPU budget is exhausted. Most tables are
shorter."""
_MAX_DECODED_PC_VALUES = 1 << 19  # 8 MB for each program
_MAX_CACHED_FUNCTIONS = 4096
_MAX_CACHED_FRAMES = 8192
_MAX_INLINING_DEPTH = 32
_MAX_LINE = 1 << 30
_MAX_FUNCTIONS_SEARCHED_FOR_TREES = 2000
_TREES_TO_VERIFY = 16
"""Number of inline trees that must parse before a candidate address is accepted as ``go:func.*``.
Every program has enough, because the Go runtime alone has hundreds.
"""
_MAX_BUILD_INFO_BYTES = 1 << 20  # Kubernetes, with 200 modules, needs 20 kB
_MAX_DEPENDENCIES = 4096
_PC_VALUE = re.compile(rb"([\x80-\xff]{0,4}[\x00-\x7f])([\x80-\xff]{0,4}[\x00-\x7f])")
SCHEDULER_ROOT = "runtime.mcall"
"""The function that is treated as the root of Go scheduler stacks. Its apparent callers are
dropped, because its frame pointer still leads into the goroutine that the thread has left.
"""
_MODULE_PATH = re.compile(r"[\w-]+(\.[\w-]+)+/")
_END_OF_MODULE = re.compile(r"[/.]")
_DEPENDENCY = re.compile(rb"\ndep\t(\S+)\t")


class GoLocation(NamedTuple):
    """A line in a function. The names are raw text from the program; line 0 is unknown."""

    function: str
    file: str
    line: int


class _Layout(Struct, frozen=True):
    """The offsets and struct formats needed for lines and inlining, since Go 1.18."""

    compilation_units: int  # cutab: for each unit, the offsets of its file names
    file_names: int  # filetab
    pc_values: int  # pctab
    func: struct.Struct
    inlined_call: struct.Struct


class _Function(NamedTuple):
    """Members of ``runtime._func``. Those that start with "pc" are offsets in pctab, or 0."""

    entry: int
    name: int
    pcsp: int
    pcfile: int
    pcln: int
    npcdata: int
    cu_offset: int
    nfuncdata: int
    pcinline: int
    inline_tree: int
    """The offset of the function's inline tree in `GoTable.funcdata`."""


_CPU_SHARE_OF_DECODING, _BURST_CPU_SECONDS_OF_DECODING = 0.05, 2.0
_decoding_budget = TokenBucket(_CPU_SHARE_OF_DECODING, _BURST_CPU_SECONDS_OF_DECODING)
"""Token bucket that limits the CPU seconds spent decoding pc-value tables. Forged tables could
force decoding at every sample. It is global, because a target can run any number of programs."""


class _PcValues:
    """Decodes and caches Go's pc-value tables.

    A table is a sequence of varint pairs: a zigzag-encoded change of the value, which starts at -1,
    and the number of instructions to which the new value applies.
    """

    def __init__(self) -> None:
        self._tables: dict[int, tuple[array[int], array[int]]] = {}
        self._size = 0

    def at(self, data: bytes, table: int, pc: int) -> int:
        """Return a table's value at offset ``pc`` in a function, or -1 beyond the table's end."""
        ends, values = self._tables.get(table) or self._decode(data, table)
        index = bisect_right(ends, pc)
        return values[index] if index < len(values) else -1

    def _decode(self, data: bytes, table: int) -> tuple[array[int], array[int]]:
        ends, values = array("q"), array("q")
        end, value = 0, -1
        instruction_size = data[_MIN_INSTRUCTION_SIZE_OFFSET]
        start = min(table, len(data))
        may_be_long = _decoding_budget.has_tokens(time.monotonic())
        cpu_before = time.thread_time()
        size = _MAX_PC_VALUE_TABLE_BYTES if may_be_long else _SHORT_PC_VALUE_TABLE_BYTES
        for pair in _PC_VALUE.finditer(data, start, start + size):
            # Most varints have one byte.
            encoded = pair[0]
            change, length = encoded if len(encoded) == 2 else map(_decode_varint, pair.groups())
            if not change and values:
                break
            value += ~(change >> 1) if change & 1 else change >> 1
            end += length * instruction_size
            ends.append(end)
            values.append(value)
        if may_be_long:
            _decoding_budget.charge(time.thread_time() - cpu_before, time.monotonic())
        if self._size > _MAX_DECODED_PC_VALUES:
            self._tables, self._size = {}, 0
        self._size += len(values) + 1
        self._tables[table] = ends, values
        return ends, values


def _decode_varint(encoded: bytes) -> int:
    value = 0
    for byte in reversed(encoded):
        value = value << 7 | byte & 0x7F
    return value


@dataclass(frozen=True)
class GoTable:
    """The function table of one binary. Every offset is relative to the start of ``data``.

    Addresses are link-time addresses.
    """

    data: bytes
    count: int
    """The number of functions."""
    base: int
    """The address that the function addresses in functab are relative to; 0 if they are
    absolute.
    """
    entry: struct.Struct
    """The layout of a functab entry: the function's address, and the offset of its record."""
    functab_offset: int
    records_offset: int
    names_offset: int
    layout: _Layout | None = None
    """Where to find lines and inlining data. None before Go 1.18."""
    funcdata: bytes = b""
    """The symbol ``go:func.*``, which has the inline trees. Empty if it was not found."""
    _pc_values: _PcValues = field(default_factory=_PcValues, init=False)
    _functions: BoundedDict[int, _Function | None] = field(
        default_factory=lambda: BoundedDict(_MAX_CACHED_FUNCTIONS), init=False
    )

    def name(self, address: int) -> str | None:
        """Return the function that contains an address, or None."""
        index = self._index_of(address)
        if index is None:
            return None
        # A record starts with the function's address, as wide as in an entry, and then its name.
        return self._name_at(self._int32(self._record_of(index) + self.entry.size // 2)) or None

    def function_start(self, address: int) -> int | None:
        """Return the address of the function that contains an address, or None."""
        index = self._index_of(address)
        return None if index is None else self.base + self._starts[index]

    def frame_size(self, address: int) -> int | None:
        """Return by how many bytes a function has moved the stack pointer at an address."""
        function = self._function_at(address)
        if function is None:
            return None
        size = self._value(function.pcsp, address - self.base - function.entry)
        return size if size >= 0 else None

    def names(self, address: int) -> list[str]:
        """Return the function at an address, and then those inlined into it, outermost first."""
        function = self._function_at(address)
        if function is None:
            name = self.name(address)
            return [] if name is None else [name]
        return [name for name, _ in self._inlined_calls(function, address)][::-1]

    def locations(self, address: int) -> list[GoLocation]:
        """Return the functions at an address with their source lines, outermost first."""
        function = self._function_at(address)
        if function is None:
            return [GoLocation(name, "", 0) for name in self.names(address)]
        calls = self._inlined_calls(function, address)
        return [GoLocation(name, *self._source_line(function, pc)) for name, pc in calls][::-1]

    def with_funcdata(self, funcdata: bytes) -> GoTable | None:
        """Return a copy that uses these inline trees, or None if they fail validation."""
        table = dataclasses.replace(self, funcdata=funcdata)
        searched = range(min(self.count, _MAX_FUNCTIONS_SEARCHED_FOR_TREES))
        functions = (f for f in map(self._function, searched) if f is not None and f.pcinline)
        trees = [table._tree_entry(function, 0) for function in islice(functions, _TREES_TO_VERIFY)]
        names = {entry[0] for entry in trees if entry is not None}
        return table if None not in trees and len(names) > 1 else None

    def _inlined_calls(self, function: _Function, address: int) -> Iterator[tuple[str, int]]:
        """Yield (name, pc offset) for each function at an address, innermost first.

        For an outer function, the offset is that of its call to the inlined function.
        """
        pc = address - self.base - function.entry
        for _ in range(_MAX_INLINING_DEPTH):
            entry = self._tree_entry(function, self._value(function.pcinline, pc))
            if entry is None:
                break
            name, parent_pc = entry
            yield self._name_at(name), pc
            pc = parent_pc
        yield self._name_at(function.name), pc

    def _tree_entry(self, function: _Function, index: int) -> tuple[int, int] | None:
        """Return (name offset, pc offset of the call site) for an inline tree entry, or None."""
        assert self.layout is not None
        inlined_call = self.layout.inlined_call
        offset = function.inline_tree + index * inlined_call.size
        if index < 0 or offset + inlined_call.size > len(self.funcdata):
            return None
        name, parent_pc = inlined_call.unpack_from(self.funcdata, offset)
        name_at = self.names_offset + name
        starts_a_name = name == 0 or self.data[name_at - 1 : name_at] == b"\0"
        if not starts_a_name or not self.names_offset <= name_at < self.layout.compilation_units:
            return None
        return (name, parent_pc) if parent_pc >= 0 else None

    def _source_line(self, function: _Function, pc: int) -> tuple[str, int]:
        assert self.layout is not None
        file, line = self._value(function.pcfile, pc), self._value(function.pcln, pc)
        if file < 0 or not 0 < line < _MAX_LINE:
            return "", 0
        name = self._int32(self.layout.compilation_units + 4 * (function.cu_offset + file))
        return self._string_at(self.layout.file_names + name), line

    def _value(self, table: int, pc: int) -> int:
        assert self.layout is not None
        return self._pc_values.at(self.data, self.layout.pc_values + table, pc) if table else -1

    def _function_at(self, address: int) -> _Function | None:
        index = self._index_of(address)
        if index is not None and index not in self._functions:
            self._functions[index] = self._function(index)
        return None if index is None else self._functions.get(index)

    def _function(self, index: int) -> _Function | None:
        record = self._record_of(index)
        if self.layout is None or record + self.layout.func.size > len(self.data):
            return None
        function = _Function._make((*self.layout.func.unpack_from(self.data, record), 0, 0))
        if function.npcdata <= _PCDATA_INL_TREE_INDEX or function.nfuncdata <= _FUNCDATA_INL_TREE:
            return function
        pcdata = record + self.layout.func.size
        pcinline = self._int32(pcdata + 4 * _PCDATA_INL_TREE_INDEX)
        tree = self._int32(pcdata + 4 * (function.npcdata + _FUNCDATA_INL_TREE))
        if pcinline < 0 or tree < 0:
            return function
        return function._replace(pcinline=pcinline, inline_tree=tree)

    def _index_of(self, address: int) -> int | None:
        target, starts = address - self.base, self._starts
        # After the last function, there is one more address: the end of the code.
        if not starts[0] <= target < starts[self.count]:
            return None
        return bisect_right(starts, target, 1, self.count) - 1

    @cached_property
    def _functab(self) -> memoryview:
        """The numbers in functab. Addresses and offsets of records alternate."""
        entries = memoryview(self.data)[self.functab_offset :][: (self.count + 1) * self.entry.size]
        return entries.cast("I") if self.entry is _RELATIVE_ENTRY else entries.cast("Q")

    @cached_property
    def _starts(self) -> memoryview:
        return self._functab[::2]

    def _record_of(self, index: int) -> int:
        return self.records_offset + self._functab[2 * index + 1]

    def _name_at(self, offset: int) -> str:
        return self._string_at(self.names_offset + offset)

    @cached_property
    def _string_at(self) -> Callable[[int], str]:
        return lru_cache(_MAX_CACHED_FUNCTIONS)(partial(string_at, self.data))

    def _int32(self, offset: int) -> int:
        return int.from_bytes(self.data[offset : offset + 4], "little", signed=True)


def is_go_program(pid: int, path: str) -> bool:
    """Return whether an object that a process maps has a ``.gopclntab`` section."""
    return read_object(pid, path, lambda elf: elf.section(*GO_TABLE_SECTIONS)) is not None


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
    if table.functab_offset + (table.count + 1) * table.entry.size > len(table.data):
        return None
    try:
        return _with_inline_trees(elf, section, table) or table
    except ElfError:
        return table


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
    if magic in _FUNC_AND_INLINED_CALL:
        text_start, names, units, file_names, pc_values, functab = words
        base = text_start or _find_text_start(elf, section)
        if base is not None:
            layout = _Layout(units, file_names, pc_values, *_FUNC_AND_INLINED_CALL[magic])
            return GoTable(data, count, base, _RELATIVE_ENTRY, functab, functab, names, layout)
    return None


def _with_inline_trees(elf: ElfFile, section: ElfSection, table: GoTable) -> GoTable | None:
    """Return a copy of ``table`` with its inline trees added, or None if they are not found.

    ``moduledata.gofunc`` points to the trees. That field's position varies between Go versions with
    the same magic number, so each candidate pointer is checked by parsing its data.
    """
    words = _read_moduledata(elf, section.address) if table.layout is not None else []
    # Search backward, to avoid reading the larger data that earlier members point to.
    for address in reversed(words[_MODULEDATA_GOFUNC_WORDS.start :]):
        holder = next((s for s in elf.sections if 0 < s.address <= address < s.end), None)
        if holder is not None and holder.name.endswith(_FUNCDATA_SECTIONS):
            skipped = address - holder.address
            rest = replace(holder, offset=holder.offset + skipped, size=holder.size - skipped)
            if verified := table.with_funcdata(elf.read(rest)):
                return verified
    return None


def _read_moduledata(elf: ElfFile, table_address: int) -> list[int]:
    section = elf.section(".go.module") or elf.section(".noptrdata")
    if section is None:
        return []
    data = bytearray(elf.read(section))
    for target, pointer in elf.relocations():
        if section.address <= target <= section.address + len(data) - _POINTER_SIZE:
            struct.pack_into("<q", data, target - section.address, pointer)
    start = data.find(struct.pack("<Q", table_address))
    words = struct.Struct(f"<{_MODULEDATA_GOFUNC_WORDS.stop}Q")
    return list(words.unpack_from(data, start)) if 0 <= start <= len(data) - words.size else []


def _find_text_start(elf: ElfFile, table: ElfSection) -> int | None:
    """Return the start address of a Go program's code, for when the table's header lacks it.

    In a position-independent binary, a relocation supplies the address. Since Go 1.26, it is stored
    only in the runtime's ``moduledata``, in the ``.go.module`` section.
    """
    text_start = elf.relocated(table.address + _TEXT_START_OFFSET)
    if text_start is not None:
        return text_start
    module = elf.section(".go.module")
    if module is None or module.size < _MODULEDATA_TEXT_OFFSET + _POINTER_SIZE:
        return None
    (text_start,) = struct.unpack_from("<Q", elf.read(module), _MODULEDATA_TEXT_OFFSET)
    return text_start or elf.relocated(module.address + _MODULEDATA_TEXT_OFFSET)


def go_frames(
    pid: int, path: str, locations: Iterable[GoLocation], object_name: str
) -> list[Frame]:
    """Convert the result of `GoTable.locations` to stack frames. ``path`` is the Go program."""
    return [
        _frame_at(pid, path, location, object_name, depth > 0)
        for depth, location in enumerate(locations)
    ]


@lru_cache(maxsize=_MAX_CACHED_FRAMES)
def _frame_at(
    pid: int, path: str, location: GoLocation, object_name: str, is_inlined: bool
) -> Frame:
    name, file, line = location
    return Frame(
        *_names_to_show(pid, path, name, object_name),
        FrameKind.NATIVE,
        safe_text(file),
        valid_line(line),
        language=GO.name,
        is_inlined=is_inlined,
    )


@lru_cache(maxsize=4096)
def _names_to_show(pid: int, path: str, function: str, object_name: str) -> tuple[str, str]:
    module = dependency_module(pid, path, function)
    return safe_name(function), safe_text(module or object_name.rpartition("/")[2])


def dependency_module(pid: int, path: str, symbol: str) -> str:
    """Return the third-party module that a Go symbol is from, such as ``[github.com/lib/pq]``.

    Return '' if the symbol is not from one of the program's dependencies.
    """
    if not _MODULE_PATH.match(symbol):
        return ""
    name = symbol.replace("%2e", ".")  # The linker escapes dots in the last path element.
    modules = _dependencies(pid, path)
    for end in _END_OF_MODULE.finditer(name):
        if (module := name[: end.start()]) in modules:
            return f"[{module}]"
    return ""


@lru_cache(maxsize=64)
def _dependencies(pid: int, path: str) -> frozenset[str]:

    def read(elf: ElfFile) -> frozenset[str]:
        info = elf.section(".go.buildinfo")
        if info is None or info.size > _MAX_BUILD_INFO_BYTES:
            return frozenset()
        names = _DEPENDENCY.findall(elf.read(info))[:_MAX_DEPENDENCIES]
        return frozenset(os.fsdecode(name) for name in names)

    return read_object(pid, path, read) or frozenset()
