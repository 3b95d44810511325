"""Predicts from a stack which wait channels its thread can be blocked in.

Stacks and wait channels are sampled at different moments, so they must be matched up afterwards.
A stack that ends in ``socket.py`` can be blocked on a socket, but not in ``fsync``. All tuples of
channels in this module list the most likely one first.
"""

from __future__ import annotations

import re
from collections.abc import Sequence

from kvtop.analysis.wall_time.frame_files import SourceLine, stdlib_file_name
from kvtop.analysis.wall_time.library_calls import CLIENT_LIBRARY
from kvtop.events import KernelState
from kvtop.profile.code_origin import CodeOrigin, code_origin
from kvtop.profile.frames import Frame, FrameKind
from kvtop.profile.runtime_frames import is_runtime_frame

Channels = tuple[KernelState, ...]

LOCK_WAITS = KernelState.MUTEX, KernelState.FUTEX, KernelState.FUTEX_TIMED
CONDITION_WAITS = KernelState.FUTEX, KernelState.FUTEX_TIMED
SOCKET_WAITS = (
    KernelState.PEER,
    KernelState.OTHER,
    KernelState.POLL,
    KernelState.EVENTS,
    KernelState.PIPE,
)
SERVER_CALL_WAITS = KernelState.PEER, KernelState.POLL, KernelState.OTHER
"""The waits of calls that always contact a server, such as ``connect`` and ``getaddrinfo``."""
UNKNOWN_LINE_WAITS = KernelState.MUTEX, KernelState.FUTEX, KernelState.SLEEP
"""The waits that have no Python frame of their own, and so may hide in an unrecorded line."""
_FILE_SYNC_WAITS = KernelState.SYNC, KernelState.DISK

_MAX_FRAMES_BELOW_QUEUE_PUT = 9
"""``Queue.put`` blocks within a few calls. Further out, it is only a caller of something else."""
_MAX_FRAMES_OF_NATIVE_WAIT = 24
"""Covers the path from a libc wrapper through the kernel to the scheduler."""

_BY_STDLIB_FILE: dict[str, Channels] = {
    "threading.py": CONDITION_WAITS,
    "queue.py": CONDITION_WAITS,
    "sched.py": (KernelState.SLEEP,),
    "socket.py": SOCKET_WAITS,
    "ssl.py": SOCKET_WAITS,
    "client.py": SOCKET_WAITS,
    "wait.py": SOCKET_WAITS,
    "selectors.py": (KernelState.EVENTS, KernelState.POLL, KernelState.PEER, KernelState.CHILD),
    "subprocess.py": (KernelState.CHILD, KernelState.POLL, KernelState.OTHER),
    "connection.py": (KernelState.POLL, KernelState.OTHER, KernelState.PIPE),
}
# The native methods that block, under their names in JDK 11 to 25.
_BY_JAVA_NATIVE_METHOD: dict[re.Pattern[str], Channels] = {
    re.compile(r"synchronized|Unsafe\.park|Object\.wait0?|Runtime\.gc"): LOCK_WAITS,
    re.compile(r"Reference\.waitForReferencePendingList"): CONDITION_WAITS,
    re.compile(r"Thread\.sleep(Nanos)?0?"): (KernelState.SLEEP,),
    re.compile(r"EPoll\.wait|Native\.epollWait0?"): (KernelState.EVENTS,),
    re.compile(r"(PollSelectorImpl|LinuxWatchService)\.poll"): (KernelState.POLL,),
    re.compile(r"\w+\.(accept0?|socketAccept)"): (KernelState.OTHER, KernelState.POLL),
    re.compile(r"\w+Dispatcher(Impl)?\.writev?0|\w+Stream\.(writeBytes|socketWrite0)"): (
        KernelState.PIPE,
    ),
    re.compile(r"SocketDispatcher\.readv?0|SocketInputStream\.socketRead0"): SOCKET_WAITS,
    re.compile(r"Net\.(poll|connect0)|PlainSocketImpl\.socketConnect"): SOCKET_WAITS,
    re.compile(r"Inet[46]AddressImpl\.(lookupAllHostAddr|getHostByAddr)"): SERVER_CALL_WAITS,
    re.compile(r"\w+DispatcherImpl\.force0|FileDescriptor\.sync0?"): _FILE_SYNC_WAITS,
    re.compile(r"\w+DispatcherImpl\.lock0"): (KernelState.FILE_LOCK,),
    re.compile(r"ProcessHandleImpl\.waitForProcessExit0"): (KernelState.CHILD,),
}
# In the next two tables, the first pattern that matches wins.
_BY_SOURCE_LINE: dict[str, Channels] = {
    r"\bsleep\(": (KernelState.SLEEP,),
    r"\b(select|e?poll|accept)\(": (KernelState.EVENTS, KernelState.POLL, KernelState.OTHER),
    r"(?i)\bwith\b.*lock|\bwith [\w.]+:|\bacquire\b|lock\.": LOCK_WAITS,
    r"\b(flock|lockf)\(": (KernelState.FILE_LOCK,),
    r"\b(fsync|fdatasync|commit)\(": _FILE_SYNC_WAITS,
    r"\b(getaddrinfo|gethostby\w+|connect)\(": SERVER_CALL_WAITS,
    r"\b(recv\w*|sendall)\(": SOCKET_WAITS,
    r"\b(wait|waitpid|system|run)\(": (KernelState.CHILD,),
}
_BY_NATIVE_SYMBOL: dict[re.Pattern[str], Channels] = {
    # Go and glibc
    re.compile(r"time\.Sleep"): (KernelState.SLEEP,),
    re.compile(r"_*(GI_)?_*(lll_lock_wait|pthread_(mutex|rwlock)_\w*lock\w*)"): LOCK_WAITS,
    re.compile(r"_*(GI_)?_*pthread_cond_\w+|futex_\w+"): CONDITION_WAITS,
    # The kernel, and Node.js's spawnSync
    re.compile(r"(hrtimer|do)_nanosleep|common_nsleep\w*"): (KernelState.SLEEP,),
    re.compile(r"ep_poll|do_epoll_wait|do_select|io_cqring_wait"): (KernelState.EVENTS,),
    re.compile(r"do_sys_poll|do_poll"): (KernelState.POLL,),
    re.compile(r"do_wait|kernel_wait4|spawnSync"): (KernelState.CHILD,),
    re.compile(r"(anon_)?pipe_write|sk_stream_wait_memory"): (KernelState.PIPE,),
    re.compile(r"(flock|posix)_lock_inode_wait|do_flock"): (KernelState.FILE_LOCK,),
    re.compile(r"(tcp|inet|unix|sock)_\w*recv\w*|sk_wait_data|unix_stream_\w+"): (
        KernelState.PEER,
        KernelState.OTHER,
    ),
    re.compile(r"io_schedule\w*|jbd2_\w+|ext4_sync_file|\w*f(data)?sync\w*"): _FILE_SYNC_WAITS,
}


def predict_waits(frames: Sequence[Frame], source_line: SourceLine) -> Channels:
    """Return the wait channels that fit a stack, or () if the stack gives no hint.

    ``frames`` start at the root.
    """
    if not frames:
        return ()
    if _is_in_queue_put(frames):
        return (KernelState.PIPE,)  # A full queue is back pressure, like a full pipe.
    leaf = frames[-1]
    if leaf.kind is not FrameKind.MANAGED:
        return _predict_for_native_code(frames)
    if leaf.file.endswith("/Native Method"):
        return _predict_for_java_native_method(leaf.symbol)
    if leaf.file.startswith("java/") or leaf.file.endswith(".java"):
        return (KernelState.OTHER,)  # Only the garbage collector stops a thread in bytecode.
    return _predict_for_python(leaf, source_line)


def _is_in_queue_put(frames: Sequence[Frame]) -> bool:
    *candidates, leaf = frames[-_MAX_FRAMES_BELOW_QUEUE_PUT:]
    # queue.Queue.put blocks in a function that it calls; multiprocessing's blocks in itself.
    if "multiproc" in leaf.file:
        candidates.append(leaf)
    return any(
        frame.symbol.endswith("Queue.put") and code_origin(frame) < CodeOrigin.ENTRY_POINT
        for frame in candidates
    )


def _predict_for_native_code(frames: Sequence[Frame]) -> Channels:
    symbols = [frame.symbol for frame in frames[-_MAX_FRAMES_OF_NATIVE_WAIT:]]
    is_managed = any(frame.kind is FrameKind.MANAGED for frame in frames)
    for pattern, channels in _BY_NATIVE_SYMBOL.items():
        if any(map(pattern.fullmatch, symbols)):
            may_be_gil = is_managed and channels in (LOCK_WAITS, CONDITION_WAITS)
            return () if may_be_gil else channels
    return ()


def _predict_for_java_native_method(method: str) -> Channels:
    for pattern, channels in _BY_JAVA_NATIVE_METHOD.items():
        if pattern.fullmatch(method):
            return channels
    return ()


def _predict_for_python(leaf: Frame, source_line: SourceLine) -> Channels:
    """Judge by the innermost function's name or file, or else by its current source line."""
    if leaf.symbol == "sleep" and is_runtime_frame(leaf):
        return (KernelState.SLEEP,)
    is_application = code_origin(leaf) >= CodeOrigin.ENTRY_POINT or leaf.file.startswith("<")
    if not is_application and (channels := _BY_STDLIB_FILE.get(stdlib_file_name(leaf))):
        return channels
    line = source_line(leaf)
    if line is None:
        return UNKNOWN_LINE_WAITS if is_application else ()
    channels = _predict_for_source_line(line)
    if channels == (KernelState.CHILD,) and CLIENT_LIBRARY.search(leaf.file):
        return SOCKET_WAITS  # In psycopg, for example, waiting.wait(...) waits for the server.
    return channels


def _predict_for_source_line(line: str) -> Channels:
    for pattern, channels in _BY_SOURCE_LINE.items():
        if re.search(pattern, line):
            return channels
    return ()
