"""Recovers what can be known about the functions of a stripped ELF file.

``.eh_frame_hdr``, the index for exception handling (see the Linux Standard Base), lists the start
of every function, and stripping never removes it. So functions can at least be told apart by their
address. In a stripped glibc, two groups of functions also get their names back: thread entry
points, without which every stack would look truncated, and hot routines such as memcpy.
"""

from __future__ import annotations

import ctypes
import lzma
import os
import re
import sys
from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Collection, Mapping
from contextlib import closing, suppress
from itertools import islice
from pathlib import Path

from msgspec import Struct

from kvtop.linux.memfd import memfd_create
from kvtop.linux.procfs import read_mappings
from kvtop.model.profile.frames import unsymbolized_name
from kvtop.symbols import eh_frame_hdr
from kvtop.symbols.elf import (
    MAX_DECODED_NAMES,
    STT_GNU_IFUNC,
    ElfError,
    ElfFile,
    SymbolTable,
    string_at,
    symbol_table,
)

_UNDEFINED_RETURN_ADDRESS = re.compile(rb"\0\x07[\x10\x1e]")
"""Matches the unwind rule that marks a thread's outermost function: an FDE's empty augmentation,
then DW_CFA_undefined for rip (x86-64) or x30 (AArch64).
"""
_FDE_PC_BEGIN_DISTANCE = 8
"""Bytes from an FDE's pc_begin field to the length of its augmentation data."""
_MAX_THREAD_ENTRIES = 1000  # glibc has three
_PRECEDING_FUNCTIONS = {
    "__libc_start_main": "__libc_start_call_main",
    "pthread_create": "start_thread",
}
"""Maps an exported glibc function to the static function that directly precedes it."""

_MAX_MINI_DEBUG_BYTES = 64 << 20
_FLOAT_N_SUFFIX = re.compile(r"f\d+x?$")
"""The suffix of <math.h>'s functions for _Float32, _Float64x and so on."""


class FunctionStarts(Struct, frozen=True):
    """The start addresses of a stripped file's functions, and the few names that are known."""

    base: int
    starts: array[int]
    """The sorted start addresses of the functions, relative to ``base``."""
    names: Mapping[int, str]
    """The known function names, keyed by link-time address."""

    def name(self, address: int) -> str | None:
        """Return the name of the function at a link-time address, or a placeholder for it."""
        index = bisect_right(self.starts, address - self.base) - 1
        if index < 0:
            return None
        start = self.starts[index] + self.base
        return self.names.get(start) or unsymbolized_name(start)


def function_starts(elf: ElfFile) -> FunctionStarts | None:
    """Load the functions in ``.eh_frame_hdr``. Return None if it is missing or unsupported."""
    section = elf.section(".eh_frame_hdr")
    if section is None:
        return None
    try:
        data = elf.read(section)
    except ElfError:
        return None
    count = eh_frame_hdr.entry_count(data)
    if count is None:
        return None
    table_end = eh_frame_hdr.HEADER.size + eh_frame_hdr.ENTRY.size * count
    if table_end > len(data):
        return None
    table = array("i", data[eh_frame_hdr.HEADER.size : table_end])
    if sys.byteorder == "big":
        table.byteswap()
    starts = table[::2]
    try:
        names = _thread_entry_names(elf, section.address, starts) | _ifunc_variant_names(elf)
    except ElfError:
        names = {}
    return FunctionStarts(section.address, starts, names)


def _thread_entry_names(elf: ElfFile, base: int, starts: array[int]) -> dict[int, str]:
    """Return names for the functions in which threads start, by address. Raises ElfError."""
    eh_frame, dynstr = elf.section(".eh_frame"), elf.section(".dynstr")
    if eh_frame is None:
        return {}
    data = elf.read(eh_frame)
    names = {}
    rules = _UNDEFINED_RETURN_ADDRESS.finditer(data, _FDE_PC_BEGIN_DISTANCE)
    for rule in islice(rules, _MAX_THREAD_ENTRIES):
        # pc_begin is relative to its own position.
        position = rule.start() - _FDE_PC_BEGIN_DISTANCE
        pc_begin = int.from_bytes(data[position : position + 4], "little", signed=True)
        names[eh_frame.address + position + pc_begin] = "thread_start"
    if not names or dynstr is None:
        return names
    strings = elf.read(dynstr)
    for address, _, name_offset in elf.functions(".dynsym"):
        preceding_name = _PRECEDING_FUNCTIONS.get(string_at(strings, name_offset))
        if preceding_name is not None and (index := bisect_left(starts, address - base)) > 0:
            names[starts[index - 1] + base] = preceding_name
    return names


def _ifunc_variant_names(elf: ElfFile) -> dict[int, str]:
    """Return names for the function variants that this CPU uses, by address. Raises ElfError.

    glibc has a variant of memcpy, strlen and similar functions for each kind of CPU, and exports
    none of them. If kvtop has loaded the same library, the dynamic linker has chosen the same
    variants for kvtop, so their addresses can be looked up here.
    """
    dynstr = elf.section(".dynstr")
    ifuncs = islice(elf.functions(".dynsym", (STT_GNU_IFUNC,)), MAX_DECODED_NAMES)
    name_offsets = {name_offset for _, _, name_offset in ifuncs}
    if not name_offsets or dynstr is None:
        return {}
    strings = elf.read(dynstr)
    # If a variant has several names, the last one wins.
    names = sorted({string_at(strings, offset) for offset in name_offsets}, key=_name_preference)
    loaded_libraries = ctypes.CDLL(None)
    addresses = {}
    for name in names:
        with suppress(AttributeError):  # Avoid getattr: the file may name __class__.
            addresses[name] = ctypes.cast(loaded_libraries[name], ctypes.c_void_p).value or 0
    load_address = _own_load_address(elf.build_id(), addresses.values())
    if load_address is None:
        return {}
    linked = {address - load_address: name for name, address in addresses.items()}
    return {address: name for address, name in linked.items() if elf.has_code(address)}


def _name_preference(name: str) -> tuple[bool, bool, int]:
    """Return a sort key that is highest for the alias that glibc's debug symbols would use.

    For example, memmove beats memcpy, and fma beats fmaf64.
    """
    return not name.startswith("_"), _FLOAT_N_SUFFIX.search(name) is None, len(name)


def _own_load_address(build_id: str, addresses: Collection[int]) -> int | None:
    if not build_id:
        return None
    load_addresses: dict[str, int] = {}
    for mapping in read_mappings(os.getpid()):
        load_address = load_addresses.setdefault(mapping.file, mapping.start)
        if mapping.file and any(mapping.start <= address < mapping.end for address in addresses):
            with suppress(OSError, ElfError), closing(ElfFile(Path(mapping.file))) as elf:
                if elf.build_id() == build_id:
                    return load_address
    return None


def mini_debug_table(elf: ElfFile) -> SymbolTable | None:
    """Load the functions in a file's MiniDebugInfo (see gdb's manual), or return None.

    The section ``.gnu_debugdata`` is an xz-compressed ELF file, whose symbol table has the
    functions that are not exported. perf 6.1 does not read it.
    """
    section = elf.section(".gnu_debugdata")
    if section is None:
        return None
    decompressor = lzma.LZMADecompressor(memlimit=2 * _MAX_MINI_DEBUG_BYTES)
    try:
        data = decompressor.decompress(elf.read(section), _MAX_MINI_DEBUG_BYTES)
        descriptor = memfd_create("kvtop-debug")
        try:
            os.write(descriptor, data)
            return symbol_table(Path(f"/proc/self/fd/{descriptor}"))
        finally:
            os.close(descriptor)
    except OSError, EOFError, lzma.LZMAError, ElfError:
        return None
