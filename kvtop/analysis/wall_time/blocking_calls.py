"""Knows the functions of runtimes and of the kernel that block, and in which kernel states.

A Java thread dump, a suspended task and a stack from perf come without the system call, but their
innermost frames name it. The application's own functions and source text say nothing here.
"""

from __future__ import annotations

import re
from collections.abc import Sequence

from kvtop.analysis.wall_time.frame_files import stdlib_file_name
from kvtop.events import KernelState
from kvtop.profile.code_origin import CodeOrigin, code_origin
from kvtop.profile.frames import Frame, FrameKind
from kvtop.profile.runtime_frames import is_runtime_frame

KernelStates = tuple[KernelState, ...]

CONDITION_WAITS = KernelState.FUTEX, KernelState.FUTEX_TIMED
LOCK_WAITS = KernelState.MUTEX, *CONDITION_WAITS
SOCKET_WAITS = KernelState.PEER, KernelState.OTHER, KernelState.POLL, KernelState.PIPE
SERVER_CALL_WAITS = KernelState.PEER, KernelState.POLL, KernelState.OTHER
"""The waits of calls that always contact a server, such as ``getaddrinfo``."""
_POLL_WAITS = KernelState.POLL, KernelState.PEER, KernelState.CHILD, KernelState.OTHER
_FILE_WAITS = KernelState.SYNC, KernelState.DISK

_MAX_FRAMES_BELOW_QUEUE_PUT = 9
"""``Queue.put`` blocks within a few calls. Further out, it is only a caller of something else."""
_MAX_FRAMES_OF_NATIVE_WAIT = 24
"""Covers the path from a libc wrapper through the kernel to the scheduler."""

_BY_STDLIB_FILE: dict[str, KernelStates] = {
    "threading.py": CONDITION_WAITS,
    "thread.py": CONDITION_WAITS,
    "queue.py": CONDITION_WAITS,
    "sched.py": (KernelState.SLEEP,),
    "socket.py": SOCKET_WAITS,
    "ssl.py": SOCKET_WAITS,
    "client.py": SOCKET_WAITS,
    "selectors.py": (KernelState.EVENTS, KernelState.POLL, KernelState.PEER, KernelState.CHILD),
    "subprocess.py": (KernelState.CHILD, KernelState.POLL, KernelState.OTHER, KernelState.PIPE),
    "connection.py": (*_POLL_WAITS, KernelState.PIPE),
}
# The native methods that block, under their names in JDK 11 to 25.
_BY_JAVA_NATIVE_METHOD: dict[re.Pattern[str], KernelStates] = {
    re.compile(r"synchronized|Unsafe\.park|Object\.wait0?|Runtime\.gc"): LOCK_WAITS,
    re.compile(r"Reference\.waitForReferencePendingList"): CONDITION_WAITS,
    re.compile(r"Thread\.sleep(Nanos)?0?"): (KernelState.SLEEP, KernelState.FUTEX_TIMED),
    re.compile(r"EPoll\.wait|Native\.epollWait0?"): (KernelState.EVENTS,),
    re.compile(r"(PollSelectorImpl|LinuxWatchService)\.poll"): (KernelState.POLL,),
    re.compile(r"\w+\.(accept0?|socketAccept)"): (KernelState.OTHER, KernelState.POLL),
    re.compile(r"\w+Dispatcher(Impl)?\.writev?0|\w+Stream\.(writeBytes|socketWrite0)"): (
        KernelState.PIPE,
    ),
    re.compile(r"SocketDispatcher\.readv?0|SocketInputStream\.socketRead0"): SOCKET_WAITS,
    re.compile(r"Net\.(poll|connect0)|PlainSocketImpl\.socketConnect"): SOCKET_WAITS,
    re.compile(r"Inet[46]AddressImpl\.(lookupAllHostAddr|getHostByAddr)"): SERVER_CALL_WAITS,
    re.compile(r"\w+DispatcherImpl\.force0|FileDescriptor\.sync0?"): _FILE_WAITS,
    re.compile(r"\w+DispatcherImpl\.lock0"): (KernelState.FILE_LOCK,),
    re.compile(r"ProcessHandleImpl\.waitForProcessExit0"): (KernelState.CHILD,),
}
# The first pattern that matches wins.
_BY_NATIVE_SYMBOL: dict[re.Pattern[str], KernelStates] = {
    # Go and glibc
    re.compile(r"time\.Sleep|_*(GI_)?_*(clock_)?nanosleep(@.*)?"): (KernelState.SLEEP,),
    re.compile(r"_*(GI_)?_*(lll_lock_wait\w*|pthread_(mutex|rwlock)_\w*lock\w*)(@.*)?"): LOCK_WAITS,
    re.compile(r"_*(GI_)?_*pthread_cond_\w*wait.*"): CONDITION_WAITS,
}
_BY_KERNEL_SYMBOL: dict[re.Pattern[str], KernelStates] = {
    re.compile(r"_*futex_wait\w*"): (*CONDITION_WAITS, KernelState.MUTEX),
    re.compile(r"(hrtimer|do)_nanosleep|common_nsleep\w*"): (KernelState.SLEEP,),
    re.compile(r"ep_poll|do_epoll_wait|do_select|io_cqring_wait"): (
        KernelState.EVENTS,
        KernelState.TRANSACTION,
    ),
    re.compile(r"do_sys_poll|do_poll"): _POLL_WAITS,
    re.compile(r"do_wait|kernel_wait4"): (KernelState.CHILD,),
    re.compile(r"(anon_)?pipe_read"): (KernelState.CHILD, KernelState.OTHER),
    re.compile(r"(anon_)?pipe_write|sk_stream_wait_memory"): (KernelState.PIPE,),
    re.compile(r"(flock|posix)_lock_inode_wait|do_flock"): (KernelState.FILE_LOCK,),
    re.compile(r"(tcp|inet|unix|sock)_\w*recv\w*|sk_wait_data|unix_stream_read\w+"): (
        KernelState.PEER,
        KernelState.OTHER,
    ),
    re.compile(r"io_schedule\w*|jbd2_\w+|ext4_sync_file|\w*f(data)?sync\w*"): _FILE_WAITS,
}


def states_of_blocking_call(frames: Sequence[Frame]) -> KernelStates:
    """Return the states of the call that a stack ends in, or () if it ends in no known one."""
    if not frames:
        return ()
    leaf = frames[-1]
    if leaf.kind is not FrameKind.MANAGED:
        innermost = frames[-_MAX_FRAMES_OF_NATIVE_WAIT:]
        in_kernel = [frame for frame in innermost if frame.kind is FrameKind.KERNEL]
        return _look_up(_BY_NATIVE_SYMBOL, innermost) or _look_up(_BY_KERNEL_SYMBOL, in_kernel)
    if leaf.file.endswith("/Native Method"):
        return _look_up(_BY_JAVA_NATIVE_METHOD, [leaf])
    if leaf.symbol == "sleep" and is_runtime_frame(leaf):
        return (KernelState.SLEEP,)
    if code_origin(leaf) >= CodeOrigin.ENTRY_POINT:
        return ()
    if leaf.symbol == "EpollSelector.select":
        return (KernelState.EVENTS,)
    return _BY_STDLIB_FILE.get(stdlib_file_name(leaf), ())


def is_in_queue_put(frames: Sequence[Frame]) -> bool:
    """Return whether a stack ends in the ``put`` of a library's bounded queue."""
    *candidates, leaf = frames[-_MAX_FRAMES_BELOW_QUEUE_PUT:]
    # queue.Queue.put blocks in a function that it calls; multiprocessing's blocks in itself.
    if "multiproc" in leaf.file:
        candidates.append(leaf)
    return any(
        frame.symbol.endswith("Queue.put") and code_origin(frame) < CodeOrigin.ENTRY_POINT
        for frame in candidates
    )


def _look_up(table: dict[re.Pattern[str], KernelStates], frames: Sequence[Frame]) -> KernelStates:
    symbols = [frame.symbol for frame in frames]
    for pattern, states in table.items():
        if any(map(pattern.fullmatch, symbols)):
            return states
    return ()
