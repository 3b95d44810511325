"""Finds where a function keeps its return address, from a loaded ELF object's unwind tables.

Only what compilers emit for ordinary calls is understood: a canonical frame address (CFA) at an
offset from the stack pointer or the frame pointer. Sources: DWARF 5, section 6.4, and the Linux
Standard Base Core Specification, section 10.6 (.eh_frame and .eh_frame_hdr).
"""

from __future__ import annotations

import platform
import re
import struct
from array import array
from bisect import bisect_right
from functools import lru_cache
from typing import NamedTuple

from kvtop.linux.procfs import Memory
from kvtop.symbols import eh_frame_hdr
from kvtop.symbols.dynamic_symbols import DynamicSymbols

FRAME_POINTER, _STACK_POINTER = (29, 31) if platform.machine() == "aarch64" else (6, 7)
_FDE_HEADER = struct.Struct("<IiI")  # CIE pointer, PC begin, PC range
_MAX_RECORD_BYTES = 32 << 10
_MAX_LEB128_BITS = 70
_RECORD_START = struct.Struct("<IIi")  # length, CIE pointer, PC begin
_CIE_START = re.compile(rb"\x01z(?<=\0{6}\x01z)P?L?RS?\0")
"""Matches a CIE's version and augmentation string. Six zero bytes must precede them: the upper half
of the length, and the CIE ID."""
_BYTES_BEFORE_VERSION = 8
MAX_BYTES_WITHOUT_INDEX = 16 << 20
_MAX_RECORDS_WITHOUT_INDEX = 1 << 18
"""Maximum number of records to scan without an .eh_frame_hdr, which takes up to 1 s. At 64 bytes
each, this equals `MAX_BYTES_WITHOUT_INDEX`."""
_FDE_OFFSETS = MAX_BYTES_WITHOUT_INDEX
"""Multiplier that packs an index entry into one integer, to save memory: ``function_offset *
_FDE_OFFSETS + fde_offset``.
"""

# DW_CFA_*. The first three have their operand in the low six bits.
_ADVANCE_LOC, _OFFSET, _RESTORE, _OPERAND_MASK = 0x40, 0x80, 0xC0, 0x3F
_ADVANCE_LOC_BYTES = {0x02: 1, 0x03: 2, 0x04: 4}
_OFFSET_EXTENDED, _RESTORE_EXTENDED, _UNDEFINED, _SAME_VALUE, _REGISTER = range(0x05, 0x0A)
_REMEMBER_STATE, _RESTORE_STATE, _DEF_CFA, _DEF_CFA_REGISTER, _DEF_CFA_OFFSET = range(0x0A, 0x0F)
_NOP, _AARCH64_NEGATE_RA_STATE, _GNU_ARGS_SIZE = 0x00, 0x2D, 0x2E


class FrameRule(NamedTuple):
    """The layout of a stack frame at one instruction. The CFA is the caller's stack pointer."""

    function: int = 0
    """The address of the function's first instruction."""
    cfa_register: int = _STACK_POINTER
    cfa_offset: int = 0
    return_address_at: int | None = None
    """Offset of the saved return address from the CFA; None while it is in a register."""
    frame_pointer_at: int | None = None
    """Offset of the caller's saved frame pointer from the CFA; None while it is in a register."""
    is_outermost: bool = False

    @property
    def needs_frame_pointer(self) -> bool:
        """Whether ``cfa_offset`` is relative to the frame pointer instead of the stack pointer."""
        return self.cfa_register == FRAME_POINTER


class CallFrames:
    """The unwind tables of a loaded ELF object. They are empty if the memory is not ELF."""

    def __init__(
        self, memory: Memory, start: int, max_searched_bytes: int = MAX_BYTES_WITHOUT_INDEX
    ) -> None:
        """Locate the unwind tables of the object whose file is mapped at address ``start``.

        If the tables have no index, they are searched for at the end of the read-only data.
        """
        loaded = DynamicSymbols(memory, start)
        self._index = loaded.eh_frame_hdr
        header = memory.at(self._index, eh_frame_hdr.HEADER.size)
        self._count = eh_frame_hdr.entry_count(header) or 0
        searched = range(0) if self._index else loaded.constants[-max_searched_bytes:]
        self._listed_from = searched.start
        self._listed = (
            _list_functions(memory.at(searched.start, len(searched))) if searched else array("q")
        )
        self._count = self._count or len(self._listed)

    def rule_at(self, memory: Memory, address: int) -> FrameRule | None:
        """Return the unwind rule at an address, or None if it is missing or unsupported."""
        try:
            rule = self._find_rule(memory, address)
        except IndexError, ValueError, struct.error:
            return None
        return rule if rule.cfa_register in (FRAME_POINTER, _STACK_POINTER) else None

    def _find_rule(self, memory: Memory, address: int) -> FrameRule:
        def entry(number: int) -> tuple[int, int]:
            if self._listed:
                function, fde = divmod(self._listed[number], _FDE_OFFSETS)
                return self._listed_from + function, self._listed_from + fde
            at = self._index + eh_frame_hdr.HEADER.size + number * eh_frame_hdr.ENTRY.size
            function, fde = eh_frame_hdr.ENTRY.unpack(memory.at(at, eh_frame_hdr.ENTRY.size))
            return self._index + function, self._index + fde

        following = bisect_right(range(self._count), address, key=lambda number: entry(number)[0])
        if not following:
            raise ValueError("before the first function")
        function, fde_at = entry(following - 1)
        fde = _Record(memory, fde_at)
        cie_distance, _, size = _FDE_HEADER.unpack(fde.take(_FDE_HEADER.size))
        if address >= function + size:
            raise ValueError("between two functions")
        fde.take(fde.leb128())  # augmentation data
        cie = _Record(memory, fde_at + 4 - cie_distance)
        return _RuleBuilder(cie, function).run(fde, address)


@lru_cache(maxsize=2)  # A program is unwound for its samples, its waits, and each of its forks.
def _list_functions(data: bytes) -> array[int]:
    """Build a sorted index of the FDEs in ``data``, since ``gcc -static`` omits .eh_frame_hdr.

    Section headers are not loaded into memory, so .eh_frame is found by searching for its leading
    CIE. An ELF file embedded in the program's data may match too, which is harmless because its
    FDEs cover no code.
    """
    functions, offset, is_in_table = [], 0, False
    for _ in range(_MAX_RECORDS_WITHOUT_INDEX):
        if not is_in_table:
            cie = _CIE_START.search(data, offset + _BYTES_BEFORE_VERSION)
            offset = len(data) if cie is None else cie.start() - _BYTES_BEFORE_VERSION
        if offset > len(data) - _RECORD_START.size:
            break
        length, cie_distance, function = _RECORD_START.unpack_from(data, offset)
        is_in_table = _FDE_HEADER.size <= length <= len(data) - offset
        if is_in_table and cie_distance:
            # PC begin is relative to itself.
            functions.append((offset + 8 + function) * _FDE_OFFSETS + offset)
        offset += 4 + length if is_in_table else 4
    return array("q", sorted(functions))


class _Record:
    """A cursor in a common information entry (CIE) or a frame description entry (FDE)."""

    def __init__(self, memory: Memory, address: int) -> None:
        size = memory.number(address, 4)
        if size > _MAX_RECORD_BYTES:
            raise ValueError("too long")
        self._data = memory.at(address + 4, size)
        self._position = 0

    @property
    def has_more(self) -> bool:
        return self._position < len(self._data)

    def byte(self) -> int:
        self._position += 1
        return self._data[self._position - 1]

    def take(self, size: int) -> bytes:
        self._position += size
        return self._data[self._position - size : self._position]

    def leb128(self, is_signed: bool = False) -> int:
        value = 0
        for shift in range(0, _MAX_LEB128_BITS, 7):
            byte = self.byte()
            value |= (byte & 0x7F) << shift
            if not byte & 0x80:
                return value - (0x80 << shift) if is_signed and byte & 0x40 else value
        raise ValueError("too long")


class _RuleBuilder:
    def __init__(self, cie: _Record, function: int) -> None:
        cie.take(5)  # CIE ID and version
        if not bytes(iter(cie.byte, 0)).startswith(b"z"):
            raise ValueError("unknown augmentation")
        self._code_alignment = cie.leb128()
        self._data_alignment = cie.leb128(is_signed=True)
        self._return_register = cie.byte()
        cie.take(cie.leb128())  # augmentation data
        self._remembered: list[FrameRule] = []
        self._rule = self._initial = FrameRule(function)
        self._initial = self.run(cie, function)

    def run(self, record: _Record, address: int) -> FrameRule:
        location = self._rule.function
        while record.has_more and location <= address:
            opcode = record.byte()
            kind, operand = opcode & ~_OPERAND_MASK, opcode & _OPERAND_MASK
            if kind == _ADVANCE_LOC:
                location += operand * self._code_alignment
            elif opcode in _ADVANCE_LOC_BYTES:
                delta = int.from_bytes(record.take(_ADVANCE_LOC_BYTES[opcode]), "little")
                location += delta * self._code_alignment
            elif kind:
                self._change_register(kind, operand, record)
            elif _OFFSET_EXTENDED <= opcode <= _REGISTER:
                self._change_register(opcode, record.leb128(), record)
            elif opcode not in (_NOP, _AARCH64_NEGATE_RA_STATE):
                self._change_frame(opcode, record)
        return self._rule

    def _change_register(self, opcode: int, register: int, record: _Record) -> None:
        is_return_address = register == self._return_register
        offset = None
        if opcode in (_OFFSET, _OFFSET_EXTENDED):
            offset = record.leb128() * self._data_alignment
        elif opcode in (_RESTORE, _RESTORE_EXTENDED) and is_return_address:
            offset = self._initial.return_address_at
        elif opcode == _REGISTER:
            record.leb128()
        if is_return_address:
            is_outermost = opcode == _UNDEFINED
            self._rule = self._rule._replace(return_address_at=offset, is_outermost=is_outermost)
        elif register == FRAME_POINTER:
            self._rule = self._rule._replace(frame_pointer_at=offset)

    def _change_frame(self, opcode: int, record: _Record) -> None:
        rule = self._rule
        if opcode == _DEF_CFA_OFFSET:
            self._rule = rule._replace(cfa_offset=record.leb128())
        elif opcode == _DEF_CFA_REGISTER:
            self._rule = rule._replace(cfa_register=record.leb128())
        elif opcode == _DEF_CFA:
            self._rule = rule._replace(cfa_register=record.leb128(), cfa_offset=record.leb128())
        elif opcode == _REMEMBER_STATE:
            self._remembered.append(rule)
        elif opcode == _RESTORE_STATE:
            self._rule = self._remembered.pop()
        elif opcode == _GNU_ARGS_SIZE:
            record.leb128()
        else:
            raise ValueError("a DWARF expression, or a rare instruction")
