"""Flow control for all connections of a node: answers wait while clients do not read earlier ones.

One slow client makes only its own connection wait. If many are slow, their unread answers take much
memory, and large answers to anybody wait.
"""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Callable
from typing import ClassVar, cast

MAX_LARGE_RESPONSES = 12
"""For each so many connections that use memory for unsent data, answers have half the size."""
MAX_BYTES_OF_SMALL_ANSWER = 64 << 10
MAX_PARTIAL_REQUEST_BYTES = 512 << 20
"""Of requests that are not whole yet. The client that was silent for longest is cut off then."""


class FlowControlled(asyncio.Protocol):
    """A connection. It is clogged while more waits to be sent than fits the kernel's buffers."""

    _memory_users: ClassVar[set[FlowControlled]] = set()
    """The clogged connections of this process, and those that are about to get a large answer."""
    _waiting_for_memory: ClassVar[list[Callable[[], None]]] = []
    """What to call when any connection of this process is clogged no more."""

    _unfinished: ClassVar[dict[FlowControlled, int]] = {}
    """Bytes of requests that are not whole yet, of the client that was silent for longest first."""

    def __init__(self) -> None:
        self.transport: asyncio.Transport | None = None
        self.congested = False
        self._waiting: list[Callable[[], None]] = []
        """What to call when this connection is clogged no more."""

    @classmethod
    def max_response_size(cls, limit: int) -> int:
        """Return ``limit`` bytes, or less while others' unread answers take much memory."""
        return max(
            limit >> len(cls._memory_users) // MAX_LARGE_RESPONSES, MAX_BYTES_OF_SMALL_ANSWER
        )

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)
        # The kernel closes the connection if the client reads nothing for 30,000 ms.
        tcp_socket = transport.get_extra_info("socket")
        tcp_socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, 30_000)

    def connection_lost(self, exc: Exception | None) -> None:
        self.transport = None
        self._unfinished.pop(self, None)
        self.resume_writing()

    def close(self) -> None:
        if self.transport is not None:
            self.transport.close()

    def abort(self) -> None:
        if self.transport is not None:
            self.transport.abort()

    def hold(self, size: int) -> None:
        """Count ``size`` more bytes of a request that is not whole yet; 0 says that it is."""
        unfinished = self._unfinished
        held = unfinished.pop(self, 0)
        if size:
            unfinished[self] = held + size
            if sum(unfinished.values()) > MAX_PARTIAL_REQUEST_BYTES:
                next(iter(unfinished)).abort()

    def pause_writing(self) -> None:
        self.congested = True
        self._memory_users.add(self)

    def resume_writing(self) -> None:
        self.congested = False
        self._memory_users.discard(self)
        for waiting in (self._waiting, self._waiting_for_memory):
            for resume in waiting:
                # Not at once: many clients may have gone together.
                asyncio.get_running_loop().call_soon(resume)
            waiting.clear()

    def reserve_memory(self, size: int) -> bool:
        """Whether an answer of so many bytes may be made; call ``release_memory`` after it."""
        if size <= MAX_BYTES_OF_SMALL_ANSWER:
            return True
        if len(self._memory_users) < MAX_LARGE_RESPONSES:
            self._memory_users.add(self)
        return self in self._memory_users

    def release_memory(self) -> None:
        if not self.congested and self in self._memory_users:
            FlowControlled.resume_writing(self)

    def call_when_writable(self, resume: Callable[[], None]) -> None:
        """Call ``resume`` when this client has read its data, or any other if this one has."""
        (self._waiting if self.congested else self._waiting_for_memory).append(resume)
