"""Finds the source lines of compiled functions in the background, and emits them.

At first, a function is shown with the line where it begins (`NativeLines.location`). For important
functions, the samples then show which line is the hottest (`NativeLines.request_hottest_line`).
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
from kvtop.events import FunctionLocation, WaitSite
from kvtop.profile.frames import Frame, FrameKind
from kvtop.symbols.elf import ElfFile, read_object
from kvtop.symbols.gopclntab import go_table
from kvtop.symbols.objects import CodeAddress, debug_file, linked_address
from kvtop.util.sanitize import safe_text

_MAX_CACHED_FUNCTIONS = 5000
_REFRESH_SECONDS = 60.0
"""The hottest line of a function is looked up at most this often."""
_WAIT_SITE_REFRESH_SECONDS = 5.0
"""That costs nothing unless a thread was found blocked at a new address."""
_SAMPLE_WINDOW_SECONDS = 10.0


class NativeLines:
    """Looks up source locations on demand, without ever making the caller wait."""

    def __init__(
        self,
        code_address: Callable[[Frame], CodeAddress | None],
        find_hottest: Callable[
            [Collection[Frame], SampleRange], Awaitable[list[FunctionLocation | WaitSite]]
        ],
        emit: Callable[[FunctionLocation | WaitSite], object],
    ) -> None:
        self._code_address = code_address
        self._find_hottest = find_hottest
        self._emit = emit
        self.since: float | None = None
        """The time from which on samples count; None for the last few seconds."""
        self._first_lines: dict[Frame, SourceLocation] = {}
        self._hottest_requested_at: dict[Frame, float] = {}
        self._hottest_pending: set[Frame] = set()
        self._last_lookup_at = -inf
        self._lookup_lock = asyncio.Lock()
        """Only one addr2line runs at a time, because a large program keeps it busy for a while."""
        self._jobs: set[asyncio.Task[None]] = set()

    def location(self, frame: Frame) -> SourceLocation:
        """Return where a function begins. If that is not known yet, start looking it up."""
        if frame.kind not in (FrameKind.NATIVE, FrameKind.INTERPRETER):
            return UNKNOWN_LOCATION
        known = self._first_lines.get(frame)
        if known is None:
            code = self._code_address(frame)
            if code is None:
                return UNKNOWN_LOCATION  # not cached, because it may still be sampled
            if len(self._first_lines) >= _MAX_CACHED_FUNCTIONS:
                self._first_lines.clear()
            known = self._first_lines[frame] = UNKNOWN_LOCATION
            self._start(self._resolve_first_line(frame, code))
        return known

    def source_of(self, frame: Frame) -> str:
        """Return ``file:line``, or '' if that is unknown."""
        file, line = self.location(frame)
        return f"{file}:{line}" if file else ""

    async def _resolve_first_line(self, frame: Frame, code: CodeAddress) -> None:
        async with self._lookup_lock:
            location = await first_line(code)
        if location != UNKNOWN_LOCATION:
            self._first_lines[frame] = location
            # The hottest line is more useful, so do not overwrite it.
            if frame not in self._hottest_requested_at:
                self._emit(
                    FunctionLocation(time.monotonic(), frame.symbol, frame.object, *location)
                )

    def request_hottest_line(self, frame: Frame) -> None:
        """Start looking up a function's hottest line, and the functions inlined into it."""
        if frame.kind is not FrameKind.NATIVE:
            return
        now = time.monotonic()
        if now - self._hottest_requested_at.get(frame, -inf) < _REFRESH_SECONDS:
            if now - self._last_lookup_at >= _WAIT_SITE_REFRESH_SECONDS:
                self._look_up(now)  # Without a function, this finds only new wait sites.
            return
        if self._code_address(frame) is None:
            return
        self._hottest_requested_at[frame] = now
        self._hottest_pending.add(frame)
        if len(self._hottest_pending) == 1:  # otherwise a task is already waiting for this batch
            self._look_up(now)

    def _look_up(self, now: float) -> None:
        self._last_lookup_at = now
        self._start(self._resolve_hottest_lines(now))

    async def _resolve_hottest_lines(self, now: float) -> None:
        async with self._lookup_lock:
            wanted, self._hottest_pending = self._hottest_pending, set()
            since = now - _SAMPLE_WINDOW_SECONDS if self.since is None else self.since
            # If this fails, the function is reported without a line.
            with suppress(OSError):
                for location in await self._find_hottest(wanted, SampleRange(since, now)):
                    self._emit(location)

    async def wait_until_idle(self) -> None:
        """Wait until all pending lookups have finished."""
        await asyncio.gather(*self._jobs)

    def _start(self, job: Coroutine[None, None, None]) -> None:
        task = asyncio.create_task(job)
        self._jobs.add(task)
        task.add_done_callback(self._jobs.discard)


async def first_line(code: CodeAddress) -> SourceLocation:
    """Return the source location where the function at ``code`` begins, or `UNKNOWN_LOCATION`."""
    if location := await asyncio.to_thread(_first_line_in_go, code):
        return location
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
    # The last location is the function itself. Those before it are inlined there.
    name, line = parse_locations(text)[-1]
    return safe_text(name), line


def _first_line_in_go(code: CodeAddress) -> SourceLocation | None:
    """Return None unless the code is Go. An inlined function gets the line that was sampled."""

    def read(elf: ElfFile) -> SourceLocation | None:
        table = go_table(elf)
        address = None if table is None else linked_address(elf, code)
        if table is None or address is None or (start := table.function_start(address)) is None:
            return None
        inlined = [each for each in table.locations(address)[1:] if each.function == code.symbol]
        locations = inlined or table.locations(start)
        return (safe_text(locations[0].file), locations[0].line) if locations else None

    return read_object(code.pid, code.path, read)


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
