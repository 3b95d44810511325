"""Finds the functions and lines at an address. Only the units that are asked about are read.

The entry of a function contains one for each call that was inlined into it, and so on:

    subprogram           commit            0x1200 to 0x1290
      inlined_subroutine   encode            0x1204 to 0x1230, called at line 21
      inlined_subroutine   wait_for_quorum   0x1230 to 0x1260, called at line 22

So at 0x1240, commit is at line 22. The line table has only the line of the innermost function.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable, Iterator
from functools import cache
from typing import NamedTuple

from kvtop.symbols.dwarf.libdw import Attribute, Die, DwarfError, Tag, Unit, read_units
from kvtop.symbols.dwarf.names import definition_of
from kvtop.symbols.dwarf.zstd_sections import decompressed_copy

MAX_LINES_OF_ONE_LINER = 3
"""Maximum number of source lines that a one-line function may span: one statement and two
braces."""
_MAX_BYTES_OF_ONE_LINER = 256
_BYTES_BETWEEN_PROBES = 4
"""Step between the addresses at which a short function's lines are looked up: about one
instruction."""


class FunctionAtAddress(NamedTuple):
    """A function and source line at an address.

    It duplicates `SourceCall`, because that class is slow to import.
    """

    symbol: str
    file: str
    line: int
    is_one_liner: bool = False


class _AddressIndex[Value]:
    def __init__(self, ranges: Iterable[tuple[range, Value]]) -> None:
        self._ranges = sorted(ranges, key=lambda entry: entry[0].start)
        self._starts = [addresses.start for addresses, _ in self._ranges]

    def find(self, address: int) -> Value | None:
        index = bisect_right(self._starts, address) - 1
        if index < 0:
            return None
        addresses, value = self._ranges[index]
        return value if address in addresses else None


class DebugInfo:
    """The DWARF of one file."""

    def __init__(self, descriptor: int) -> None:
        """Index the units of an open ELF file. Raises DwarfError, or ValueError if it has none."""
        self._file = decompressed_copy(descriptor) or descriptor
        units = list(read_units(self._file))
        if not any(unit.header.tag for unit in units):
            raise ValueError("no unit can be read")
        # Clang writes no .debug_aranges, so each unit is asked for its addresses.
        spans = [(span, unit) for unit in units for span in unit.header.ranges()]
        self._units = _AddressIndex(spans)

    def functions_at(self, address: int) -> list[FunctionAtAddress]:
        """Return the function at a link-time address, and then those that are inlined there.

        The list is empty for code that was compiled without ``-g``. Raises DwarfError.
        """
        if (unit := self._units.find(address)) is None:
            return []
        if unit.tree is None:
            raise DwarfError(
                "its .dwo files are missing or unreadable; build it without -gsplit-dwarf"
            )
        if not unit.has_lines:
            raise DwarfError("its line table is damaged; build it again")
        if (outermost := _functions_of(unit).find(address)) is None:
            # Assembly has no entry, and with -gline-tables-only, neither has most other code.
            file, line = unit.line_at(address)
            return [FunctionAtAddress("", file, line)] if line else []
        functions: list[FunctionAtAddress] = []
        for code, (file, line) in _calls(unit, outermost, address):
            definition = definition_of(code)
            if functions and not definition.name:
                raise DwarfError("its names of functions cannot be read; build it again")
            # A function has only one file, so drop a line number that refers to a different file.
            own_file = definition.file or file
            own_line = line if file == own_file else 0
            is_one_liner = not functions and _is_one_liner(unit, outermost)
            functions.append(FunctionAtAddress(definition.name, own_file, own_line, is_one_liner))
        return functions


def _calls(unit: Unit, code: Die, address: int) -> Iterator[tuple[Die, tuple[str, int]]]:
    while (callee := _inlined_into(code).find(address)) is not None:
        line, caller = callee.number(Attribute.CALL_LINE), definition_of(code)
        # GCC splits the slow path off a function, and describes it as a call in the first line.
        is_own_part = line == caller.line and definition_of(callee) == caller
        if not is_own_part:
            yield code, (callee.file(Attribute.CALL_FILE), line)
        code = callee
    yield code, unit.line_at(address)


@cache
def _functions_of(unit: Unit) -> _AddressIndex[Die]:
    return _AddressIndex((span, code) for code in unit.functions() for span in code.ranges())


@cache
def _inlined_into(caller: Die) -> _AddressIndex[Die]:
    return _AddressIndex((span, code) for code in _inlined_calls(caller) for span in code.ranges())


def _inlined_calls(scope: Die) -> Iterator[Die]:
    for child in scope.children():
        if (tag := child.tag) == Tag.INLINED_SUBROUTINE:
            yield child
        elif tag == Tag.LEXICAL_BLOCK:
            yield from _inlined_calls(child)


@cache
def _is_one_liner(unit: Unit, function: Die) -> bool:
    """Return whether a short function spans at most `MAX_LINES_OF_ONE_LINER` lines.

    DWARF does not record a function's last line, so this looks up the lines of its instructions.
    """
    spans = list(function.ranges())
    if sum(span.stop - span.start for span in spans) > _MAX_BYTES_OF_ONE_LINER:
        return False
    lines = set()
    for span in spans:
        for address in span[::_BYTES_BETWEEN_PROBES]:
            _, (_, line) = next(_calls(unit, function, address))
            if line:
                lines.add(line)
                if max(lines) - min(lines) >= MAX_LINES_OF_ONE_LINER:
                    return False
    return bool(lines)
