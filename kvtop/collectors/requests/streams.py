"""Turns the HTTP/2 frames that the kernel reports into one exchange for each stream.

Timing needs only the frame headers, so it also works on a connection that predates tracing. A
connection with a gap, or with too many frames, is reported as not measurable.
"""

from __future__ import annotations

import socket
import struct
from collections import defaultdict
from collections.abc import Iterator, Sequence
from itertools import islice
from typing import NamedTuple

from msgspec import Struct, field

from kvtop.collectors.requests.protocols import http2
from kvtop.collectors.requests.protocols.base import CONTROL, DecodingBudget, Outcome, RequestLabel
from kvtop.collectors.requests.protocols.http2 import GapError, Http2Frame, Http2Reader
from kvtop.collectors.requests.records import (
    CERTAIN,
    CLOSED_BY_SERVER,
    MIN_ABANDONED_SECONDS,
    NS,
    OPEN,
    SAMPLED,
    Exchange,
    endpoint_name,
)
from kvtop.collectors.requests.responses import MAX_SECONDS_OF_UNKNOWN_RESPONSE, MIN_PAUSE_SECONDS

RECORD_FRAMES = 7
FROM_CLIENT, IS_CALL, BACKLOG, CLOSED, LOST = 128, 256, 512, 1024, 2048
CONTINUES_PAYLOAD, HAS_CALLS, HELD = 4096, 8192, 2097152
FRAMES = struct.Struct("=4I9Q2I2HI16s")
MAX_CONNECTIONS = 2000
"""How many HTTP/2 connections are tracked, in LRU order. Evicting an idle one loses only its route
names."""
MAX_OPEN_STREAMS = 20_000
"""The limit on open streams over all connections. The connections with the most are dropped
first."""
MAX_UNANSWERED = 2048
"""The most unanswered streams that are reported per batch of BPF records. Matches
``MAX_LISTED_EXCHANGES`` in ``sockets.h``.
"""
MIN_SECONDS_WITHOUT_WINDOW = 0.025
"""A WINDOW_UPDATE this long after the last data means that flow control was blocking the
connection."""
MAX_SECONDS_TO_RESUME = 0.003
"""Seconds that a server may take to resume writing after waiting for its client. A delay up to this
long is attributed to the client, because the client controls how often the server has to resume.
"""
MAX_BLOCKED_SHARE = 0.1
"""A request is not timed if the send buffer was full for more than this fraction of the request's
time to first byte, because the latency is uncertain by that much.
"""
_CONNECTION_KEY = slice(16, 32)
"""The bytes of a frames record that identify its connection: epoch and inode."""
_HASH_FACTOR = 0x9E3779B97F4A7C15
_SEQUENCE_NUMBERS = 1 << 32


class RawFrames(NamedTuple):
    """The fields of ``struct frames``, up to its data. Times are in nanoseconds."""

    type: int = RECORD_FRAMES
    pid: int = 0
    tid: int = 0
    flags: int = 0
    epoch: int = 0
    inode: int = 0
    time: int = 0
    arrived: int = 0
    message_id: int = 0
    parent: int = 0
    previous: int = 0
    blocked_ns: int = 0
    released: int = 0
    draw: int = 0
    hop: int = 0
    family: int = 0
    port: int = 0
    size: int = 0
    address: bytes = b""


class StreamSampling(Struct, frozen=True):
    """The settings for sampling HTTP/2 streams. `TracerSettings` explains the fields."""

    keep_requests: float = 0.0
    keep_others: float = 0.0
    sampled_share: float = 1.0


class StreamReading(Struct):
    """The streams that have ended since BPF's records were last read, and the unanswered ones."""

    exchanges: list[Exchange] = field(default_factory=list)
    responses: int = 0
    """How many requests to the targets were answered, including those that sampling dropped."""
    cut_short: list[Exchange] = field(default_factory=list)
    """The requests whose responses were in progress when tracing paused."""


class _Stream(Struct):
    """The state of one HTTP/2 stream. Times are in seconds, and 0 until known."""

    opening: RawFrames | None = None
    """The BPF record with the request's headers. None until it arrives, which can be after the
    record of a fast response.
    """
    closing: RawFrames | None = None
    """The record with the latest frame of the response."""
    id: int = 0
    message_id: int = 0
    label: RequestLabel = http2.UNPAIRED
    outcome: Outcome = Outcome()
    is_grpc: bool | None = None
    began: float = 0.0
    read: float = 0.0
    responded: float = 0.0
    first_data: float = 0.0
    ended: float = 0.0
    window_opened: float = 0.0
    client_seconds: float = 0.0
    held_before: float = 0.0
    """The connection's total time waiting for its client (`_Connection.held_seconds`), as of the
    stream's latest response frame."""
    blocked_before: float = 0.0
    """The connection's total time with a full send buffer, as of the request's start."""
    blocked_at_response: float = 0.0
    """The connection's total time with a full send buffer, as of the response's first frame."""
    previous: int = 0
    response_parts: int = 0
    response_bytes: int = 0
    is_request_complete: bool = False
    is_two_way: bool = False
    """Whether the client was still sending when the response began, or long after its headers."""
    is_over: bool = False
    is_abandoned: bool = False
    awaits_release: bool = False
    """Whether TCP is holding back the latest frame of the response."""
    released: float = 0.0
    """When TCP released a frame of the response that it had held back."""

    @property
    def is_streaming(self) -> bool:
        """Whether the stream is long-lived by design, unlike a unary RPC."""
        if self.is_two_way:
            return self.ended - self.began >= MIN_PAUSE_SECONDS
        sending_seconds = self.ended - self.first_data if self.first_data else 0.0
        if self.is_grpc is None:
            return sending_seconds > MAX_SECONDS_OF_UNKNOWN_RESPONSE
        return self.is_grpc and sending_seconds >= MIN_PAUSE_SECONDS


class _Connection:
    """Tracks the streams of one HTTP/2 connection, even if tracing began in mid-connection."""

    def __init__(self, raw: RawFrames) -> None:
        self.is_call = bool(raw.flags & IS_CALL)
        self.endpoint = endpoint_name(raw.family, raw.port, raw.address if self.is_call else None)
        self.open: dict[int, _Stream] = {}
        self.blocked_seconds = 0.0
        """The total time for which the server's send buffer has been full."""
        self._short_window_seconds = 0.0
        self._over: list[_Stream] = []
        self._unreleased: list[_Stream] = []
        self._client, self._server = Http2Reader(), Http2Reader()
        self._last_number = 0
        self._arrived = self._last_data = self._last_update = self._window_opened = 0.0
        self._is_confirmed = self.is_call
        """Whether the server is known to speak HTTP/2. A client's frames do not prove this, because
        they can be sent to any server.
        """
        self._is_going_away = False

    @property
    def has_had_requests(self) -> bool:
        return self._last_number > 0

    @property
    def held_seconds(self) -> float:
        """The total seconds spent on a full send buffer and on short flow-control waits."""
        return self.blocked_seconds + self._short_window_seconds

    def note_socket(self, raw: RawFrames) -> None:
        """Note what a record says about the server's socket. Records may arrive out of order."""
        self.blocked_seconds = max(self.blocked_seconds, raw.blocked_ns * NS)
        released, unreleased = raw.released * NS, self._unreleased
        if unreleased and (released >= unreleased[0].ended or not raw.flags & HELD):
            for stream in unreleased:
                stream.awaits_release, stream.released = False, released
            unreleased.clear()

    def read(self, raw: RawFrames, data: bytes) -> None:
        """Process the frames of one traced read or write. Raises `GapError`."""
        self.note_socket(raw)
        is_from_client = bool(raw.flags & FROM_CLIENT)
        continues_payload = bool(raw.flags & CONTINUES_PAYLOAD)
        time = raw.arrived * NS
        if is_from_client != self.is_call:
            # Go reads a frame's header and payload separately, and only the first read has an
            # arrival time.
            if raw.arrived < raw.time or not continues_payload:
                self._arrived = time
            time = self._arrived
        if is_from_client:
            for frame in self._client.read(data, continues_payload):
                self._on_client_frame(frame, raw, time)
        else:
            self._is_confirmed = True
            for frame in self._server.read(data, continues_payload):
                self._on_server_frame(frame, raw, time)

    def close(self, raw: RawFrames) -> None:
        """End all streams."""
        self.note_socket(raw)
        for number in list(self.open):
            self._cancel(number, raw.time * NS, is_by_server=bool(raw.flags & CLOSED_BY_SERVER))

    def take_ended(self, is_last: bool) -> list[_Stream]:
        """Return and remove the ended streams. Also drop streams whose request was never seen.

        A stream whose last frame TCP is holding back has not ended, unless ``is_last``.
        """
        self.open = {number: stream for number, stream in self.open.items() if stream.opening}
        ended = [stream for stream in self._over if is_last or not stream.awaits_release]
        self._over = [stream for stream in self._over if stream.awaits_release and not is_last]
        return ended

    def unanswered(self) -> Iterator[_Stream]:
        """Yield the streams whose client waits for the first byte of a response."""
        if self._is_confirmed:
            streams = self.open.values()
            yield from (
                stream for stream in streams if stream.is_request_complete and not stream.responded
            )

    def unfinished(self) -> Iterator[_Stream]:
        """Yield the requests whose response has begun. In gRPC, those would be subscriptions."""
        for stream in self.open.values():
            if _is_front(stream.opening) and stream.responded and stream.is_grpc is False:
                yield stream

    def _on_client_frame(self, frame: Http2Frame, raw: RawFrames, time: float) -> None:
        if frame.type == http2.HEADERS and frame.stream > self._last_number:
            self._begin_request(frame, raw, time)
        stream = self.open.get(frame.stream)
        if stream is None or stream.opening is None:
            if http2.may_open_all_windows(frame):
                self._last_update = time
                if time - max(self._last_data, self._window_opened) >= MIN_SECONDS_WITHOUT_WINDOW:
                    self._window_opened = time
        elif frame.type == http2.WINDOW_UPDATE:
            stream.window_opened = time
        elif frame.type == http2.RST_STREAM:
            self._cancel(frame.stream, time)
        elif frame.type in (http2.HEADERS, http2.DATA) and not stream.is_request_complete:
            stream.is_request_complete = bool(frame.flags & http2.END_STREAM)
            if self.is_call:
                stream.is_two_way |= time - stream.began >= MIN_PAUSE_SECONDS
            elif not stream.responded and raw.arrived < raw.time:
                # Until the last part of a request has arrived, the server waits for its client.
                stream.began, stream.blocked_before = max(stream.began, time), self.blocked_seconds
            if stream.is_over:
                self._end(frame.stream)

    def _begin_request(self, frame: Http2Frame, raw: RawFrames, time: float) -> None:
        if not http2.is_request(frame.fields) or self._is_going_away:
            return
        self._last_number = frame.stream
        stream = self.open.setdefault(frame.stream, _Stream())
        stream.opening, stream.id, stream.began = raw, raw.time + frame.number, time
        stream.blocked_before = self.blocked_seconds
        if raw.family == socket.AF_UNIX:
            stream.message_id = raw.message_id + frame.stream
        else:
            stream.message_id = (raw.message_id + frame.offset) % _SEQUENCE_NUMBERS
        stream.label = http2.request_label(frame.fields)
        if stream.is_grpc is None:
            stream.is_grpc = http2.is_grpc(frame.fields)
        if self.is_call:
            stream.previous = raw.previous
        else:
            stream.read = raw.time * NS

    def _on_server_frame(self, frame: Http2Frame, raw: RawFrames, time: float) -> None:
        self._is_going_away |= frame.type == http2.GOAWAY
        if frame.type not in (http2.HEADERS, http2.DATA, http2.RST_STREAM):
            return
        stream = self.open.get(frame.stream)
        if stream is None and frame.stream > self._last_number:
            stream = self.open[frame.stream] = _Stream()
        if stream is not None and not stream.is_over and not http2.is_interim(frame.fields):
            # All frames of a read share the arrival time of its first byte, which may be too early.
            is_too_early = time <= max(stream.began, stream.ended)
            self._extend_response(stream, frame, raw, raw.time * NS if is_too_early else time)
            if stream.is_over and stream.opening:
                self._end(frame.stream)
        if frame.type == http2.DATA:
            self._last_data = time

    def _extend_response(
        self, stream: _Stream, frame: Http2Frame, raw: RawFrames, time: float
    ) -> None:
        if frame.type == http2.RST_STREAM:
            stream.outcome = http2.RESET
        elif frame.type == http2.HEADERS:
            _read_response_fields(stream, frame)
        else:
            stream.first_data = stream.first_data or time
            stream.response_bytes += frame.length
        if not stream.responded:
            stream.responded, stream.blocked_at_response = time, self.blocked_seconds
            stream.is_two_way |= stream.opening is not None and not stream.is_request_complete
            if self.is_call:
                stream.read = raw.time * NS
            else:
                stream.previous = raw.previous
        elif not self.is_call:
            stream.client_seconds += self._wait_for_client(stream, frame, raw, time)
        stream.held_before = self.held_seconds
        stream.response_parts += stream.closing is not raw
        stream.closing, stream.ended = raw, time
        stream.is_over = (
            frame.type == http2.RST_STREAM
            or bool(frame.flags & http2.END_STREAM)
            or stream.outcome.ends_at_first_byte
        )
        if stream.is_over and raw.flags & HELD:
            stream.awaits_release = True
            self._unreleased.append(stream)

    def _wait_for_client(
        self, stream: _Stream, frame: Http2Frame, raw: RawFrames, time: float
    ) -> float:
        held_until = stream.ended
        if frame.type == http2.DATA:
            opened = max(stream.window_opened, self._window_opened)
            held_until = time if raw.flags & BACKLOG else opened
            # If an older response continues after a WINDOW_UPDATE, the server was waiting for that
            # update, however soon it came.
            if stream.ended <= self._last_data < self._last_update:
                self._short_window_seconds += self._last_update - self._last_data
        seconds = max(held_until - stream.ended, self.held_seconds - stream.held_before)
        if seconds <= 0:
            return 0.0
        gap = max(0.0, time - stream.ended)
        return gap if gap - seconds <= MAX_SECONDS_TO_RESUME else seconds

    def _cancel(self, number: int, time: float, is_by_server: bool = False) -> None:
        stream = self.open[number]
        is_given_up = is_by_server or time - stream.began >= MIN_ABANDONED_SECONDS
        has_waited = stream.is_request_complete and is_given_up
        if stream.opening is None or not (stream.responded or (has_waited and self._is_confirmed)):
            del self.open[number]
            return
        if not stream.responded:
            stream.responded, stream.ended, stream.is_abandoned = time, time, True
            stream.blocked_at_response = self.blocked_seconds
        elif stream.is_grpc is not False and time - stream.responded >= MIN_PAUSE_SECONDS:
            stream.ended, stream.is_two_way = time, True  # This is how a subscription ends.
        elif is_by_server and not stream.is_over:
            stream.outcome = Outcome(stream.outcome.status, is_error=True)
        self._end(number)

    def _end(self, number: int) -> None:
        self._over.append(self.open.pop(number))


def _read_response_fields(stream: _Stream, frame: Http2Frame) -> None:
    fields = frame.fields
    if stream.is_grpc is None:
        # Trailers almost always mean gRPC.
        stream.is_grpc = True if stream.responded else http2.is_grpc(fields)
    outcome = http2.outcome(fields)
    may_be_grpc = bool(frame.flags & http2.END_STREAM) if stream.is_grpc is None else stream.is_grpc
    if may_be_grpc and outcome.status in ("", "200"):
        stream.outcome = Outcome()  # gRPC sends HTTP status 200 even when it fails.
    elif outcome.status:
        stream.outcome = outcome


class Streams:
    """Tracks the open HTTP/2 streams of all connections."""

    def __init__(self, budget: DecodingBudget) -> None:
        self._budget = budget
        self._connections: dict[bytes, _Connection] = {}
        """The tracked connections, in LRU order."""

    def decode(
        self, records: Sequence[bytes], now: float, sampling: StreamSampling, is_last: bool = False
    ) -> StreamReading:
        """Decode a batch of BPF records into exchanges, and forget connections absent from it.

        Connections with the least data are decoded first, so that a flooded connection cannot use
        up the CPU budget before their turn. ``is_last`` means that tracing is about to pause.
        """
        by_connection = defaultdict[bytes, list[bytes]](list)
        for data in records:
            by_connection[data[_CONNECTION_KEY]].append(data)
        self._connections = {
            key: known for key, known in self._connections.items() if key in by_connection
        }
        reading, listed = StreamReading(), []
        for key in sorted(by_connection, key=lambda key: sum(map(len, by_connection[key]))):
            own = by_connection[key]
            if last := self._decode_connection(key, own, reading, sampling, is_last):
                listed.append((key, last))
        self._give_up_excess(reading, dict(listed))
        unanswered = (
            _exchange(connection, stream, sampling, now)
            for key, _ in listed
            if (connection := self._connections.get(key))
            for stream in connection.unanswered()
        )
        reading.exchanges += islice(filter(None, unanswered), MAX_UNANSWERED)
        unfinished = (
            _exchange(connection, stream, sampling)
            for connection in (self._connections.values() if is_last else ())
            for stream in connection.unfinished()
        )
        reading.cut_short += filter(None, unfinished)
        return reading

    def _decode_connection(
        self,
        key: bytes,
        records: Sequence[bytes],
        reading: StreamReading,
        sampling: StreamSampling,
        is_last: bool,
    ) -> RawFrames | None:
        """Decode a connection's records. Return the one that lists it as still open, if any."""
        connection, listing = self._connections.get(key), None
        for data in records:
            raw = RawFrames._make(FRAMES.unpack_from(data))
            if raw.flags & OPEN:
                listing = raw
                if connection:
                    connection.note_socket(raw)
            elif raw.flags & (CLOSED | LOST):
                self._connections.pop(key, None)
                if connection and raw.flags & CLOSED:
                    connection.close(raw)
                elif connection and connection.has_had_requests:
                    _add_unpaired(reading, raw, len(connection.open))
                break
            else:
                connection = connection or _Connection(raw)
                try:
                    if self._budget.is_spent:
                        raise GapError
                    connection.read(raw, data[FRAMES.size :])
                except GapError:
                    self._connections.pop(key, None)
                    _add_unpaired(reading, raw, len(records))
                    return None
                self._connections.pop(key, None)
                self._connections[key] = connection
        if connection is None:
            return None
        for stream in connection.take_ended(is_last or listing is None):
            if exchange := _exchange(connection, stream, sampling):
                reading.exchanges.append(exchange)
            reading.responses += _is_front(stream.opening) and not stream.is_abandoned
        return listing

    def _give_up_excess(self, reading: StreamReading, listings: dict[bytes, RawFrames]) -> None:
        connections = self._connections
        excess = list(connections)[:-MAX_CONNECTIONS]
        streams = 0
        for key in sorted(connections, key=lambda key: len(connections[key].open)):
            streams += len(connections[key].open)
            if streams > MAX_OPEN_STREAMS:
                excess.append(key)
        for key in dict.fromkeys(excess):
            if (streams := len(connections.pop(key).open)) and key in listings:
                _add_unpaired(reading, listings[key], streams)


def _is_front(raw: RawFrames | None) -> bool:
    return raw is not None and not raw.flags & IS_CALL and raw.hop == 0


def _add_unpaired(reading: StreamReading, raw: RawFrames, messages: int) -> None:
    is_call, time = bool(raw.flags & IS_CALL), raw.time * NS
    endpoint = endpoint_name(raw.family, raw.port, raw.address if is_call else None)
    threads, times = (raw.tid, raw.tid), (time, time, time, time)
    exchange = Exchange(
        raw.time, is_call, raw.pid, raw.hop, *threads, *times, endpoint, http2.UNPAIRED
    )
    reading.exchanges.append(exchange._replace(connection=raw.inode, messages=max(1, messages)))
    reading.responses += _is_front(raw)


def _draw(number: int) -> float:
    """Hash an ID to a fraction from 0 to 1, as ``sampling_of`` in ``exchanges.h`` does."""
    return (number * _HASH_FACTOR >> 32) % CERTAIN / CERTAIN


def _exchange(
    connection: _Connection, stream: _Stream, sampling: StreamSampling, now: float = 0.0
) -> Exchange | None:
    """Convert an ended or unanswered stream to an exchange, or None if sampling drops it.

    The sampling mirrors ``report_exchange`` in ``exchanges.h``.
    """
    opening = stream.opening
    assert opening is not None
    closing, is_front = stream.closing or opening, _is_front(opening)
    began = stream.began
    responded, ended = max(began, stream.responded or now), max(began, stream.ended or now)
    held_seconds = max(0.0, stream.released - ended)
    ended += held_seconds

    draw = opening.draw / CERTAIN if opening.parent else _draw(stream.id)
    is_sampled = bool(opening.flags & SAMPLED) if opening.parent else draw < sampling.sampled_share
    keep = sampling.keep_requests if is_front else sampling.keep_others
    chance = (ended - began) / keep if ended - began < keep else 1.0
    involves_call = not is_front or bool(closing.flags & HAS_CALLS)
    if involves_call:
        chance = max(chance, sampling.sampled_share)
    if draw >= chance and not (involves_call and is_sampled):
        return None

    label, client_seconds = stream.label, stream.client_seconds
    if stream.is_streaming:
        label, client_seconds = http2.streaming_label(label), 0.0
    blocked = stream.blocked_at_response if stream.responded else connection.blocked_seconds
    if blocked - stream.blocked_before > MAX_BLOCKED_SHARE * (responded - began):
        # The latency is unknown. In this way, a client can hide only its own requests.
        label = CONTROL
    return Exchange(
        id=stream.id,
        is_call=connection.is_call,
        pid=opening.pid,
        hop=opening.hop,
        first_thread=opening.tid,
        last_thread=closing.tid,
        began=began,
        read=max(began, stream.read or ended),
        responded=responded,
        ended=ended,
        endpoint=connection.endpoint,
        label=label,
        message_id=stream.message_id,
        connection=opening.inode,
        weight=1 / max(chance, 1 / CERTAIN),
        parent=opening.parent,
        previous=stream.previous,
        client_seconds=client_seconds,
        response_parts=stream.response_parts,
        response_bytes=stream.response_bytes,
        status=stream.outcome.status,
        is_error=stream.outcome.is_error,
        is_response_complete=stream.is_over,
        held_seconds=held_seconds,
        is_lower_bound=stream.awaits_release,
        is_sampled=is_sampled,
        is_abandoned=stream.is_abandoned,
        is_unanswered=not stream.responded,
        is_lost_in_pause=True,
    )
