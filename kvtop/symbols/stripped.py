"""Names functions of files from which the symbol table was stripped.

The table by which exceptions find their handlers, ``.eh_frame_hdr`` (Linux Standard Base), has the
address of every function, and no tool removes it. So a function without a name has at least its
address. In a stripped glibc, two kinds of functions get their names back: those with which threads
begin, or every stack would seem cut off, and those that take most time, such as memcpy.
"""

from __future__ import annotations

import ctypes
import lzma
import os
import re
import struct
import sys
from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Collection, Mapping
from contextlib import closing, suppress
from dataclasses import dataclass
from itertools import islice
from pathlib import Path

from kvtop.linux.procfs import read_mappings
from kvtop.profile.frames import unsymbolized_name
from kvtop.symbols.elf import (
    MAX_DECODED_NAMES,
    STT_GNU_IFUNC,
    ElfError,
    ElfFile,
    SymbolTable,
    named_functions,
    string_at,
    symbol_table,
)

_EH_FRAME_HDR = struct.Struct("<4BiI")
_VERSION, _COUNT_32, _TABLE_32 = 1, 0x03, 0x3B
"""The encodings that linkers write: a count of 32 bits, and pairs of them relative to the table."""
_NO_CALLER = re.compile(rb"\0\x07[\x10\x1e]")
"""The first rule of a function in ``.eh_frame``: no return address (x86-64, AArch64)."""
_BYTES_FROM_ADDRESS_TO_RULE = 8
_FUNCTION_BEFORE = {"__libc_start_main": "__libc_start_call_main", "pthread_create": "start_thread"}
"""Exported functions of glibc, and the function that stands before each in its code: the callers of
``main`` and of what a thread runs."""
_MAX_THREAD_STARTS = 1000  # glibc has three
_MAX_MINI_DEBUG_BYTES = 64 << 20
_FLOAT_N_SUFFIX = re.compile(r"f\d+x?$")
"""The end of the names of <math.h>'s functions for _Float32, _Float64x and so on."""


@dataclass(frozen=True, slots=True)
class FunctionStarts:
    """Where the functions of a stripped file begin, and the few names that are known."""

    base: int
    starts: array[int]
    """Addresses less ``base``, in order."""
    names: Mapping[int, str]
    """By address."""
    exported: SymbolTable | None = None

    def name(self, address: int) -> str | None:
        """The name of the function at an address as linked; made of its address if it has none."""
        index = bisect_right(self.starts, address - self.base) - 1
        if index < 0:
            return None
        start = self.starts[index] + self.base
        if name := self.names.get(start):
            return name
        return unsymbolized_name(start, self.exported.nearest(start) if self.exported else "")


def function_starts(elf: ElfFile) -> FunctionStarts | None:
    section = elf.section(".eh_frame_hdr")
    if section is None or section.size < _EH_FRAME_HDR.size:
        return None
    try:
        data = elf.read(section)
    except ElfError:
        return None
    version, _, count_as, table_as, _, count = _EH_FRAME_HDR.unpack_from(data)
    end = _EH_FRAME_HDR.size + 8 * count
    if (version, count_as, table_as) != (_VERSION, _COUNT_32, _TABLE_32) or end > len(data):
        return None
    pairs = array("i", data[_EH_FRAME_HDR.size : end])
    if sys.byteorder == "big":
        pairs.byteswap()
    starts = pairs[::2]
    try:
        names = _thread_starts(elf, section.address, starts) | _cpu_variants(elf)
        exported = named_functions(elf, ".dynsym", ".dynstr")
    except ElfError:
        names, exported = {}, None
    return FunctionStarts(section.address, starts, names, exported)


def _thread_starts(elf: ElfFile, base: int, starts: array[int]) -> dict[int, str]:
    """Names of the functions with which threads begin, by address; ElfError."""
    section, strings = elf.section(".eh_frame"), elf.section(".dynstr")
    if section is None:
        return {}
    data = elf.read(section)
    names = {}
    for rule in islice(_NO_CALLER.finditer(data, _BYTES_FROM_ADDRESS_TO_RULE), _MAX_THREAD_STARTS):
        # The function's address is relative to the place where it stands.
        place = rule.start() - _BYTES_FROM_ADDRESS_TO_RULE
        distance = int.from_bytes(data[place : place + 4], "little", signed=True)
        names[section.address + place + distance] = "thread_start"
    if names and strings is not None:
        text = elf.read(strings)
        for address, _, name_at in elf.functions(".dynsym"):
            name_before = _FUNCTION_BEFORE.get(string_at(text, name_at))
            if name_before is not None and (index := bisect_left(starts, address - base)):
                names[starts[index - 1] + base] = name_before
    return names


def _cpu_variants(elf: ElfFile) -> dict[int, str]:
    """Names of the functions that were chosen for this CPU, by address; ElfError.

    glibc has memcpy, strlen and the like once for each kind of CPU. A stripped one does not name
    these variants, and a program that copies a lot spends most of its time in one. The loader has
    chosen the same for kvtop, if it is the same library.
    """
    strings = elf.section(".dynstr")
    variants = islice(elf.functions(".dynsym", (STT_GNU_IFUNC,)), MAX_DECODED_NAMES)
    names_at = {name_at for _, _, name_at in variants}
    if not names_at or strings is None:
        return {}
    text = elf.read(strings)
    # Of several names for one the last stays: memmove, not memcpy, as in glibc's debug symbols.
    names = sorted({string_at(text, name_at) for name_at in names_at}, key=_plainness)
    own_libraries = ctypes.CDLL(None)
    addresses = {}
    for name in names:
        with suppress(AttributeError):  # Not with getattr: the file may name __class__.
            addresses[name] = ctypes.cast(own_libraries[name], ctypes.c_void_p).value or 0
    base = _load_address(elf.build_id(), addresses.values())
    if not base:
        return {}
    return {a - base: name for name, a in addresses.items() if elf.has_code(a - base)}


def _plainness(name: str) -> tuple[bool, bool, int]:
    """A sort key for several names of one function: memmove above memcpy, fma above fmaf64."""
    return name[:1] != "_", _FLOAT_N_SUFFIX.search(name) is None, len(name)


def _load_address(build_id: str, addresses: Collection[int]) -> int:
    """Where kvtop itself has loaded the file that has this id and one of the addresses; or 0."""
    first: dict[str, int] = {}
    for part in read_mappings(os.getpid()):
        base = first.setdefault(part.file, part.start)
        if build_id and part.file and any(part.start <= a < part.end for a in addresses):
            with suppress(OSError, ElfError), closing(ElfFile(Path(part.file))) as elf:
                if elf.build_id() == build_id:
                    return base
    return 0


def mini_debug_table(elf: ElfFile) -> SymbolTable | None:
    """The functions in a program's MiniDebugInfo (gdb's manual); None if it has none.

    Section ``.gnu_debugdata`` is an ELF file compressed with xz; its symbol table has the functions
    that the dynamic one lacks. perf 6.1 does not read it.
    """
    section = elf.section(".gnu_debugdata")
    if section is None:
        return None
    decompressor = lzma.LZMADecompressor(memlimit=2 * _MAX_MINI_DEBUG_BYTES)
    try:
        data = decompressor.decompress(elf.read(section), _MAX_MINI_DEBUG_BYTES)
        fd = os.memfd_create("kvtop-debug", os.MFD_CLOEXEC)
        try:
            os.write(fd, data)
            return symbol_table(Path(f"/proc/self/fd/{fd}"))
        finally:
            os.close(fd)
    except (OSError, EOFError, lzma.LZMAError, ElfError):
        return None
