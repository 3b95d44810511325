"""The calls into the system's libdw, as declared in elfutils/libdw.h. It is loaded at run time."""

from __future__ import annotations

import os
from collections.abc import Iterator
from ctypes import (
    CDLL,
    CFUNCTYPE,
    Structure,
    byref,
    c_char,
    c_char_p,
    c_int,
    c_long,
    c_size_t,
    c_ssize_t,
    c_uint,
    c_uint8,
    c_uint64,
    c_void_p,
    string_at,
)
from enum import IntEnum
from functools import cache
from os.path import normpath
from typing import NamedTuple

LIBRARY = "libdw.so.1"
_DWARF_C_READ = 0
_EV_CURRENT = 1
_DW_UT_SKELETON = 4
_LAST_DISCARDED_ADDRESS = 1
"""Ranges that start at or below this address are ignored. Linkers move the DWARF entries of
discarded code to 0 or 1."""
_FunctionCallback = CFUNCTYPE(c_int, c_void_p, c_void_p)


class DwarfError(Exception):
    """Debug information cannot be read. The message says why, and what to do."""


class Tag(IntEnum):
    """The kinds of entry: ``DW_TAG_*`` in section 7.5.3 of DWARF 5."""

    CLASS_TYPE = 0x02
    LEXICAL_BLOCK = 0x0B
    STRUCTURE_TYPE = 0x13
    UNION_TYPE = 0x17
    INLINED_SUBROUTINE = 0x1D
    SUBPROGRAM = 0x2E
    NAMESPACE = 0x39


class Attribute(IntEnum):
    """``DW_AT_*`` in section 7.5.4 of DWARF 5."""

    NAME = 0x03
    COMP_DIR = 0x1B
    ABSTRACT_ORIGIN = 0x31
    DECL_FILE = 0x3A
    DECL_LINE = 0x3B
    SPECIFICATION = 0x47
    CALL_FILE = 0x58
    CALL_LINE = 0x59
    LINKAGE_NAME = 0x6E


@cache
def library() -> CDLL:
    """Load libdw, whose handle also exposes libelf's functions. Raises DwarfError."""
    try:
        dw = CDLL(LIBRARY)
        dw.dwarf_get_units.restype = c_int  # The newest function that is needed, from 0.171.
    except OSError, AttributeError:
        raise DwarfError("libdw is missing; kvtop doctor says how to install it") from None
    for function in (
        dw.elf_memory,
        dw.dwarf_begin,
        dw.dwarf_begin_elf,
        dw.dwarf_getalt,
        dw.dwarf_getelf,
        dw.dwarf_attr,
        dw.dwarf_attr_integrate,
        dw.dwarf_cu_die,
        dw.dwarf_formref_die,
        dw.dwarf_getsrc_die,
    ):
        function.restype = c_void_p
    for function in dw.dwarf_formstring, dw.dwarf_linesrc, dw.dwarf_filesrc:
        function.restype = c_char_p
    for function in dw.dwarf_ranges, dw.dwelf_dwarf_gnu_debugaltlink, dw.dwelf_elf_gnu_build_id:
        function.restype = c_ssize_t
    return dw


class _Value(Structure):
    """A ``Dwarf_Attribute``."""

    _fields_ = ("code", c_uint), ("form", c_uint), ("valp", c_void_p), ("cu", c_void_p)


class Die(Structure):
    """A DWARF debugging information entry: a node in a compilation unit's tree.

    An entry for inlined code has few attributes, and refers to its function's entry for the rest.
    `text`, `number` and `file` follow such references.
    """

    _fields_ = ("addr", c_size_t), ("cu", c_void_p), ("abbrev", c_void_p), ("padding", c_long)
    addr: int
    """The entry's address in memory. Entries are laid out in depth-first order."""

    def __hash__(self) -> int:
        return self.addr

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Die) and self.addr == other.addr

    @property
    def tag(self) -> int:
        """The entry's ``DW_TAG_*`` value, which `Tag` may not list."""
        return int(library().dwarf_tag(byref(self)))

    @property
    def unit(self) -> Die:
        """The root entry of this entry's compilation unit."""
        return _root_of(self.cu)

    def children(self) -> Iterator[Die]:
        """Yield the entry's direct children."""
        dw, child = library(), Die()
        is_done = dw.dwarf_child(byref(self), byref(child))
        while not is_done:
            yield child
            previous, child = child, Die()
            is_done = dw.dwarf_siblingof(byref(previous), byref(child))

    def ranges(self) -> Iterator[range]:
        """Yield the link-time address ranges of the entry's code."""
        base, start, end, position = c_uint64(), c_uint64(), c_uint64(), 0
        results = byref(base), byref(start), byref(end)
        while (position := library().dwarf_ranges(byref(self), c_ssize_t(position), *results)) > 0:
            if _LAST_DISCARDED_ADDRESS < start.value < end.value:
                yield range(start.value, end.value)

    def text(self, attribute: Attribute) -> str:
        """Return a string attribute, or ''."""
        value = self._find(attribute)
        return "" if value is None else _decode(library().dwarf_formstring(byref(value)))

    def number(self, attribute: Attribute) -> int:
        """Return a numeric attribute, or 0."""
        value = self._find(attribute)
        return 0 if value is None else _number_in(value)

    def file(self, attribute: Attribute) -> str:
        """Return the path of the source file that an attribute names, or ''."""
        if (value := self._find(attribute)) is None:
            return ""
        # The value indexes the file table of the attribute's unit, which LTO can make a different
        # unit.
        dw, unit, files = library(), _root_of(value.cu), c_void_p()
        dw.dwarf_getsrcfiles(byref(unit), byref(files), None)
        return _path(unit, dw.dwarf_filesrc(files, c_size_t(_number_in(value)), None, None))

    def reference(self, attribute: Attribute) -> Die | None:
        """Return the entry that an attribute refers to, or None.

        Unlike `text` and `number`, this reads only the entry's own attributes.
        """
        dw, value, target = library(), _Value(), Die()
        if not dw.dwarf_attr(byref(self), attribute, byref(value)):
            return None
        return target if dw.dwarf_formref_die(byref(value), byref(target)) else None

    def _find(self, attribute: Attribute) -> _Value | None:
        value = _Value()
        is_found = library().dwarf_attr_integrate(byref(self), attribute, byref(value))
        return value if is_found else None


class Unit(NamedTuple):
    """A compilation unit."""

    header: Die
    """The unit's root entry, which has its address ranges and line table."""
    tree: Die | None
    """The root entry that holds the unit's functions. None if it is in a missing .dwo file
    (-gsplit-dwarf)."""

    def functions(self) -> list[Die]:
        """Return the functions that the unit defines, at any depth."""
        functions = []

        def add(pointer: int, _: int) -> int:
            functions.append(Die.from_buffer_copy(Die.from_address(pointer)))
            return 0

        if self.tree is not None:
            library().dwarf_getfuncs(byref(self.tree), _FunctionCallback(add), None, c_ssize_t())
        return functions

    @property
    def has_lines(self) -> bool:
        """Whether the unit's line table can be read."""
        rows, count = c_void_p(), c_size_t()
        return not library().dwarf_getsrclines(byref(self.header), byref(rows), byref(count))

    def line_at(self, address: int) -> tuple[str, int]:
        """Return the file and line of the innermost function at an address, or '' and 0."""
        dw, line = library(), c_int()
        row = c_void_p(dw.dwarf_getsrc_die(byref(self.header), c_uint64(address)))
        dw.dwarf_lineno(row, byref(line))
        return _path(self.header, dw.dwarf_linesrc(row, None, None)), line.value


def read_units(file: int | bytearray) -> Iterator[Unit]:
    """Yield the compilation units of an ELF descriptor or buffer, which must outlive them."""
    dw = library()
    if isinstance(file, int):
        dwarf = c_void_p(dw.dwarf_begin(file, _DWARF_C_READ))
    else:
        dw.elf_version(_EV_CURRENT)
        elf = c_void_p(dw.elf_memory(byref(c_char.from_buffer(file)), c_size_t(len(file))))
        dwarf = c_void_p(dw.dwarf_begin_elf(elf, _DWARF_C_READ, None))
    if dwarf and _lacks_shared_file(dwarf):
        raise DwarfError("the file that it shares through dwz is missing; install that too")
    cu, kind = c_void_p(), c_uint8()
    while True:
        root, split = Die(), Die()
        if dw.dwarf_get_units(dwarf, cu, byref(cu), None, byref(kind), byref(root), byref(split)):
            return
        tree = split if kind.value == _DW_UT_SKELETON else root
        yield Unit(root, tree if tree.addr else None)


def _lacks_shared_file(dwarf: c_void_p) -> bool:
    """Return whether the shared dwz file is missing or has the wrong build ID.

    libdw accepts any file at that path, and would read nonsense strings from the wrong one.
    """
    dw, path, wanted, found = library(), c_char_p(), c_void_p(), c_void_p()
    wanted_size = dw.dwelf_dwarf_gnu_debugaltlink(dwarf, byref(path), byref(wanted))
    if wanted_size <= 0:
        return False
    if not (shared := c_void_p(dw.dwarf_getalt(dwarf))):
        return True
    found_size = dw.dwelf_elf_gnu_build_id(c_void_p(dw.dwarf_getelf(shared)), byref(found))
    return found_size <= 0 or string_at(found, found_size) != string_at(wanted, wanted_size)


@cache
def _root_of(cu: int) -> Die:
    root = Die()
    library().dwarf_cu_die(c_void_p(cu), byref(root), None, None, None, None, None, None)
    return root


def _number_in(value: _Value) -> int:
    number = c_uint64()
    library().dwarf_formudata(byref(value), byref(number))
    return number.value


def _decode(text: bytes | None) -> str:
    return os.fsdecode(text or b"")


@cache
def _path(unit: Die, file: bytes | None) -> str:
    name, directory = _decode(file), unit.text(Attribute.COMP_DIR)
    if name in ("", "???"):
        return ""
    is_complete = not directory or name.startswith(("/", f"{directory}/"))
    return normpath(name if is_complete else f"{directory}/{name}")
