"""Looks up in /proc what a blocked system call refers to, for all samplers.

`blocking_calls.classify` then decides the state, as it does for the calls that BPF reports.
"""

from __future__ import annotations

import re
import struct
import time
from contextlib import suppress
from functools import lru_cache

from msgspec import Struct

from kvtop.collectors.blocking_calls import (
    MAX_USER_ADDRESS,
    POLLS,
    READS,
    WRITES,
    FileKind,
    Sleep,
    classify,
)
from kvtop.collectors.proc.sockets import Sockets
from kvtop.linux import stat_file
from kvtop.linux.blocked_call import BlockedCall
from kvtop.linux.cgroups import is_frozen
from kvtop.linux.process_tree import children_of
from kvtop.linux.procfs import (
    Memory,
    proc_bytes,
    proc_link,
    process_title,
    socket_inode,
    socket_inodes,
)
from kvtop.linux.scans import Scan
from kvtop.model.events import (
    KernelState,
    OnChild,
    OnFile,
    OnFutex,
    OnSocket,
    OnTimer,
    Precision,
    ThreadInterval,
    WaitObject,
)
from kvtop.runtimes.pthreads import joined_in_musl
from kvtop.util import redact
from kvtop.util.sanitize import safe_text

MAX_NAME_LENGTH = 200
_MAX_INSPECTED_CHILDREN = 16
_SECONDS_TO_CACHE = 5.0
"""Cache lifetime for a process's ports and for whether it is PostgreSQL, which rarely change."""
_TIMESPEC = struct.Struct("=qq")
_POLLFD = struct.Struct("=ih2x")  # the file descriptor, and the events to wait for

_TIMER_ABSTIME = 1  # linux/time.h
_MAX_TIMER_SECONDS = 2**63 / 1e9
"""Cap on sleep durations, equal to the kernel's limit. Programs that sleep forever request values
too large to record."""
_POLLOUT = 4  # asm/poll.h
_MAX_POLLED_FILES = 2
"""A poll(2) on more files than this is treated as an event loop, not as a wait for one file."""

_CALLS_ON_A_FILE = READS.union(
    WRITES,
    ("pread64", "preadv", "pwrite64", "pwritev"),
    ("connect", "fsync", "fdatasync", "sync_file_range", "flock", "fcntl"),
)
_SLEEP_BY_STATE = {b"S": Sleep.INTERRUPTIBLE, b"T": Sleep.STOPPED, b"t": Sleep.STOPPED}
_KERNEL_LOCK_FUNCTIONS = re.compile(
    rb"rwsem|mutex|m(un)?map|mprotect|madvise|do_exit|brk|lock_mm|over_high"
)
"""Matches the kernel functions in which a thread waits for a lock, such as the mmap lock, or is
delayed because its cgroup is above ``memory.high``."""


class PolledWait(Struct, frozen=True):
    """A thread's state and what it waits on, as seen by one poll of /proc."""

    state: KernelState
    waits_on: WaitObject | None = None
    socket: int = 0
    """The inode of the socket in ``waits_on``."""
    is_certain: bool = True
    """False if the awaited file could not be identified, because it was closed or is newer than the
    socket table."""

    def interval(self, pid: int, tid: int, start: float, end: float) -> ThreadInterval:
        """Return this wait as a sampled `ThreadInterval` from ``start`` to ``end``."""
        return ThreadInterval(
            pid, tid, start, end, end - start, self.state, Precision.SAMPLED, self.waits_on
        )


RUNNING = PolledWait(KernelState.RUNNING)
"""The state of a thread that is on a CPU or waiting for one. The kernel's counters tell how much
time went to each."""


class _File(Struct, frozen=True):
    """The file that a blocked system call waits for.

    The fields other than ``kind`` have the same meaning as in `PolledWait`.
    """

    kind: FileKind = FileKind.NONE
    waits_on: WaitObject | None = None
    socket: int = 0
    is_certain: bool = True


class WaitClassifier:
    """Determines what a blocked system call is waiting for. Instances are not thread-safe."""

    def __init__(self, sockets: Sockets | None = None) -> None:
        self._sockets = sockets or Sockets()
        self._ports_by_pid: dict[int, frozenset[int]] = {}
        self._sockets_scan = Scan(socket_inodes)
        self._is_postgres_by_pid: dict[int, bool] = {}
        self._caches_expire_at = 0.0

    def classify(self, pid: int, tid: int, call: BlockedCall) -> PolledWait:
        """Return what a blocked call waits for. Call this promptly, before its files are closed."""
        if (now := time.monotonic()) > self._caches_expire_at:
            self._ports_by_pid.clear()
            self._is_postgres_by_pid.clear()
            self._caches_expire_at = now + _SECONDS_TO_CACHE
        sleep = _read_sleep(pid, tid)
        if sleep is Sleep.IO and is_frozen(pid):
            return PolledWait(KernelState.STOPPED)
        file = self._awaited_file(pid, tid, call)
        if sleep is None:  # The thread has just woken up.
            is_disk = file.kind is FileKind.REGULAR and call.name != "fcntl"
            sleep = Sleep.IO if is_disk else Sleep.INTERRUPTIBLE
        state = classify(call.name, call.arguments, file.kind, sleep)
        if state is KernelState.EVENTS and self._waits_for_transaction(pid):
            return PolledWait(KernelState.TRANSACTION)
        if state is KernelState.STOPPED:
            return PolledWait(state)
        if state is KernelState.MUTEX and _joins_in_musl(tid, call):
            state = KernelState.FUTEX
        waits_on = file.waits_on or _object_in_arguments(pid, tid, call)
        return PolledWait(state, waits_on, file.socket, file.is_certain)

    def _awaited_file(self, pid: int, tid: int, call: BlockedCall) -> _File:
        if call.name in _CALLS_ON_A_FILE:
            is_write = call.name in WRITES or call.name == "connect"
            return self._describe(pid, tid, call.arguments[0], is_write)
        if call.name not in POLLS or not 0 < call.arguments[1] <= _MAX_POLLED_FILES:
            return _File()
        fd, events = _read_struct(tid, call.arguments[0], _POLLFD) or (-1, 0)
        file = self._describe(pid, tid, fd, is_write=bool(events & _POLLOUT))
        # When two files are polled, the first is not necessarily the awaited one, unless both are
        # pipes from a child.
        return file if call.arguments[1] == 1 or file.kind is FileKind.CHILD_PIPE else _File()

    def _describe(self, pid: int, tid: int, fd: int, is_write: bool) -> _File:
        name = _file_of(pid, tid, fd)
        if inode := socket_inode(name):
            return self._describe_socket(pid, inode, is_write)
        if not name.startswith("pipe:"):
            is_regular = name.startswith("/") and not name.startswith("/dev/")
            kind = FileKind.REGULAR if is_regular else FileKind.DEVICE
            return _File(kind, _on_file(name), is_certain=bool(name))
        children = [] if is_write else children_of(pid, [tid])
        for child in children[-_MAX_INSPECTED_CHILDREN:]:
            if name in (_file_of(child, child, 1), _file_of(child, child, 2)):
                return _File(FileKind.CHILD_PIPE, OnChild(child))
        return _File(FileKind.CHILD_PIPE) if children else _File(FileKind.PIPE, OnFile(name))

    def _describe_socket(self, pid: int, inode: int, is_write: bool) -> _File:
        server = self._sockets.awaited_server(pid, inode, is_write)
        if server is None:
            return _File(FileKind.SOCKET)
        if server.endswith(":0"):  # A UDP socket without connect(2) does not show its peer.
            return _File(FileKind.AWAITED_CONNECTION)
        if server:
            kind = FileKind.AWAITED_CONNECTION if ":" in server else FileKind.UNIX_CONNECTION
            return _File(kind, OnSocket(server), inode)
        if pid not in self._ports_by_pid and (listed := self._sockets_scan.poll(pid)):
            owner = listed.subject
            self._ports_by_pid[owner] = self._sockets.serving_ports(owner, listed.result)
        # In a server, a new socket may well be an accepted connection. Other processes must have
        # opened it themselves, and as with a Unix socket, it is not known which side sent last.
        may_be_server = self._ports_by_pid.get(pid) != frozenset()
        kind = FileKind.NONE if may_be_server else FileKind.UNIX_CONNECTION
        return _File(kind, is_certain=False)

    def _waits_for_transaction(self, pid: int) -> bool:
        if pid not in self._is_postgres_by_pid:
            self._is_postgres_by_pid[pid] = process_title(pid).startswith(b"postgres: ")
        return self._is_postgres_by_pid[pid] and process_title(pid).rstrip().endswith(b" waiting")


def futex_wait(call: BlockedCall) -> PolledWait:
    """Classify a futex(2) call that is known to sleep interruptibly, without reading /proc."""
    state = classify(call.name, call.arguments, FileKind.NONE, Sleep.INTERRUPTIBLE)
    return PolledWait(state, OnFutex(call.arguments[0] & MAX_USER_ADDRESS))


def _joins_in_musl(tid: int, call: BlockedCall) -> bool:
    """Return whether a futex call is musl's pthread_join(3), which looks like a mutex wait."""
    with suppress(OSError), Memory.of_thread(tid) as memory:
        return bool(joined_in_musl(memory, call.arguments[0]))
    return False


def _object_in_arguments(pid: int, tid: int, call: BlockedCall) -> WaitObject | None:
    match call.name:
        case "futex":
            return OnFutex(call.arguments[0] & MAX_USER_ADDRESS)
        case "nanosleep" | "clock_nanosleep":
            return _on_timer(tid, call)
        case "wait4" | "waitid":
            return _awaited_child(pid, tid, call)
    return None


def _file_of(pid: int, tid: int, fd: int) -> str:
    return proc_link(f"{pid}/task/{tid}/fd/{fd}")


@lru_cache(maxsize=256)
def _on_file(file: str) -> OnFile | None:
    return OnFile(safe_text(redact.text(file), MAX_NAME_LENGTH)) if file else None


def _on_timer(tid: int, call: BlockedCall) -> OnTimer | None:
    if call.name == "nanosleep":
        address = call.arguments[0]
    elif call.arguments[1] & _TIMER_ABSTIME:
        return None
    else:
        address = call.arguments[2]
    duration = _read_struct(tid, address, _TIMESPEC)
    if not duration:
        return None
    return OnTimer(min(max(0.0, duration[0] + duration[1] / 1e9), _MAX_TIMER_SECONDS))


def _awaited_child(pid: int, tid: int, call: BlockedCall) -> OnChild | None:
    children = children_of(pid, [tid])
    named = call.arguments[1 if call.name == "waitid" else 0]
    if named in children:
        return OnChild(named)
    return OnChild(children[0]) if len(children) == 1 else None


def _read_struct(tid: int, address: int, layout: struct.Struct) -> tuple[int, ...]:
    with suppress(OSError, struct.error), Memory.of_thread(tid) as memory:
        return layout.unpack(memory.at(address, layout.size))
    return ()


def _read_sleep(pid: int, tid: int) -> Sleep | None:
    """Return the kind of sleep that a thread is in, or None if it is no longer blocked."""
    thread = f"{pid}/task/{tid}"
    state = stat_file.state(proc_bytes(f"{thread}/stat"))
    if state == b"D":
        is_lock = _KERNEL_LOCK_FUNCTIONS.search(proc_bytes(f"{thread}/wchan"))
        return Sleep.UNINTERRUPTIBLE if is_lock else Sleep.IO
    return _SLEEP_BY_STATE.get(state)
