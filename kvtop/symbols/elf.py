"""Reads what symbol lookup needs of an ELF file: segments, named sections, relocations.

Layout: elf(5), 64-bit and little-endian only, which every machine is that perf unwinds on here.
Parts are read when they are wanted. The file is not mapped: one that shrinks would end kvtop.
"""

from __future__ import annotations

import errno
import os
import re
import stat
import struct
from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Collection, Iterator
from contextlib import closing, suppress
from dataclasses import dataclass
from itertools import islice
from pathlib import Path
from typing import TypeVar

from kvtop.linux import gateway

_Answer = TypeVar("_Answer")
MAGIC = b"\x7fELF"
_HEADER = struct.Struct("<16sHHIQQQIHHHHHH")
_SEGMENT = struct.Struct("<IIQQQQQQ")
_SECTION = struct.Struct("<IIQQQQIIQQ")
_RELA = struct.Struct("<QQq")
_SYMBOL = struct.Struct("<IBBHQQ")
_BUILD_ID_NOTE = struct.pack("<I4s", 3, b"GNU")
"""NT_GNU_BUILD_ID and its owner, behind the sizes of owner and content."""
_STT_OBJECT, _STT_FUNC, STT_GNU_IFUNC = 1, 2, 10
"""The loader calls the second kind, and it says which variant of a function suits the CPU."""
_LOAD, _EXECUTE = 1, 1
_NOBITS, _RELA_TYPE = 8, 4

MAX_FILE_BYTES = 512 << 20
"""The largest object that is copied from a network file system."""
MAX_BYTES_READ = 192 << 20
"""The most that is read from one file. Its headers may claim any size, and it may be sparse."""
MAX_SYMBOLS = 1 << 20
"""Chromium, one of the largest programs, has about a million symbols."""
MAX_DECODED_NAMES = 10_000
"""For one search. Names may overlap, so a small string table can hold gigabytes of them."""
_MAX_FILE_NAME_BYTES = 255  # NAME_MAX
_OWN_DESCRIPTOR = re.compile(r"/proc/(\d+)(?:/task/\1)?/fd/\d{1,9}")


class ElfError(Exception):
    """Not an ELF file of the kind that is read here."""


@dataclass(frozen=True, slots=True)
class ElfSection:
    name: str
    type: int
    address: int
    offset: int
    size: int


class ElfFile:
    """An open ELF file; `close` it. Reading gives nothing behind its end."""

    def __init__(self, file: Path | int) -> None:
        """Open a file of kvtop's own, or take over a descriptor from `open_object`.

        Raises OSError if the file cannot be read, and ElfError if it is not a supported ELF file.
        """
        self._fd = file if isinstance(file, int) else os.open(file, os.O_RDONLY | os.O_NONBLOCK)
        self.bytes_read = 0
        try:
            if not stat.S_ISREG(os.fstat(self._fd).st_mode):
                raise ElfError("no regular file")
            self._read_headers()
        except (struct.error, ElfError) as error:
            self.close()
            raise ElfError(str(error)) from None
        except OSError:
            self.close()
            raise

    def close(self) -> None:
        os.close(self._fd)

    def read(self, section: ElfSection) -> bytes:
        """A section's content; ElfError if it is not wholly there or larger than any is."""
        if section.type == _NOBITS:
            raise ElfError("no such content")
        if self.bytes_read + section.size > MAX_BYTES_READ:
            raise ElfError("too large")
        self.bytes_read += section.size
        data = self._at(section.offset, section.size)
        if len(data) < section.size:
            raise ElfError("cut off")
        return data

    def _at(self, offset: int, size: int) -> bytes:
        try:
            return os.pread(self._fd, size, offset)
        except OverflowError:
            return b""

    def _read_headers(self) -> None:
        head = self._at(0, _HEADER.size)
        if head[:6] != MAGIC + b"\x02\x01":
            raise ElfError("not a 64-bit little-endian ELF file")
        fields = _HEADER.unpack(head)
        segments_at, sections_at = fields[5:7]
        segments, _, sections, names_index = fields[10:14]
        if max(segments, sections) > 4096:
            raise ElfError("too many headers")
        table = self._at(segments_at, segments * _SEGMENT.size)
        self._code: list[tuple[int, int, int]] = [
            (offset, address, size)
            for kind, flags, offset, address, _, size, *_ in _SEGMENT.iter_unpack(table)
            if kind == _LOAD and flags & _EXECUTE
        ]
        headers = [*_SECTION.iter_unpack(self._at(sections_at, sections * _SECTION.size))]
        names = b""
        if names_index < len(headers):
            names = self._at(headers[names_index][4], min(headers[names_index][5], 1 << 16))
        self.sections = [
            ElfSection(string_at(names, h[0]), h[1], h[3], h[4], h[5]) for h in headers
        ]

    def section(self, *names: str) -> ElfSection | None:
        return next((section for section in self.sections if section.name in names), None)

    def functions(
        self, table: str, kinds: Collection[int] = (_STT_FUNC, STT_GNU_IFUNC)
    ) -> Iterator[tuple[int, int, int]]:
        """Address, size and place of the name of the functions in a symbol table."""
        section = self.section(table)
        data = b"" if section is None else self.read(section)
        whole = memoryview(data)[: min(len(data) // _SYMBOL.size, 2 * MAX_SYMBOLS) * _SYMBOL.size]
        for name, info, _, _, address, size in _SYMBOL.iter_unpack(whole):
            if size and info & 0xF in kinds:
                yield address, size, name

    def variables(self, prefix: bytes) -> Iterator[tuple[str, int]]:
        """Name and address of the exported variables whose names begin so."""
        section = self.section(".dynstr")
        names = b"" if section is None else self.read(section)
        symbols = self.functions(".dynsym", (_STT_OBJECT,))
        matching = ((at, address) for address, _, at in symbols if names.startswith(prefix, at))
        for name_at, address in islice(matching, MAX_DECODED_NAMES):
            yield string_at(names, name_at), address

    def build_id(self) -> str:
        """The linker's hash of the file, which its debug file has as well; empty without one."""
        section = self.section(".note.gnu.build-id")
        if section is None or section.size > 80:
            return ""
        note = self._at(section.offset, section.size)
        return note[16:].hex() if note[8:16] == _BUILD_ID_NOTE else ""

    def debug_link(self) -> str:
        """Return the name of the separate debug file; '' if there is none, or it is a path."""
        section = self.section(".gnu_debuglink")
        if section is None:
            return ""
        name = string_at(self._at(section.offset, _MAX_FILE_NAME_BYTES), 0)
        return "" if "/" in name else name

    def address(self, offset: int) -> int | None:
        """Address of the code at a file offset, as linked; None if there is no code."""
        for begin, address, size in self._code:
            if begin <= offset < begin + size:
                return offset - begin + address
        return None

    def has_code(self, address: int) -> bool:
        return any(begin <= address < begin + size for _, begin, size in self._code)

    def relocated(self, address: int) -> int | None:
        """What the loader writes to an address of a position-independent file, less its base."""
        for section in self.sections:
            if section.type == _RELA_TYPE:
                data = self.read(section)
                whole = data[: len(data) - len(data) % _RELA.size]
                for where, _, addend in _RELA.iter_unpack(whole):
                    if where == address:
                        return int(addend)
        return None


def is_held_by_kvtop(path: str) -> bool:
    """Return whether a path stands for one of kvtop's own descriptors."""
    own = _OWN_DESCRIPTOR.fullmatch(path)
    return own is not None and int(own[1]) == os.getpid()


def open_object(pid: int, path: str) -> int:
    """Open an object that a process maps, with that process's permissions; raises OSError.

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
    """Like `open_object`, but prefer the file beside it that ``.gnu_debuglink`` names.

    binutils gets a descriptor, so it finds separate debug files only under /usr/lib/debug.
    """
    link = read_object(pid, path, lambda elf: (elf.debug_link(), elf.build_id()))
    name, build_id = link or ("", "")
    if name and build_id:
        directory = path.rpartition("/")[0]
        for candidate in f"{directory}/{name}", f"{directory}/.debug/{name}":
            if candidate != path and read_object(pid, candidate, ElfFile.build_id) == build_id:
                return open_object(pid, candidate)
    return open_object(pid, path)


def read_object(pid: int, path: str, read: Callable[[ElfFile], _Answer | None]) -> _Answer | None:
    """Return what ``read`` finds in an object that a process maps; None if it cannot be opened."""
    with suppress(OSError, ElfError), closing(ElfFile(open_object(pid, path))) as elf:
        return read(elf)
    return None


def string_at(data: bytes, offset: int, max_length: int = 1000) -> str:
    """The NUL-terminated text at an offset; empty outside of ``data``."""
    if not 0 <= offset < len(data):
        return ""
    limit = offset + max_length
    end = data.find(b"\0", offset, limit)
    return data[offset : end if end >= 0 else limit].decode(errors="replace")


@dataclass(frozen=True, slots=True)
class SymbolTable:
    """Functions in order of their addresses: where they begin, their sizes, where names begin."""

    starts: array[int]
    sizes: array[int]
    names_at: array[int]
    names: bytes

    @property
    def size(self) -> int:
        return len(self.names) + len(self.starts) * (2 * self.starts.itemsize + 4)

    def name(self, address: int) -> str | None:
        index = bisect_right(self.starts, address) - 1
        if index < 0 or address - self.starts[index] >= self.sizes[index]:
            return None
        return string_at(self.names, self.names_at[index], 4096) or None

    def nearest(self, address: int) -> str:
        """The function that begins closest to an address; '' if none is in the neighbourhood."""
        after = bisect_left(self.starts, address)
        neighbours = range(max(0, after - 1), min(after + 1, len(self.starts)))
        nearest = min(neighbours, key=lambda index: abs(self.starts[index] - address))
        # So close, functions are likely of one source file.
        is_near = abs(self.starts[nearest] - address) < 16 << 10
        return string_at(self.names, self.names_at[nearest], 4096) if is_near else ""


def symbol_table(path: Path) -> SymbolTable | None:
    """The functions that an ELF file names; None if it names none. OSError, ElfError."""
    with closing(ElfFile(path)) as elf:
        return named_functions(elf)


def named_functions(
    elf: ElfFile, table: str = ".symtab", strings: str = ".strtab"
) -> SymbolTable | None:
    functions = sorted(islice(elf.functions(table), MAX_SYMBOLS))
    names = elf.section(strings)
    if not functions or names is None:
        return None
    starts, sizes, names_at = zip(*functions, strict=True)
    return SymbolTable(array("Q", starts), array("Q", sizes), array("I", names_at), elf.read(names))
