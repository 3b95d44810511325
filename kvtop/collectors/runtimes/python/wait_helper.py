"""The process that tells the Python sampler what blocked threads wait for.

The kernel checks the reader of /proc/PID/task/TID/syscall at every read, so an open descriptor is
of no use to a sampler that has dropped its privileges, and kvtop itself is too busy to answer while
a wait lasts. This process keeps kvtop's privileges. It parses none of the interpreter's structures,
and answers only about processes whose memory the sampler shows that it may read.
"""

from __future__ import annotations

import errno
import json
import os
import socket
import sys
import time
from contextlib import suppress
from functools import lru_cache

from kvtop.collectors.proc.thread_state import WaitClassifier, futex_wait
from kvtop.collectors.runtimes.python.protocol import WaitRow
from kvtop.collectors.runtimes.python.wait_reader import MAX_MESSAGE_BYTES, MAX_THREADS_PER_REQUEST
from kvtop.collectors.runtimes.python.wait_rows import encode_wait
from kvtop.linux.blocked_call import BlockedCall, read_blocked_call
from kvtop.linux.scheduling import request_prompt_wakeups


def main() -> None:
    """Serve the socket that is the standard input."""
    request_prompt_wakeups()
    with suppress(ConnectionError):
        serve(socket.socket(fileno=sys.stdin.fileno()))


def serve(connection: socket.socket) -> None:
    """Answer the requests of a `WaitReader` until it closes the connection."""
    classifier, cpu_before = WaitClassifier(), time.thread_time()
    while True:
        message, descriptors, _, _ = socket.recv_fds(
            connection, MAX_MESSAGE_BYTES, MAX_THREADS_PER_REQUEST
        )
        if not message:
            return
        threads = json.loads(message)
        pids = dict.fromkeys(int(pid) for pid, _, _ in threads)
        readable = {pid for pid, fd in zip(pids, descriptors, strict=True) if _is_memory(pid, fd)}
        for descriptor in descriptors:
            os.close(descriptor)
        rows = [
            _read_wait(classifier, int(pid), int(tid), is_interruptible)
            if pid in readable
            else None
            for pid, tid, is_interruptible in threads
        ]
        connection.send(json.dumps([time.thread_time() - cpu_before, rows]).encode())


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
    """Threads that contend for the GIL are in a new one of these waits in every round."""
    return encode_wait(futex_wait(call))


def _is_memory(pid: int, descriptor: int) -> bool:
    """Return whether a descriptor can read the memory of this process."""
    # Address 0 is not mapped, so a valid descriptor fails with EIO. One that was opened with O_PATH
    # fails with EBADF, and one from before the execve(2) of a setuid program reads nothing.
    with suppress(OSError):
        if os.path.samestat(os.fstat(descriptor), os.stat(f"/proc/{pid}/mem")):  # noqa: PTH116
            try:
                return bool(os.pread(descriptor, 1, 0))
            except OSError as error:
                return error.errno == errno.EIO
    return False
