"""The helper process, which reads blocked threads' system calls and opens perf events.

The kernel checks permissions on every read of /proc/PID/task/TID/syscall, so an open descriptor is
useless to the unprivileged sampler, and kvtop itself is too busy to answer before a wait ends. The
helper keeps kvtop's privileges, but parses no runtime structures. It answers only about processes
whose memory the sampler proves that it may read, and about their forked children.
"""

from __future__ import annotations

import errno
import json
import os
import socket
import sys
import time
from collections.abc import Sequence
from contextlib import suppress
from functools import lru_cache

from kvtop.collectors.proc.thread_state import RUNNING, WaitClassifier, futex_wait
from kvtop.collectors.runtime_sampler.helper_client import (
    MAX_MESSAGE_BYTES,
    MAX_THREADS_PER_REQUEST,
)
from kvtop.collectors.runtime_sampler.protocol import Question, WaitRow
from kvtop.collectors.runtime_sampler.wait_rows import encode_wait
from kvtop.linux.blocked_call import BlockedCall, read_blocked_call
from kvtop.linux.credentials import parse_auxv
from kvtop.linux.procfs import Memory, live_task, proc_bytes, read_stat
from kvtop.linux.scheduling import request_prompt_wakeups
from kvtop.linux.stack_sampler import open_event

_AT_RANDOM, _RANDOM_BYTES = 25, 16  # getauxval(3)


def main() -> None:
    """Run the helper process, answering requests on the socket passed as standard input."""
    request_prompt_wakeups()
    with suppress(ConnectionError):
        serve(socket.socket(fileno=sys.stdin.fileno()))


def serve(connection: socket.socket) -> None:
    """Answer the requests of a `HelperClient` until it closes the connection."""
    classifier, cpu_before = WaitClassifier(), time.thread_time()
    while True:
        message, descriptors, _, _ = socket.recv_fds(connection, MAX_MESSAGE_BYTES, 1)
        if not message:
            return
        question, pid, asked = json.loads(message)
        pid, (memory,) = int(pid), descriptors
        threads = [(int(tid), float(value)) for tid, value in asked[:MAX_THREADS_PER_REQUEST]]
        rows: Sequence[object]
        opened: list[int] = []
        if question == Question.EVENT:
            results = [_open_event(pid, tid, period, memory) for tid, period in threads]
            rows = [max(0, -result) for result in results]
            opened = [result for result in results if result >= 0]
        elif not _is_memory(pid, memory):
            rows = [None] * len(threads)
        elif question == Question.FORK:
            rows, opened = [], _open_fork(pid, threads[0][0], memory)
        else:
            if question == Question.CALL:
                rows = [_read_call(classifier, pid, tid) for tid, _ in threads]
            else:
                rows = [_read_wait(classifier, pid, tid, bool(value)) for tid, value in threads]
            # Checked afterwards, so that an execve(2) in between is noticed too.
            if any(rows) and not _is_current_memory(pid, memory):
                rows = [None] * len(threads)
        answer = json.dumps([time.thread_time() - cpu_before, rows]).encode()
        socket.send_fds(connection, [answer], opened)
        for descriptor in (memory, *opened):
            os.close(descriptor)


def _open_event(pid: int, tid: int, period: float, memory: int) -> int:
    """Open a perf event for a thread, and return its descriptor or a negative errno.

    The kernel ends the event if a setuid program starts.
    """

    def is_permitted() -> bool:
        return os.access(f"/proc/{pid}/task/{tid}", os.F_OK) and _is_current_memory(pid, memory)

    if not is_permitted():
        return -errno.ESRCH
    try:
        event = open_event(tid, period)
    except OSError as error:
        return -(error.errno or errno.EINVAL)
    if is_permitted():  # Again, because the thread may have been replaced meanwhile.
        return event
    os.close(event)
    return -errno.ESRCH


def _open_fork(pid: int, child: int, parent_memory: int) -> list[int]:
    """Open a child's memory and return [descriptor], or [] if it is not a fork of ``pid``."""
    try:
        memory = os.open(f"/proc/{child}/mem", os.O_RDONLY)
    except OSError:
        return []
    # Checked afterwards: the descriptor stays with the address space that it was opened for.
    # A process can also adopt the fork of a setuid program, which has another auxiliary vector.
    stat = read_stat(child)
    is_fork = stat is not None and stat.is_forked_copy and stat.parent == pid
    is_copy = is_fork and _auxv(child) == _auxv(pid)
    if is_copy and _is_memory(child, memory) and _is_current_memory(pid, parent_memory):
        return [memory]
    os.close(memory)
    return []


def _read_call(
    classifier: WaitClassifier, pid: int, tid: int
) -> tuple[WaitRow, BlockedCall | None] | None:
    with suppress(OSError):
        call = read_blocked_call(pid, tid)
        return encode_wait(RUNNING if call is None else classifier.classify(pid, tid, call)), call
    return None


def _read_wait(
    classifier: WaitClassifier, pid: int, tid: int, is_interruptible: bool
) -> WaitRow | None:
    with suppress(OSError):
        if (call := read_blocked_call(pid, tid)) is not None:
            if is_interruptible and call.name == "futex":
                return _futex_row(call)
            return encode_wait(classifier.classify(pid, tid, call))
    return None


@lru_cache(maxsize=1024)
def _futex_row(call: BlockedCall) -> WaitRow:
    return encode_wait(futex_wait(call))


def _is_memory(pid: int, descriptor: int) -> bool:
    # Address 0 is not mapped, so a valid descriptor fails with EIO. One that was opened with O_PATH
    # fails with EBADF, and one from before the execve(2) of a setuid program reads nothing.
    with suppress(OSError):
        if os.path.samestat(os.fstat(descriptor), os.stat(f"/proc/{pid}/mem")):  # noqa: PTH116
            try:
                return bool(os.pread(descriptor, 1, 0))
            except OSError as error:
                return error.errno == errno.EIO
    return False


def _is_current_memory(pid: int, descriptor: int) -> bool:
    """Return whether a descriptor reads a process's memory as of its latest execve(2).

    An old address space can outlive an exec, as after vfork(2). To detect that, this compares the
    AT_RANDOM bytes, which change with each exec.
    """
    if not _is_memory(pid, descriptor):
        return False
    address = parse_auxv(_auxv(pid)).get(_AT_RANDOM, 0)
    try:
        with Memory(pid) as current:
            expected = current.at(address, _RANDOM_BYTES)
        return os.pread(descriptor, _RANDOM_BYTES, address) == expected != b""
    except PermissionError:
        return True  # This process is unprivileged, and Yama lets only ancestors read.
    except OSError, OverflowError:
        return False


def _auxv(pid: int) -> bytes:
    return proc_bytes(f"{live_task(pid)}/auxv")
