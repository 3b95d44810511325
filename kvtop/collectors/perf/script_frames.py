"""Finds the functions that the lines of a stack stand for, in the text of ``perf script``.

A line has an address, a function and its object:

                1fb2 work (/srv/program)

If perf has no name for the function, `ObjectSymbols` looks for one. A name that a server has to
send first (debuginfod) is put in its place later.
"""

from __future__ import annotations

import asyncio
import re
import threading
import time
from collections.abc import Mapping
from dataclasses import replace
from typing import Any, NamedTuple, cast

from kvtop.collectors.perf.stack_quality import JIT_CODE, KERNEL_OBJECT, KERNEL_SPACE
from kvtop.collectors.perf.unwinding import keeps_frame_pointers
from kvtop.profile.frames import UNKNOWN_SYMBOL, Frame, FrameKind, unsymbolized_address
from kvtop.profile.stacks import StackTable
from kvtop.symbols.gopclntab import dependency_module
from kvtop.symbols.objects import CodeAddress, ObjectSymbols, resolve_cython_generator
from kvtop.symbols.perf_map import map_pid

# The object is what stands in the last parentheses that open with a path or a bracket.
_LINE = re.compile(r"\s*([0-9a-f]{1,16}) (?:(.*) )?\(([/\[].*)\)", re.DOTALL)
_OTHER_LINE = re.compile(r"\s*([0-9a-f]{1,16}) ?(.*?)(?: \(([^()]*)\))?", re.DOTALL)
_USUAL_LINE = re.compile(r"\t[ 0-9a-f]{16} \S")
_FUNCTION_AT = 18
"""In a usual line the address ends here; the rest is the same for the whole function."""
_CALLED_BY_STARTS = frozenset(
    ("__libc_start_call_main", "start_thread", "runtime.goexit", "runtime.goexit.abi0")
)


class _ResolvedLine(NamedTuple):
    """What a line of a stack means, as far as finding that out needs the target's files."""

    code: CodeAddress
    shown_symbol: str
    object_name: str
    perf_has_name: bool
    is_in_perf_map: bool
    lacks_frame_pointers: bool


class FrameParser:
    """Turns lines into ids of frames; the parameters are those of `ScriptParser`."""

    def __init__(
        self,
        table: StackTable,
        renamed: Mapping[str, str] | None,
        cache_size: int,
        symbols: ObjectSymbols | None,
    ) -> None:
        self._table = table
        self._renamed = {} if renamed is None else renamed
        self._symbols = symbols
        self._cache_size = cache_size
        self._frames: dict[str, int] = {}
        """By line; where perf knows the function's name, by the line without the address."""
        self._place_by_frame: dict[Frame, CodeAddress] = {}
        self._awaiting_name: dict[int, tuple[Frame, str]] = {}
        """Functions whose names are being fetched, and their file's path; old ids are skipped."""
        self._names_updated_at = 0.0
        self._prefetched: dict[str, _ResolvedLine | None] = {}
        self._symbols_lock = threading.Lock()
        """The thread of a cancelled stream may still use ``symbols`` when the next one starts."""
        self.by_frame_pointers = False
        """Whether perf unwinds by frame pointers."""
        self.without_frame_pointer: set[int] = set()
        """Functions that keep none, so that their callers are missing in stacks."""
        self.called_by_starts: set[int] = set()
        """Functions that only the beginnings of threads call."""
        self.unnamed_code: set[int] = set()
        """Functions without a name that were compiled at run time."""

    def parse(self, lines: list[str], pid: int) -> list[int]:
        known = self._frames.get
        frames = [known(line[_FUNCTION_AT:]) for line in lines]
        if None not in frames:
            return cast(list[int], frames)
        for at, line in enumerate(lines):
            if frames[at] is None:
                frames[at] = known(line)
            if frames[at] is None:
                frames[at] = self._parse_line(line, pid)
        return [frame for frame in frames if frame is not None]

    def is_known(self, line: str) -> bool:
        """Return whether a line can be parsed without reading any file."""
        return line[_FUNCTION_AT:] in self._frames or line in self._frames

    async def prefetch(self, pid_by_line: Mapping[str, int]) -> None:
        """Read the files that these lines need in a thread, so that `parse` does not block."""

        def resolve_all() -> dict[str, _ResolvedLine | None]:
            with self._symbols_lock:
                return {line: self._resolve(line, pid) for line, pid in pid_by_line.items()}

        self._prefetched = await asyncio.to_thread(resolve_all)

    def _resolve(self, line: str, pid: int) -> _ResolvedLine | None:
        """Look a line up in the target's files; None if it is no frame. Changes no table."""
        # Where the end is missing, looking for it would take the square of the line's length.
        parts = _LINE.fullmatch(line) if line.endswith(")") else None
        parts = parts or _OTHER_LINE.fullmatch(line)
        # perf prints return addresses less one: this was 0, which ends a stack.
        if parts is None or parts[1] == "f" * 16:
            return None
        address = int(parts[1], 16)
        symbol, path = parts[2] or UNKNOWN_SYMBOL, parts[3] or UNKNOWN_SYMBOL
        perf_has_name = symbol != UNKNOWN_SYMBOL
        if self._symbols is None or not self._symbols.may_open(path):
            # Text from a file: the paths and PIDs in it say nothing about this machine.
            code = CodeAddress(pid, path, address, True, symbol)
            object_name = self._object_name(path, address)
            return _ResolvedLine(code, symbol, object_name, perf_has_name, False, False)
        is_file = path.startswith("/")
        # Of code compiled at run time perf may print an old name: it reads the map only once.
        is_in_map = map_pid(path) is not None
        if is_file and (is_in_map or not perf_has_name):
            symbol = self._symbols.name(pid, path, address) or symbol
        pid = self._symbols.reader_pid(pid)
        checks_frame_pointers = self.by_frame_pointers and is_file and not is_in_map
        return _ResolvedLine(
            CodeAddress(pid, path, address, self._symbols.raw, symbol),
            shown_symbol=resolve_cython_generator(pid, path, symbol),
            object_name=dependency_module(pid, path, symbol) or self._object_name(path, address),
            perf_has_name=perf_has_name,
            is_in_perf_map=is_in_map,
            lacks_frame_pointers=checks_frame_pointers and not keeps_frame_pointers(pid, path),
        )

    def _parse_line(self, line: str, pid: int) -> int | None:
        is_prefetched = line in self._prefetched
        resolved = self._prefetched.pop(line) if is_prefetched else self._resolve(line, pid)
        if resolved is None:
            return None
        frame_id = self._table.frame_id(resolved.shown_symbol, resolved.object_name)
        if not resolved.perf_has_name:
            self._await_name(frame_id, resolved.code.path)
        if resolved.lacks_frame_pointers:
            self.without_frame_pointer.add(frame_id)
        self._note_properties(frame_id, resolved.code)
        has_final_name = resolved.perf_has_name and not resolved.is_in_perf_map
        key = line[_FUNCTION_AT:] if has_final_name and _USUAL_LINE.match(line) else line
        clear_if_full(self._frames, self._cache_size)
        self._frames[key] = frame_id
        return frame_id

    def _object_name(self, path: str, address: int) -> str:
        """Return the name that users know for the path that perf printed."""
        if path == UNKNOWN_SYMBOL and address >= KERNEL_SPACE:
            return KERNEL_OBJECT
        return self._renamed.get(path) or self._renamed.get(path[: path.rfind("/") + 1]) or path

    def _note_properties(self, frame_id: int, code: CodeAddress) -> None:
        frame = self._table.frame(frame_id)
        if code.symbol in _CALLED_BY_STARTS:
            self.called_by_starts.add(frame_id)
        is_unknown = frame.kind is FrameKind.UNKNOWN
        if is_unknown and JIT_CODE.fullmatch(frame.object):
            self.unnamed_code.add(frame_id)
        if code.path[0] != "/":
            return
        if not is_unknown and len(self._place_by_frame) < 50_000:
            self._place_by_frame.setdefault(frame, code)

    def code_place(self, frame: Frame) -> CodeAddress | None:
        """Return where a function was sampled first."""
        # On stacks without Python the interpreter's functions are native code like any other.
        places = self._place_by_frame
        return places.get(frame) or places.get(replace(frame, kind=FrameKind.INTERPRETER))

    def _await_name(self, frame_id: int, path: str) -> None:
        if self._symbols is None or not self._symbols.is_waiting:
            return
        clear_if_full(self._awaiting_name, self._cache_size)
        frame = self._table.frame(frame_id)
        if self._awaiting_name.setdefault(frame_id, (frame, path))[1] != path:
            # Two files of one name have a function there: not the same one.
            self._awaiting_name[frame_id] = frame, ""

    async def update_names(self) -> None:
        """Use function names that were fetched meanwhile; call it every second or so."""
        now = time.monotonic()
        if self._symbols is None:
            return
        # At once after a download: frames cannot be renamed once another stream uses the new names.
        if now - self._names_updated_at < 3.0 and not self._symbols.has_finished_download:
            return
        self._names_updated_at = now
        if not await asyncio.to_thread(self._has_new_names, self._symbols):
            return
        names = {}
        for frame_id, (frame, path) in self._awaiting_name.items():
            name = self._symbols.fetched_name(path, unsymbolized_address(frame.symbol))
            if name is not None:
                names[frame_id] = name
        # This changes the table's generation, so all frames are looked up again.
        self._table.symbolize_frames(names)
        if not self._symbols.is_waiting:
            self._awaiting_name.clear()

    def _has_new_names(self, symbols: ObjectSymbols) -> bool:
        with self._symbols_lock:
            return symbols.has_new_names()

    def set_perf_version(self, version: str) -> None:
        """Versions differ in what they print as the address of a function without a name."""
        if self._symbols is not None:
            self._symbols.set_perf_version(version)

    def forget_ids(self) -> None:
        self._frames.clear()
        self.without_frame_pointer.clear()
        self.called_by_starts.clear()
        self.unnamed_code.clear()


def clear_if_full(cache: dict[Any, Any], size: int) -> None:
    if len(cache) >= size:
        cache.clear()
