"""What a language's runtime provides, so that the driver can sample it.

A runtime is a package beside this module. It only reads memory: finding processes and threads,
pacing, privileges, waits and status are the driver's. It runs in the confined sampler process, so
it imports only the standard library and those parts of kvtop that do likewise, and opens no file.

The target keeps running, and its memory is hostile. Every loop, read and cache needs a bound, and
bad data may raise `InconsistentReadError` but nothing else.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Generator, Iterator, Mapping, Sequence
from typing import Any, NamedTuple, Protocol, runtime_checkable

from kvtop.linux.blocked_call import BlockedCall
from kvtop.linux.pagemap import PageMap
from kvtop.linux.procfs import Memory
from kvtop.linux.stack_sampler import StackCopy
from kvtop.symbols.dynamic_symbols import DynamicSymbols

_START_OF_FILE = re.compile(rb"^([0-9a-f]+)-\S+ \S+ 0+ \S+ \d+ +/", re.MULTILINE)
_MAX_OBJECTS = 512


class InconsistentReadError(Exception):
    """The target's memory does not hold what it should, usually because it changed meanwhile."""


class UnsupportedRuntimeError(Exception):
    """The runtime was recognized but cannot be read. The message says why: "PHP 7.4 is too old"."""


class Location(NamedTuple):
    """A line in a function. The names are raw text from the target; line 0 is unknown.

    ``file`` is empty for a function of the runtime itself, such as PHP's ``usleep``.
    """

    function: str
    file: str
    line: int
    column: int = 0
    """From 1; only in a script that names a source map."""


Stack = tuple[Location, ...]
"""The root first. It is empty while a thread runs no code of the language."""
TRUNCATED = Location("[truncated]", "", 0)
"""The root of a stack whose outer frames could not be read."""
RawFrames = Sequence[tuple[int, ...]]
"""The addresses that identify each frame and its position, the innermost first."""
Census = Generator[float, None, dict[str, Any] | None]
"""Counts objects in steps, each of which yields the time before which the next is not due. It
returns the measured fields of an `ObjectGrowth`, or None if it cannot count them."""


class LoadedProgram:
    """The ELF objects in a process's memory. Runtimes are recognized by what these export."""

    def __init__(self, memory: Memory, maps: bytes) -> None:
        """Take the content of /proc/PID/maps. ``memory`` stays the driver's to close."""
        self.memory = memory
        self._starts = [int(start, 16) for start in _START_OF_FILE.findall(maps)[:_MAX_OBJECTS]]
        self._objects: dict[int, DynamicSymbols] = {}

    def objects(self) -> Iterator[DynamicSymbols]:
        """Yield the objects by address, which puts the executable first."""
        for start in self._starts:
            if start not in self._objects:
                self._objects[start] = DynamicSymbols(self.memory, start)
            yield self._objects[start]

    def exporter_of(self, symbol: str) -> DynamicSymbols | None:
        """Return the first object that exports a symbol."""
        return next(
            (loaded_object for loaded_object in self.objects() if loaded_object.address_of(symbol)),
            None,
        )


@runtime_checkable
class FrameListReader(Protocol):
    """Reads an interpreter that keeps its own list of frames: Python, PHP, Ruby.

    A running thread changes its frames faster than they can be named, so there are two steps.
    ``tid`` is a thread's ID in the target's PID namespace.
    """

    def capture(self, tid: int) -> RawFrames:
        """Copy a thread's frames in as few system calls as possible."""

    def symbolize(self, tid: int, frames: RawFrames) -> Stack:
        """Name captured frames."""

    def is_interpreter_lock(self, address: int) -> bool:
        """Return whether a futex belongs to the lock that lets one thread run at a time."""


@runtime_checkable
class Unwinder(Protocol):
    """Reads a runtime whose frames are on the native stack: HotSpot, V8.

    ``tid`` is a thread's ID in the target's PID namespace.
    """

    def running_stack(self, tid: int, copy: StackCopy) -> Stack:
        """Unwind a copy that the kernel took some milliseconds ago."""

    def blocked_stack(self, tid: int, call: BlockedCall) -> Stack:
        """Unwind a thread that is blocked in this call, from its memory."""


@runtime_checkable
class BuiltinWaits(Protocol):
    """Optional for a `FrameListReader` whose builtin functions have no frames."""

    def builtin_in_futex(self, frames: RawFrames) -> Location | None:
        """Return the builtin in which a thread waits for a futex, unless that is a plain lock."""


@runtime_checkable
class LockOwners(Protocol):
    """Optional for a reader that can tell who holds the runtime's own locks."""

    def lock_owners(self, futexes: Mapping[int, int], tids: Collection[int]) -> dict[int, int]:
        """Take the futex of each waiting thread. Return its lock's owner among ``tids``, or 0."""


@runtime_checkable
class NamedThreads(Protocol):
    """Optional for a `FrameListReader` whose threads have names that the kernel does not know."""

    def thread_name(self, frames: RawFrames) -> str:
        """Return the name of the thread that has these frames, or ""."""


@runtime_checkable
class Caveats(Protocol):
    """Optional for an `Unwinder` whose stacks can be imprecise."""

    @property
    def caveat(self) -> str:
        """Sentences that say how, and what would help. Empty until that is seen to matter."""


@runtime_checkable
class Forkable(Protocol):
    """Optional for a `FrameListReader`, so that children of a few milliseconds are sampled."""

    def for_child(self, memory: Memory) -> FrameListReader:
        """Return the reader of a forked copy of the process, without searching its memory."""


@runtime_checkable
class Countable(Protocol):
    """Optional for a `FrameListReader` that can tell which objects a process accumulates."""

    def census(self, read_maps: Callable[[], bytes], pagemap: PageMap) -> Census:
        """Return the steps of a census. ``read_maps`` returns the content of /proc/PID/maps."""


@runtime_checkable
class KernelReadable(Protocol):
    """Optional for a `FrameListReader` whose running threads BPF can read, at perf's samples."""

    def kernel_layout(self) -> Sequence[int] | None:
        """Return where the kernel finds the frames, or None if it cannot read this version."""

    def path_of(self, file: str) -> str:
        """Convert a file name that the kernel has copied to kvtop's convention for paths."""


Attach = Callable[[LoadedProgram], FrameListReader | Unwinder | None]
"""Returns a runtime's reader, or None for another program. Raises `InconsistentReadError` while the
runtime is still starting, so that it is tried again, and `UnsupportedRuntimeError`."""


class ParsedCode(NamedTuple):
    """A Python code object that the kernel has copied. The names are raw text from the target."""

    id: int
    supplier: int
    """The process from whose memory it was copied."""
    function: str
    file: str
    ends: list[int]
    """Ascending. The instructions from one of these up to the next are on the same line."""
    lines: list[int]
    """For each of ``ends``, the line of the instructions before it; 0 if that is unknown."""
