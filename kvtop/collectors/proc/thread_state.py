"""Classifies what a thread is doing right now: running, or blocked in some system call.

/proc/PID/task/TID/syscall holds the number of the current system call, its six arguments and two
registers (proc_pid_syscall(5)). For example, ``0 0x3 0x7f3c 0x400 ...`` is read(2) on file
descriptor 3. If that is a pipe, the thread waits for a child; if it is a socket, for a server.
"""

from __future__ import annotations

import re
from contextlib import suppress

from kvtop.collectors.proc.network import socket_inode
from kvtop.collectors.proc.process import ProcessMonitor
from kvtop.events import KernelState
from kvtop.linux import syscall_names
from kvtop.linux.procfs import Memory, proc_bytes, proc_link, process_title

_SYSCALL_NAMES = syscall_names.names()
_SYSCALL_ARGUMENTS = 6

# From linux/futex.h and linux/fcntl.h.
_FUTEX_WAIT = 0
_FUTEX_WAIT_BITSET = 9
_FUTEX_CLOCK_REALTIME = 256
_FUTEX_COMMAND_MASK = 0x7F
_F_SETLKW = 7
_F_OFD_SETLKW = 38

_GLIBC_MUTEX_CONTENDED = 2
"""The value of a glibc mutex that is locked and has waiters."""
_MAX_POLLED_FILES = 2
"""A poll(2) on more files is an event loop, not a wait for one particular thing."""

_READS = frozenset(("read", "readv", "recvfrom", "recvmsg", "recvmmsg"))
_WRITES = frozenset(("write", "writev", "sendto", "sendmsg", "sendmmsg", "sendfile"))
_IDLE_CALLS = frozenset(("accept", "accept4", "pause", "rt_sigsuspend", "rt_sigtimedwait"))
_CALLS_BY_CHANNEL = {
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
_CHANNEL_BY_CALL = {call: channel for channel, calls in _CALLS_BY_CHANNEL.items() for call in calls}
_KERNEL_LOCK_FUNCTIONS = re.compile(rb"rwsem|mutex|m(un)?map|mprotect|madvise|do_exit|brk|lock_mm")
"""Matches the kernel functions in which a thread waits for a lock, such as the mmap lock."""


def read_wait_channel(process: ProcessMonitor, tid: int) -> KernelState | None:
    """Return what a thread is doing, or None if it has exited.

    The servers and child processes that the thread waits for are recorded in ``process``.
    """
    columns = proc_bytes(f"{process.pid}/task/{tid}/syscall").split()
    if not columns:
        return None
    if columns[0] == b"running":
        return KernelState.RUNNING
    if len(columns) <= _SYSCALL_ARGUMENTS:  # Blocked outside a system call, as in a page fault.
        return _classify_by_state(process.pid, tid)
    call = _SYSCALL_NAMES.get(int(columns[0]), "")
    arguments = [int(column, 16) for column in columns[1 : 1 + _SYSCALL_ARGUMENTS]]
    return _classify_call(process, tid, call, arguments)


def _classify_call(
    process: ProcessMonitor, tid: int, call: str, arguments: list[int]
) -> KernelState:
    if call == "futex":
        return _classify_futex(operation=arguments[1], value=arguments[2], timeout=arguments[3])
    if call == "fcntl" and arguments[1] in (_F_SETLKW, _F_OFD_SETLKW):
        return KernelState.FILE_LOCK
    if call in _READS:
        return _classify_read(process, tid, fd=arguments[0])
    if call == "connect":
        _record_blocked_write(process, tid, fd=arguments[0])
        return KernelState.PEER
    if call in _WRITES:
        _record_blocked_write(process, tid, fd=arguments[0])
        # A write that sleeps waits for the reader of a pipe, a socket or a terminal.
        return _classify_by_state(process.pid, tid, if_sleeping=KernelState.PIPE)
    if call in _IDLE_CALLS:
        return KernelState.OTHER

    channel = _CHANNEL_BY_CALL.get(call)
    if channel is None:
        return _classify_by_state(process.pid, tid)
    if channel is KernelState.EVENTS:
        return _classify_event_wait(process, tid)
    if channel is KernelState.POLL:
        return _classify_poll(process, tid, array_address=arguments[0], count=arguments[1])
    if channel is KernelState.CHILD:
        process.children.poll(tid)
    return channel


def _classify_futex(operation: int, value: int, timeout: int) -> KernelState:
    if operation & _FUTEX_COMMAND_MASK not in (_FUTEX_WAIT, _FUTEX_WAIT_BITSET):
        return KernelState.OTHER
    if timeout:
        return KernelState.FUTEX_TIMED
    if operation & _FUTEX_CLOCK_REALTIME:  # glibc sets it for condition variables and semaphores.
        return KernelState.FUTEX
    is_mutex = value & 0xFFFFFFFF == _GLIBC_MUTEX_CONTENDED
    return KernelState.MUTEX if is_mutex else KernelState.FUTEX


def _classify_read(process: ProcessMonitor, tid: int, fd: int) -> KernelState:
    """Classify a blocked read. A server that waits for its client's next request is idle."""
    file = proc_link(f"{process.pid}/task/{tid}/fd/{fd}")
    if file.startswith("pipe:") and process.children.poll(tid):
        return KernelState.CHILD
    inode = socket_inode(file)
    if inode and process.network.record_blocked_call(inode, is_write=False) is not None:
        return KernelState.PEER
    return _classify_by_state(process.pid, tid)


def _record_blocked_write(process: ProcessMonitor, tid: int, fd: int) -> None:
    inode = socket_inode(proc_link(f"{process.pid}/task/{tid}/fd/{fd}"))
    if inode:
        process.network.record_blocked_call(inode, is_write=True)


def _classify_event_wait(process: ProcessMonitor, tid: int) -> KernelState:
    if process.is_postgres:
        # A backend that waits for a lock says so in its process title.
        is_blocked = process_title(process.pid).rstrip().endswith(b" waiting")
        return KernelState.TRANSACTION if is_blocked else KernelState.EVENTS
    if tid == process.pid:
        process.children.poll(tid)
    return KernelState.EVENTS


def _classify_poll(
    process: ProcessMonitor, tid: int, array_address: int, count: int
) -> KernelState:
    """Classify poll(2) by its first file.

    A receive with a timeout polls one socket, and ``subprocess.run`` polls a child's two pipes.
    """
    process.children.poll(tid)
    if count > _MAX_POLLED_FILES:
        return KernelState.POLL
    fd = _first_polled_fd(process.pid, array_address)
    file = proc_link(f"{process.pid}/task/{tid}/fd/{fd}")
    if file.startswith("pipe:") and process.children.poll(tid):
        return KernelState.CHILD
    inode = socket_inode(file)
    if count != 1 or not inode:
        return KernelState.POLL
    server = process.network.record_blocked_call(inode, is_write=False)
    # Only a TCP or UDP address counts. A Unix socket does not show who sent last, so the program
    # may just be subscribed to notifications.
    if server and ":" in server:
        return KernelState.PEER
    is_idle = server is None and process.network.is_tcp(inode)
    return KernelState.OTHER if is_idle else KernelState.POLL


def _first_polled_fd(pid: int, array_address: int) -> int:
    """Read the first file descriptor from an array of ``struct pollfd``; -1 if that fails."""
    with suppress(OSError), Memory(pid) as memory:
        return memory.number(array_address, 4)
    return -1


def _classify_by_state(
    pid: int, tid: int, if_sleeping: KernelState = KernelState.OTHER
) -> KernelState:
    """Classify by scheduler state: uninterruptible sleep (D) means a disk or a kernel lock."""
    thread = f"{pid}/task/{tid}"
    state = proc_bytes(f"{thread}/stat").rpartition(b")")[2].lstrip()[:1]
    if state == b"S":
        return if_sleeping
    if state != b"D":
        return KernelState.OTHER
    is_lock = _KERNEL_LOCK_FUNCTIONS.search(proc_bytes(f"{thread}/wchan"))
    return KernelState.MUTEX if is_lock else KernelState.DISK
