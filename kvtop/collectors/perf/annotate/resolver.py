"""Finds the source lines of compiled functions in the background, and emits them.

At first, a function is shown with the line where it begins (`NativeLines.location`). For important
functions, the samples then show which line is the hottest (`NativeLines.request_hottest_line`).
"""

from __future__ import annotations

import asyncio
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable, Collection, Coroutine, Sequence
from contextlib import closing, nullcontext, suppress
from functools import partial
from math import inf
from pathlib import Path

from kvtop.collectors.base import StatusReporter
from kvtop.collectors.perf.annotate.source_lines import (
    NO_ADDR2LINE,
    UNKNOWN_LOCATION,
    AnnotateError,
    SampleRange,
    SourceLocation,
    addr2line,
    has_addr2line,
    parse_inlined,
)
from kvtop.model.events import SOURCE_LINES, Emit, FunctionLocation, Health, WaitSite
from kvtop.model.profile.frames import Frame, FrameKind
from kvtop.symbols.elf import ElfFile, read_object
from kvtop.symbols.gopclntab import go_table
from kvtop.symbols.objects import CodeAddress, debug_file, linked_address
from kvtop.util.bounded_dict import BoundedDict
from kvtop.util.sanitize import safe_text

_MAX_CACHED_FUNCTIONS = 5000
_REFRESH_SECONDS = 60.0
"""The hottest line of a function is looked up at most this often."""
_WAIT_SITE_REFRESH_SECONDS = 5.0
"""That costs nothing unless a thread was found blocked at a new address."""
_SAMPLE_WINDOW_SECONDS = 10.0
_MAX_WAIT_SECONDS = 10.0
"""For all lookups together. A target's user can stop each helper, and so use up its time limit."""
_TOO_SLOW = f"Some source lines are missing: their lookup took over {_MAX_WAIT_SECONDS:g} s."


class NativeLines(StatusReporter):
    """Looks up source locations on demand, without ever making the caller wait."""

    name = SOURCE_LINES

    def __init__(
        self,
        code_address: Callable[[Frame], CodeAddress | None],
        find_hottest: Callable[
            [Collection[Frame], SampleRange], Awaitable[list[FunctionLocation | WaitSite]]
        ],
        emit: Emit,
    ) -> None:
        self._code_address = code_address
        self._find_hottest = find_hottest
        self._emit = emit
        self.since: float | None = None
        """The time from which on samples count; None for the last few seconds."""
        self.sampled_until = inf
        """When sampling has ended. On a slow machine, the lookups come long after that."""
        self._first_lines = BoundedDict[Frame, SourceLocation](_MAX_CACHED_FUNCTIONS)
        self._first_pending: dict[Frame, CodeAddress] = {}
        self._hottest_requested_at: dict[Frame, float] = {}
        self._hottest_pending: set[Frame] = set()
        self._unresolved: set[Frame] = set()
        """The functions whose hottest line is being looked up for the first time."""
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
            known = self._first_lines[frame] = UNKNOWN_LOCATION
            self._first_pending[frame] = code
            if len(self._first_pending) == 1:  # Otherwise a task is already waiting for this batch.
                self._start(self._resolve_first_lines())
        return known

    def source_of(self, frame: Frame) -> str:
        """Return ``file:line``, or '' if that is unknown."""
        file, line = self.location(frame)
        return f"{file}:{line}" if file else ""

    async def _resolve_first_lines(self) -> None:
        """Look up each object once: that starts processes, which compete with the target."""
        await asyncio.sleep(0)  # Textual starts tasks at once, before the other rows have asked.
        async with self._lookup_lock:
            wanted, self._first_pending = self._first_pending, {}
            by_object = defaultdict[tuple[int, str], dict[Frame, CodeAddress]](dict)
            for frame, code in wanted.items():
                by_object[code.pid, code.path][frame] = code
            for functions in by_object.values():
                locations = await first_lines(list(functions.values()))
                for frame, code in functions.items():
                    if code in locations:
                        self._set_first_line(frame, locations[code])

    def _set_first_line(self, frame: Frame, location: SourceLocation) -> None:
        self._first_lines[frame] = location
        # The hottest line is more useful, so do not overwrite it.
        if frame not in self._hottest_requested_at:
            self._emit(FunctionLocation(time.monotonic(), frame.symbol, frame.object, *location))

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
        if not has_addr2line():
            self._report(self._emit, Health.UNAVAILABLE, NO_ADDR2LINE)
        if frame not in self._hottest_requested_at:
            self._unresolved.add(frame)
        self._hottest_requested_at[frame] = now
        self._hottest_pending.add(frame)
        if len(self._hottest_pending) == 1:  # otherwise a task is already waiting for this batch
            self._look_up(now)

    @property
    def has_unresolved(self) -> bool:
        """Whether the first answer to a `request_hottest_line` is outstanding."""
        return bool(self._unresolved and self._jobs)

    def _look_up(self, now: float) -> None:
        self._last_lookup_at = now
        self._start(self._resolve_hottest_lines(now))

    async def _resolve_hottest_lines(self, now: float) -> None:
        async with self._lookup_lock:
            wanted, self._hottest_pending = self._hottest_pending, set()
            end = min(now, self.sampled_until)
            since = end - _SAMPLE_WINDOW_SECONDS if self.since is None else self.since
            # If this fails, the function is reported without a line.
            with suppress(OSError):
                for location in await self._find_hottest(wanted, SampleRange(since, now)):
                    self._emit(location)
            self._unresolved -= wanted

    async def wait_until_idle(self) -> None:
        """Wait until all pending lookups have finished, but for `_MAX_WAIT_SECONDS` at most."""
        if not self._jobs:
            return
        done, pending = await asyncio.wait(self._jobs, timeout=_MAX_WAIT_SECONDS)
        await asyncio.gather(*done)
        if pending:
            self._report(self._emit, Health.DEGRADED, _TOO_SLOW)

    def _start(self, job: Coroutine[None, None, None]) -> None:
        task = asyncio.create_task(job)
        self._jobs.add(task)
        task.add_done_callback(self._jobs.discard)


async def first_lines(codes: Sequence[CodeAddress]) -> dict[CodeAddress, SourceLocation]:
    """Return where functions begin, if that is known. They must be of one process and object."""
    pid, path = codes[0].pid, codes[0].path
    in_go = await asyncio.to_thread(read_object, pid, path, partial(_first_lines_in_go, codes))
    others = [code for code in codes if code not in (in_go or {})]
    return (in_go or {}) | (await _first_lines_in_dwarf(others) if others else {})


async def _first_lines_in_dwarf(codes: Sequence[CodeAddress]) -> dict[CodeAddress, SourceLocation]:
    if not has_addr2line():
        return {}
    pid, path = codes[0].pid, codes[0].path
    debug = await asyncio.to_thread(debug_file, codes[0])
    find_starts = partial(_function_starts, codes, debug)
    starts = await asyncio.to_thread(read_object, pid, path, find_starts) or {}
    try:
        text = await addr2line(pid, path, debug, list(starts.values()), "-a", "-i", "-f")
    except (OSError, AnnotateError):
        return {}
    # The last function at an address is the one itself. Those before it are inlined there.
    return {
        code: (safe_text(functions[-1].file), functions[-1].line)
        for code, functions in zip(starts, parse_inlined(text), strict=False)
        if functions and functions[-1].file
    }


def _first_lines_in_go(
    codes: Sequence[CodeAddress], elf: ElfFile
) -> dict[CodeAddress, SourceLocation]:
    """Leave out what is not Go. An inlined function gets the line that was sampled."""
    table, lines = go_table(elf), {}
    if table is None:
        return {}
    for code in codes:
        address = linked_address(elf, code)
        if address is None or (start := table.function_start(address)) is None:
            continue
        inlined = [each for each in table.locations(address)[1:] if each.function == code.symbol]
        if locations := inlined or table.locations(start):
            lines[code] = safe_text(locations[0].file), locations[0].line
    return lines


def _function_starts(
    codes: Sequence[CodeAddress], debug: Path | None, elf: ElfFile
) -> dict[CodeAddress, int]:
    """Return the linked address at which the function of each code begins."""
    starts = {}
    with nullcontext(elf) if debug is None else closing(ElfFile(debug)) as symbols:
        for code in codes:
            address = linked_address(elf, code)
            start = None if address is None else _start_of_function_at(symbols, address)
            if start is not None:
                starts[code] = start
    return starts


def _start_of_function_at(elf: ElfFile, address: int) -> int | None:
    for table in (".symtab", ".dynsym"):
        for begin, size, _ in elf.functions(table):
            if begin <= address < begin + size:
                return begin
    return None
