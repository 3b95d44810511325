"""The interface that a language's runtime implements so that kvtop can sample it.

A runtime is a package beside this module. It only reads memory. The sampler's driver handles
finding processes and threads, pacing, privileges, waits and status. A runtime runs in the confined
sampler process, so it opens no file, and imports only the standard library and those parts of kvtop
that do likewise.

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

ARM_ADDRESS_MASK = (1 << 48) - 1
"""The bits of a return address on AArch64 that are not its pointer authentication signature."""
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
    """The 1-based column. It is set only for a script that has a source map."""


Stack = tuple[Location, ...]
"""A thread's frames, root first. Empty while the thread runs no code of the language."""
TRUNCATED = Location("[truncated]", "", 0)
"""The root of a stack whose outer frames could not be read."""
RawFrames = Sequence[tuple[int, ...]]
"""A stack before symbolization: the addresses that identify each frame and its instruction,
innermost first."""
Census = Generator[float, None, dict[str, Any] | None]
"""A generator that counts heap objects in steps. Each step yields the earliest time for the next
step. It returns the fields of an `ObjectGrowth`, or None if it cannot count."""


class LoadedProgram:
    """The ELF objects in a process's memory. Runtimes are recognized by what these export."""

    def __init__(self, memory: Memory, maps: bytes) -> None:
        """Parse ``maps``, the content of /proc/PID/maps. The caller must close ``memory``."""
        self.memory = memory
        self._starts = [int(start, 16) for start in _START_OF_FILE.findall(maps)[:_MAX_OBJECTS]]
        self._objects: dict[int, DynamicSymbols] = {}

    def objects(self) -> Iterator[DynamicSymbols]:
        """Yield the loaded ELF objects in address order, which puts the executable first."""
        for start in self._starts:
            if start not in self._objects:
                self._objects[start] = DynamicSymbols(self.memory, start)
            yield self._objects[start]

    def exporter_of(self, symbol: str) -> DynamicSymbols | None:
        """Return the first loaded ELF object that exports a symbol, or None."""
        return next(
            (loaded_object for loaded_object in self.objects() if loaded_object.address_of(symbol)),
            None,
        )


@runtime_checkable
class FrameListReader(Protocol):
    """Reads an interpreter that keeps its own list of frames: Python, PHP, Ruby.

    A running thread changes its frames faster than they can be symbolized, so `capture` first
    copies them, and `symbolize` then resolves the copy. ``tid`` is a thread's ID in the target's
    PID namespace.
    """

    def capture(self, tid: int) -> RawFrames:
        """Copy a thread's frames in as few system calls as possible."""

    def symbolize(self, tid: int, frames: RawFrames) -> Stack:
        """Resolve captured frames to functions, files and lines."""

    def is_interpreter_lock(self, address: int) -> bool:
        """Return whether a futex belongs to the lock that lets one thread run at a time."""


@runtime_checkable
class Unwinder(Protocol):
    """Reads a runtime whose frames are on the native stack: HotSpot, V8.

    ``tid`` is a thread's ID in the target's PID namespace.
    """

    def running_stack(self, tid: int, copy: StackCopy) -> Stack:
        """Unwind a copy of a thread's stack that the kernel took milliseconds ago."""

    def blocked_stack(self, tid: int, call: BlockedCall) -> Stack:
        """Unwind a thread that is blocked in ``call``, reading its live memory."""


@runtime_checkable
class BuiltinWaits(Protocol):
    """Optional reader interface for naming waits inside builtins that have no frame."""

    def builtin_in_futex(self, frames: RawFrames) -> Location | None:
        """Return the builtin in which a thread waits on a futex, such as ``SimpleQueue.get``.

        Return None for an ordinary lock wait.
        """


@runtime_checkable
class LockOwners(Protocol):
    """Optional reader interface for finding who holds the runtime's own locks."""

    def lock_owners(self, futexes: Mapping[int, int], tids: Collection[int]) -> dict[int, int]:
        """Map each waiting thread's TID to the TID of the lock's holder, or to 0.

        ``futexes`` maps TIDs to the futexes they wait on. Holders are searched for among ``tids``.
        """


@runtime_checkable
class NamedThreads(Protocol):
    """Optional reader interface for thread names that only the runtime knows."""

    def thread_name(self, frames: RawFrames) -> str:
        """Return the name of the thread that has these frames, or ""."""


@runtime_checkable
class Caveats(Protocol):
    """Optional unwinder interface for warning that stacks are imprecise."""

    @property
    def caveat(self) -> str:
        """A warning that says why stacks are imprecise and how to fix that; empty if not needed."""


@runtime_checkable
class Forkable(Protocol):
    """Optional reader interface for attaching quickly to short-lived forked children."""

    def for_child(self, memory: Memory) -> FrameListReader:
        """Return the reader of a forked copy of the process, without searching its memory."""


@runtime_checkable
class Countable(Protocol):
    """Optional reader interface for finding which objects a process accumulates."""

    def census(self, read_maps: Callable[[], bytes], pagemap: PageMap) -> Census:
        """Return a generator that counts objects. ``read_maps`` reads /proc/PID/maps."""


@runtime_checkable
class KernelReadable(Protocol):
    """Optional reader interface that lets BPF read a thread's frames at each perf sample."""

    def kernel_layout(self) -> Sequence[int] | None:
        """Return the offsets that BPF needs to read frames, or None if it cannot read them."""

    def path_of(self, file: str) -> str:
        """Convert a source file name that BPF has copied to a path in kvtop's encoding."""


Attach = Callable[[LoadedProgram], FrameListReader | Unwinder | None]
"""A function that returns a reader for a program, or None if the program does not use this runtime.
It may raise `UnsupportedRuntimeError`, or `InconsistentReadError` if the runtime is still starting
and the call should be retried."""


class ParsedCode(NamedTuple):
    """A Python code object that the kernel has copied. The names are raw text from the target."""

    id: int
    supplier: int
    """The PID of the process from which the code object was copied."""
    function: str
    file: str
    ends: list[int]
    """For each run of instructions on one source line, the index at which the run ends, in
    ascending order."""
    lines: list[int]
    """The source line of each run of instructions in ``ends``; 0 if unknown."""
