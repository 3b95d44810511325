"""The framing of the RPC protocol, and the connection class that client and server share.

A frame is big-endian:

    u32  length of the rest of the frame
    u64  request ID
    ...  payload

The payload is a ``Request`` or a ``Reply`` (envelope.proto). A frame with ID 0 is a one-way
message that gets no reply. Its payload is a name, a zero byte and a body.
"""

from __future__ import annotations

import asyncio
import struct
import time
from collections import deque
from math import inf
from typing import ClassVar

from kvtop.workload.rpc.flow import FlowControlled

VERSION_PREFIX = "v2/"
"""The protocol version, which is prefixed to each method name. A node therefore does not execute
calls from a client of another version, which would misread the result. Handshake methods have no
prefix, because they are the same in all versions.
"""
ONE_WAY_ID = 0
MAX_FRAME = 16 << 20
"""The largest value of the length field. A longer frame closes the connection."""
MAX_CALLS = 256
"""The largest number of calls that are batched into one request."""
MAX_BATCH_BYTES = 64 << 10
"""The size limit of a batch of calls. A larger call is sent alone, so a request holds at most one
large call."""
TIME_SLICE_SECONDS = 0.02
"""How long a connection may handle frames before it yields to the event loop: half a heartbeat
interval."""
_LARGE_FRAME_BYTES = 1280 << 10
"""The size above which a frame is assumed to carry a large stored value. No batch of small entries
is this long."""
_YIELD_AFTER_READ_BYTES = 64 << 10
"""The size of a socket read above which the connection pauses, so that other connections get a
turn."""

_HEADER = struct.Struct(">IQ")
_LENGTH_SIZE = 4
_ID_SIZE = 8


def pack_frame(request_id: int, *payload: bytes) -> bytes:
    """Build a frame. The payload may be given in parts, which saves a copy."""
    header = _HEADER.pack(_ID_SIZE + sum(map(len, payload)), request_id)
    return b"".join((header, *payload))


class FrameReader:
    """An incremental parser that splits a byte stream into frames."""

    __slots__ = ("_chunks", "_missing_bytes", "max_frame")

    last_large_frame_at: ClassVar = -inf
    """When this process last received a large value. Tracing uses it to explain stalls."""

    def __init__(self, max_frame: int = MAX_FRAME) -> None:
        self.max_frame = max_frame
        self._chunks: list[bytes] = []
        self._missing_bytes = 0
        """The bytes needed to complete the current frame, or its header if the length is still
        unknown."""

    def feed(self, data: bytes) -> list[tuple[int, bytes]]:
        """Return the request ID and payload of each frame that ``data`` completes.

        Raises ValueError if a frame has an invalid length.
        """
        if self._chunks:
            # Joining on every call would take quadratic time for a large frame.
            self._chunks.append(data)
            self._missing_bytes -= len(data)
            if self._missing_bytes > 0:
                return []
            data = b"".join(self._chunks)
            self._chunks.clear()
        frames = []
        position, end = 0, len(data)
        needed_bytes = _HEADER.size
        while end - position >= _HEADER.size:
            length, request_id = _HEADER.unpack_from(data, position)
            if not _ID_SIZE <= length <= self.max_frame:
                raise ValueError(
                    f"invalid frame length {length}: must be {_ID_SIZE} to {self.max_frame} bytes"
                )
            if length > _LARGE_FRAME_BYTES:
                # Reached twice: when the frame starts to arrive and when it is complete.
                FrameReader.last_large_frame_at = time.monotonic()
            frame_end = position + _LENGTH_SIZE + length
            if frame_end > end:
                needed_bytes = _LENGTH_SIZE + length
                break
            frames.append((request_id, data[position + _HEADER.size : frame_end]))
            position = frame_end
        if position < end:
            self._chunks.append(data[position:])
            self._missing_bytes = needed_bytes - (end - position)
        return frames


class FrameConnection(FlowControlled):
    """A TCP connection that sends and receives frames. Subclasses implement `frame_received`."""

    def __init__(self, max_frame: int = MAX_FRAME) -> None:
        super().__init__()
        self.reader = FrameReader(max_frame)
        self.error: Exception | None = None
        self.port = 0
        """The client's TCP port, which both ends use to identify the connection. 0 until
        connected.
        """
        self._loop = asyncio.get_running_loop()
        self._queued_frames: list[bytes] = []
        self._received_frames: deque[tuple[int, bytes]] = deque()

    @property
    def unsent(self) -> int:
        """The number of bytes that are buffered here because the kernel has not accepted them."""
        return 0 if self.transport is None else self.transport.get_write_buffer_size()

    def frame_received(self, request_id: int, payload: bytes) -> None:
        """Handle one frame. Raising ValueError closes this connection."""
        raise NotImplementedError

    def send_frame(self, request_id: int, *payload: bytes) -> None:
        """Send a frame immediately. It is dropped if the connection is closed."""
        if self.transport is not None:
            self.transport.write(pack_frame(request_id, *payload))

    def queue_frame(self, request_id: int, payload: bytes) -> None:
        """Send a frame in the next event-loop iteration, in one write with other queued frames."""
        if self.transport is None:
            return
        if not self._queued_frames:
            self._loop.call_soon(self.flush)
        self._queued_frames.append(pack_frame(request_id, payload))

    def flush(self) -> None:
        """Write all queued frames."""
        if self.transport is not None and self._queued_frames:
            self.transport.write(b"".join(self._queued_frames))
        self._queued_frames.clear()

    def close(self) -> None:
        """Send the queued frames, then close the connection."""
        self.flush()
        super().close()

    def connection_lost(self, exc: Exception | None) -> None:
        """Discard the queued frames."""
        super().connection_lost(exc)
        self._received_frames.clear()
        self._queued_frames.clear()

    def data_received(self, data: bytes) -> None:
        """Pass each complete frame to `frame_received`."""
        try:
            frames = self.reader.feed(data)
        except ValueError as error:
            self._abort_because(error)
            return
        if not frames:
            self.add_partial_bytes(len(data))
        elif self._partial_bytes:
            self.clear_partial_bytes()
        self._received_frames += frames
        self._handle_frames()
        # After a long read, more data is likely. The loop would read it all before other work.
        must_yield = self._received_frames or len(data) > _YIELD_AFTER_READ_BYTES
        if must_yield and self.transport is not None:
            self.transport.pause_reading()
            self._loop.call_soon(self._resume)

    def _handle_frames(self) -> None:
        """Handle received frames until none remain or `TIME_SLICE_SECONDS` have passed.

        The limit is needed because one socket read can deliver seconds of work.
        """
        deadline = time.monotonic() + TIME_SLICE_SECONDS
        frames = self._received_frames
        try:
            while frames:
                self.frame_received(*frames.popleft())
                if frames and time.monotonic() > deadline:
                    break
        except ValueError as error:
            self._abort_because(error)

    def _resume(self) -> None:
        if self.transport is None or self.transport.is_closing():
            return
        if self._received_frames:
            self._handle_frames()
            self._loop.call_soon(self._resume)
        else:
            self.transport.resume_reading()

    def _abort_because(self, error: ValueError) -> None:
        self.error = error
        self._received_frames.clear()
        self.abort()
