"""Where the tasks of a Python program wait, read from its memory: py-spy sees only their loop.

A coroutine that waits has what it awaits on top of its own stack of values, so that a task is a
chain: ``checkout > Lock.acquire``. Coroutines are found by the address of their type in the heap,
which needs nothing of asyncio's own lists, and works with uvloop and trio as well.
"""

from __future__ import annotations

import os
import re
import time
from collections.abc import Iterator
from itertools import islice
from pathlib import Path
from typing import NamedTuple

from kvtop.linux.procfs import Memory, read_mappings
from kvtop.profile.frames import Frame, managed_frame
from kvtop.symbols.elf import ElfFile, read_object

_CPU_SHARE_OF_SEARCHES = 0.003
_MAX_COROUTINES, _MAX_DEPTH, _MAX_TEXT = 3000, 64, 1 << 16
_PAGE = os.sysconf("SC_PAGE_SIZE")
_BLOCK, _MAX_BLOCKS = 1 << 16, 1 << 15


class _Layout(NamedTuple):
    """Where a version of CPython has what is read, in bytes from the start of each object.

    Sources: pycore_frame.h, genobject.h, code.h and unicodeobject.h of each version.
    """

    frame: int = 72
    """In a coroutine; its state is 5 bytes before."""
    suspended: tuple[int, ...] = (0xFF,)
    code: int = 0
    """In that frame."""
    first_line: int = 68
    """In the code."""
    text: int = 40
    """In a text of ASCII; in others it begins 16 bytes later, or 24 in Python 3.11."""


_LAYOUTS = {
    0x030B: _Layout(frame=80, code=32, first_line=72, text=48),
    0x030C: _Layout(),
    0x030D: _Layout(),
    0x030E: _Layout(),
    0x030F: _Layout(suspended=(2, 3)),
}
_WRAPPERS = b"coroutine_wrapper", b"async_generator_asend", b"async_generator_athrow"
_AWAITABLES = b"coroutine", b"generator", b"async_generator"


class Coroutines:
    """Those of one process. It goes on while it is read, so all that is read may be wrong."""

    def __init__(self, pid: int, version: int, coroutine_type: int) -> None:
        self._pid, self._version, self._layout = pid, version, _LAYOUTS[version]
        self._coroutine_type = re.compile(re.escape(coroutine_type.to_bytes(8, "little")))
        self._blocks: list[int] = []
        """Of memory, in which coroutines were found: Python puts new ones where old ones were."""
        self._search_at = 0.0
        self._places: dict[tuple[int, int], Frame] = {}
        """By code and instruction."""

    @classmethod
    def of(cls, pid: int) -> Coroutines | None:
        """None for other programs, and for Pythons of unknown versions."""
        for file in read_mappings(pid):
            if file.offset == 0 and "python" in Path(file.file).name.partition(".")[0]:
                version, address = read_object(pid, file.file, _version_and_type) or (0, 0)
                if version in _LAYOUTS:
                    return cls(pid, version, file.address_of(address))
        return None

    def tasks(self, memory: Memory) -> list[tuple[Frame, ...]]:
        if time.monotonic() >= self._search_at:
            self._search(memory)
        self._places.clear()
        found = (
            block + match.start() - 8
            for block in self._blocks
            for match in self._coroutine_type.finditer(memory.at(block, _BLOCK))
        )
        steps: dict[int, tuple[Frame, int] | None] = {}
        chains: dict[int, list[Frame]] = {}
        for address in islice(found, _MAX_COROUTINES):
            chain = chains[address] = []
            while address and len(chain) < _MAX_DEPTH:
                if address not in steps:
                    steps[address] = self._step(memory, address)
                if (step := steps[address]) is None:
                    break
                frame, address = step
                chain.append(frame)
        awaited = {step[1] for step in steps.values() if step is not None}
        return [tuple(chain) for first, chain in chains.items() if chain and first not in awaited]

    def _search(self, memory: Memory) -> None:
        began, has_coroutine = time.thread_time(), self._coroutine_type.search
        blocks = islice(self._resident_blocks(), _MAX_BLOCKS)
        self._blocks = [block for block in blocks if has_coroutine(memory.at(block, _BLOCK))]
        self._search_at = time.monotonic() + (time.thread_time() - began) / _CPU_SHARE_OF_SEARCHES

    def _resident_blocks(self) -> Iterator[int]:
        """Only what is in memory: to read the rest would fetch it from swap (proc_pid_pagemap)."""
        with Path(f"/proc/{self._pid}/pagemap").open("rb", 0) as pagemap:
            for start, end, *_, file in read_mappings(self._pid):
                if (file in ("", "[heap]") or file.startswith("[anon:")) and end - start < 1 << 34:
                    size, first = 8 * (end - start) // _PAGE, 8 * start // _PAGE
                    flags = os.pread(pagemap.fileno(), size, first)[7::8]
                    for run in re.finditer(rb"[\x80-\xff]{1,%d}" % (_BLOCK // _PAGE), flags):
                        yield start + run.start() * _PAGE

    def _step(self, memory: Memory, at: int) -> tuple[Frame, int] | None:
        """Where a coroutine waits, and which one it awaits (0: a future); None unless it waits."""
        layout = self._layout
        if memory.number(at + layout.frame - 5, 1) not in layout.suspended:
            return None
        frame = memory.words(at + layout.frame, 9)
        if len(frame) < 9 or not memory.number(at, 4):  # No reference is left to it.
            return None
        code, instruction, top = frame[layout.code // 8] & ~3, frame[7], frame[8]
        if (code, instruction) not in self._places:
            if _type_name(memory, code) != b"code":
                return None
            self._places[code, instruction] = self._place(memory, code, instruction)
        if self._version < 0x030E:  # It is the number of values, and not yet their end.
            top = at + layout.frame + 8 * (9 + top % (1 << 32))
        # Since Python 3.15 something that is no object lies on top.
        awaited = memory.number(top - (16 if self._version >= 0x030F else 8)) & ~3
        if (kind := _type_name(memory, awaited)) in _WRAPPERS:
            awaited = memory.number(awaited + 16)
        return self._places[code, instruction], awaited if kind in _WRAPPERS + _AWAITABLES else 0

    def _place(self, memory: Memory, code: int, instruction: int) -> Frame:
        file, name, lines = (memory.number(code + at) for at in (112, 128, 136))
        first_instruction = code + memory.number(memory.number(code + 8) + 32)
        table = memory.at(lines + 32, min(_MAX_TEXT, memory.number(lines + 16)))
        line = memory.number(code + self._layout.first_line, 4)
        line += _lines_until(table, (instruction - first_instruction) // 2)
        line = line if 0 < line < 1 << 30 else 0
        return managed_frame(self._text(memory, name), self._text(memory, file), line)

    def _text(self, memory: Memory, at: int) -> str:
        length, state = min(_MAX_TEXT, memory.number(at + 16)), memory.number(at + 32, 1)
        size, begin = state >> 2 & 7, self._layout.text
        if not state & 0x40:
            begin += 24 if self._version == 0x030B else 16
        encoding = {2: "utf-16-le", 4: "utf-32-le"}.get(size, "latin-1")
        return memory.at(at + begin, size * length).decode(encoding, "replace")


def _type_name(memory: Memory, at: int) -> bytes:
    return memory.at(memory.number(memory.number(at + 8) + 24), 24).partition(b"\0")[0]


def _version_and_type(elf: ElfFile) -> tuple[int, int]:
    """0x030B for Python 3.11, which was the first to tell it, and the address of PyCoro_Type."""
    found, constants = dict(elf.variables(b"Py")), elf.section(".rodata")
    if constants is None or not {"Py_Version", "PyCoro_Type"} <= found.keys():
        return 0, 0
    at = found["Py_Version"] - constants.address
    return int.from_bytes(elf.read(constants)[at + 2 : at + 4], "little"), found["PyCoro_Type"]


def _lines_until(table: bytes, instruction: int) -> int:
    """How many lines behind a function's first one an instruction is, by its ``co_linetable``.

    Source: CPython's InternalDocs/code_objects.md.
    """
    lines = 0
    for entry in re.findall(rb"[\x80-\xff][\x00-\x7f]{0,24}", table):
        kind = entry[0] >> 3 & 15
        if kind in (13, 14):
            number = 0
            for at, byte in enumerate(entry[1:]):
                number |= (byte & 63) << 6 * at
                if not byte & 64:
                    break
            lines += -(number >> 1) if number & 1 else number >> 1
        elif kind in (11, 12):
            lines += kind - 10
        instruction -= (entry[0] & 7) + 1
        if instruction < 0:
            break
    return lines
