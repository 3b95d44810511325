"""What a stack says of its thread: the program's function in it, and what it may wait for there.

The stack ``checkout (shop.py)`` > ``requests.post`` > ``socket.readinto`` means: the program's
function `checkout` calls ``requests.post`` and may wait for an answer there (`WaitChannel.PEER`).
"""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from typing import NamedTuple

from kvtop.events import WaitChannel
from kvtop.profile.code_origin import (
    CodeOrigin,
    code_origin,
    is_dispatcher,
    is_event_loop,
    library_calls_at_leaf,
    library_name,
    representative_frames,
    runtime_callee,
)
from kvtop.profile.frames import Frame, FrameKind
from kvtop.profile.runtime_frames import is_runtime_frame
from kvtop.profile.stacks import StackTable

SourceLine = Callable[[Frame], str | None]
"""Reads the line of source that a frame is in; None where it cannot be read."""


class StackSummary(NamedTuple):
    function: Frame | None = None
    """The program's innermost function, or a library's if no function of the program is there."""
    calls: tuple[str, ...] = ()
    """The functions of libraries below it, the outermost first."""
    in_library: bool = False
    """Whether ``calls`` have frames. Functions in C have none, so the line of source names them."""
    owner: CodeOrigin = CodeOrigin.SYSTEM
    in_event_loop: bool = False
    """Whether an event loop called the function, so that all other tasks wait meanwhile."""
    awaits_work: bool = False
    """Whether workers wait here for their next job."""
    awaits_connection: bool = False
    """Whether it asks a pool for a connection here."""
    waits_for: tuple[WaitChannel, ...] = ()
    """What a thread may wait for here, the likeliest first; () if the stack does not tell."""
    is_python: bool = False
    """Or Java, whose functions are known in the same way."""
    has_gil: bool = False
    is_client: bool = False
    """Whether the program's function has a library ask a server."""
    is_called_back: bool = False
    """Whether a library of Python or Go called the program, as a server does for each request."""
    in_worker: bool = False
    """Whether the worker of a library runs it, such as Celery's: it has its job then."""
    outermost: Frame | None = None
    """Of the program's functions."""
    below: str = ""
    """All that ``function`` calls, as in ``wait_for>Queue.get``."""
    awaits_thread: bool = False
    """Whether it has handed its work to a pool of threads or processes, and waits for that."""
    package: str = ""
    """The innermost installed package, where no function of the program is on the stack."""

    @property
    def tells_its_wait(self) -> bool:
        return self.waits_for not in ((), _UNREADABLE_LINE)

    @property
    def sleeps(self) -> bool:
        return self.waits_for[:1] == (WaitChannel.SLEEP,)

    @property
    def connects(self) -> bool:
        # A call that only the line of source names may be the first of several there.
        is_sure = self.in_library and not self.awaits_connection
        return is_sure and any(map(_CONNECTS.fullmatch, self.calls))


def summarize(table: StackTable, stack: int, source_line: SourceLine) -> StackSummary:
    frames = [table.frame(frame) for frame in table.frames(stack)]
    whose, own = representative_frames(
        [(code_origin(frame), is_dispatcher(frame)) for frame in frames]
    )
    in_loop = any(map(is_event_loop, frames))
    python = [frame for frame in frames if frame.kind is FrameKind.MANAGED]
    waits_for = _possible_waits(frames, source_line)
    if whose < CodeOrigin.LIBRARY or not own:  # Neither the program's code nor a library's.
        if python and not waits_for:  # The functions of an event loop or a thread pool alone.
            waits_for = (*_CONDITION, WaitChannel.EVENTS, WaitChannel.POLL, WaitChannel.OTHER)
        idle = StackSummary(owner=whose, awaits_work=True, waits_for=waits_for)
        called_for = tuple(filter(None, [runtime_callee(frames)]))
        return idle._replace(calls=called_for, in_event_loop=in_loop, is_python=bool(python))
    if waits_for == _SOCKET and whose is CodeOrigin.LIBRARY:
        # A library that reads for no function of the program mostly waits for the next request.
        waits_for = WaitChannel.OTHER, WaitChannel.POLL, WaitChannel.EVENTS, WaitChannel.PEER
    function, below = frames[own[-1]], frames[own[-1] + 1 :]
    caller = frames[max(0, own[0] - 1)]
    libraries = _library_functions(function, below, frames)
    written = _CALL.findall(source_line(function) or "")[:1] if function in python else []
    if function.kind is FrameKind.MANAGED and not below:
        calls = [call for call in written if not _WAIT_WORDS.match(call)]
    else:
        called = [frame for frame in libraries if not _DECORATES.fullmatch(frame.symbol)]
        inner = [frame for frame in called[1:] if not _SAYS_NOTHING.fullmatch(frame.symbol)]
        calls = [_with_package(frame) for frame in (*called[:1], *inner)]
    awaits_connection = any(_TAKES_CONNECTION.fullmatch(frame.symbol) for frame in libraries)
    # The thread of a library may ask for its jobs further out.
    own_thread = python if whose is CodeOrigin.LIBRARY else []
    path = ">".join(frame.symbol for frame in below)
    awaits_thread = _AWAITS_THREAD.search(path or source_line(function) or "") is not None
    awaits_work = awaits_thread or (
        # Celery's results come as its jobs do.
        not (awaits_connection or path.startswith(("AsyncResult.", "ResultSet.")))
        and (
            any(_waits_for_job(frame) for frame in python[-3:])
            or _READS_JOB.search(">".join(frame.symbol for frame in python)) is not None
            or any(_TAKES_JOBS.fullmatch(frame.symbol) for frame in (*libraries, *own_thread))
            or any(map(_POPS_JOB.fullmatch, written))  # Its coroutine has another name.
            or any(_SCHEDULER_FILES.search(frame.file) for frame in libraries)
            or any(_WORKER_FILES.search(frame.file) for frame in own_thread)
        )
    )
    installed = (_package(frame) for frame in reversed(python) if "-packages/" in frame.file)
    return StackSummary(
        function=function,
        calls=tuple(dict.fromkeys(calls)),
        in_library=any(not _JAVA_SLEEPS.match(frame.symbol) for frame in libraries),
        owner=whose,
        in_event_loop=in_loop,
        awaits_work=awaits_work,
        awaits_connection=awaits_connection,
        waits_for=waits_for,
        is_python=bool(python),
        has_gil=any(frame.file.endswith((".py", ">")) for frame in python),
        is_client=whose is CodeOrigin.APPLICATION
        and any(_CLIENT_CODE.search(f"{frame.file}:{frame.symbol}") for frame in libraries),
        is_called_back=(caller in python or frames[0].symbol == "runtime.goexit")
        and code_origin(caller) is CodeOrigin.LIBRARY
        and _standard_file(caller) not in ("threading.py", "thread.py", "Thread.java"),
        in_worker=whose > CodeOrigin.LIBRARY
        and any(_JOB_WORKERS.search(one.file) for one in python),
        outermost=frames[own[0]].function,
        below=path,
        awaits_thread=awaits_thread,
        package=next(filter(None, installed), "") if whose is CodeOrigin.LIBRARY else "",
    )


# ---- what the function calls --------------------------------------------------------------------

# `db.execute` in the line ``rows = db.execute(query)``, but not `lock.acquire`.
_CALL = re.compile(r"([A-Za-z_][\w.]*\.[A-Za-z_]\w*)\(")
_WAIT_WORDS = re.compile(r".*\b(sleep|acquire|wait|join|get_\w+_loop)")
# Functions that say no more than their caller: wrappers in Python, and calls that only wait.
_SAYS_NOTHING = re.compile(r"(.*\.)?(<\w+>|_?wrap\w*|inner|_?call\w*|__call__|run)|_.*")
_CONNECTS = re.compile(r"(?!.*(Engine|Pool|Signal)).*\.(connect|(create|open)_connection)")
_JAVA_SLEEPS = re.compile(r"(Thread|TimeUnit)\.sleep")
_DECORATES = re.compile(
    r".*<locals>\.(_.*|\w*wrap\w*|inner|helper|decorat\w*|manager_method)|.*__aenter__"
)
_ONLY_WAITS = re.compile(
    r"time\.Sleep|runtime\.(gopark|netpoll|sema|chan(send|recv)$).*|internal/poll\..*|.*\.runtime_\w+"
    r"|_*(GI_)?_*(syscall|lll_\w+|(clock_)?nanosleep|u?sleep|epoll_\w+|p?poll|p?select|futex\w*"
    r"|pthread_(mutex|cond|rwlock|join|clockjoin)\w*)(@.*)?|(v8::|Builtins_)(?!\S*Prototype).*"
)
_CLIENT_CODE = re.compile(
    r"(?i)client|connect|:(curl_|PQ|mysql_|redis)|/(asyncpg|psycopg\w*|redis|httpx|httpcore|requests|urllib3)/"
)
# `requests` in ``/usr/lib/python3/dist-packages/requests/api.py``, `json` in ``python3.11/json/``.
_PACKAGE = re.compile(
    r"/(?:(?:site|dist)-packages|python3[\d.]*)/(?!(?:site|dist)-packages)([^/.]+)"
)


def _library_functions(function: Frame, below: list[Frame], frames: list[Frame]) -> list[Frame]:
    if function.kind is FrameKind.MANAGED:
        # Comprehensions and lambdas are the program's own.
        called = [
            one
            for one in below
            if one.kind is FrameKind.MANAGED and code_origin(one) < CodeOrigin.ENTRY_POINT
        ]
        return [one for one in called if not is_runtime_frame(one) or "Semaphore" in one.symbol]
    # The language's own functions are compiled into the program.
    called = [
        one
        for one in below
        if one.kind is FrameKind.NATIVE and code_origin(one) is CodeOrigin.LIBRARY
    ]
    called += library_calls_at_leaf(reversed(frames))
    return [frame for frame in called if not _ONLY_WAITS.fullmatch(frame.symbol)]


def _with_package(frame: Frame) -> str:
    """``requests.Session.post`` for `Session.post`."""
    if frame.kind is not FrameKind.MANAGED:
        return library_name(frame)
    return ".".join(filter(None, (_package(frame), frame.symbol.partition(".<locals>")[0])))


def _package(frame: Frame) -> str:
    return found[1] if (found := _PACKAGE.search(frame.file)) else ""


# ---- whether it waits for its next job -----------------------------------------------------------

_JOB_FUNCTIONS = {
    **dict.fromkeys(("queue.py", "queues.py"), ("get",)),
    "threading.py": ("join", "_shutdown", "_wait_for_tstate_lock"),
    "connection.py": ("wait", "accept"),
    "socket.py": ("accept",),
    "process.py": ("join",),
    "pool.py": ("get", "next", "wait"),
    "_base.py": ("result", "wait", "as_completed"),
}
"""By file of Python's standard library: where a thread waits for work, or for another's result."""
# `QueuePool._do_get`, `HikariPool.getConnection`, but not `ThreadPoolExecutor.getTask`.
_TAKES_CONNECTION = re.compile(
    r"(?i)(?!.*thread).*pool\w*\.(_?(do_)?get\w*|borrow\w*|lease\w*|acquire\w*|connection)"
    r"|database/sql\.\(\*DB\)\.conn"
)
_POPS_JOB = re.compile(r"(.*\.)?(b[lrz]\w*(pop|move)|xread)\w*")
# Of other libraries: `blpop`, `consume`, `BlockingQueue.take`; and Go's idle scheduler.
_TAKES_JOBS = re.compile(
    rf"{_POPS_JOB.pattern}|(.*\.)?(listen|get_message|notifies|drain_events|Accept"
    r"|\w*(consum|dequeue|subscri)\w*|receive(_?messages?)?|take|awaitTermination)"
    r"|\w+(Queue|Deque)\.poll\w*|Thread\.join|CountDownLatch\.await|runtime\.futex.*"
)
_AWAITS_THREAD = re.compile(
    r"to_thread|run_in_(threadpool|executor)|run_sync|SyncToAsync|^Future(\.result|Task\.get)"
)
_READS_JOB = re.compile(r"BaseProcess\.run>[^>]+>_ConnectionBase\.recv")  # from its parent
_SCHEDULER_FILES = re.compile(r"/(ap)?sched\w*[/.]|/beat\.py")  # They sleep until the next job.
_JOB_WORKERS = re.compile(r"-packages/.*(worker|consumer)s?[/.]")
_WORKER_FILES = re.compile(rf"^java/|{_JOB_WORKERS.pattern}")


def _waits_for_job(frame: Frame) -> bool:
    names = _JOB_FUNCTIONS.get(_standard_file(frame), ())
    return frame.symbol.rpartition(".")[2] in names and code_origin(frame) < CodeOrigin.ENTRY_POINT


def _standard_file(frame: Frame) -> str:
    """The file's name without its folder; '' for installed packages."""
    return "" if "-packages/" in frame.file else frame.file.rpartition("/")[2]


# ---- what it may wait for -----------------------------------------------------------------------

_LOCK = WaitChannel.MUTEX, WaitChannel.FUTEX, WaitChannel.FUTEX_TIMED
_CONDITION = WaitChannel.FUTEX, WaitChannel.FUTEX_TIMED
_SOCKET = (
    WaitChannel.PEER,
    WaitChannel.OTHER,
    WaitChannel.POLL,
    WaitChannel.EVENTS,
    WaitChannel.PIPE,
)
_FILE_SYNC = WaitChannel.SYNC, WaitChannel.DISK
ASKS_SERVER = WaitChannel.PEER, WaitChannel.POLL, WaitChannel.OTHER
"""Of calls that always ask a server, such as ``connect``."""
_UNREADABLE_LINE = WaitChannel.MUTEX, WaitChannel.FUTEX, WaitChannel.SLEEP
"""Waits that have no frame of their own: one of them may be in a line that cannot be read."""
_BY_PYTHON_FILE = {
    "threading.py": _CONDITION,
    "queue.py": _CONDITION,
    "sched.py": (WaitChannel.SLEEP,),
    **dict.fromkeys(("socket.py", "ssl.py", "client.py", "wait.py"), _SOCKET),
    "selectors.py": (WaitChannel.EVENTS, WaitChannel.POLL, WaitChannel.PEER, WaitChannel.CHILD),
    "subprocess.py": (WaitChannel.CHILD, WaitChannel.POLL, WaitChannel.OTHER),
    "connection.py": (WaitChannel.POLL, WaitChannel.OTHER, WaitChannel.PIPE),
}
_BY_JAVA_FUNCTION = {
    "Thread.sleep": (WaitChannel.SLEEP,),
    "EPoll.wait": (WaitChannel.EVENTS,),
    **dict.fromkeys(
        ("FileDispatcherImpl.write0", "FileOutputStream.writeBytes"), (WaitChannel.PIPE,)
    ),
    **dict.fromkeys(("SocketDispatcher.read0", "Net.poll", "Net.connect0"), _SOCKET),
}
_BY_SOURCE_LINE = (
    (re.compile(r"\bsleep\("), (WaitChannel.SLEEP,)),
    (
        re.compile(r"\b(select|e?poll|accept)\("),
        (WaitChannel.EVENTS, WaitChannel.POLL, WaitChannel.OTHER),
    ),
    (re.compile(r"\bwith\b.*lock|\bwith [\w.]+:|\bacquire\b|lock\.", re.IGNORECASE), _LOCK),
    (re.compile(r"\b(flock|lockf)\("), (WaitChannel.FILE_LOCK,)),
    (re.compile(r"\b(fsync|fdatasync|commit)\("), _FILE_SYNC),
    (re.compile(r"\b(getaddrinfo|gethostby\w+|connect)\("), ASKS_SERVER),
    (re.compile(r"\b(recv\w*|sendall)\("), _SOCKET),
    (re.compile(r"\b(wait|waitpid|system|run)\("), (WaitChannel.CHILD,)),
)
_BY_NATIVE_FUNCTION = (
    (re.compile(r"time\.Sleep"), (WaitChannel.SLEEP,)),
    (re.compile(r"_*(GI_)?_*(lll_lock_wait|pthread_(mutex|rwlock)_\w*lock\w*)"), _LOCK),
    (re.compile(r"_*(GI_)?_*pthread_cond_\w+|futex_\w+"), _CONDITION),
    (re.compile(r"(hrtimer|do)_nanosleep|common_nsleep\w*"), (WaitChannel.SLEEP,)),
    (re.compile(r"ep_poll|do_epoll_wait|do_select|io_cqring_wait"), (WaitChannel.EVENTS,)),
    (re.compile(r"do_sys_poll|do_poll"), (WaitChannel.POLL,)),
    (re.compile(r"do_wait|kernel_wait4|spawnSync"), (WaitChannel.CHILD,)),
    (re.compile(r"(anon_)?pipe_write|sk_stream_wait_memory"), (WaitChannel.PIPE,)),
    (re.compile(r"(flock|posix)_lock_inode_wait|do_flock"), (WaitChannel.FILE_LOCK,)),
    (re.compile(r"(tcp|inet|unix|sock)_\w*recv\w*|sk_wait_data|unix_stream_\w+"), _SOCKET[:2]),
    (re.compile(r"io_schedule\w*|jbd2_\w+|ext4_sync_file|\w*f(data)?sync\w*"), _FILE_SYNC),
)


def _possible_waits(frames: Sequence[Frame], source_line: SourceLine) -> tuple[WaitChannel, ...]:
    # A queue of threads waits in a function that it calls, one of processes in itself.
    callers = [one for one in frames[-9:] if one is not frames[-1] or "multiproc" in one.file]
    if any(
        one.symbol.endswith("Queue.put") and code_origin(one) < CodeOrigin.ENTRY_POINT
        for one in callers
    ):
        return (WaitChannel.PIPE,)  # The queue is full.
    if frames and frames[-1].kind is FrameKind.MANAGED:
        return _waits_in_python(frames[-1], source_line)
    symbols = [frame.symbol for frame in frames[-24:]]
    matches = (waits for name, waits in _BY_NATIVE_FUNCTION if any(map(name.fullmatch, symbols)))
    waits = next(matches, ())
    # Under Python's functions a lock may be the interpreter's own.
    is_python = any(frame.kind is FrameKind.MANAGED for frame in frames)
    return () if is_python and waits in (_LOCK, _CONDITION) else waits


def _waits_in_python(frame: Frame, source_line: SourceLine) -> tuple[WaitChannel, ...]:
    """Of the innermost function, in Python or Java: by its name, else by its line of source."""
    if frame.file.endswith("/Native Method"):
        return _BY_JAVA_FUNCTION.get(frame.symbol, _LOCK)
    if frame.file.startswith("java/") or frame.file.endswith(".java"):
        return (WaitChannel.OTHER,)  # Only the garbage collection stops a thread there.
    if frame.symbol == "sleep" and is_runtime_frame(frame):
        return (WaitChannel.SLEEP,)
    is_own = code_origin(frame) >= CodeOrigin.ENTRY_POINT or frame.file.startswith("<")
    if not is_own and (waits := _BY_PYTHON_FILE.get(_standard_file(frame))):
        return waits
    line = source_line(frame)
    if line is None:
        return _UNREADABLE_LINE if is_own else ()
    found = next((waits for pattern, waits in _BY_SOURCE_LINE if pattern.search(line)), ())
    # What a client's library waits for is its server, as `waiting.wait(...)` of psycopg.
    return _SOCKET if found == (WaitChannel.CHILD,) and _CLIENT_CODE.search(frame.file) else found
