"""The types that describe a language. Most patterns match nothing by default."""

from __future__ import annotations

import re
from collections.abc import Mapping
from enum import Enum, auto
from functools import cache, lru_cache
from typing import Protocol

from msgspec import Struct, field

from kvtop.model.events import KernelState, ThreadState

NEVER = "(?!)"
"""A regex that matches nothing."""

KernelStates = tuple[KernelState, ...]
CONDITION_WAITS = KernelState.FUTEX, KernelState.FUTEX_TIMED
LOCK_WAITS = KernelState.MUTEX, *CONDITION_WAITS
FUTEX_WAITS = *CONDITION_WAITS, KernelState.MUTEX
"""The kernel states of a thread blocked in a primitive that both locks and condition variables are
built on, such as ``Unsafe.park``.
"""
SOCKET_WAITS = KernelState.PEER, KernelState.OTHER, KernelState.POLL, KernelState.PIPE
SERVER_CALL_WAITS = KernelState.PEER, KernelState.POLL, KernelState.OTHER
"""The possible kernel states of a thread blocked in a call that always contacts a server, such as
``getaddrinfo``.
"""
POLL_WAITS = KernelState.POLL, KernelState.PEER, KernelState.CHILD, KernelState.OTHER
CHILD_WAITS = KernelState.CHILD, KernelState.POLL, KernelState.OTHER, KernelState.PIPE
CHILD_LOOP_WAITS = KernelState.EVENTS, KernelState.CHILD, KernelState.OTHER
"""The possible kernel states of a thread blocked in a call that runs its own event loop to wait for
a child process, such as Node's ``spawnSync``.
"""
FILE_WAITS = KernelState.SYNC, KernelState.DISK


class FrameName(Protocol):
    """The fields of a `Frame` that the language patterns are matched against."""

    @property
    def symbol(self) -> str:
        """The function's name."""

    @property
    def file(self) -> str:
        """The function's source file, or ""."""

    @property
    def object(self) -> str:
        """The function's executable or library."""

    @property
    def language(self) -> str:
        """The name of the function's language, or ""."""


class Functions(Struct, frozen=True, cache_hash=True):
    """A set of functions, defined by regexes. Create with `functions`; combine with ``|``."""

    alternatives: tuple[tuple[str, str, str], ...] = ()

    def match(self, symbol: str, file: str, object_name: str) -> bool:
        """Return whether the set has this function."""
        return _has(self, symbol, file, object_name)

    def __contains__(self, frame: FrameName) -> bool:
        return self.match(frame.symbol, frame.file, frame.object)

    def __or__(self, other: Functions) -> Functions:
        return Functions(self.alternatives + other.alternatives)


_compiled = cache(re.compile)
"""Compiles a pattern on its first use. A lookup is several times as fast as in re's own cache."""


@lru_cache(maxsize=16384)
def _has(functions: Functions, symbol: str, file: str, object_name: str) -> bool:
    for named, in_file, in_object in functions.alternatives:
        if (
            (not in_file or _compiled(in_file).search(file))
            and (not in_object or _compiled(in_object).fullmatch(object_name))
            and (not named or _compiled(named).fullmatch(symbol))
        ):
            return True
    return False


def functions(named: str = "", in_file: str = "", in_object: str = "") -> Functions:
    """Return the functions that match all of the given regexes.

    ``in_file`` is searched for in the path. The others match whole names.
    """
    return Functions(((named, in_file, in_object),))


NOTHING = Functions()
NO_FILE = "^$"
"""Matches the empty file name of a runtime's built-in functions."""
CLIENTS_BY_NAME = functions(r"(?i).*(client|connect).*|(curl_|PQ|mysql_|redis).*")
CLIENTS = CLIENTS_BY_NAME | functions(in_file=r"(?i)client|connect|/redis/")


class Waits(Struct, frozen=True):
    """Patterns that classify a language's blocked threads by the functions on their stacks."""

    blocking_calls: Mapping[Functions, KernelStates] = field(default_factory=dict)
    """Maps blocking leaf functions to the kernel states that they block in. The first match
    wins."""
    pauses: Functions = NOTHING
    """The language's sleep and wait primitives. Time blocked in one is reported as a wait in the
    caller, not as a library call.
    """
    monitor_entries: Functions = NOTHING
    """The innermost functions of a thread that waits to enter a ``synchronized`` block."""
    timed_parks: Functions = NOTHING
    """Timed waits that libraries build locks from, such as ``LockSupport.parkNanos``. If the
    application calls one directly, it counts as a sleep.
    """
    job_waits: Functions = NOTHING
    """Functions that wait for the next job to arrive or become due. They need not be near the
    stack's leaf.
    """
    final_job_waits: Functions = NOTHING
    """Functions that indicate that a thread is waiting for a job or a worker. They count only if
    they are among the stack's three innermost frames.
    """
    idle_threads: Functions = NOTHING
    """Functions that mark a thread as idle if its stack has no application code."""
    workers: Functions = NOTHING
    """The functions of a job queue's worker. Application code called from them is running a job."""
    request_handlers: Functions = NOTHING
    """Functions that run only while a thread handles a request. They reveal a request even when the
    application is installed as a package, and so looks like library code.
    """
    queue_puts: Functions = NOTHING
    """Functions that wait for space in a bounded queue. They are matched against a stack's
    innermost frame.
    """
    clients: Functions = CLIENTS
    pool_checkouts: Functions = NOTHING
    delegation: str = NEVER
    """A regex for the call paths that wait for work handed to a thread pool. A call path is the
    functions below the waiting function, joined by ``>``, as in ``wait_for>Queue.get``.
    """
    queued_jobs: str = NEVER
    """A regex for those of the `delegation` paths whose job no worker has taken yet."""
    job_runners: Functions = NOTHING
    """The functions with which a thread pool runs a job."""
    results: str = NEVER
    """A regex for the call paths (see `delegation`) that wait for a future or a pool's task."""
    joins: str = NEVER
    """A regex for the call paths (see `delegation`) that wait for a thread to exit."""
    without_task: str = NEVER
    """A regex that recognizes idle pool threads and the runtime's background threads. It is
    searched for in the names of all of a stack's managed frames, joined by ``>``.
    """
    initializers: Functions = NOTHING
    """Class initializers. While one runs, other threads that use the class block without a visible
    blocking call."""
    task_states: Mapping[str, ThreadState] = field(default_factory=dict)
    """Maps a regex for a suspended task's call path to what the task waits for. The first match
    wins."""
    stream_reads: str = NEVER
    """A regex for the call paths of tasks that read from a connection."""


class RuntimeWork(Enum):
    """A kind of work that can be recognized from a runtime's native function names."""

    COLLECTING_GARBAGE = auto()
    COMPRESSING = auto()
    DECOMPRESSING = auto()
    GENERATING_JSON = auto()
    HASHING_PASSWORDS = auto()
    JIT_COMPILING = auto()
    MATCHING_REGEXES = auto()
    PARSING_JSON = auto()
    TLS_HANDSHAKES = auto()


class Compiler(Struct, frozen=True):
    """The part of an interpreter that turns source text into bytecode."""

    activity: str
    """The work, as findings describe it, such as "compiling PHP files"."""
    functions: str
    advice: str = ""


class OwnThreads(Struct, frozen=True):
    """A group of runtime-internal threads, such as GC threads, shown as a single frame."""

    label: str
    names: str
    """A regex for the start of the thread names, which the kernel truncates to 15 characters."""
    advice: str
    requested_by: Functions = NOTHING
    """Calls that trigger work on the runtime's threads and wait for it, such as ``Runtime.gc``."""


class NativeSide(Struct, frozen=True):
    """Describes a runtime's native code, such as CPython's C functions.

    String fields other than `name` are regexes. All but `collector_threads` match whole names.
    """

    name: str = ""
    objects: str = NEVER
    """A regex for the runtime's executables and libraries."""
    extension_modules: str = NEVER
    interprets: bool = False
    """Whether the runtime's binaries execute the program's code, as in CPython or the JVM. If so,
    perf's stacks in those binaries may be replaced by a runtime sampler's.
    """
    bytecode_loop: str = NEVER
    startup: str = NEVER
    """The functions that only start a process or thread, or drive an event loop."""
    own_threads: tuple[OwnThreads, ...] = ()
    collector_threads: str = NEVER
    """A regex for the start of the names of garbage collector threads."""
    fills_heap: bool = False
    """Whether the runtime lets its heap grow to the maximum before it collects much, as the JVM
    does."""
    compiler: Compiler | None = None
    work: Mapping[RuntimeWork, str] = field(default_factory=dict)


class Advice(Struct, frozen=True):
    """Language-specific recommendations, as lowercase imperatives.

    If a field is empty, the finding uses its general advice, if it has any.
    """

    busy_polling: str = ""
    finding_leaks: str = ""
    other_profiler: str = ""
    """A profiler to recommend for runtime versions whose stacks kvtop cannot read."""


class Language(Struct, frozen=True, eq=False):
    """Patterns that classify a language's functions by their names and files."""

    name: str
    """The language's identifier, as stored in `Frame.language` and in files."""
    title: str
    is_managed: bool = False
    """Whether the language's frames are `FrameKind.MANAGED`, and so carry the line that is
    executing."""
    hides_builtins: bool = False
    """Whether built-in C functions have no frames, so that a stack ends in their caller."""
    has_gil: bool = False
    runs_per_request: bool = False

    # These patterns identify the language in other profilers' files, which do not state it.
    source_files: str = NEVER
    """A regex that is searched for in a path to recognize the language's source files."""
    symbols: Functions = NOTHING
    """Functions that can be recognized as this language without a source file."""

    library: Functions = NOTHING
    """All library functions: the standard library, built-ins and third-party `packages`."""
    packages: Functions = NOTHING
    """The functions of third-party packages. They keep their own self time, whereas time in the
    standard library is added to the caller's self time.
    """
    package_name: str = NEVER
    """A regex that matches the start of a third-party file's path and captures the package name."""
    library_root: str = NEVER
    """A regex that matches the start of a library's path, up to the directory of its package."""
    qualifier: str = NEVER
    """A regex that captures the module name in a library's path. The module name is shown as a
    prefix of the library's function names.
    """
    hosts: str = NEVER
    """A regex for the names of the common packages that only run the user's code: servers, job
    queues and test runners."""
    launchers: Functions = NOTHING
    """The top level of the scripts that a package manager generates to start a package."""
    argument_parsers: str = NEVER
    """A regex for the names of the packages through which a launcher calls the one it starts."""
    main_loaders: Functions = NOTHING
    """The runtime's functions that run the main module."""
    main_functions: Functions = NOTHING
    """Functions that only the package that was launched has."""
    imports: Functions = NOTHING
    """Functions that are on the stack while a module is being imported."""
    runtime: Functions = NOTHING
    startup: Functions = NOTHING
    """Functions that only start a program or thread, or drive an event loop. Flamegraphs can hide
    them."""
    call_adapters: Functions = NOTHING
    entry_points: Functions = NOTHING
    """Application functions with uninformative names, such as ``<module>``. ``main`` and the
    `anonymous` functions need not be listed."""
    anonymous: Functions = NOTHING
    thread_starts: Functions = NOTHING
    """Functions that start a thread. Their callee is the thread's main function, not a library
    callback."""
    dispatchers: Functions = NOTHING
    """Functions that run callbacks, such as event loops. The frames that called a dispatcher are
    ignored, because they only started it.
    """
    event_loops: Functions = NOTHING
    """Functions that run all callbacks on one thread, so that each callback delays the others."""

    waits: Waits = field(default_factory=Waits)
    native: NativeSide = field(default_factory=NativeSide)
    advice: Advice = field(default_factory=Advice)
