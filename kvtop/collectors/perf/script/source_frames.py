"""Resolves each sampled address to a function, a source line and any inlined functions.

Each address is looked up once. Samples do not wait for a slow lookup. Their frame gets a *ticket*,
a placeholder that a `LateFrames` event later replaces in all stacks, including those in a
recording:

    1.0 s   a sample      main > commit (ticket 7) > usleep
    8.0 s   LateFrames    ticket 7 is commit at line 22, and wait_for_quorum at line 10
            that sample   main > commit:22 > wait_for_quorum:10 > usleep
"""

from __future__ import annotations

import threading
import time
from collections import defaultdict
from collections.abc import Iterable, Iterator
from itertools import count
from typing import NamedTuple

from msgspec import Struct
from msgspec.structs import replace

from kvtop.model.events import LateFrame, LateFrames, SourceCall
from kvtop.model.profile.code_origin import wants_source_lines
from kvtop.model.profile.frames import Frame, FrameKind
from kvtop.model.profile.source_calls import frames_at
from kvtop.symbols.dwarf.reader import Calls, DwarfReader, missing_lines_note
from kvtop.symbols.elf import ElfFile, read_object
from kvtop.symbols.objects import CodeAddress, linked_address
from kvtop.util.bounded_dict import BoundedDict
from kvtop.util.formatting import plural

_MAX_OBJECTS = 256
"""Cap on cached binaries with debug information, because each keeps a file open."""
_MAX_OBJECTS_WITHOUT_LINES = 20_000
_MAX_ADDRESSES = 100_000
_LATE_FRAMES_PER_EVENT = 256
"""Cap on the frames per `LateFrames` event, so that each event fits on one line of a recording."""
_tickets = count(1)
"""Numbers the placeholder frames. It is global because all streams share one stack table."""


class _Object(Struct, frozen=True):
    name: str
    elf: ElfFile
    """The ELF file, already closed. Its segment headers are used to convert addresses."""
    reader: DwarfReader


class DebugAddress(NamedTuple):
    """A link-time address in an object that has debug information."""

    reader: DwarfReader
    address: int


class SourceFrames:
    """Resolves addresses to source lines and inlined functions, and caches the results.

    It stores no frame IDs, so it survives compaction of the stack table. Blocking methods may be
    called from any thread.
    """

    def __init__(self) -> None:
        self._objects: dict[str, _Object] = {}
        self._without_lines = BoundedDict[str, None](_MAX_OBJECTS_WITHOUT_LINES)
        self._lock = threading.Lock()
        self._calls = BoundedDict[DebugAddress, Calls](_MAX_ADDRESSES)
        self._open_tickets: dict[DebugAddress, list[Frame]] = {}
        self._late: list[LateFrame] = []

    def overwritten_paths(self) -> set[str]:
        """Return the paths of binaries overwritten since their debug information was opened."""
        with self._lock:
            return {
                path for path, found in self._objects.items() if found.reader.notice_overwrite()
            }

    def locate(self, function: Frame, code: CodeAddress) -> DebugAddress | None:
        """Return the `DebugAddress` with which to look up source lines, or None. This blocks."""
        if code.path in self._without_lines or not wants_source_lines(function):
            return None
        if (found := self._objects.get(code.path)) is None:
            reader = DwarfReader.open(code)
            elf = None if reader is None else read_object(code.pid, code.path, lambda elf: elf)
            if reader is None or elf is None:
                self._without_lines[code.path] = None
                return None
            found = self._add_object(code.path, _Object(function.object, elf, reader))
            found.reader.ask(())  # Its helper starts up while the other addresses are collected.
        address = linked_address(found.elf, code)
        return None if address is None else DebugAddress(found.reader, address)

    def _add_object(self, path: str, new: _Object) -> _Object:
        with self._lock:
            if len(self._objects) >= _MAX_OBJECTS:
                oldest = self._objects.pop(next(iter(self._objects))).reader
                oldest.close()
                for address in [address for address in self._calls if address.reader is oldest]:
                    del self._calls[address]
            return self._objects.setdefault(path, new)

    def look_for_new_files(self) -> None:
        """Clear the cache of binaries without source lines, after debug files were downloaded."""
        self._without_lines.clear()

    def look_up(self, addresses: Iterable[DebugAddress], timeout: float) -> None:
        """Request source lines for uncached addresses, and wait up to ``timeout`` seconds.

        Readers that are still busy with earlier addresses are not waited for.
        """
        self._take_answers()
        new = defaultdict[DwarfReader, list[int]](list)
        for address in addresses:
            if address not in self._calls:
                new[address.reader].append(address.address)
        prompt_readers = [reader for reader in new if not reader.is_busy]
        for reader, wanted in new.items():
            reader.ask(wanted)
        self._wait_for(prompt_readers, timeout)

    def frames(self, function: Frame, address: DebugAddress) -> list[Frame]:
        """Return the frames at an address, or a placeholder frame while the lookup is pending."""
        with self._lock:
            if (calls := self._calls.get(address)) is not None:
                return frames_at(function, calls)
            if address not in self._open_tickets:
                self._open_tickets[address] = [with_ticket(function)]
                address.reader.ask([address.address])
            return self._open_tickets[address][:1]

    def redeem(self, function: Frame, address: DebugAddress | None) -> None:
        """Look up the source lines of a placeholder frame that was waiting for a symbol download.

        `late_frames` later yields its replacement, which has no source lines if ``address`` is
        None.
        """
        with self._lock:
            if address is None:
                self._late.append(_late_frame(function, ()))
            else:
                self._open_tickets.setdefault(address, []).append(function)
                address.reader.ask([address.address])

    @property
    def is_waiting(self) -> bool:
        """Whether any placeholder frames have yet to be replaced."""
        return bool(self._open_tickets or self._late)

    def wait(self, timeout: float) -> None:
        """Block until all pending lookups finish, or for at most ``timeout`` seconds."""
        self._wait_for(self._readers(), timeout)

    def late_frames(self) -> Iterator[LateFrames]:
        """Yield events that replace the placeholder frames whose lookups have finished."""
        self._take_answers()
        with self._lock:
            late, self._late = self._late, []
        for start in range(0, len(late), _LATE_FRAMES_PER_EVENT):
            yield LateFrames(time.monotonic(), tuple(late[start : start + _LATE_FRAMES_PER_EVENT]))

    @property
    def problem(self) -> str:
        """A message about the first binary whose source lines cannot be read, or ''."""
        with self._lock:
            failed = [found for found in self._objects.values() if found.reader.problem]
        if not failed:
            return ""
        first, *others = failed
        note = missing_lines_note(first.name, first.reader.problem)
        return (
            f"{note} They are also missing in {plural(len(others), 'other file')}."
            if others
            else note
        )

    def close(self) -> None:
        """Stop the DWARF helper processes. Unresolved frames are left without source lines."""
        for reader in self._readers():
            reader.close()

    def _readers(self) -> set[DwarfReader]:
        with self._lock:
            readers = {found.reader for found in self._objects.values()}
            return readers | {address.reader for address in self._open_tickets}

    def _wait_for(self, readers: Iterable[DwarfReader], timeout: float) -> None:
        deadline = time.monotonic() + timeout
        for reader in readers:
            reader.wait(deadline - time.monotonic())
        self._take_answers()

    def _take_answers(self) -> None:
        for reader in self._readers():
            with self._lock:
                for linked, calls in reader.take_answers().items():
                    address = DebugAddress(reader, linked)
                    self._calls[address] = calls
                    waiting = self._open_tickets.pop(address, ())
                    self._late += (_late_frame(function, calls) for function in waiting)


def with_ticket(function: Frame) -> Frame:
    """Return a copy of a frame with a unique ticket number, so that it can be replaced later."""
    return replace(function, ticket=next(_tickets))


def _late_frame(function: Frame, calls: Calls) -> LateFrame:
    outermost, *inlined = calls or [SourceCall("", "", 0)]
    if not outermost.symbol and function.kind is not FrameKind.UNKNOWN:
        outermost = replace(outermost, symbol=function.symbol)
    return LateFrame(function.ticket, (outermost, *inlined))
