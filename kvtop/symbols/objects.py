"""Finds names of functions that perf does not know; `perf.script` asks for them."""

from __future__ import annotations

import os
import re
from collections import OrderedDict
from collections.abc import Callable
from concurrent.futures import Future
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple, Protocol

from kvtop.linux import gateway
from kvtop.linux.procfs import read_mappings, shares_mount_namespace
from kvtop.profile.frames import make_frame
from kvtop.symbols.elf import ElfFile, is_held_by_kvtop, named_functions, read_object
from kvtop.symbols.gopclntab import go_table
from kvtop.symbols.perf_map import MAX_FUNCTIONS, PerfMap, map_pid
from kvtop.symbols.stripped import function_starts, mini_debug_table

if TYPE_CHECKING:
    from kvtop.symbols.debuginfod import DebugFile

_MAX_TABLES, _MAX_START_TABLES = 8, 64
"""Tables that are kept in memory. Those without names are small."""
_MAX_BYTES_PER_CACHE = 256 << 20
_MAX_MAPS = 64
_CYTHON_GENERATOR = re.compile(r"__pyx_gb_(\w*_)(\d+)generator\d*")


class CodeAddress(NamedTuple):
    """An address as perf script printed it; ``raw``: as in memory, else the offset in the file.

    ``symbol`` is the function as perf names it, or would if it had the object's debug file.
    """

    pid: int
    path: str
    address: int
    raw: bool
    symbol: str = ""


class ObjectSymbols:
    """Maps (process, object, address) to a function, by the first table that knows it.

    First comes what a run-time compiler wrote, then what the file has, then what a server sends.
    The last table has no names: it makes one of the function's address.

    Where its name has to be fetched (debuginfod), ``timeout`` is the time to wait for it, seconds.
    """

    def __init__(self, timeout: float = 0.0) -> None:
        self.raw = False
        """Whether perf script prints addresses as in memory instead of offsets in the file."""
        self._named = _TableCache(lambda elf: go_table(elf) or mini_debug_table(elf), _MAX_TABLES)
        self._unreadable_for_perf = _TableCache(named_functions, _MAX_TABLES)
        """Tables of objects that perf cannot read, as it may not enter their containers."""
        self._fetched = _TableCache(self._fetch, _MAX_START_TABLES)
        self._nameless = _TableCache(function_starts, _MAX_START_TABLES)
        self._timeout = timeout
        self._being_fetched: list[_FetchedTable] = []
        self._maps: OrderedDict[int, PerfMap] = OrderedDict()

    def set_perf_version(self, version: str) -> None:
        """perf 5.13 to 6.3 print the offset in the file, older and newer ones the address."""
        numbers = re.match(r"(\d+)\.(\d+)", version)
        if numbers is not None:
            self.raw = not (5, 13) <= (int(numbers[1]), int(numbers[2])) < (6, 4)

    def reader_pid(self, pid: int) -> int:
        """Return the process with whose permissions the files of a sampled process are opened."""
        gateway.remember(pid)
        return pid

    def may_open(self, path: str) -> bool:
        """Return whether an object may be read. A live target's may; a saved profile's may not."""
        return True

    def name(self, pid: int, path: str, address: int) -> str | None:
        """Return the function at an address that perf script printed, or None.

        A function without a name is named after its address.
        """
        compiled_by = map_pid(path)
        if compiled_by is not None:
            return self._map(compiled_by).name(address)
        code = CodeAddress(pid, path, address, self.raw)
        name = self._named.name(code)
        if name is None and not shares_mount_namespace(pid):
            name = self._unreadable_for_perf.name(code)
        name = name or self._fetched.name(code) or self._nameless.name(code)
        if name is None or is_held_by_kvtop(path):
            return name
        # Tables are shared by path, so this one may be from another user's file. A name such as
        # py::main:/etc/shadow would have that file read with this process's permissions.
        return None if make_frame(name, path).file else name

    @property
    def is_waiting(self) -> bool:
        return bool(self._being_fetched)

    @property
    def has_finished_download(self) -> bool:
        """Whether a debug file has arrived that `has_new_names` has not taken yet."""
        return any(fetched.file.done() for fetched in self._being_fetched.copy())

    def fetched_name(self, path: str, begin: int | None) -> str | None:
        """Return the fetched name of the function that begins at a linked address."""
        return None if begin is None else self._fetched.linked_name(path, begin)

    def has_new_names(self) -> bool:
        """Whether `name` would answer otherwise for an address that it was asked for before."""
        # Ask every map: each says only once that it has new names.
        answers = [perf_map.has_new_names() for perf_map in self._maps.values()]
        for fetched in [fetched for fetched in self._being_fetched if fetched.file.done()]:
            self._being_fetched.remove(fetched)
            answers.append(fetched.take())
        return any(answers)

    def _fetch(self, elf: ElfFile) -> _FetchedTable | None:
        if not os.environ.get("DEBUGINFOD_URLS"):
            return None
        from kvtop.symbols.debuginfod import fetch_names

        file = fetch_names(elf)
        if file is None:
            return None
        fetched = _FetchedTable(file)
        try:
            file.result(self._timeout)
            fetched.take()
        except TimeoutError:
            self._being_fetched.append(fetched)
        return fetched

    def _map(self, pid: int) -> PerfMap:
        known = self._maps.get(pid)
        if known is None:
            while (
                len(self._maps) >= _MAX_MAPS or sum(map(len, self._maps.values())) > MAX_FUNCTIONS
            ):
                self._maps.popitem(last=False)
            known = self._maps[pid] = PerfMap(pid)
        self._maps.move_to_end(pid)
        return known


class _Table(Protocol):
    def name(self, address: int) -> str | None: ...


class _TableCache:
    """Function tables of the ``limit`` objects that were used last, by path.

    Objects are read through the gateway, so also in containers. Where two files have one path,
    the second has another one in the stream (`SubstituteFiles`).
    """

    def __init__(self, read: Callable[[ElfFile], _Table | None], limit: int) -> None:
        self._read = read
        self._limit = limit
        self._known: OrderedDict[str, tuple[ElfFile, _Table]] = OrderedDict()
        self._paths_without_table: set[str] = set()

    def name(self, code: CodeAddress) -> str | None:
        if code.path in self._paths_without_table:
            return None
        known = self._known.get(code.path) or self._open(code)
        if known is None:
            if len(self._paths_without_table) >= 512:
                self._paths_without_table.clear()
            self._paths_without_table.add(code.path)
            return None
        if code.path not in self._known:
            self._known[code.path] = known
            while len(self._known) > self._limit or self._bytes_held() > _MAX_BYTES_PER_CACHE:
                self._known.popitem(last=False)
        self._known.move_to_end(code.path)
        elf, table = known
        linked = linked_address(elf, code)
        return None if linked is None else table.name(linked)

    def _bytes_held(self) -> int:
        return sum(elf.bytes_read for elf, _ in self._known.values())

    def linked_name(self, path: str, address: int) -> str | None:
        known = self._known.get(path)
        return None if known is None else known[1].name(address)

    def _open(self, code: CodeAddress) -> tuple[ElfFile, _Table] | None:
        def look(elf: ElfFile) -> tuple[ElfFile, _Table] | None:
            table = self._read(elf)
            return None if table is None else (elf, table)

        return read_object(code.pid, code.path, look)


class _FetchedTable:
    """A table that is being fetched; it has names once `take` was called."""

    def __init__(self, file: Future[DebugFile | None]) -> None:
        self.file = file
        self._table: _Table | None = None

    def take(self) -> bool:
        debug_file = self.file.result()
        self._table = None if debug_file is None else debug_file.names
        return debug_file is not None

    def name(self, address: int) -> str | None:
        return None if self._table is None else self._table.name(address)


def linked_address(elf: ElfFile, code: CodeAddress) -> int | None:
    """The address as it was linked, None if the object has no code there."""
    if not code.raw:
        linked = elf.address(code.address)
        if linked is not None:
            return linked
    if elf.has_code(code.address):
        return code.address
    offset = offset_in_file(code.pid, code.path, code.address)
    return None if offset is None else elf.address(offset)


def offset_in_file(pid: int, path: str, address: int) -> int | None:
    for part in read_mappings(pid):
        if part.file == path and part.start <= address < part.end:
            return address - part.start + part.offset
    return None


def debug_file(code: CodeAddress) -> Path | None:
    """Where debuginfod put the symbols and lines of the object; None if it has none."""
    if not os.environ.get("DEBUGINFOD_URLS"):
        return None
    from kvtop.symbols.debuginfod import fetched_file

    return read_object(code.pid, code.path, fetched_file)


# Cython calls the function that runs a generator or coroutine ``generator12``, and gives it the
# number after that of the function that Python calls to make one (``DefNode`` and
# ``GeneratorBodyDefNode`` in its ``Compiler/Nodes.py``).
def resolve_cython_generator(pid: int, path: str, symbol: str) -> str:
    """Replace ``generator12`` in Cython's symbols by the function's own name, if that is found."""
    match = _CYTHON_GENERATOR.fullmatch(symbol)
    if match is None:
        return symbol
    scope, number = match[1], int(match[2])
    maker = re.compile(rb"\0__pyx_pw_%b%d([A-Za-z_]\w*)\0" % (scope.encode(), number - 1))

    def look(elf: ElfFile) -> str | None:
        names = elf.section(".strtab")
        name = None if names is None else maker.search(elf.read(names))
        return None if name is None else f"__pyx_gb_{scope}{number}{name[1].decode()}"

    return read_object(pid, path, look) or symbol
