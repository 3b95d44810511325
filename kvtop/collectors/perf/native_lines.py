"""Finds source lines of compiled functions in the background, and emits them.

At first a function has the line where it begins (`NativeLines.place`). If it matters, its samples
show in which line most of its time goes (`NativeLines.look_into`).
"""

from __future__ import annotations

import asyncio
import shutil
import time
from collections.abc import Awaitable, Callable, Collection, Coroutine
from contextlib import closing, suppress
from math import inf
from pathlib import Path

from kvtop.collectors.perf.source_places import (
    TOOL_SECONDS,
    UNKNOWN_PLACE,
    Place,
    Span,
    parse_places,
)
from kvtop.collectors.symbols.elf import ElfError, ElfFile, paths_of
from kvtop.collectors.symbols.objects import CodePlace, debug_file, linked_address
from kvtop.events import FunctionPlace
from kvtop.linux.subprocesses import output_of
from kvtop.profile.frames import Frame, Kind
from kvtop.profile.text import safe_text


class NativeLines:
    def __init__(
        self,
        code_place: Callable[[Frame], CodePlace | None],
        busiest: Callable[[Collection[Frame], Span], Awaitable[list[FunctionPlace]]],
        emit: Callable[[FunctionPlace], object],
    ) -> None:
        self._code_place = code_place
        self._busiest = busiest
        self._emit = emit
        self._known: dict[Frame, Place] = {}
        self._looked_into_at: dict[Frame, float] = {}
        self._to_look_into: set[Frame] = set()
        self._turn = asyncio.Lock()
        """Only one addr2line runs at a time: for a large program it takes a CPU for a while."""
        self._jobs: set[asyncio.Task[None]] = set()

    def place(self, frame: Frame) -> Place:
        if frame.kind not in (Kind.NATIVE, Kind.GLUE):
            return UNKNOWN_PLACE
        known = self._known.get(frame)
        if known is None:
            code = self._code_place(frame)
            if code is None:
                return UNKNOWN_PLACE  # it may be sampled yet
            if len(self._known) >= 5000:
                self._known.clear()
            known = self._known[frame] = UNKNOWN_PLACE
            self._start(self._ask(frame, code))
        return known

    def source_of(self, frame: Frame) -> str:
        """Return ``file:line``, or '' if that is unknown."""
        file, line = self.place(frame)
        return f"{file}:{line}" if file else ""

    async def _ask(self, frame: Frame, code: CodePlace) -> None:
        async with self._turn:
            place = await first_line(code)
        if place != UNKNOWN_PLACE:
            self._known[frame] = place
            # Where most of its time goes says more.
            if frame not in self._looked_into_at:
                self._emit(FunctionPlace(time.monotonic(), frame.symbol, frame.object, *place))

    def look_into(self, frame: Frame) -> None:
        """Find out where in a function the time goes, and what is inlined there."""
        now = time.monotonic()
        if frame.kind is not Kind.NATIVE or now - self._looked_into_at.get(frame, -inf) < 60.0:
            return
        if self._code_place(frame) is not None:
            self._looked_into_at[frame] = now
            self._to_look_into.add(frame)
            if len(self._to_look_into) == 1:  # A task may begin at once, before others are added.
                self._start(self._look(now))

    async def _look(self, now: float) -> None:
        async with self._turn:
            wanted, self._to_look_into = self._to_look_into, set()
            # If this fails, the function is reported without a line.
            with suppress(OSError):
                for place in await self._busiest(wanted, Span(now - 10.0, now)):
                    self._emit(place)

    async def answered(self) -> None:
        """Wait until all that was asked for is known, or cannot be."""
        await asyncio.gather(*self._jobs)

    def _start(self, job: Coroutine[None, None, None]) -> None:
        task = asyncio.create_task(job)
        self._jobs.add(task)
        task.add_done_callback(self._jobs.discard)


async def first_line(code: CodePlace) -> Place:
    if shutil.which("addr2line") is None:
        return UNKNOWN_PLACE
    start = await asyncio.to_thread(_find_function_start, code)
    if start is None:
        return UNKNOWN_PLACE
    file, address = start
    try:
        _, text, _ = await output_of(["addr2line", "-i", "-e", file, f"{address:x}"], TOOL_SECONDS)
    except (OSError, TimeoutError):
        return UNKNOWN_PLACE
    # Functions that are inlined there come first.
    name, line = parse_places(text)[-1]
    return safe_text(name), line


def _find_function_start(code: CodePlace) -> tuple[str, int] | None:
    """Return the file with the function's debug data, and the address where it begins there."""
    debug = debug_file(code)
    for file in paths_of(code.pid, code.path):
        with suppress(OSError, ElfError), closing(ElfFile(Path(file))) as elf:
            address = linked_address(elf, code)
            if address is None:
                continue
            with closing(ElfFile(debug or Path(file))) as symbols:
                for table in (".symtab", ".dynsym"):
                    for begin, size, _ in symbols.functions(table):
                        if begin <= address < begin + size:
                            return str(debug or file), begin
    return None
