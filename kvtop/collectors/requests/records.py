"""Decodes the records of ``exchanges.h``. Times become seconds on CLOCK_MONOTONIC.

A request's first bytes are replaced by its label here, and go no further.
"""

from __future__ import annotations

import math
import socket
import struct
from collections.abc import Sequence
from typing import NamedTuple

from kvtop.collectors.requests.labels import Labeler, RequestLabel, label_of
from kvtop.collectors.scheduler.waits import format_address
from kvtop.events import PORT_PREFIX, UNIX_SOCKET

NS = 1e-9
RECORD_CALL = 1
_OUT_OF_TURN, _ABANDONED, _STREAM = 1, 2, 4
_HEAD_CAPACITY = 64 + 512
_EXCHANGE = struct.Struct("=4I6Q2I2H2BH16s")
_EXCHANGE_TIMES = struct.Struct("=24xQ8xQ")
EXCHANGE_SIZE = _EXCHANGE.size + _HEAD_CAPACITY


class Exchange(NamedTuple):
    """A request that a process served, or a call that it made to another server."""

    is_call: bool
    pid: int
    hop: int
    """0 for the user's targets, 1 for the servers that they call, and so on."""
    first_thread: int
    """The thread that read the request, or sent the call."""
    last_thread: int
    """The thread that sent or read the response."""
    message_id: int
    """Equal for a call and for the request that it is at the other end."""
    began: float
    """When the request reached the socket, or when the call was sent."""
    read: float
    """When the process read the request, or the response to its call."""
    ended: float
    """When the first byte of the response was sent, or arrived."""
    weight: float
    """How many exchanges it stands for. Short ones are sampled."""
    endpoint: str
    """For a request "port 80", for a call "10.0.0.5:80", and for either "Unix socket"."""
    label: RequestLabel
    is_out_of_turn: bool = False
    is_abandoned: bool = False
    is_stream: bool = False
    """Whether the client was still sending long after the process had begun to read."""
    is_unanswered: bool = False
    """Whether it is still in progress. Then ``ended`` is the time at which it was seen."""

    @property
    def seconds(self) -> float:
        """The latency."""
        return self.ended - self.began

    @property
    def name(self) -> str:
        """The route, command or query, or else the port."""
        return self.label.name or f"{self.endpoint}{self.label.suffix}"


class OpenExchange(NamedTuple):
    """An exchange in progress, and what is needed to check that its socket is still open."""

    exchange: Exchange
    fd: int
    inode: int


def decode_exchange(data: bytes, labeler: Labeler = label_of) -> Exchange:
    """Decode a completed ``struct exchange``."""
    return decode_open_exchange(data, 0.0, labeler).exchange


def decode_exchanges(
    completed: Sequence[bytes], limit: int, labeler: Labeler = label_of
) -> list[Exchange]:
    """Decode at most ``limit`` exchanges: the slowest, and a weighted sample of the others.

    The kernel's sampling adapts only once per interval, so a burst arrives in full.
    """
    if len(completed) <= limit:
        return [decode_exchange(data, labeler) for data in completed]
    ordered = sorted(completed, key=_duration_ns, reverse=True)
    slowest, others = ordered[: limit // 2], ordered[limit // 2 :]
    stride = math.ceil(len(others) / (limit - len(slowest)))
    exact = [decode_exchange(data, labeler) for data in slowest]
    sample = [decode_exchange(data, labeler) for data in others[stride // 2 :: stride]]
    factor = len(others) / len(sample)
    weighted = (exchange._replace(weight=exchange.weight * factor) for exchange in sample)
    return [*exact, *weighted]


def _duration_ns(data: bytes) -> int:
    began_ns, ended_ns = _EXCHANGE_TIMES.unpack_from(data)
    return int(ended_ns - began_ns)


def decode_open_exchange(data: bytes, now: float, labeler: Labeler) -> OpenExchange:
    """Decode a ``struct exchange``. If it has not ended yet, it is taken to end ``now``."""
    fields = _EXCHANGE.unpack_from(data)
    record_type, pid, first_thread, last_thread, message_id = fields[:5]
    began_ns, read_ns, ended_ns, keep_ns, inode, fd = fields[5:11]
    family, port, hop, flags, head_bytes, address = fields[12:]
    is_call, is_unanswered = record_type == RECORD_CALL, not ended_ns
    exchange = Exchange(
        is_call,
        pid,
        hop,
        first_thread,
        last_thread,
        message_id,
        began_ns * NS,
        now if is_call and is_unanswered else read_ns * NS,
        now if is_unanswered else ended_ns * NS,
        1.0 if is_unanswered else max(1.0, keep_ns / max(1, ended_ns - began_ns)),
        _endpoint(family, port, address if is_call else None),
        labeler(data[_EXCHANGE.size : _EXCHANGE.size + head_bytes]),
        bool(flags & _OUT_OF_TURN),
        bool(flags & _ABANDONED),
        bool(flags & _STREAM),
        is_unanswered,
    )
    return OpenExchange(exchange, fd, inode)


def _endpoint(family: int, port: int, address: bytes | None) -> str:
    if family == socket.AF_UNIX:
        return UNIX_SOCKET
    if address is None:
        return f"{PORT_PREFIX}{port}"
    return format_address(family, address, port)
