"""Writes small ELF files with the symbols and unwind tables of JIT-compiled functions.

perf is told that the code was mapped from such a file. Its layout is:

    0x00  ELF header
    0x40  the functions' code, spaced as in memory
          unwind tables, right after the first function's code
          symbol table
          section headers and program header

One file can hold many functions with identical code, like CPython's trampolines under
``-X perf_jit``. That matters because perf walks all mappings of a process for every frame that it
unwinds. With one mapping for each of 1,500 functions, that took a third of its time.
"""

from __future__ import annotations

import struct
import sys
from collections.abc import Sequence
from itertools import pairwise
from pathlib import Path

from msgspec import Struct

from kvtop.collectors.perf.jit.jitdump import ENCODINGS, CodeLoad, UnwindTables

TEXT_OFFSET = 0x40
"""The file offset of the code.

It is as small as possible, because libdw places the file this many bytes before the code in memory,
and files must not overlap: CPython 3.14 puts functions 0x60 bytes apart.
"""
_PAGE = 0x1000
_SECTION_NAMES = b"\0.text\0.eh_frame\0.eh_frame_hdr\0.symtab\0.strtab\0.shstrtab\0"
# Constants and structures of elf(5).
_SHT_PROGBITS, _SHT_SYMTAB, _SHT_STRTAB = 1, 2, 3
_SHF_ALLOC, _SHF_ALLOC_EXEC = 2, 6
_IDENT = b"\x7fELF\x02\x01\x01"  # 64-bit, little-endian, version 1
_ET_DYN = 3
_EV_CURRENT = 1
_PT_LOAD = 1
_PF_READ_EXEC = 5
_STT_FUNC = 2
_TEXT_SECTION_INDEX = 1
_ELF_HEADER = struct.Struct("=16sHHIQQQIHHHHHH")
_PROGRAM_HEADER = struct.Struct("=IIQQQQQQ")
_SECTION_HEADER = struct.Struct("=IIQQQQIIQQ")
_SYMBOL = struct.Struct("=IBBHQQ")

_MAX_FUNCTIONS_PER_RUN = 64
_MAX_TRAMPOLINE_BYTES = 64
_PAIR = struct.Struct("=ii")
_MAX_NAME = 4000
# A line break in a name would split perf script's output line.
_PRINTABLE = bytes(c if c >= 0x20 and c != 0x7F else ord("?") for c in range(256))


class CodeRun(Struct, frozen=True):
    """Evenly spaced functions with identical code. Hashable, so that processes can share a run."""

    names: tuple[bytes, ...]
    code: bytes
    unwinding: UnwindTables | None
    stride: int
    """The distance from one function to the next in bytes, or 0 if there is only one."""

    @property
    def length(self) -> int:
        """The bytes that the mapping must cover, because libunwind reads the tables through it."""
        last = (len(self.names) - 1) * self.stride
        if self.unwinding is None:
            return last + len(self.code)
        return last + _align8(len(self.code)) + self.unwinding.mapped_bytes


def make_runs(loads: Sequence[CodeLoad]) -> list[tuple[CodeLoad, CodeRun]]:
    """Group functions, given in compilation order, into runs. Each comes with its first load."""
    runs: list[tuple[CodeLoad, CodeRun]] = []
    start = 0
    while start < len(loads):
        run = _first_run(loads[start : start + _MAX_FUNCTIONS_PER_RUN])
        runs.append((loads[start], run))
        start += len(run.names)
    return runs


def _first_run(loads: Sequence[CodeLoad]) -> CodeRun:
    code, unwinding = _stored_code(loads[0]), loads[0].unwinding
    # Each function extends the mapping by one stride, which must fit its code and its tables.
    min_stride = len(code) + (0 if unwinding is None else len(unwinding.fde) + _PAIR.size)
    count, stride = 1, 0
    for before, load in pairwise(loads):
        step = load.address - before.address
        is_equal = (_stored_code(load), load.unwinding) == (code, unwinding)
        is_regular = min_stride <= step <= _PAGE and stride in (0, step)
        if not (is_equal and is_regular):
            break
        count, stride = count + 1, step
    return CodeRun(tuple(load.name for load in loads[:count]), code, unwinding, stride)


def _stored_code(load: CodeLoad) -> bytes:
    """Return the code to store. Trampolines become zeros, because they differ in CPython 3.15."""
    return load.code if len(load.code) > _MAX_TRAMPOLINE_BYTES else bytes(len(load.code))


def jit_elf(run: CodeRun) -> bytes:
    """Return the contents of the ELF file for a run of functions."""
    starts = [TEXT_OFFSET + i * run.stride for i in range(len(run.names))]
    image = bytearray(TEXT_OFFSET + run.length)
    for start in starts:
        image[start : start + len(run.code)] = run.code
    text_size = starts[-1] + len(run.code) - TEXT_OFFSET
    sections = [
        _section(b".text", _SHT_PROGBITS, _SHF_ALLOC_EXEC, TEXT_OFFSET, text_size, align=16)
    ]
    if run.unwinding is not None:
        sections += _write_unwind_tables(
            image, TEXT_OFFSET + _align8(len(run.code)), starts, run.unwinding
        )
    sections += _append_symbols(image, run, starts, strings_index=len(sections) + 2)
    return _with_headers(image, sections, text_size)


def _write_unwind_tables(
    image: bytearray, frames_offset: int, starts: Sequence[int], unwinding: UnwindTables
) -> list[bytes]:
    """Write ``.eh_frame`` and ``.eh_frame_hdr`` into the image, and return their section headers.

    They overwrite the code of later functions. perf does not read that code, and there is no other
    space within the mapping.
    """
    frames, pairs = bytearray(unwinding.cie), []
    for start in starts:
        fde_offset = frames_offset + len(frames)
        pairs.append((start, fde_offset))
        # An FDE refers to its CIE and to its function by relative offsets.
        frames += unwinding.fde[:4] + _PAIR.pack(len(frames) + 4, start - (fde_offset + 8))
        frames += unwinding.fde[12:]
    index_offset = frames_offset + len(frames)
    index = struct.pack("=4siI", ENCODINGS, frames_offset - (index_offset + 4), len(starts))
    for start, fde_offset in pairs:
        index += _PAIR.pack(start - index_offset, fde_offset - index_offset)
    image[frames_offset : index_offset + len(index)] = frames + index
    return [
        _section(b".eh_frame", _SHT_PROGBITS, _SHF_ALLOC, frames_offset, len(frames), align=8),
        _section(b".eh_frame_hdr", _SHT_PROGBITS, _SHF_ALLOC, index_offset, len(index), align=4),
    ]


def _append_symbols(
    image: bytearray, run: CodeRun, starts: Sequence[int], strings_index: int
) -> list[bytes]:
    """Append the symbol and string tables, and return their section headers."""
    symbols, strings = bytearray(_SYMBOL.size), bytearray(1)  # both start with a null entry
    for name, start in zip(run.names, starts, strict=True):
        symbols += _SYMBOL.pack(
            len(strings), _STT_FUNC, 0, _TEXT_SECTION_INDEX, start, len(run.code)
        )
        strings += name[:_MAX_NAME].translate(_PRINTABLE) + b"\0"
    symbols_offset = _pad(image)
    image += symbols + strings + _SECTION_NAMES
    strings_offset = symbols_offset + len(symbols)
    link, info = strings_index, len(run.names) + 1
    return [
        _section(
            b".symtab",
            _SHT_SYMTAB,
            0,
            symbols_offset,
            len(symbols),
            8,
            link=link,
            info=info,
            entry=_SYMBOL.size,
        ),
        _section(b".strtab", _SHT_STRTAB, 0, strings_offset, len(strings)),
        _section(b".shstrtab", _SHT_STRTAB, 0, strings_offset + len(strings), len(_SECTION_NAMES)),
    ]


def _with_headers(image: bytearray, sections: Sequence[bytes], text_size: int) -> bytes:
    """Append the section headers and the program header, and fill in the ELF header."""
    sections_offset, section_count = _pad(image), len(sections) + 1
    image += bytes(_SECTION_HEADER.size) + b"".join(sections)
    segment_offset = len(image)
    image += _PROGRAM_HEADER.pack(
        _PT_LOAD,
        _PF_READ_EXEC,
        TEXT_OFFSET,  # p_offset
        TEXT_OFFSET,  # p_vaddr
        TEXT_OFFSET,  # p_paddr
        text_size,  # p_filesz
        text_size,  # p_memsz
        _PAGE,  # p_align
    )
    image[: _ELF_HEADER.size] = _ELF_HEADER.pack(
        _IDENT,
        _ET_DYN,
        _MACHINE,
        _EV_CURRENT,
        TEXT_OFFSET,  # e_entry
        segment_offset,
        sections_offset,
        0,  # e_flags
        _ELF_HEADER.size,
        _PROGRAM_HEADER.size,
        1,  # e_phnum
        _SECTION_HEADER.size,
        section_count,
        section_count - 1,  # e_shstrndx: .shstrtab comes last
    )
    return bytes(image)


def _section(
    name: bytes,
    kind: int,
    flags: int,
    offset: int,
    size: int,
    align: int = 1,
    link: int = 0,
    info: int = 0,
    entry: int = 0,
) -> bytes:
    address = offset if flags else 0
    name_offset = _SECTION_NAMES.index(b"\0" + name + b"\0") + 1
    return _SECTION_HEADER.pack(
        name_offset, kind, flags, address, offset, size, link, info, align, entry
    )


def _pad(image: bytearray) -> int:
    """Pad the image to a multiple of 8 bytes, and return its length."""
    image += bytes(_align8(len(image)) - len(image))
    return len(image)


def _align8(size: int) -> int:
    return (size + 7) & ~7


def _host_machine() -> int:
    with Path("/proc/self/exe").open("rb") as file:
        return int.from_bytes(file.read(20)[18:20], sys.byteorder)


_MACHINE = _host_machine()
"""The ELF machine number of this host. CPython leaves it out of its dumps."""
