"""Finds source lines of compiled functions in the background, and emits them.

At first a function has the line where it begins (`NativeLines.place`). If it matters, its samples
show in which line most of its time goes (`NativeLines.request_hottest_line`).
"""

from __future__ import annotations

import asyncio
import shutil
import time
from collections.abc import Awaitable, Callable, Collection, Coroutine
from contextlib import closing, suppress
from math import inf
from pathlib import Path

from kvtop.collectors.perf.annotate.source_lines import (
    UNKNOWN_LOCATION,
    AnnotateError,
    SampleRange,
    SourceLocation,
    addr2line,
    parse_locations,
)
from kvtop.events import FunctionLocation
from kvtop.profile.frames import Frame, FrameKind
from kvtop.symbols.elf import ElfFile, read_object
from kvtop.symbols.objects import CodeAddress, debug_file, linked_address
from kvtop.util.sanitize import safe_text


class NativeLines:
    def __init__(
        self,
        code_place: Callable[[Frame], CodeAddress | None],
        busiest: Callable[[Collection[Frame], SampleRange], Awaitable[list[FunctionLocation]]],
        emit: Callable[[FunctionLocation], object],
    ) -> None:
        self._code_place = code_place
        self._busiest = busiest
        self._emit = emit
        self._known: dict[Frame, SourceLocation] = {}
        self._looked_into_at: dict[Frame, float] = {}
        self._to_look_into: set[Frame] = set()
        self._turn = asyncio.Lock()
        """Only one addr2line runs at a time: for a large program it takes a CPU for a while."""
        self._jobs: set[asyncio.Task[None]] = set()

    def place(self, frame: Frame) -> SourceLocation:
        if frame.kind not in (FrameKind.NATIVE, FrameKind.INTERPRETER):
            return UNKNOWN_LOCATION
        known = self._known.get(frame)
        if known is None:
            code = self._code_place(frame)
            if code is None:
                return UNKNOWN_LOCATION  # it may be sampled yet
            if len(self._known) >= 5000:
                self._known.clear()
            known = self._known[frame] = UNKNOWN_LOCATION
            self._start(self._ask(frame, code))
        return known

    def source_of(self, frame: Frame) -> str:
        """Return ``file:line``, or '' if that is unknown."""
        file, line = self.place(frame)
        return f"{file}:{line}" if file else ""

    async def _ask(self, frame: Frame, code: CodeAddress) -> None:
        async with self._turn:
            place = await first_line(code)
        if place != UNKNOWN_LOCATION:
            self._known[frame] = place
            # Where most of its time goes says more.
            if frame not in self._looked_into_at:
                self._emit(FunctionLocation(time.monotonic(), frame.symbol, frame.object, *place))

    def request_hottest_line(self, frame: Frame) -> None:
        """Find out where in a function the time goes, and what is inlined there."""
        now = time.monotonic()
        if frame.kind is not FrameKind.NATIVE or now - self._looked_into_at.get(frame, -inf) < 60.0:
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
                for place in await self._busiest(wanted, SampleRange(now - 10.0, now)):
                    self._emit(place)

    async def wait_until_idle(self) -> None:
        """Wait until all that was asked for is known, or cannot be."""
        await asyncio.gather(*self._jobs)

    def _start(self, job: Coroutine[None, None, None]) -> None:
        task = asyncio.create_task(job)
        self._jobs.add(task)
        task.add_done_callback(self._jobs.discard)


async def first_line(code: CodeAddress) -> SourceLocation:
    """Return the source location where the function at ``code`` begins, or `UNKNOWN_LOCATION`."""
    if shutil.which("addr2line") is None:
        return UNKNOWN_LOCATION
    debug = await asyncio.to_thread(debug_file, code)
    address = await asyncio.to_thread(_find_function_start, code, debug)
    if address is None:
        return UNKNOWN_LOCATION
    try:
        text = await addr2line(code.pid, code.path, debug, [address], "-i")
    except (OSError, AnnotateError):
        return UNKNOWN_LOCATION
    # Functions that are inlined there come first.
    name, line = parse_locations(text)[-1]
    return safe_text(name), line


def _find_function_start(code: CodeAddress, debug: Path | None) -> int | None:
    """Return the linked address where the function at ``code`` begins."""

    def read(elf: ElfFile) -> int | None:
        address = linked_address(elf, code)
        if address is None:
            return None
        if debug is None:
            return _start_of_function_at(elf, address)
        with closing(ElfFile(debug)) as symbols:
            return _start_of_function_at(symbols, address)

    return read_object(code.pid, code.path, read)


def _start_of_function_at(elf: ElfFile, address: int) -> int | None:
    for table in (".symtab", ".dynsym"):
        for begin, size, _ in elf.functions(table):
            if begin <= address < begin + size:
                return begin
    return None
