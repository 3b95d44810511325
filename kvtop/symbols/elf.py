"""Reads the parts of an ELF file that symbolization needs: segments, sections and symbols.

Only 64-bit little-endian files are supported; see elf(5) for the structures. The files are
untrusted, so every size is limited. They are read with pread instead of mmap, because a mapped file
that shrinks would kill kvtop with SIGBUS.
"""

from __future__ import annotations

import errno
import os
import re
import stat
import struct
from array import array
from bisect import bisect_right
from collections.abc import Callable, Collection, Iterator
from contextlib import closing, suppress
from itertools import islice
from pathlib import Path
from typing import NamedTuple

from msgspec import Struct

from kvtop.linux import gateway

MAGIC = b"\x7fELF"
_IDENTIFICATION = MAGIC + b"\x02\x01"  # ELFCLASS64, ELFDATA2LSB

# The padding skips the members that are not used.
_FILE_HEADER = struct.Struct("<32xQQ8xH2xHH")  # e_phoff, e_shoff, e_phnum, e_shnum, e_shstrndx
_PROGRAM_HEADER = struct.Struct("<IIQQ8xQ16x")  # p_type, p_flags, p_offset, p_vaddr, p_filesz
_SECTION_HEADER = struct.Struct("<IIQQQQ24x")  # from sh_name to sh_size
_SYMBOL = struct.Struct("<IB3xQQ")  # st_name, st_info, st_value, st_size
_RELOCATION = struct.Struct("<Q8xq")  # r_offset, r_addend

_PT_LOAD = 1
_PF_X = 1
_SHT_RELA = 4
_SHT_NOBITS = 8
_SHF_COMPRESSED = 0x800
_SYMBOL_TYPE_MASK = 0xF
_STT_OBJECT = 1
_STT_FUNC = 2
STT_GNU_IFUNC = 10
"""The symbol type of a resolver, which the dynamic linker calls to choose a function's variant for
this CPU."""
_BUILD_ID_NOTE = struct.pack("<I4s", 3, b"GNU")
"""Bytes 8 to 15 of a build ID note: the type NT_GNU_BUILD_ID, and the name "GNU"."""

MAX_FILE_BYTES = 512 << 20
"""Size limit in bytes for copying a program or library from a network file system."""
MAX_BYTES_READ = 192 << 20
"""Maximum number of bytes to read from one ELF file. Its headers may claim any size, and it may be
sparse."""
MAX_SYMBOLS = 1 << 20
"""Maximum number of symbols to load from one file. Chromium, one of the largest programs, has about
a million."""
MAX_DECODED_NAMES = 10_000
"""Maximum number of symbol names that `ElfFile.variables` decodes per call. Names may overlap, so a
small string table can yield gigabytes.
"""
_MAX_HEADERS = 4096
_MAX_SECTION_NAMES_BYTES = 1 << 16
_MAX_BUILD_ID_NOTE_BYTES = 80
_MAX_FILE_NAME_BYTES = 255  # NAME_MAX
_MAX_SYMBOL_BYTES = 4096
_MAX_ALIASES = 16
"""Maximum number of aliases to compare for one function. glibc has up to a dozen."""

_OWN_DESCRIPTOR = re.compile(r"/proc/(\d+)(?:/task/\1)?/fd/\d{1,9}")
SYSTEM_DEBUG_FILES = Path("/usr/lib/debug/.build-id")


class ElfError(Exception):
    """A file is not a supported ELF file, or is damaged."""


class ElfSection(Struct, frozen=True):
    """A section header."""

    name: str
    type: int
    address: int
    offset: int
    size: int
    flags: int = 0

    @property
    def end(self) -> int:
        """The address after the section's last byte."""
        return self.address + self.size


class Segment(NamedTuple):
    """A part of a file that is loaded into memory. ``address`` is the link-time address."""

    offset: int
    address: int
    size: int


class ElfFile:
    """An open ELF file. Call `close` when done.

    All addresses are link-time addresses, without the load bias of a running process.
    """

    def __init__(self, file: Path | int) -> None:
        """Open one of kvtop's own files, or take over a descriptor from `open_object`.

        Raises OSError if the file cannot be read, and ElfError if it is not a supported ELF file.
        """
        self._fd = file if isinstance(file, int) else os.open(file, os.O_RDONLY | os.O_NONBLOCK)
        self.bytes_read = 0
        try:
            if not stat.S_ISREG(os.fstat(self._fd).st_mode):
                raise ElfError("not a regular file")
            self._read_headers()
        except (struct.error, ElfError) as error:
            self.close()
            raise ElfError(str(error)) from None
        except OSError:
            self.close()
            raise

    def close(self) -> None:
        """Close the file. The headers remain available."""
        os.close(self._fd)

    def fileno(self) -> int:
        """Return the file descriptor."""
        return self._fd

    def section(self, *names: str) -> ElfSection | None:
        """Return the first section that has one of these names."""
        return next((section for section in self.sections if section.name in names), None)

    def unpacked_size(self, section: ElfSection) -> int:
        """Return the size that a compressed section claims to unpack to, or 0 for others."""
        if section.flags & _SHF_COMPRESSED:
            return int.from_bytes(self._read_at(section.offset + 8, 8), "little")  # ch_size
        if section.name.startswith(".zdebug"):  # GNU's older way: "ZLIB", and then the size.
            return int.from_bytes(self._read_at(section.offset + 4, 8), "big")
        return 0

    def read(self, section: ElfSection) -> bytes:
        """Return a section's contents. Raises ElfError if they are missing, cut or too large."""
        if section.type == _SHT_NOBITS:
            raise ElfError("the section has no contents")
        if self.bytes_read + section.size > MAX_BYTES_READ:
            raise ElfError("the section is too large")
        self.bytes_read += section.size
        data = self._read_at(section.offset, section.size)
        if len(data) < section.size:
            raise ElfError("the section is truncated")
        return data

    def functions(
        self, table: str, types: Collection[int] = (_STT_FUNC, STT_GNU_IFUNC), min_size: int = 1
    ) -> Iterator[tuple[int, int, int]]:
        """Yield the address, size and name offset of the symbols in ``.symtab`` or ``.dynsym``."""
        section = self.section(table)
        data = b"" if section is None else self.read(section)
        # Twice the limit, because a table also has symbols of other types.
        count = min(len(data) // _SYMBOL.size, 2 * MAX_SYMBOLS)
        entries = memoryview(data)[: count * _SYMBOL.size]
        for name_offset, info, address, size in _SYMBOL.iter_unpack(entries):
            if size >= min_size and info & _SYMBOL_TYPE_MASK in types:
                yield address, size, name_offset

    def variables(self, prefix: bytes) -> Iterator[tuple[str, int]]:
        """Yield the name and address of each exported variable whose name has this prefix."""
        section = self.section(".dynstr")
        strings = b"" if section is None else self.read(section)
        matching = (
            (name_offset, address)
            for address, _, name_offset in self.functions(".dynsym", (_STT_OBJECT,))
            if strings.startswith(prefix, name_offset)
        )
        for name_offset, address in islice(matching, MAX_DECODED_NAMES):
            yield string_at(strings, name_offset), address

    def build_id(self) -> str:
        """Return the build ID in hexadecimal, or '' if there is none."""
        section = self.section(".note.gnu.build-id")
        if section is None or section.size > _MAX_BUILD_ID_NOTE_BYTES:
            return ""
        note = self._read_at(section.offset, section.size)
        return note[16:].hex() if note[8:16] == _BUILD_ID_NOTE else ""

    def debug_link(self) -> str:
        """Return the file name in ``.gnu_debuglink``, or '' if it is missing or has a slash."""
        section = self.section(".gnu_debuglink")
        if section is None:
            return ""
        name = string_at(self._read_at(section.offset, _MAX_FILE_NAME_BYTES), 0)
        return "" if "/" in name else name

    def has_lines(self) -> bool:
        """Return whether the file has a DWARF line table."""
        return self.section(".debug_line", ".zdebug_line") is not None

    def address(self, offset: int) -> int | None:
        """Convert a file offset to an address. Return None if it is not in a code segment."""
        for segment in self.code_segments:
            if segment.offset <= offset < segment.offset + segment.size:
                return offset - segment.offset + segment.address
        return None

    def has_code(self, address: int) -> bool:
        """Return whether an address is in a code segment."""
        return any(start <= address < start + size for _, start, size in self.code_segments)

    def relocated(self, address: int) -> int | None:
        """Return the pointer that a relocation stores at an address, or None if there is none."""
        return next((pointer for target, pointer in self.relocations() if target == address), None)

    def relocations(self) -> Iterator[tuple[int, int]]:
        """Yield the address that each relocation changes, and the pointer that it stores there."""
        for section in self.sections:
            if section.type == _SHT_RELA:
                data = self.read(section)
                yield from _RELOCATION.iter_unpack(data[: len(data) - len(data) % _RELOCATION.size])

    def _read_at(self, offset: int, size: int) -> bytes:
        try:
            return os.pread(self._fd, size, offset)
        except OverflowError:
            return b""

    def _read_headers(self) -> None:
        header = self._read_at(0, _FILE_HEADER.size)
        if not header.startswith(_IDENTIFICATION):
            raise ElfError("not a 64-bit little-endian ELF file")
        segments_offset, sections_offset, segment_count, section_count, names_index = (
            _FILE_HEADER.unpack(header)
        )
        if max(segment_count, section_count) > _MAX_HEADERS:
            raise ElfError("too many headers")
        self.code_segments, self.data_segments = self._read_segments(segments_offset, segment_count)
        self.sections = self._read_sections(sections_offset, section_count, names_index)

    def _read_segments(self, table_offset: int, count: int) -> tuple[list[Segment], list[Segment]]:
        table = self._read_at(table_offset, count * _PROGRAM_HEADER.size)
        loaded = [
            (flags, Segment(offset, address, size))
            for segment_type, flags, offset, address, size in _PROGRAM_HEADER.iter_unpack(table)
            if segment_type == _PT_LOAD
        ]
        return (
            [segment for flags, segment in loaded if flags & _PF_X],
            [segment for flags, segment in loaded if not flags & _PF_X],
        )

    def _read_sections(self, table_offset: int, count: int, names_index: int) -> list[ElfSection]:
        table = self._read_at(table_offset, count * _SECTION_HEADER.size)
        headers = list(_SECTION_HEADER.iter_unpack(table))
        names = b""
        if names_index < len(headers):
            *_, names_offset, names_size = headers[names_index]
            names = self._read_at(names_offset, min(names_size, _MAX_SECTION_NAMES_BYTES))
        return [
            ElfSection(string_at(names, name_offset), section_type, address, offset, size, flags)
            for name_offset, section_type, flags, address, offset, size in headers
        ]


def system_debug_file(build_id: str, directory: Path = SYSTEM_DEBUG_FILES) -> Path:
    """Return the path at which a distribution installs the debug file for a build ID."""
    return directory / build_id[:2] / f"{build_id[2:]}.debug"


def is_held_by_kvtop(path: str) -> bool:
    """Return whether a path is a /proc/PID/fd link to one of kvtop's own descriptors."""
    match = _OWN_DESCRIPTOR.fullmatch(path)
    return match is not None and int(match[1]) == os.getpid()


def open_object(pid: int, path: str) -> int:
    """Open an object that a process maps, with that process's permissions. Raises OSError.

    ``path`` may also be a file that kvtop holds open for perf, as ``/proc/KVTOP/fd/N``.
    """
    if not is_held_by_kvtop(path):
        return gateway.open_mapped_file(pid, path, MAX_FILE_BYTES)
    descriptor = os.dup(int(path.rpartition("/")[2]))
    with suppress(OSError):
        if os.pread(descriptor, len(MAGIC), 0) == MAGIC:
            return descriptor
    os.close(descriptor)
    raise OSError(errno.ENOEXEC, os.strerror(errno.ENOEXEC))


def open_debug_info(pid: int, path: str) -> int:
    """Open an object's ``.gnu_debuglink`` file if its build ID matches, or else the object.

    Like `open_object`, this uses the process's permissions and may raise OSError.
    """
    link = read_object(pid, path, lambda elf: (elf.debug_link(), elf.build_id()))
    name, build_id = link or ("", "")
    if name and build_id:
        directory = path.rpartition("/")[0]
        for candidate in f"{directory}/{name}", f"{directory}/.debug/{name}":
            if candidate != path and read_object(pid, candidate, ElfFile.build_id) == build_id:
                return open_object(pid, candidate)
    return open_object(pid, path)


def read_object[Result](
    pid: int, path: str, read: Callable[[ElfFile], Result | None]
) -> Result | None:
    """Call ``read`` on an object that a process maps. Return None if it cannot be read."""
    with suppress(OSError, ElfError), closing(ElfFile(open_object(pid, path))) as elf:
        return read(elf)
    return None


def string_at(data: bytes, offset: int, max_length: int = 1000) -> str:
    """Return the NUL-terminated string at an offset, or '' if the offset is out of range."""
    if not 0 <= offset < len(data):
        return ""
    limit = offset + max_length
    end = data.find(b"\0", offset, limit)
    return os.fsdecode(data[offset : end if end >= 0 else limit])


class SymbolTable(Struct, frozen=True):
    """The functions of an object as parallel arrays, sorted by address. It is never empty."""

    starts: array[int]
    sizes: array[int]
    name_offsets: array[int]
    strings: bytes

    @property
    def size_in_bytes(self) -> int:
        """The memory that the table takes."""
        columns = self.starts, self.sizes, self.name_offsets, self.strings
        return sum(memoryview(column).nbytes for column in columns)

    def name(self, address: int) -> str | None:
        """Return the function that contains an address, or None."""
        index = bisect_right(self.starts, address) - 1
        if index < 0 or address - self.starts[index] >= self.sizes[index]:
            return None
        return string_at(self.strings, self.name_offsets[index], _MAX_SYMBOL_BYTES) or None

    def public_name(self, address: int) -> str | None:
        """Return a function's plainest alias, such as ``read`` instead of ``__libc_read``."""
        if self.name(address) is None:
            return None
        end = bisect_right(self.starts, address)
        aliases = (
            string_at(self.strings, self.name_offsets[index], _MAX_SYMBOL_BYTES).partition("@")[0]
            for index in range(max(0, end - _MAX_ALIASES), end)
            if self.starts[index] == self.starts[end - 1]
        )
        return min(aliases, key=lambda name: (name.startswith("_"), len(name)))


def symbol_table(path: Path) -> SymbolTable | None:
    """Load the functions of a trusted ELF file, if it has any. Raises OSError or ElfError."""
    with closing(ElfFile(path)) as elf:
        return named_functions(elf)


def best_symbol_table(pid: int, path: str, elf: ElfFile) -> SymbolTable | None:
    """Return an object's symbol table, or else that of its debug file, or else its exports.

    Debug files are opened with the process's permissions, and in its root directory.
    """
    table = named_functions(elf)
    if table is None and (build_id := elf.build_id()):
        table = read_object(pid, str(system_debug_file(build_id)), named_functions)
    if table is None and elf.debug_link():
        with suppress(OSError, ElfError), closing(ElfFile(open_debug_info(pid, path))) as debug:
            table = named_functions(debug)
    return table or named_functions(elf, ".dynsym", ".dynstr")


def named_functions(
    elf: ElfFile, table: str = ".symtab", strings: str = ".strtab"
) -> SymbolTable | None:
    """Load the functions of the symbol table. Return None if it is missing or has none."""
    functions = sorted(islice(elf.functions(table), MAX_SYMBOLS))
    string_section = elf.section(strings)
    if not functions or string_section is None:
        return None
    starts, sizes, name_offsets = zip(*functions, strict=True)
    return SymbolTable(
        array("Q", starts), array("Q", sizes), array("I", name_offsets), elf.read(string_section)
    )
