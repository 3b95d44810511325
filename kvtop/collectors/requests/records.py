"""Decodes the records of ``exchanges.h``. Times become seconds on CLOCK_MONOTONIC.

The first bytes of a request and its response are replaced by a label here, and go no further.
"""

from __future__ import annotations

import socket
import struct
from collections.abc import Sequence
from typing import NamedTuple

from msgspec.structs import replace

from kvtop.collectors.requests.protocols import tls
from kvtop.collectors.requests.protocols.base import (
    CONTROL,
    MessageKind,
    Outcome,
    Payload,
    RequestLabel,
)
from kvtop.collectors.requests.protocols.connections import (
    Connections,
    DecodedTurn,
    ServerEnd,
    Turn,
)
from kvtop.collectors.scheduler.waits import format_address
from kvtop.model.events import PORT_PREFIX, UNIX_SOCKET

NS = 1e-9
RECORD_CALL = 1
CERTAIN = 1 << 20
"""A probability of 1 in the BPF program's fixed-point format."""
OUT_OF_TURN, ABANDONED, STREAM, SAMPLED, OPEN, UNREAD = 1, 2, 4, 8, 16, 32
BEHIND_BLOCKED, SPANS_PAUSE, CLOSED_BY_SERVER, ENDED_LATER = 65536, 131072, 262144, 1048576
MULTIPATH = 524288
MIN_ABANDONED_SECONDS = 0.1
"""Seconds after which any message that is left unanswered counts as abandoned. Before that, it may
be a goodbye, or a request that its client has canceled. Matches ``MIN_ABANDONED_NS`` in
``sockets.h``.
"""
MIN_SECONDS_OF_STALL = 1.5
"""Seconds of silence after which a response that is short of its Content-Length counts as stalled.
Rate-limited downloads pause for up to a second.
"""
_MAX_GOODBYE_BYTES = 128
"""The most data after a pause that is taken for a goodbye, such as a database's last error. More
may be the rest of the response."""
RESPONSE_HEAD_CAPACITY = 64 + 384
ENDING_CAPACITY = 192
EXCHANGE = struct.Struct("=4I17Q8s3Q3I2H2I16sQ2I8sQ2I8s2I")
_EXCHANGE_TIMES = struct.Struct("=72xQ32xQ")
_EXCHANGE_DRAW = struct.Struct("=184x2I")


class RawExchange(NamedTuple):
    """The fields of ``struct exchange``, up to its buffers. Times are in nanoseconds."""

    type: int = 0
    pid: int = 0
    first_tid: int = 0
    last_tid: int = 0
    id: int = 0
    parent: int = 0
    previous: int = 0
    message_id: int = 0
    inode: int = 0
    connecting: int = 0
    connected: int = 0
    began: int = 0
    completed: int = 0
    read: int = 0
    responded: int = 0
    paused: int = 0
    ended: int = 0
    client_ns: int = 0
    last_call: int = 0
    preceding: int = 0
    paused_bytes: int = 0
    paused_tail: bytes = b""
    silent_until: int = 0
    held_since: int = 0
    released: int = 0
    draw: int = 0
    chance: int = CERTAIN
    listed_parts: int = 0
    family: int = 0
    port: int = 0
    hop: int = 0
    flags: int = 0
    address: bytes = b""
    request_bytes: int = 0
    request_parts: int = 0
    request_head_bytes: int = 0
    request_tail: bytes = b""
    response_bytes: int = 0
    response_parts: int = 0
    response_head_bytes: int = 0
    response_tail: bytes = b""
    ending_bytes: int = 0
    skipped_bytes: int = 0


class Exchange(NamedTuple):
    """A request that a process served, or a call that it made to another server.

    `kvtop.model.events.ObservedExchange` is the part that may be recorded, and explains its fields.
    """

    id: int
    is_call: bool
    pid: int
    hop: int
    """The process's distance from the user's targets: 0 for a target, 1 for a server that a target
    calls, and so on. A confirmed peer's request has at least 1.
    """
    first_thread: int
    last_thread: int
    began: float
    read: float
    responded: float
    ended: float
    endpoint: str
    label: RequestLabel
    message_id: int = 0
    """An ID that an outgoing call shares with the matching request at the server."""
    connection: int = 0
    """The inode of the connection's socket."""
    weight: float = 1.0
    """How many exchanges this one represents, since short exchanges are sampled."""
    parent: int = 0
    """The ID of the request that the calling thread or goroutine was working on. Used only for
    calls."""
    previous: int = 0
    connecting: float = 0.0
    connected: float = 0.0
    client_seconds: float = 0.0
    response_parts: int = 1
    response_bytes: int = 0
    messages: int = 1
    """How many pipelined requests the captured bytes contain."""
    status: str = ""
    """The response's status, such as "200", "OK" or "error". Empty if unknown."""
    is_error: bool = False
    """Whether the response has an error status, or was truncated. HTTP 4xx does not count."""
    is_response_complete: bool | None = None
    is_short: bool = False
    """Whether the response has fewer bytes so far than its Content-Length announces."""
    stalled_seconds: float = 0.0
    held_seconds: float = 0.0
    is_lower_bound: bool = False
    """Whether the exchange ended at an unknown time after ``ended``."""
    is_sampled: bool = True
    """Whether this request was chosen to be traced with all of its outgoing calls. For a call, this
    refers to the request that caused it.
    """
    is_open: bool = False
    """Whether the kernel may report this exchange again, with more of its response."""
    has_next_request: bool = False
    """Whether the client has sent more data, which the server has not read yet."""
    is_out_of_turn: bool = False
    is_abandoned: bool = False
    is_stream: bool = False
    """Whether the client was still sending long after the server had begun to read the request."""
    is_unanswered: bool = False
    spans_pause: bool = False
    is_lost_in_pause: bool = False
    """Whether the kernel cannot follow this exchange through a pause in tracing. It can do that
    only on a plain TCP connection with one exchange at a time."""
    peer: str = ""
    """The name of the process at the other end if it may be a cluster peer, or else ""."""
    request_bytes: int = 0

    @property
    def seconds(self) -> float:
        """The latency, without the time in which the server waited for its client."""
        return self.ended - self.began - self.client_seconds

    @property
    def has_succeeded(self) -> bool:
        """Whether the response has a status other than an error, and was not left unfinished."""
        return bool(self.status) and not self.is_error and self.is_response_complete is not False

    @property
    def name(self) -> str:
        """The route, command or query, or else the port."""
        return self.label.name or f"{self.endpoint}{self.label.suffix}"


def decode_exchanges(
    records: Sequence[bytes], now: float, limit: int, connections: Connections
) -> list[Exchange]:
    """Decode at most ``limit`` exchanges: the slowest, and a weighted sample of the others.

    The limit is needed because BPF adapts its sampling rate only once per interval, so a burst
    arrives in full. As in BPF, the sample is chosen by a random number that a request shares with
    its calls, so that they stay together.
    """
    if len(records) <= limit:
        return [decode_exchange(data, now, connections) for data in records]
    ordered = sorted(range(len(records)), key=lambda index: -_seconds(records[index], now))
    slowest, others = set(ordered[: limit // 2]), ordered[limit // 2 :]
    draws, chances = zip(*map(_EXCHANGE_DRAW.unpack_from, records), strict=True)
    others.sort(key=draws.__getitem__)
    sample = others[: limit - len(slowest)]
    first_dropped_draw = draws[others[len(sample)]]
    weights = {index: 1 / max(1, min(chances[index], first_dropped_draw)) for index in sample}
    factor = sum(CERTAIN / max(1, chances[index]) for index in others) / sum(weights.values())
    exchanges = []
    # Decoders must see each connection's exchanges in order.
    for index in sorted((*slowest, *sample)):
        exchange = decode_exchange(records[index], now, connections)
        weight = exchange.weight if index in slowest else weights[index] * factor
        is_sampled = exchange.is_sampled and draws[index] < first_dropped_draw
        exchanges.append(exchange._replace(weight=weight, is_sampled=is_sampled))
    return exchanges


def _seconds(data: bytes, now: float) -> float:
    began_ns, ended_ns = _EXCHANGE_TIMES.unpack_from(data)
    return float((ended_ns * NS or now) - began_ns * NS)


def decode_exchange(data: bytes, now: float, connections: Connections) -> Exchange:
    """Decode a ``struct exchange``. If it has no response yet, it is taken to end ``now``."""
    raw = RawExchange(*EXCHANGE.unpack_from(data))
    is_call, is_unanswered = raw.type == RECORD_CALL, not raw.responded
    decoded = connections.decode(_turn(raw, data))
    end = _find_end(raw, decoded, now)
    outcome = _final_outcome(raw, decoded.outcome, end.is_given_up)
    # Until the last part of a request has arrived, the server waits for its client.
    began = (raw.began if is_call else raw.completed) * NS
    now = max(now, began)
    return Exchange(
        id=raw.id,
        is_call=is_call,
        pid=raw.pid,
        hop=raw.hop,
        first_thread=raw.first_tid,
        last_thread=raw.last_tid,
        began=began,
        read=now if is_call and is_unanswered else max(began, raw.read * NS),
        responded=now if is_unanswered else raw.responded * NS,
        ended=now if is_unanswered else end.time * NS,
        endpoint=endpoint_name(raw.family, raw.port, raw.address if is_call else None),
        label=decoded.label if _is_countable(raw, decoded.label) else CONTROL,
        message_id=raw.message_id,
        connection=raw.inode,
        weight=CERTAIN / max(1, raw.chance),
        parent=raw.parent,
        previous=raw.previous,
        connecting=raw.connecting * NS,
        connected=raw.connected * NS,
        client_seconds=end.client_ns * NS,
        response_parts=raw.response_parts,
        request_bytes=raw.request_bytes,
        response_bytes=raw.response_bytes,
        messages=decoded.messages,
        status=outcome.status,
        is_error=outcome.is_error,
        is_response_complete=outcome.is_complete,
        is_short=outcome.is_short,
        held_seconds=end.held_ns * NS,
        is_lower_bound=end.is_lower_bound,
        stalled_seconds=end.stalled_ns * NS,
        is_sampled=bool(raw.flags & SAMPLED),
        is_open=bool(raw.flags & OPEN),
        has_next_request=bool(raw.flags & UNREAD),
        is_out_of_turn=bool(raw.flags & OUT_OF_TURN),
        is_abandoned=bool(raw.flags & ABANDONED),
        is_stream=bool(raw.flags & STREAM),
        is_unanswered=is_unanswered,
        spans_pause=bool(raw.flags & SPANS_PAUSE),
        is_lost_in_pause=raw.family == socket.AF_UNIX or bool(raw.flags & MULTIPATH),
    )


class _End(NamedTuple):
    """When an exchange ended, and the waits that led up to that, in nanoseconds."""

    time: int
    client_ns: int = 0
    stalled_ns: int = 0
    held_ns: int = 0
    is_given_up: bool = False
    """Whether the client waited in vain for the rest of the response."""
    is_lower_bound: bool = False


def _find_end(raw: RawExchange, decoded: DecodedTurn, now: float) -> _End:
    outcome = decoded.outcome
    if outcome.is_short and _has_stopped_sending(raw):
        stalled_ns = raw.silent_until - raw.ended
        return _End(raw.silent_until, raw.client_ns, stalled_ns, is_given_up=True)
    if _was_left_waiting(raw, outcome):
        return _End(raw.silent_until, raw.client_ns, is_given_up=True)
    if outcome.ends_at_first_byte:
        return _End(raw.responded)
    if decoded.ends_at_pause:
        client_ns = min(raw.client_ns, max(0, raw.paused - raw.responded))
        goes_on = not _is_goodbye(raw, decoded.label)
        return _End(raw.paused, client_ns, is_lower_bound=goes_on and not outcome.is_complete)
    is_still_held = raw.held_since and raw.flags & OPEN
    sent = max(raw.ended, round(now / NS) if is_still_held else raw.released)
    is_lower_bound = bool(raw.held_since or raw.flags & ENDED_LATER)
    return _End(sent, raw.client_ns, held_ns=sent - raw.ended, is_lower_bound=is_lower_bound)


def _is_goodbye(raw: RawExchange, label: RequestLabel) -> bool:
    """Return whether the data after a response's first pause only announces a disconnect."""
    size = raw.response_bytes - raw.paused_bytes
    if label.suffix == tls.SUFFIX:  # A short body may follow the headers after a pause.
        return size in tls.ALERT_RECORD_BYTES
    return size <= _MAX_GOODBYE_BYTES


def _final_outcome(raw: RawExchange, outcome: Outcome, is_given_up: bool) -> Outcome:
    """Return a response's outcome, given how its connection has ended."""
    if outcome.is_complete or raw.flags & OPEN:
        return outcome
    is_closed_by_server = bool(raw.flags & CLOSED_BY_SERVER)
    if outcome.may_end_at_close:
        return replace(outcome, is_complete=None)
    if outcome.is_complete is None:
        # The server may have crashed in mid-response, unless it closed an idle connection.
        is_doubtful = is_closed_by_server and raw.silent_until <= raw.ended
        return replace(outcome, status="") if is_doubtful and not outcome.is_error else outcome
    return replace(outcome, is_error=True) if is_closed_by_server or is_given_up else outcome


def _was_left_waiting(raw: RawExchange, outcome: Outcome) -> bool:
    """Return whether a connection was closed while its client waited for the rest of a response."""
    is_unfinished = outcome.is_complete is False and not outcome.may_end_at_close
    return is_unfinished and not raw.flags & OPEN and raw.silent_until > raw.ended


def _has_stopped_sending(raw: RawExchange) -> bool:
    silent_seconds = (raw.silent_until - raw.ended) * NS
    if raw.flags & CLOSED_BY_SERVER:
        return silent_seconds > 0
    return silent_seconds >= MIN_SECONDS_OF_STALL


def _is_countable(raw: RawExchange, label: RequestLabel) -> bool:
    if raw.flags & BEHIND_BLOCKED:
        return False
    is_dropped = raw.flags & ABANDONED and raw.type != RECORD_CALL
    if is_dropped and (raw.ended - raw.completed) * NS < MIN_ABANDONED_SECONDS:
        return label.kind is MessageKind.REQUEST and bool(label.name)
    # A socket loses its port at a reset. php-fpm then still reads the rest of the last request.
    is_after_reset = raw.family != socket.AF_UNIX and not raw.port
    return bool(label.name) or not is_after_reset


def _turn(raw: RawExchange, data: bytes) -> Turn:
    response_head = data[EXCHANGE.size : EXCHANGE.size + raw.response_head_bytes]
    ending_offset = EXCHANGE.size + RESPONSE_HEAD_CAPACITY
    ending = data[ending_offset : ending_offset + raw.ending_bytes]
    request_head = data[ending_offset + ENDING_CAPACITY :][: raw.request_head_bytes]
    response = before_pause = listener = None
    if raw.response_parts:
        tail = max(raw.response_tail, ending, key=len)
        response = Payload(response_head, raw.response_bytes - raw.skipped_bytes, tail)
    paused_bytes = raw.paused_bytes - raw.skipped_bytes
    if raw.paused and (paused_bytes > 0 or not raw.skipped_bytes):
        before_pause = Payload(response_head[:paused_bytes], paused_bytes, raw.paused_tail)
    if raw.type != RECORD_CALL:
        listener = ServerEnd(raw.port, raw.pid if raw.family == socket.AF_UNIX else 0)
    return Turn(
        raw.inode,
        raw.id,
        raw.preceding,
        listener,
        Payload(request_head, raw.request_bytes, raw.request_tail),
        response,
        before_pause,
        has_unread_data=bool(raw.flags & UNREAD),
        has_calls=bool(raw.last_call),
    )


def endpoint_name(family: int, port: int, address: bytes | None) -> str:
    """Return the name of a server's socket.

    ``address`` is None if the traced process is itself the server.
    """
    if family == socket.AF_UNIX:
        return UNIX_SOCKET
    if address is None:
        return f"{PORT_PREFIX}{port}"
    return format_address(family, address, port)


def is_front_request(exchange: Exchange) -> bool:
    """Return whether an exchange is a request to one of the user's targets."""
    return not exchange.is_call and exchange.hop == 0
