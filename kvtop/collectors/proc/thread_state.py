"""Classifies the system call that a thread is blocked in, for all samplers.

A read(2) of a child's pipe is a wait for that child. One of a socket is a wait for a server, if the
process has opened the connection and has sent last.
"""

from __future__ import annotations

import re
import struct
import time
from contextlib import suppress
from functools import lru_cache
from typing import NamedTuple

from kvtop.collectors.proc.network import list_files, socket_inode
from kvtop.collectors.proc.sockets import Sockets
from kvtop.events import (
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
from kvtop.linux.blocked_call import BlockedCall
from kvtop.linux.process_tree import children_of
from kvtop.linux.procfs import Memory, proc_bytes, proc_link, process_title
from kvtop.util import redact
from kvtop.util.sanitize import safe_text

MAX_NAME_LENGTH = 200
_MAX_INSPECTED_CHILDREN = 16
_SECONDS_TO_CACHE = 5.0
"""For the facts about a process that rarely change: its name, and the ports that it serves."""
_TIMESPEC = struct.Struct("=qq")
_POLLFD = struct.Struct("=ih2x")  # the file descriptor, and the events to wait for

# From linux/futex.h, linux/fcntl.h, linux/time.h and asm/poll.h.
_FUTEX_WAIT = 0
_FUTEX_WAIT_BITSET = 9
_FUTEX_CLOCK_REALTIME = 256
_FUTEX_COMMAND_MASK = 0x7F
_F_SETLKW = 7
_F_OFD_SETLKW = 38
_TIMER_ABSTIME = 1
_POLLOUT = 4

_GLIBC_MUTEX_CONTENDED = 2
"""The value of a glibc mutex that is locked and has waiters."""
_MAX_POLLED_FILES = 2
"""A poll(2) on more files is an event loop, not a wait for one particular thing."""

_READS = frozenset(("read", "readv", "pread64", "preadv", "recvfrom", "recvmsg", "recvmmsg"))
_WRITES = frozenset(("write", "writev", "pwrite64", "sendto", "sendmsg", "sendmmsg", "sendfile"))
_IDLE_CALLS = frozenset(("accept", "accept4", "pause", "rt_sigsuspend", "rt_sigtimedwait"))
_CALLS_BY_STATE = {
    KernelState.SYNC: ("fsync", "fdatasync", "msync", "sync_file_range", "syncfs"),
    KernelState.EVENTS: (
        "epoll_wait",
        "epoll_pwait",
        "epoll_pwait2",
        "select",
        "pselect6",
        "io_uring_enter",
    ),
    KernelState.POLL: ("poll", "ppoll"),
    KernelState.FILE_LOCK: ("flock",),
    KernelState.SLEEP: ("nanosleep", "clock_nanosleep"),
    KernelState.CHILD: ("wait4", "waitid", "vfork", "clone", "clone3"),
}
_STATE_BY_CALL = {call: state for state, calls in _CALLS_BY_STATE.items() for call in calls}
_KERNEL_LOCK_FUNCTIONS = re.compile(rb"rwsem|mutex|m(un)?map|mprotect|madvise|do_exit|brk|lock_mm")
"""Matches the kernel functions in which a thread waits for a lock, such as the mmap lock."""


class Wait(NamedTuple):
    """What one look at a thread has shown."""

    state: KernelState
    waits_on: WaitObject | None = None
    socket: int = 0
    """The inode of the socket in ``waits_on``."""
    is_certain: bool = True
    """False for a socket that is newer than the socket table. A later look may tell more."""

    def interval(self, pid: int, tid: int, start: float, end: float) -> ThreadInterval:
        """Return the interval that this stands for, if it was seen at ``end``."""
        return ThreadInterval(
            pid, tid, start, end, end - start, self.state, Precision.SAMPLED, self.waits_on
        )


RUNNING = Wait(KernelState.RUNNING)
"""On a CPU, or waiting for one. The kernel's counters tell how much of each."""


class WaitClassifier:
    """Looks up what the arguments of a call refer to. Use one per thread."""

    def __init__(self, sockets: Sockets | None = None) -> None:
        self._sockets = sockets or Sockets()
        self._ports_by_pid: dict[int, frozenset[int]] = {}
        self._is_postgres_by_pid: dict[int, bool] = {}
        self._caches_expire_at = 0.0

    def classify(self, pid: int, tid: int, call: BlockedCall) -> Wait:
        """Classify a call that has just been read: its files may be closed soon."""
        name, arguments = call.name, call.arguments
        if (now := time.monotonic()) > self._caches_expire_at:
            self._ports_by_pid.clear()
            self._is_postgres_by_pid.clear()
            self._caches_expire_at = now + _SECONDS_TO_CACHE
        if name == "futex":
            address, operation, value, timeout, *_ = arguments
            return Wait(_classify_futex(operation, value, timeout), OnFutex(address))
        if name == "fcntl" and arguments[1] in (_F_SETLKW, _F_OFD_SETLKW):
            return Wait(KernelState.FILE_LOCK, _on_file(_file_of(pid, tid, arguments[0])))
        if name in _READS:
            return self._classify_read(pid, tid, _file_of(pid, tid, arguments[0]))
        if name in _WRITES or name == "connect":
            return self._classify_write(pid, tid, call)
        if name in _IDLE_CALLS:
            return Wait(KernelState.OTHER)
        return self._classify_by_name(pid, tid, call)

    def _classify_by_name(self, pid: int, tid: int, call: BlockedCall) -> Wait:
        arguments = call.arguments
        match state := _STATE_BY_CALL.get(call.name):
            case None:
                return Wait(_classify_by_state(pid, tid))
            case KernelState.EVENTS:
                return Wait(self._classify_event_wait(pid, call))
            case KernelState.POLL:
                return self._classify_poll(pid, tid, array=arguments[0], count=arguments[1])
            case KernelState.SLEEP:
                return Wait(state, _on_timer(tid, call))
            case KernelState.CHILD:
                return Wait(state, _awaited_child(pid, tid, call))
            case _:
                return Wait(state, _on_file(_file_of(pid, tid, arguments[0])))

    def _classify_read(self, pid: int, tid: int, file: str) -> Wait:
        if inode := socket_inode(file):
            return self._classify_socket(pid, inode, is_write=False)
        return _wait_for_output(pid, tid, file) or Wait(
            _classify_by_state(pid, tid), _on_file(file)
        )

    def _classify_write(self, pid: int, tid: int, call: BlockedCall) -> Wait:
        file = _file_of(pid, tid, call.arguments[0])
        state = KernelState.PEER
        if call.name != "connect":
            # A write that sleeps waits for the reader of a pipe, a socket or a terminal.
            state = _classify_by_state(pid, tid, if_sleeping=KernelState.PIPE)
        if inode := socket_inode(file):
            return self._classify_socket(pid, inode, is_write=True)._replace(state=state)
        return Wait(state, _on_file(file))

    def _classify_socket(self, pid: int, inode: int, is_write: bool) -> Wait:
        """Classify a wait on one socket. A server that awaits its client's next request is idle."""
        server = self._sockets.awaited_server(pid, inode, is_write)
        if server is None:
            return Wait(KernelState.OTHER)
        if server:
            return Wait(KernelState.PEER, OnSocket(server), inode)
        if pid not in self._ports_by_pid:
            self._ports_by_pid[pid] = self._sockets.serving_ports(pid, list_files(pid)[1])
        # In a server, a new socket is most likely an accepted connection.
        state = KernelState.OTHER if self._ports_by_pid[pid] else KernelState.PEER
        return Wait(state, is_certain=False)

    def _classify_event_wait(self, pid: int, call: BlockedCall) -> KernelState:
        if call.name in ("select", "pselect6") and not call.arguments[0]:
            return KernelState.SLEEP  # There are no files. That is time.sleep before Python 3.11.
        if pid not in self._is_postgres_by_pid:
            self._is_postgres_by_pid[pid] = process_title(pid).startswith(b"postgres: ")
        # A backend that waits for a lock says so in its process title.
        if self._is_postgres_by_pid[pid] and process_title(pid).rstrip().endswith(b" waiting"):
            return KernelState.TRANSACTION
        return KernelState.EVENTS

    def _classify_poll(self, pid: int, tid: int, array: int, count: int) -> Wait:
        """Classify poll(2) by its first file.

        A receive with a timeout polls one socket, and ``subprocess.run`` polls a child's two pipes.
        """
        first = _read_struct(tid, array, _POLLFD) if 0 < count <= _MAX_POLLED_FILES else ()
        if not first:
            return Wait(KernelState.POLL)
        fd, events = first
        file = _file_of(pid, tid, fd)
        inode = socket_inode(file)
        if count != 1 or not inode:
            return _wait_for_output(pid, tid, file) or Wait(KernelState.POLL)
        wait = self._classify_socket(pid, inode, is_write=bool(events & _POLLOUT))
        # Only a TCP or UDP address counts. A Unix socket does not show who sent last, so the
        # program may just be subscribed to notifications.
        has_address = isinstance(wait.waits_on, OnSocket) and ":" in wait.waits_on.peer
        if has_address or self._sockets.is_tcp(pid, inode):
            return wait
        return wait._replace(state=KernelState.POLL)


def _classify_futex(operation: int, value: int, timeout: int) -> KernelState:
    if operation & _FUTEX_COMMAND_MASK not in (_FUTEX_WAIT, _FUTEX_WAIT_BITSET):
        return KernelState.OTHER
    if timeout:
        return KernelState.FUTEX_TIMED
    if operation & _FUTEX_CLOCK_REALTIME:  # glibc sets it for condition variables and semaphores.
        return KernelState.FUTEX
    is_mutex = value & 0xFFFFFFFF == _GLIBC_MUTEX_CONTENDED
    return KernelState.MUTEX if is_mutex else KernelState.FUTEX


def _file_of(pid: int, tid: int, fd: int) -> str:
    return proc_link(f"{pid}/task/{tid}/fd/{fd}")


@lru_cache(maxsize=256)
def _on_file(file: str) -> OnFile | None:
    return OnFile(safe_text(redact.text(file), MAX_NAME_LENGTH)) if file else None


def _on_timer(tid: int, call: BlockedCall) -> OnTimer | None:
    """Return the duration of a sleep. One that ends at an absolute time does not show it."""
    if call.name == "nanosleep":
        address = call.arguments[0]
    elif call.arguments[1] & _TIMER_ABSTIME:
        return None
    else:
        address = call.arguments[2]
    duration = _read_struct(tid, address, _TIMESPEC)
    return OnTimer(max(0.0, duration[0] + duration[1] / 1e9)) if duration else None


def _awaited_child(pid: int, tid: int, call: BlockedCall) -> OnChild | None:
    """Return the child that a call names, or else the thread's only one."""
    children = children_of(pid, [tid])
    named = call.arguments[1 if call.name == "waitid" else 0]
    if named in children:
        return OnChild(named)
    return OnChild(children[0]) if len(children) == 1 else None


def _wait_for_output(pid: int, tid: int, file: str) -> Wait | None:
    """Classify a wait for a pipe, in a thread that has children; None for any other."""
    children = children_of(pid, [tid]) if file.startswith("pipe:") else []
    for child in children[-_MAX_INSPECTED_CHILDREN:]:
        if file in (_file_of(child, child, 1), _file_of(child, child, 2)):
            return Wait(KernelState.CHILD, OnChild(child))
    return Wait(KernelState.CHILD) if children else None


def _read_struct(tid: int, address: int, layout: struct.Struct) -> tuple[int, ...]:
    """Read the struct that an argument points to; nothing if that fails."""
    with suppress(OSError, struct.error), Memory.of_thread(tid) as memory:
        return layout.unpack(memory.at(address, layout.size))
    return ()


def _classify_by_state(
    pid: int, tid: int, if_sleeping: KernelState = KernelState.OTHER
) -> KernelState:
    """Classify by scheduler state: uninterruptible sleep (D) means a disk or a kernel lock."""
    thread = f"{pid}/task/{tid}"
    state = proc_bytes(f"{thread}/stat").rpartition(b")")[2].lstrip()[:1]
    if state == b"S":
        return if_sleeping
    if state in (b"T", b"t"):
        return KernelState.STOPPED
    if state != b"D":
        return KernelState.OTHER
    is_lock = _KERNEL_LOCK_FUNCTIONS.search(proc_bytes(f"{thread}/wchan"))
    return KernelState.MUTEX if is_lock else KernelState.DISK
