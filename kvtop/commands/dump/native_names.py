"""Resolves native stack addresses to functions and lines, opening files through the gateway."""

from __future__ import annotations

import time
from bisect import bisect_right
from collections import defaultdict
from collections.abc import Collection, Iterator
from functools import cache

from msgspec import Struct

from kvtop.linux import gateway
from kvtop.linux.procfs import read_mappings
from kvtop.model.profile.code_origin import wants_source_lines
from kvtop.model.profile.frames import TRUNCATED_FRAME, UNKNOWN_SYMBOL, make_frame
from kvtop.model.profile.source_calls import frames_at
from kvtop.model.profile.stacks import StackTable
from kvtop.model.thread_dump import SeenStack
from kvtop.symbols.dwarf.reader import DwarfReader, missing_lines_note
from kvtop.symbols.elf import ElfFile, best_symbol_table, read_object
from kvtop.symbols.gopclntab import SCHEDULER_ROOT, go_frames, go_table
from kvtop.symbols.objects import CodeAddress, ObjectSymbols

_SECONDS_TO_DOWNLOAD = 0.5
"""Timeout for a debuginfod lookup. It is long enough to find a file in the local cache."""
_UNKNOWN = (make_frame(UNKNOWN_SYMBOL, UNKNOWN_SYMBOL),)


class NativeStack(Struct, frozen=True):
    """The addresses on a stack, the innermost first."""

    pid: int
    addresses: tuple[int, ...]
    reaches_root: bool
    """Whether unwinding reached the outermost frame, according to the unwind tables. Go has no such
    tables.
    """


class NativeNames:
    """Symbolizes native stacks until a monotonic deadline, reading each object file once."""

    def __init__(self, stacks: Collection[NativeStack], deadline: float) -> None:
        self.notes: list[str] = []
        self._deadline = deadline
        self._symbols = ObjectSymbols(_SECONDS_TO_DOWNLOAD)
        self._table = StackTable()
        self._codes = dict(_code_addresses(stacks))
        self._frames: dict[CodeAddress, SeenStack] = {}
        by_object = defaultdict[tuple[int, str], set[CodeAddress]](set)
        for code in self._codes.values():
            by_object[code.pid, code.path].add(code)
        for (pid, path), codes in by_object.items():
            if time.monotonic() < deadline:
                self._name_in_object(pid, path, codes)

    def of(self, stack: NativeStack) -> SeenStack:
        """Return the symbolized frames of a stack that was passed to the constructor."""
        codes = (self._codes[stack.pid, address] for address in reversed(stack.addresses))
        calls = tuple(call for code in codes for call in self._frames.get(code, _UNKNOWN))
        symbols, table = [call.symbol for call in calls], self._table
        if SCHEDULER_ROOT in symbols:
            return calls[symbols.index(SCHEDULER_ROOT) :]
        stack_id = table.stack_id([table.intern(call) for call in calls])
        if calls and not stack.reaches_root and table.is_truncated(stack_id):
            return TRUNCATED_FRAME, *calls
        return calls

    def _name_in_object(self, pid: int, path: str, codes: set[CodeAddress]) -> None:
        def read(elf: ElfFile) -> dict[CodeAddress, int]:
            """Symbolize the addresses in ``elf``, and return those that still need source lines.

            The result maps each of them to its link-time address.
            """
            go, functions = go_table(elf), cache(lambda: best_symbol_table(pid, path, elf))
            without_line = {}
            for code in codes:
                if (linked := elf.address(code.address)) is None or self._is_late:
                    continue
                if go is not None and (locations := go.locations(linked)):
                    self._frames[code] = tuple(go_frames(pid, path, locations, path))
                    continue
                table = functions()
                self._name(code, table.public_name(linked) if table else None)
                if wants_source_lines(self._frames[code][0]):
                    without_line[code] = linked
            return without_line

        is_file = path.startswith("/") and not any(code.raw for code in codes)
        if is_file and (without_line := read_object(pid, path, read)):
            self._add_lines(without_line)
        for code in codes - self._frames.keys():
            self._name(code, None)

    @property
    def _is_late(self) -> bool:
        return time.monotonic() > self._deadline

    def _name(self, code: CodeAddress, name: str | None) -> None:
        if name is None and code.path.startswith("/") and not self._is_late:
            name = self._symbols.name(code.pid, code.path, code.address)
        shown = code.path.removesuffix(" (deleted)")
        if name is not None and not code.raw and not self._is_late:
            shown = self._symbols.static_library(code.pid, code.path, name) or shown
        frame = make_frame(name or UNKNOWN_SYMBOL, shown)
        self._frames[code] = (frame,)

    def _add_lines(self, linked: dict[CodeAddress, int]) -> None:
        any_code = next(iter(linked))
        if (reader := DwarfReader.open(any_code)) is None:
            return
        calls = reader.read_once(linked.values(), self._deadline - time.monotonic())
        for code, address in linked.items():
            self._frames[code] = tuple(frames_at(self._frames[code][0], calls[address]))
        if reader.problem and not self.notes:
            self.notes.append(missing_lines_note(any_code.path, reader.problem))


def _code_addresses(
    stacks: Collection[NativeStack],
) -> Iterator[tuple[tuple[int, int], CodeAddress]]:
    """Yield ((PID, address), location) for each address on the stacks.

    The location is an offset in the mapped file, or else an address in the process's perf map.
    Processes that map the same file and have the same permissions share their locations, so that
    the file is read only once.
    """
    readers: dict[object, int] = {}
    for pid in {stack.pid for stack in stacks}:
        mappings, context = list(read_mappings(pid)), gateway.context_of(pid)
        for address in {pc for stack in stacks if stack.pid == pid for pc in stack.addresses}:
            index = bisect_right(mappings, address, key=lambda mapping: mapping.start) - 1
            code = CodeAddress(pid, f"/tmp/perf-{pid}.map", address, raw=True)
            if index >= 0 and address < mappings[index].end:
                start, _, offset, device, inode, file = mappings[index]
                if file and not file.startswith(("/memfd:", "[anon")):
                    reader = readers.setdefault((context, device, inode, file), pid)
                    code = CodeAddress(reader, file, address - start + offset, raw=False)
            yield (pid, address), code
