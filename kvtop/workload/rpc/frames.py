"""Frames, in which requests and replies travel over TCP, and the connection that both sides use.

A frame is u32 length, u64 request id, payload (big-endian; length counts id and payload). The
payload is a ``Request`` or ``Reply``; with id 0 it is a one-way request, which has no reply: its
method, a zero byte and its body.
"""

from __future__ import annotations

import asyncio
import struct
import time
from math import inf
from typing import ClassVar

from kvtop.workload.rpc.flow import FlowControlled

MAX_FRAME = 16 << 20
"""Bytes of the largest frame, id included; a larger one closes the connection."""
MAX_CALLS = 256
"""So many calls may share a request."""
_MIN_LARGE_FRAME = 5 << 18
"""A frame with more bytes has a large value: no batch of small entries has so many."""
_MAX_BYTES_READ_AT_ONCE = 64 << 10

_HEADER = struct.Struct(">IQ")
_ID_SIZE = 8
_LENGTH_SIZE = 4


def pack_frame(request_id: int, *payload: bytes) -> bytes:
    """Make a frame, whose payload comes in pieces."""
    header = _HEADER.pack(_ID_SIZE + sum(map(len, payload)), request_id)
    return b"".join((header, *payload))


class FrameReader:
    __slots__ = ("_missing", "_pieces", "max_frame")
    last_large_frame_at: ClassVar = -inf
    """When any connection of this process received a large value: a reason for slow requests."""

    def __init__(self, max_frame: int = MAX_FRAME) -> None:
        self.max_frame = max_frame
        self._pieces: list[bytes] = []
        """The beginning of a frame that is not whole yet."""
        self._missing = 0
        """Bytes that it lacks, or that its header lacks."""

    def feed(self, data: bytes) -> list[tuple[int, bytes]]:
        """Return (request id, payload) of every frame that is whole now. Raises ValueError."""
        if self._pieces:
            # Joining only once a frame is whole keeps a large frame linear in its size.
            self._pieces.append(data)
            self._missing -= len(data)
            if self._missing > 0:
                return []
            data = b"".join(self._pieces)
            self._pieces.clear()
        frames = []
        position, end = 0, len(data)
        self._missing = _HEADER.size
        while end - position >= _HEADER.size:
            length, request_id = _HEADER.unpack_from(data, position)
            if not _ID_SIZE <= length <= self.max_frame:
                raise ValueError(
                    f"frame of {length} bytes; from {_ID_SIZE} to {self.max_frame} allowed"
                )
            if length > _MIN_LARGE_FRAME:  # true when it begins to come, and again when it is whole
                FrameReader.last_large_frame_at = time.monotonic()
            frame_end = position + _LENGTH_SIZE + length
            if frame_end > end:
                self._missing = _LENGTH_SIZE + length
                break
            frames.append((request_id, data[position + _HEADER.size : frame_end]))
            position = frame_end
        if position < end:
            self._pieces.append(data[position:])
            self._missing -= end - position
        return frames


class FrameConnection(FlowControlled):
    """One TCP connection that carries frames both ways; subclasses say what a frame means."""

    def __init__(self, max_frame: int = MAX_FRAME) -> None:
        super().__init__()
        self.reader = FrameReader(max_frame)
        self._loop = asyncio.get_running_loop()
        self._outgoing: list[bytes] = []
        self.error: Exception | None = None
        """Why this side closed the connection, if it did."""
        self.port = 0
        """The caller's port, which both ends know; 0 before it is connected."""

    def frame_received(self, request_id: int, payload: bytes) -> None:
        """Handle a frame; a ValueError closes this connection alone."""
        raise NotImplementedError

    def send_frame(self, request_id: int, *payload: bytes) -> None:
        """Send a frame; it is dropped once the connection is closed."""
        if self.transport is not None:
            # Not ``writelines``: early releases of Python 3.12 and 3.13 never pause this side then.
            self.transport.write(pack_frame(request_id, *payload))

    def gather_frame(self, request_id: int, payload: bytes) -> None:
        """Send a frame at the end of this turn of the loop, together with others."""
        if self.transport is None:
            return
        if not self._outgoing:
            self._loop.call_soon(self.flush)
        self._outgoing.append(pack_frame(request_id, payload))

    @property
    def unsent(self) -> int:
        """Bytes that the operating system has not taken yet."""
        return 0 if self.transport is None else self.transport.get_write_buffer_size()

    def close(self) -> None:
        self.flush()
        super().close()

    def connection_lost(self, exc: Exception | None) -> None:
        super().connection_lost(exc)
        self._outgoing.clear()

    def data_received(self, data: bytes) -> None:
        try:
            frames = self.reader.feed(data)
            if not frames or self._unfinished:
                self.hold(0 if frames else len(data))
            for request_id, payload in frames:
                self.frame_received(request_id, payload)
        except ValueError as error:
            self.error = error
            self.abort()
        if len(data) > _MAX_BYTES_READ_AT_ONCE and self.transport is not None:
            # There is more. Without a pause the loop would read all of it before anything else.
            self.transport.pause_reading()
            self._loop.call_soon(self._read_on)

    def _read_on(self) -> None:
        if self.transport is not None and not self.transport.is_closing():
            self.transport.resume_reading()

    def flush(self) -> None:
        if self.transport is not None and self._outgoing:
            self.transport.write(b"".join(self._outgoing))
        self._outgoing.clear()
