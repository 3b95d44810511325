"""The process that tells the Python sampler what blocked threads wait for.

The kernel checks the reader of /proc/PID/task/TID/syscall at every read, so an open descriptor is
of no use to a sampler that has dropped its privileges, and kvtop itself is too busy to answer while
a wait lasts. This process keeps kvtop's privileges. It parses none of the interpreter's structures,
and answers only about processes whose memory the sampler shows that it may read.
"""

from __future__ import annotations

import json
import os
import socket
import sys
import time
from contextlib import suppress

from kvtop.collectors.proc.thread_state import WaitClassifier
from kvtop.collectors.runtimes.python.wait_reader import MAX_MESSAGE_BYTES, MAX_THREADS_PER_REQUEST
from kvtop.collectors.runtimes.python.wait_rows import encode_wait
from kvtop.linux.blocked_call import read_blocked_call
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
        rows = []
        for thread, memory in zip(json.loads(message), descriptors, strict=True):
            pid, tid = map(int, thread)
            row = None
            with suppress(OSError):
                _check_memory(pid, memory)
                if (call := read_blocked_call(pid, tid)) is not None:
                    row = encode_wait(classifier.classify(pid, tid, call))
            os.close(memory)
            rows.append(row)
        connection.send(json.dumps([time.thread_time() - cpu_before, rows]).encode())


def _check_memory(pid: int, descriptor: int) -> None:
    """Raise OSError unless a descriptor can read the memory of this process."""
    if not os.path.samestat(os.fstat(descriptor), os.stat(f"/proc/{pid}/mem")):  # noqa: PTH116
        raise PermissionError
    os.pread(descriptor, 0, 0)  # Anybody can open it with O_PATH.
