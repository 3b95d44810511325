"""The types with which a module describes a language. Whatever it leaves out matches nothing."""

from __future__ import annotations

import re
from collections.abc import Mapping
from enum import Enum, auto
from functools import lru_cache
from typing import Protocol

from msgspec import Struct, field

from kvtop.model.events import KernelState, ThreadState

NEVER = "(?!)"
"""A regex that matches nothing."""

KernelStates = tuple[KernelState, ...]
CONDITION_WAITS = KernelState.FUTEX, KernelState.FUTEX_TIMED
LOCK_WAITS = KernelState.MUTEX, *CONDITION_WAITS
FUTEX_WAITS = *CONDITION_WAITS, KernelState.MUTEX
"""The waits of a primitive on which both locks and conditions are built."""
SOCKET_WAITS = KernelState.PEER, KernelState.OTHER, KernelState.POLL, KernelState.PIPE
SERVER_CALL_WAITS = KernelState.PEER, KernelState.POLL, KernelState.OTHER
"""The waits of calls that always contact a server, such as ``getaddrinfo``."""
POLL_WAITS = KernelState.POLL, KernelState.PEER, KernelState.CHILD, KernelState.OTHER
CHILD_WAITS = KernelState.CHILD, KernelState.POLL, KernelState.OTHER, KernelState.PIPE
CHILD_LOOP_WAITS = KernelState.EVENTS, KernelState.CHILD, KernelState.OTHER
"""The waits of a call that runs an event loop of its own until a child process has exited."""
FILE_WAITS = KernelState.SYNC, KernelState.DISK


class FrameName(Protocol):
    """The part of a `Frame` that a language looks at."""

    @property
    def symbol(self) -> str:
        """The function's name."""

    @property
    def file(self) -> str:
        """Its source file, or ""."""

    @property
    def object(self) -> str:
        """Its executable or library."""

    @property
    def language(self) -> str:
        """The name of its language, or ""."""


class Functions(Struct, frozen=True, cache_hash=True):
    """A set of functions. Make one with `functions`, and join them with ``|``."""

    alternatives: tuple[tuple[str, str, str], ...] = ()

    def match(self, symbol: str, file: str, object_name: str) -> bool:
        """Return whether the set has this function."""
        return _has(self, symbol, file, object_name)

    def __contains__(self, frame: FrameName) -> bool:
        return self.match(frame.symbol, frame.file, frame.object)

    def __or__(self, other: Functions) -> Functions:
        return Functions(self.alternatives + other.alternatives)


@lru_cache(maxsize=16384)
def _has(functions: Functions, symbol: str, file: str, object_name: str) -> bool:
    return any(
        (not in_file or re.search(in_file, file))
        and (not in_object or re.fullmatch(in_object, object_name))
        and (not named or re.fullmatch(named, symbol))
        for named, in_file, in_object in functions.alternatives
    )


def functions(named: str = "", in_file: str = "", in_object: str = "") -> Functions:
    """Return the functions that match all of the given regexes.

    ``in_file`` is searched for in the path. The others match whole names.
    """
    return Functions(((named, in_file, in_object),))


NOTHING = Functions()
NO_FILE = "^$"
"""The file of a runtime's built-in functions."""
CLIENTS_BY_NAME = functions(r"(?i).*(client|connect).*|(curl_|PQ|mysql_|redis).*")
CLIENTS = CLIENTS_BY_NAME | functions(in_file=r"(?i)client|connect|/redis/")
"""What libraries that send requests to a server are usually called, in any language."""


class Waits(Struct, frozen=True):
    """What it means that a thread is blocked in a function of the runtime or of a library."""

    blocking_calls: Mapping[Functions, KernelStates] = field(default_factory=dict)
    """The innermost functions that block, and in which kernel states. The first match wins."""
    pauses: Functions = NOTHING
    """The language's own sleeps and conditions. A function that calls one waits by itself."""
    monitor_entries: Functions = NOTHING
    """The innermost functions of a thread that waits to enter a monitor."""
    timed_parks: Functions = NOTHING
    """Libraries build locks from these. If the application calls one itself, it is a sleep."""
    job_waits: Functions = NOTHING
    """They take the next job or wait until one is due, in whatever they call."""
    final_job_waits: Functions = NOTHING
    """They wait for a job or for a worker, but only if the stack ends within two further calls."""
    idle_threads: Functions = NOTHING
    """A thread with one of these and without application code is between two jobs."""
    workers: Functions = NOTHING
    """A job queue's worker. The application code that it calls has a job."""
    request_handlers: Functions = NOTHING
    """A thread with one of these has a request, even if the application is an installed package."""
    queue_puts: Functions = NOTHING
    """The innermost functions that wait for space in a bounded queue."""
    clients: Functions = CLIENTS
    """They send requests to a server."""
    pool_checkouts: Functions = NOTHING
    """They take a connection from a pool."""
    delegation: str = NEVER
    """A regex for call paths like ``a>b``: they wait for work that they gave to a thread pool."""
    results: str = NEVER
    """A regex for the call paths below a function that waits for the result of a pool's task."""
    joins: str = NEVER
    """The same for one that waits for the end of a thread."""
    without_task: str = NEVER
    """A regex for whole call paths: a pool's threads between two tasks, and the runtime's own."""
    initializers: Functions = NOTHING
    """While one runs, other threads that use its class block, in no call that a stack shows."""
    task_states: Mapping[str, ThreadState] = field(default_factory=dict)
    """What a suspended task waits for, by a regex for its call path. The first match wins."""
    stream_reads: str = NEVER
    """A regex for the call paths of tasks that read from a connection."""


class RuntimeWork(Enum):
    """An activity that the native functions of a runtime can reveal."""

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
    """A phrase that reads well after "it is"."""
    functions: str
    advice: str = ""


class OwnThreads(Struct, frozen=True):
    """Threads of a runtime that never run the language's code, so that one frame stands for all."""

    label: str
    names: str
    """A regex for the start of their names, which the kernel cuts to 15 characters."""
    advice: str
    requested_by: Functions = NOTHING
    """The calls in which the application makes these threads work, and waits for them."""


class NativeSide(Struct, frozen=True):
    """The runtime as perf sees it. The strings other than `name` are regexes for whole names."""

    name: str = ""
    """As in "the JVM"."""
    objects: str = NEVER
    """Its executables and libraries."""
    extension_modules: str = NEVER
    interprets: bool = False
    """Whether a thread in those objects runs the language's code, except for `own_threads`."""
    bytecode_loop: str = NEVER
    startup: str = NEVER
    """The functions that only start a process or thread, or drive an event loop."""
    own_threads: tuple[OwnThreads, ...] = ()
    collector_threads: str = NEVER
    """The start of the names of threads that collect garbage."""
    fills_heap: bool = False
    """Whether it grows up to a maximum heap size before it collects in earnest."""
    compiler: Compiler | None = None
    work: Mapping[RuntimeWork, str] = field(default_factory=dict)


class Advice(Struct, frozen=True):
    """Imperatives in lower case. Without one, a finding has its general advice, or none."""

    busy_polling: str = ""
    finding_leaks: str = ""
    """Names the one tool that shows what keeps memory."""
    other_profiler: str = ""
    """The name of a tool for the versions whose functions kvtop cannot name."""


class Language(Struct, frozen=True, eq=False):
    """Says whose code a function is, and what it does, from its name and file alone."""

    name: str
    """The value of `Frame.language`. Files store it."""
    title: str
    is_managed: bool = False
    """Whether its frames have the kind MANAGED, so that their line is the one that is executing."""
    hides_builtins: bool = False
    """Whether functions in C have no frames, so that a stack ends in the line that calls one."""
    has_gil: bool = False
    """Whether only one thread of a process runs at a time."""
    runs_per_request: bool = False
    """Whether a server starts the program anew for each request."""

    # Other profilers' files do not state the language.
    source_files: str = NEVER
    """A regex that is searched for in a path."""
    symbols: Functions = NOTHING
    """The functions that are recognized without a source file."""

    library: Functions = NOTHING
    """The standard library, built-in functions and `packages`."""
    packages: Functions = NOTHING
    """Third-party code. Unlike the standard library, it has self time of its own."""
    package_name: str = NEVER
    """A regex that matches the start of a path in `packages`. Its group is the package's name."""
    library_root: str = NEVER
    """A regex that matches the start of a library's path, up to the directory of its package."""
    qualifier: str = NEVER
    """A regex whose group, found in a library's path, belongs before the names of its functions."""
    runtime: Functions = NOTHING
    startup: Functions = NOTHING
    """They only start a program or a thread, or drive an event loop. Flamegraphs can hide them."""
    call_adapters: Functions = NOTHING
    """Generated functions that pass a call on."""
    entry_points: Functions = NOTHING
    """Application code without an informative name, other than ``main`` and `anonymous`."""
    anonymous: Functions = NOTHING
    thread_starts: Functions = NOTHING
    """What they call is a thread's own function, and not the callback of a library."""
    dispatchers: Functions = NOTHING
    """They run callbacks. Their callers only started them, and do not count."""
    event_loops: Functions = NOTHING
    """They run all callbacks on one thread, where each delays the others."""

    waits: Waits = field(default_factory=Waits)
    native: NativeSide = field(default_factory=NativeSide)
    advice: Advice = field(default_factory=Advice)
