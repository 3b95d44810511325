"""Makes ELF files with the names of compiled functions and the way to unwind through them.

perf takes such a file for that which the code was mapped from:

    0x00  header
    0x40  code of the functions, as far apart as in memory
          unwind tables, behind the first function's code
          symbol table with the names
          list of these sections

A file may have many functions of equal code, as those of CPython are under ``-X perf_jit``: perf
walks through all mappings of a process for every frame that it unwinds, and with one for each of
1,500 functions that takes a third of its time.
"""

from __future__ import annotations

import struct
import sys
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path

from kvtop.collectors.perf.jit.jitdump import ENCODINGS, CodeLoad, UnwindTables

TEXT_OFFSET = 0x40
"""Where the code begins. To libdw the file begins so many bytes before the code in memory, and no
two files may overlap: CPython 3.14 puts functions 0x60 bytes apart."""
_PAGE = 0x1000
_SECTION_NAMES = b"\0.text\0.eh_frame\0.eh_frame_hdr\0.symtab\0.strtab\0.shstrtab\0"
_PROGBITS, _SYMTAB, _STRTAB = 1, 2, 3
_ALLOC, _ALLOC_EXEC = 2, 6
_PAIR = struct.Struct("=ii")
_MAX_NAME = 4000
# A line break in a name would end perf script's line in the middle.
_PRINTABLE = bytes(c if c >= 0x20 and c != 0x7F else ord("?") for c in range(256))


@dataclass(frozen=True, slots=True)
class CodeRun:
    """Functions of equal code at equal distances; hashable, so that processes can share one."""

    names: tuple[bytes, ...]
    code: bytes
    unwinding: UnwindTables | None
    stride: int
    """Bytes from one function to the next; 0 for a single one."""

    @property
    def length(self) -> int:
        """Bytes that the mapping must cover: libunwind reads the tables through it."""
        last = (len(self.names) - 1) * self.stride
        if self.unwinding is None:
            return last + len(self.code)
        return last + _align8(len(self.code)) + self.unwinding.mapped_bytes


def make_runs(loads: Sequence[CodeLoad]) -> list[tuple[CodeLoad, CodeRun]]:
    """Split functions, in the order of their compilation, into runs; each with its first one."""
    runs: list[tuple[CodeLoad, CodeRun]] = []
    start = 0
    while start < len(loads):
        run = _first_run(loads[start : start + 64])
        runs.append((loads[start], run))
        start += len(run.names)
    return runs


def _first_run(loads: Sequence[CodeLoad]) -> CodeRun:
    code, unwinding = _shown_code(loads[0]), loads[0].unwinding
    # The mapping grows by a stride with each function: its code and its tables must fit in.
    min_stride = len(code) + (0 if unwinding is None else len(unwinding.own) + _PAIR.size)
    count, stride = 1, 0
    for before, load in pairwise(loads):
        step = load.address - before.address
        is_equal = (_shown_code(load), load.unwinding) == (code, unwinding)
        is_regular = min_stride <= step <= _PAGE and stride in (0, step)
        if not (is_equal and is_regular):
            break
        count, stride = count + 1, step
    return CodeRun(tuple(load.name for load in loads[:count]), code, unwinding, stride)


def _shown_code(load: CodeLoad) -> bytes:
    """Zeros for short code: it only calls the interpreter, and differs by CPython 3.15's marks."""
    return load.code if len(load.code) > 64 else bytes(len(load.code))


def jit_elf(run: CodeRun) -> bytes:
    starts = [TEXT_OFFSET + i * run.stride for i in range(len(run.names))]
    image = bytearray(TEXT_OFFSET + run.length)
    for start in starts:
        image[start : start + len(run.code)] = run.code
    text_size = starts[-1] + len(run.code) - TEXT_OFFSET
    sections = [_section(b".text", _PROGBITS, _ALLOC_EXEC, TEXT_OFFSET, text_size, align=16)]
    if run.unwinding is not None:
        sections += _put_tables(image, TEXT_OFFSET + _align8(len(run.code)), starts, run.unwinding)
    sections += _append_symbols(image, run, starts, strings_index=len(sections) + 2)
    return _with_headers(image, sections, text_size)


def _put_tables(
    image: bytearray, frames_at: int, starts: Sequence[int], unwinding: UnwindTables
) -> list[bytes]:
    """Write ``.eh_frame`` and its index, from function to FDE, into the image.

    They cover the code of other functions: perf does not read that, and there is no other room.
    """
    frames, pairs = bytearray(unwinding.common), []
    for start in starts:
        frame_at = frames_at + len(frames)
        pairs.append((start, frame_at))
        # An FDE says how far the CIE and the function are from it.
        frames += unwinding.own[:4] + _PAIR.pack(len(frames) + 4, start - (frame_at + 8))
        frames += unwinding.own[12:]
    index_at = frames_at + len(frames)
    index = struct.pack("=4siI", ENCODINGS, frames_at - (index_at + 4), len(starts))
    for start, frame_at in pairs:
        index += _PAIR.pack(start - index_at, frame_at - index_at)
    image[frames_at : index_at + len(index)] = frames + index
    return [
        _section(b".eh_frame", _PROGBITS, _ALLOC, frames_at, len(frames), align=8),
        _section(b".eh_frame_hdr", _PROGBITS, _ALLOC, index_at, len(index), align=4),
    ]


def _append_symbols(
    image: bytearray, run: CodeRun, starts: Sequence[int], strings_index: int
) -> list[bytes]:
    symbols, strings = bytearray(24), bytearray(1)
    for name, start in zip(run.names, starts, strict=True):
        symbols += struct.pack("=IBBHQQ", len(strings), 2, 0, 1, start, len(run.code))
        strings += name[:_MAX_NAME].translate(_PRINTABLE) + b"\0"
    at = _pad(image)
    image += symbols + strings + _SECTION_NAMES
    strings_at = at + len(symbols)
    link, info = strings_index, len(run.names) + 1
    return [
        _section(b".symtab", _SYMTAB, 0, at, len(symbols), 8, link=link, info=info, entry=24),
        _section(b".strtab", _STRTAB, 0, strings_at, len(strings)),
        _section(b".shstrtab", _STRTAB, 0, strings_at + len(strings), len(_SECTION_NAMES)),
    ]


def _with_headers(image: bytearray, sections: Sequence[bytes], text_size: int) -> bytes:
    """Append the list of sections and the segment with the code; write the header."""
    sections_at, section_count = _pad(image), len(sections) + 1
    image += bytes(64) + b"".join(sections)
    segment_at = len(image)
    image += struct.pack(
        "=IIQQQQQQ", 1, 5, TEXT_OFFSET, TEXT_OFFSET, TEXT_OFFSET, text_size, text_size, _PAGE
    )
    # A shared object (3) of version 1; then the sizes of the header, of a segment and of a section,
    # each with how many there are. The last section has the names of all.
    kind, places = (b"\x7fELF\x02\x01\x01", 3, _MACHINE, 1), (TEXT_OFFSET, segment_at, sections_at)
    sizes = 0, 64, 56, 1, 64, section_count, section_count - 1
    image[:64] = struct.pack("=16sHHIQQQIHHHHHH", *kind, *places, *sizes)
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
    name_at = _SECTION_NAMES.index(b"\0" + name + b"\0") + 1
    what, where = (name_at, kind, flags), (address, offset, size)
    return struct.pack("=IIQQQQIIQQ", *what, *where, link, info, align, entry)


def _pad(image: bytearray) -> int:
    """Fill the image up to a multiple of 8 bytes; return its length."""
    image += bytes(_align8(len(image)) - len(image))
    return len(image)


def _align8(size: int) -> int:
    return (size + 7) & ~7


def _own_machine() -> int:
    with Path("/proc/self/exe").open("rb") as file:
        return int.from_bytes(file.read(20)[18:20], sys.byteorder)


_MACHINE = _own_machine()
"""The ELF machine number; CPython leaves it out of its dumps."""
