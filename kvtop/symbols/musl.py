"""Recognizes musl, the C library of Alpine, also where it is linked into a static program."""

from __future__ import annotations

from bisect import bisect_right
from itertools import islice

from msgspec import Struct

from kvtop.model.profile.frames import unsymbolized_name
from kvtop.symbols.elf import MAX_SYMBOLS, ElfFile, string_at
from kvtop.symbols.gopclntab import GO_TABLE_SECTIONS
from kvtop.symbols.machine_code import IS_X86, function_size

STATIC_LIBRARY = "libc.a"
"""The object of libc's functions in a static program, which would else pass for its own."""
_SET_THREAD_AREA = bytes.fromhex("4889fe bf02100000 b89e000000 0f05 c3")
"""Every program on x86-64 needs this function, which musl has written in assembly."""
_MAX_FUNCTIONS = 4096
"""musl has about 2,200."""
_MAX_FUNCTIONS_WITHOUT_SIZE = 128
"""musl has about 50."""


def uses_musl(elf: ElfFile) -> bool:
    """Return whether a program for x86-64 loads musl, or contains it. Raises ElfError."""
    interpreter = elf.section(".interp")
    if interpreter is not None:
        return IS_X86 and b"/ld-musl-" in elf.read(interpreter)
    return _contains_musl(elf)


def _contains_musl(elf: ElfFile) -> bool:
    code = elf.section(".text")
    # What uses glibc has versioned symbols, so its code need not be read.
    if code is None or elf.section(".interp", ".gnu.version_r", *GO_TABLE_SECTIONS):
        return False
    return _SET_THREAD_AREA in elf.read(code)


class MuslFunctions(Struct, frozen=True):
    """What the symbols of musl leave out."""

    in_assembly: dict[str, range]
    """The addresses of the functions whose symbols have no size. perf lets each reach up to the
    next symbol, so that ``memset`` also names the internal functions in which threads wait."""
    in_program: frozenset[str]
    """Those of a static program's functions that are musl's."""
    gaps: list[int]
    """Sorted: where the code without symbols starts that follows each function."""

    def name(self, address: int) -> str | None:
        """Return the function in assembly at a link-time address, or else a placeholder."""
        for name, code in self.in_assembly.items():
            if address in code:
                return name
        index = bisect_right(self.gaps, address)
        return unsymbolized_name(self.gaps[index - 1]) if index else None


def musl_functions(elf: ElfFile) -> MuslFunctions | None:
    """Return None unless an object is musl, or contains it. Raises ElfError."""
    table, names = (".symtab", ".strtab") if elf.section(".symtab") else (".dynsym", ".dynstr")
    text, string_section = elf.section(".text"), elf.section(names)
    if text is None or string_section is None or not _contains_musl(elf):
        return None
    code, strings = elf.read(text), elf.read(string_section)
    functions = sorted(islice(elf.functions(table, min_size=0), MAX_SYMBOLS))

    def read(address: int, size: int) -> bytes:
        offset = address - text.address
        return code[offset : offset + size] if offset >= 0 else b""

    without_size = ((start, name) for start, size, name in functions if start and not size)
    in_assembly = {
        string_at(strings, name): range(start, start + function_size(read, start))
        for start, name in islice(without_size, _MAX_FUNCTIONS_WITHOUT_SIZE)
    }
    last = [string_at(strings, name) for _, _, name in functions[-_MAX_FUNCTIONS:]]
    is_program = any(strings.startswith(b"main\0", name) for _, _, name in functions)
    gaps = sorted(start + size for start, size, _ in functions[-_MAX_FUNCTIONS:] if start)
    return MuslFunctions(in_assembly, _linked_last(last) if is_program else frozenset(), gaps)


def _linked_last(names: list[str]) -> frozenset[str]:
    """Return musl's of some functions in the order of their addresses.

    A linker puts the C library after the program, and takes its start-up code about first.
    """
    first = names.index("__init_libc") if "__init_libc" in names else len(names)
    return frozenset() if "main" in names[first:] else frozenset(names[first:]) - {*names[:first]}
