"""Where the tasks of a Python program wait, read from its memory: its threads only show a loop.

A coroutine that waits has what it awaits on top of its own stack of values, so that a task is a
chain: ``checkout > Lock.acquire``. Coroutines are found by the address of their type in the heap,
which needs nothing of asyncio's own lists, and works with uvloop and trio as well.
"""

from __future__ import annotations

import os
import re
import time
from collections.abc import Iterator
from contextlib import suppress
from itertools import islice
from pathlib import Path
from typing import NamedTuple

from kvtop.collectors.runtimes.python.code_objects import CodeObjects, InconsistentReadError
from kvtop.collectors.runtimes.python.interpreter import (
    Interpreter,
    UnsupportedPythonError,
    find_interpreter,
    may_be_python,
)
from kvtop.linux.procfs import Memory, proc_bytes, read_mappings
from kvtop.profile.frames import Frame, managed_frame

_CPU_SHARE_OF_SEARCHES = 0.003
_MAX_COROUTINES, _MAX_DEPTH = 3000, 64
_PAGE = os.sysconf("SC_PAGE_SIZE")
_BLOCK, _MAX_BLOCKS = 1 << 16, 1 << 15


class _Layout(NamedTuple):
    """Where a version of CPython has what is read, in bytes from the start of each object.

    Sources: pycore_frame.h and genobject.h of each version.
    """

    frame: int = 72
    """In a coroutine; its state is 5 bytes before."""
    suspended: tuple[int, ...] = (0xFF,)


_LAYOUTS = {
    (3, 11): _Layout(frame=80),
    (3, 12): _Layout(),
    (3, 13): _Layout(),
    (3, 14): _Layout(),
    (3, 15): _Layout(suspended=(2, 3)),
}
_OBJECT_TYPE_OFFSET = 8
"""Free-threaded builds have a larger object header, to which `_LAYOUTS` does not apply."""
_WRAPPERS = b"coroutine_wrapper", b"async_generator_asend", b"async_generator_athrow"
_AWAITABLES = b"coroutine", b"generator", b"async_generator"


class Coroutines:
    """Those of one process. It goes on while it is read, so all that is read may be wrong."""

    def __init__(self, pid: int, interpreter: Interpreter) -> None:
        self._pid, self._version = pid, interpreter.version
        self._layout = _LAYOUTS[interpreter.version]
        self._frame_code = interpreter.layout.frame_code
        self._code_objects = CodeObjects(interpreter)
        type_pointer = interpreter.coroutine_type.to_bytes(8, "little")
        self._coroutine_type = re.compile(re.escape(type_pointer))
        self._blocks: list[int] = []
        """Of memory, in which coroutines were found: Python puts new ones where old ones were."""
        self._search_at = 0.0
        self._places: dict[tuple[int, int], Frame] = {}
        """By code and instruction."""

    @classmethod
    def of(cls, pid: int) -> Coroutines | None:
        """None for other programs, and for Pythons of unknown versions."""
        maps, interpreter = proc_bytes(f"{pid}/maps"), None
        if may_be_python(maps):
            with suppress(OSError, UnsupportedPythonError), Memory(pid) as memory:
                interpreter = find_interpreter(memory, maps)
        if interpreter is None or interpreter.version not in _LAYOUTS:
            return None
        if interpreter.layout.object_type != _OBJECT_TYPE_OFFSET:
            return None
        return cls(pid, interpreter)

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
        code, instruction, top = frame[self._frame_code // 8] & ~3, frame[7], frame[8]
        if (code, instruction) not in self._places:
            try:
                function, file, line, _ = self._code_objects.location(memory, code, instruction)
            except InconsistentReadError:
                return None
            self._places[code, instruction] = managed_frame(function, file, line)
        if self._version < (3, 14):  # It is the number of values, and not yet their end.
            top = at + layout.frame + 8 * (9 + top % (1 << 32))
        # Since Python 3.15 something that is no object lies on top.
        awaited = memory.number(top - (16 if self._version >= (3, 15) else 8)) & ~3
        if (kind := _type_name(memory, awaited)) in _WRAPPERS:
            awaited = memory.number(awaited + 16)
        return self._places[code, instruction], awaited if kind in _WRAPPERS + _AWAITABLES else 0


def _type_name(memory: Memory, at: int) -> bytes:
    return memory.at(memory.number(memory.number(at + 8) + 24), 24).partition(b"\0")[0]
