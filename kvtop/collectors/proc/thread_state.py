"""Finds out what a thread does at this moment: it runs, or waits in a system call.

The file /proc/PID/task/TID/syscall has the number of the call, its arguments and two registers
(proc_pid_syscall(5)). The first argument of ``0 0x3 0x7f3c 0x400 ...``, which is read(2), is a file
descriptor: so the thread waits for a child if that is a pipe, for a server if it is a socket.
"""

from __future__ import annotations

import re
from contextlib import suppress

from kvtop.collectors.proc.process import Process, socket_inode
from kvtop.events import WaitChannel
from kvtop.linux import syscall_names
from kvtop.linux.procfs import Memory, proc_bytes, proc_link, process_title

_CALLS = syscall_names.names()
_FUTEX_WAIT, _FUTEX_WAIT_BITSET, _FUTEX_CLOCK_REALTIME = 0, 9, 256
_F_SETLKW, _F_OFD_SETLKW = 7, 38
_READS = frozenset(("read", "readv", "recvfrom", "recvmsg", "recvmmsg"))
_WRITES = frozenset(("write", "writev", "sendto", "sendmsg", "sendmmsg", "sendfile", "connect"))
_IDLE_CALLS = frozenset(("accept", "accept4", "pause", "rt_sigsuspend", "rt_sigtimedwait"))
_DOING_BY_CALL = {
    **dict.fromkeys(("fsync", "fdatasync", "msync", "sync_file_range", "syncfs"), WaitChannel.SYNC),
    **dict.fromkeys(
        ("epoll_wait", "epoll_pwait", "epoll_pwait2", "select", "pselect6", "io_uring_enter"),
        WaitChannel.EVENTS,
    ),
    **dict.fromkeys(("poll", "ppoll"), WaitChannel.POLL),
    "flock": WaitChannel.FILE_LOCK,
    **dict.fromkeys(("nanosleep", "clock_nanosleep"), WaitChannel.SLEEP),
    **dict.fromkeys(("wait4", "waitid", "vfork", "clone", "clone3"), WaitChannel.CHILD),
}
_KERNEL_LOCKS = re.compile(rb"rwsem|mutex|m(un)?map|mprotect|madvise|do_exit|brk|lock_mm")
"""Parts of the names of kernel functions in which threads wait for locks, as of the memory map."""


def doing(process: Process, tid: int) -> WaitChannel | None:
    """Return what the thread does; None if it has ended."""
    thread = f"{process.pid}/task/{tid}"
    parts = proc_bytes(f"{thread}/syscall").split()
    if not parts:
        return None
    if parts[0] == b"running":
        return WaitChannel.RUNNING
    if len(parts) < 7:  # in a page fault
        return _disk_or(WaitChannel.OTHER, thread)
    call = _CALLS.get(int(parts[0]), "")
    arguments = [int(part, 16) for part in parts[1:7]]
    if call == "futex":
        return _futex(operation=arguments[1], value=arguments[2], timeout=arguments[3])
    if call == "fcntl" and arguments[1] in (_F_SETLKW, _F_OFD_SETLKW):
        return WaitChannel.FILE_LOCK
    if call in _READS or call in _WRITES:
        found = _reads_or_writes(process, tid, fd=arguments[0], writes=call in _WRITES)
        found = WaitChannel.PEER if call == "connect" else found
    else:
        found = _DOING_BY_CALL.get(call, WaitChannel.OTHER)
    if found is WaitChannel.OTHER and call not in _IDLE_CALLS:
        # Who sleeps in a write waits for a reader: of a pipe, a socket or a terminal.
        return _disk_or(WaitChannel.PIPE if call in _WRITES else WaitChannel.OTHER, thread)
    if found is WaitChannel.EVENTS and process.is_postgres:
        # PostgreSQL says in the title of a process what it does.
        title = process_title(process.pid)
        return WaitChannel.TRANSACTION if title.rstrip().endswith(b" waiting") else found
    if found in (WaitChannel.CHILD, WaitChannel.POLL) or (
        found is WaitChannel.EVENTS and tid == process.pid
    ):
        process.look_for_children(tid)
    if found is WaitChannel.POLL and arguments[1] <= 2:
        return _polls(process, tid, array=arguments[0], count=arguments[1])
    return found


def _futex(operation: int, value: int, timeout: int) -> WaitChannel:
    """glibc waits for a mutex with the value 2, its mark of a lock that has waiters."""
    if operation & 0x7F not in (_FUTEX_WAIT, _FUTEX_WAIT_BITSET):
        return WaitChannel.OTHER
    if timeout:
        return WaitChannel.FUTEX_TIMED
    is_mutex = value & 0xFFFFFFFF == 2 and not operation & _FUTEX_CLOCK_REALTIME
    return WaitChannel.MUTEX if is_mutex else WaitChannel.FUTEX


def _reads_or_writes(process: Process, tid: int, fd: int, writes: bool) -> WaitChannel:
    """Return whom a call waits for; a server that waits for its clients is idle: OTHER."""
    target = proc_link(f"{process.pid}/fd/{fd}")
    if target.startswith("pipe:") and not writes and process.look_for_children(tid):
        return WaitChannel.CHILD
    server = process.server_waited_for(inode, writes) if (inode := socket_inode(target)) else None
    return WaitChannel.OTHER if writes or server is None else WaitChannel.PEER


def _polls(process: Process, tid: int, array: int, count: int) -> WaitChannel:
    """Look at the first file that poll(2) waits for: recv polls one socket if it has a timeout,
    and subprocess.run polls a child's output and errors."""
    target = proc_link(f"{process.pid}/fd/{_first_polled(process.pid, array)}")
    if target.startswith("pipe:") and process.look_for_children(tid):
        return WaitChannel.CHILD
    if count != 1 or not (inode := socket_inode(target)):
        return WaitChannel.POLL
    server = process.server_waited_for(inode, writes=False)
    # Of a Unix socket it is not known who sent last: a program may wait there for news.
    if server and ":" in server:
        return WaitChannel.PEER
    is_idle = server is None and process.sockets.is_tcp(process.pid, inode)
    return WaitChannel.OTHER if is_idle else WaitChannel.POLL


def _first_polled(pid: int, array: int) -> int:
    """The first file descriptor in a process's array of struct pollfd; -1 if it has gone."""
    with suppress(OSError), Memory(pid) as memory:
        return memory.number(array, 4)
    return -1


def _disk_or(if_asleep: WaitChannel, thread: str) -> WaitChannel:
    """Who cannot be interrupted waits for a disk, or for a lock in the kernel."""
    state = proc_bytes(f"{thread}/stat").rpartition(b")")[2].split(maxsplit=1)[:1]
    if state != [b"D"]:
        return if_asleep if state == [b"S"] else WaitChannel.OTHER
    is_lock = _KERNEL_LOCKS.search(proc_bytes(f"{thread}/wchan"))
    return WaitChannel.MUTEX if is_lock else WaitChannel.DISK
