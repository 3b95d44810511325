"""Finds the source lines at which compiled functions are blocked.

A function's hottest line comes from CPU samples, and says nothing about where it waits. So the
addresses on the stacks of blocked threads are noted, and resolved when any line is wanted.
"""

from __future__ import annotations

import asyncio
import time
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import suppress
from itertools import pairwise
from typing import NamedTuple

from msgspec import Struct

from kvtop.collectors.perf.annotate.source_lines import AnnotateError, Inlined, functions_at
from kvtop.model.events import WaitSite
from kvtop.model.profile.code_origin import CodeOrigin, code_origin
from kvtop.model.profile.frames import Frame, make_frame
from kvtop.model.profile.labels import strip_arguments
from kvtop.model.profile.languages.go import GO
from kvtop.symbols.elf import ElfFile, read_object
from kvtop.symbols.objects import CodeAddress, debug_file, linked_address
from kvtop.util.sanitize import safe_text

_MAX_CALLS = 2000
_MAX_CALLS_PER_STACK = 5
"""Enough to get past a few wrappers."""
_MAX_BYTES_OF_SHORT_FUNCTION = 256
_BYTES_BETWEEN_PROBES = 4
"""The lines of a short function are looked up at this distance, which is about one instruction."""


class _Call(NamedTuple):
    function: Frame
    callee: str
    code: CodeAddress


class _Addresses(Struct, frozen=True):
    """Linked addresses."""

    call: int
    body: Sequence[int] = ()
    """All over the function, if it is short."""


class WaitSiteFinder:
    """Resolves each call once."""

    def __init__(self) -> None:
        self._seen: set[tuple[Frame, str, int]] = set()
        self._pending = defaultdict[str, list[_Call]](list)
        """By the path of the object."""
        self._lines: dict[tuple[str, str, str], int] = {}

    def note(self, stack: Sequence[tuple[Frame, CodeAddress | None]]) -> None:
        """Note the application's innermost calls on a stack that starts at the leaf."""
        calls = [
            _Call(frame, callee.symbol, code)
            for (callee, _), (frame, code) in pairwise(stack)
            if code is not None and not frame.file and code_origin(frame) >= CodeOrigin.ENTRY_POINT
        ]
        for call in calls[:_MAX_CALLS_PER_STACK]:
            key = call.function, call.callee, call.code.address
            if key not in self._seen and len(self._seen) < _MAX_CALLS:
                self._seen.add(key)
                self._pending[call.code.path].append(call)

    async def resolve(self) -> list[WaitSite]:
        """Return the sites of the calls that were noted since the last time."""
        pending, self._pending = self._pending, defaultdict(list)
        sites = []
        for calls in pending.values():
            with suppress(OSError, AnnotateError):
                sites += await self._resolve_in_object(calls)
        return sites

    async def _resolve_in_object(self, calls: Sequence[_Call]) -> list[WaitSite]:
        code = calls[-1].code
        linked = await asyncio.to_thread(_link, calls)
        wanted = sorted(
            {address for each in linked.values() for address in (each.call, *each.body)}
        )
        debug = await asyncio.to_thread(debug_file, code)
        functions = dict(zip(wanted, await functions_at(code, debug, wanted), strict=True))
        sites: list[WaitSite] = []
        for call, addresses in linked.items():
            lines = [functions[probe][-1].line for probe in addresses.body if functions.get(probe)]
            span = max(lines) - min(lines) + 1 if lines else 0
            at_call = functions[addresses.call]
            if call.function.language == GO.name and at_call:
                # Inlined functions have frames, and so calls, of their own.
                span = span if at_call[-1].symbol == call.function.symbol else 0
                at_call = [each for each in at_call if each.symbol == call.function.symbol][:1]
            sites += self._sites(call, at_call, span)
        return sites

    def _sites(self, call: _Call, functions: Sequence[Inlined], span: int) -> Iterator[WaitSite]:
        """Yield a site for the function itself, which is last, and for each one inlined there."""
        for function in functions:
            is_inlined = function is not functions[-1]
            frame = (
                make_frame(function.symbol, call.function.object) if is_inlined else call.function
            )
            if not function.line or code_origin(frame) < CodeOrigin.ENTRY_POINT:
                continue
            symbol = strip_arguments(frame.symbol) if is_inlined else frame.symbol
            key = symbol, frame.object, call.callee
            if self._lines.setdefault(key, function.line) != function.line:
                self._lines[key] = 0
            file, line = safe_text(function.file), self._lines[key]
            yield WaitSite(time.monotonic(), *key, file, line, 0 if is_inlined else span)


def _link(calls: Sequence[_Call]) -> dict[_Call, _Addresses]:
    def read(elf: ElfFile) -> dict[_Call, _Addresses]:
        linked = {
            call: address
            for call in calls
            if (address := linked_address(elf, call.code)) is not None
        }
        ordered = sorted(linked.values())
        bodies = {}
        for begin, size, _ in elf.functions(".symtab"):
            if size <= _MAX_BYTES_OF_SHORT_FUNCTION:
                for address in ordered[
                    bisect_left(ordered, begin) : bisect_left(ordered, begin + size)
                ]:
                    bodies[address] = range(begin, begin + size, _BYTES_BETWEEN_PROBES)
        return {
            call: _Addresses(address, bodies.get(address, ())) for call, address in linked.items()
        }

    return read_object(calls[-1].code.pid, calls[-1].code.path, read) or {}
