"""Asks the helper process (`wait_helper`) what blocked threads wait for."""

from __future__ import annotations

import json
import select
import socket
from collections.abc import Sequence
from typing import NamedTuple

from kvtop.collectors.runtimes.python.protocol import WaitRow

MAX_THREADS_PER_REQUEST = 16
"""Few enough to be answered in time on a slow machine."""
MAX_MESSAGE_BYTES = 256 << 10
_MAX_SECONDS_TO_ANSWER = 0.01
"""No samples are taken meanwhile. A socket table, the slowest part, takes a few milliseconds."""


class WaitRequest(NamedTuple):
    """A thread to look at."""

    pid: int
    tid: int
    is_interruptible: bool
    memory: int
    """A descriptor of /proc/PID/mem."""


class WaitReader:
    """The sampler's end of the connection to the helper."""

    def __init__(self, connection: socket.socket) -> None:
        self.cpu_seconds = 0.0
        """What the helper's answers have cost so far."""
        self._is_answer_overdue = False
        self._socket = connection

    def read(self, requests: Sequence[WaitRequest]) -> list[WaitRow | None]:
        """Return each thread's wait, or None for one that runs or cannot be read.

        The list is empty if the helper does not answer in time.
        """
        if self._is_answer_overdue:
            self._receive(within=0.0)
        if self._is_answer_overdue:
            return []
        threads = [(pid, tid, is_interruptible) for pid, tid, is_interruptible, _ in requests]
        memories = {request.pid: request.memory for request in requests}
        socket.send_fds(self._socket, [json.dumps(threads).encode()], list(memories.values()))
        return self._receive(_MAX_SECONDS_TO_ANSWER)

    def _receive(self, within: float) -> list[WaitRow | None]:
        self._is_answer_overdue = not select.select([self._socket], [], [], within)[0]
        if self._is_answer_overdue:
            return []
        message = self._socket.recv(MAX_MESSAGE_BYTES)
        if not message:
            raise ConnectionResetError
        self.cpu_seconds, rows = json.loads(message)
        return [row and WaitRow(*row) for row in rows]
