"""Where the goroutines of a Go program wait, read from its memory.

The runtime has a list of all of them, ``allgs``. One that waits has its registers in its record
(type ``g`` of runtime/runtime2.go), and frame pointers lead from there to its callers.
"""

from __future__ import annotations

import random
from collections.abc import Iterator
from dataclasses import replace
from functools import lru_cache

from kvtop.linux.procfs import Memory, proc_link, read_mappings
from kvtop.profile.code_origin import CodeOrigin, code_origin
from kvtop.profile.frames import Frame, make_frame
from kvtop.symbols.elf import ElfFile, ElfSection, read_object
from kvtop.symbols.gopclntab import GoTable, dependency_module, go_table
from kvtop.util.sanitize import safe_text

_MAX_GOROUTINES, _MAX_DEPTH = 2000, 64
_STACK_BEGIN, _STACK_END, _THREAD, _INSTRUCTION, _ITSELF = 0, 1, 6, 8, 9
_FRAME_POINTER = slice(12, 14)
"""Places in a record, in words of 8 bytes; Go 1.25 has moved the frame pointer."""


class Goroutines:
    def __init__(self, pid: int, path: str, table: GoTable, shift: int, bss: ElfSection) -> None:
        """``shift``: how much further up a position-independent program is than it was linked."""
        self._pid, self._path, self._table = pid, path, table
        self._shift, self._variables = shift, bss
        self._list_at = 0
        self._frame = lru_cache(maxsize=20_000)(self._find_frame)

    @classmethod
    def of(cls, pid: int) -> Goroutines | None:
        """None for programs in other languages."""
        path = proc_link(f"{pid}/exe")
        loaded_at = next((one.start for one in read_mappings(pid) if one.file == path), 0)

        def read(elf: ElfFile) -> Goroutines | None:
            if (table := go_table(elf)) is None or (bss := elf.section(".bss")) is None:
                return None
            linked_at = min(one.address or bss.address for one in elf.sections) // 4096 * 4096
            return cls(pid, path, table, loaded_at - linked_at, bss)

        return read_object(pid, path, read)

    def tasks(self, memory: Memory) -> list[tuple[Frame, ...]]:
        """Of very many, those of some that are chosen by chance."""
        self._list_at = self._list_at or self._find_list(memory)
        first, count = memory.number(self._list_at), min(1 << 20, memory.number(self._list_at + 8))
        records = memory.words(first, count)
        chosen = random.sample(records, min(len(records), _MAX_GOROUTINES))
        stacks = (tuple(map(self._frame, _callers(memory, record)))[::-1] for record in chosen)
        return [stack for stack in stacks if stack and stack[-1].symbol == "runtime.gopark"]

    def _find_list(self, memory: Memory) -> int:
        """It is known by what it holds, as stripped programs have no names of variables."""
        begin = self._variables.address + self._shift
        words = memory.words(begin, min(1 << 20, self._variables.size // 8))
        for at, (first, count, room) in enumerate(zip(words, words[1:], words[2:], strict=False)):
            if first and 1 < count <= room < 1 << 24:
                ends = memory.number(first), memory.number(first + 8 * (count - 1))
                if all(one and memory.number(one + 8 * _ITSELF) == one for one in ends):
                    return begin + 8 * at
        return 0

    def _find_frame(self, returns_to: int) -> Frame:
        call = returns_to - self._shift - 1
        name = self._table.name(call) or ""
        frame = make_frame(name, dependency_module(self._pid, self._path, name) or self._path)
        if code_origin(frame) < CodeOrigin.ENTRY_POINT:
            return frame
        file, line = self._table.source_location(call)
        return replace(frame, file=safe_text(file), line=line if 0 < line < 1 << 30 else 0)


def _callers(memory: Memory, address: int) -> Iterator[int]:
    """Addresses in the code, the innermost first; none of a goroutine that a thread runs."""
    record = memory.words(address, _FRAME_POINTER.stop)
    if len(record) < _FRAME_POINTER.stop or record[_THREAD]:
        return
    yield record[_INSTRUCTION]
    stack = range(record[_STACK_BEGIN], record[_STACK_END])
    frame = next((word for word in record[_FRAME_POINTER] if word in stack), 0)
    for _ in range(_MAX_DEPTH):
        if frame not in stack or len(words := memory.words(frame, 2)) < 2:
            return
        frame, caller = words
        yield caller
