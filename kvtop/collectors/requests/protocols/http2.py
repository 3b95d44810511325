"""HTTP/2 (RFC 9113) without TLS, and gRPC: their frames, and what their header fields mean.

`kvtop.collectors.requests.streams` pairs the requests with their responses.
"""

from __future__ import annotations

import re
import struct
from collections.abc import Iterator, Mapping
from types import MappingProxyType
from typing import NamedTuple

from kvtop.collectors.requests.protocols import hpack
from kvtop.collectors.requests.protocols.base import (
    DecodedRequest,
    DecodingBudget,
    MessageKind,
    Outcome,
    Payload,
    ProtocolDecoder,
    RequestLabel,
    is_server_error,
    shortened,
)
from kvtop.collectors.requests.protocols.paths import METHODS, route_label

SUFFIX = " (HTTP/2)"
UNPAIRED = RequestLabel(MessageKind.MULTIPLEXED, suffix=SUFFIX)
RESET = Outcome("reset", is_error=True)
"""The outcome of a stream that the server has reset before the end of its response."""
DATA, HEADERS, RST_STREAM, SETTINGS, PUSH_PROMISE = 0, 1, 3, 4, 5
GOAWAY, WINDOW_UPDATE, CONTINUATION = 7, 8, 9
END_STREAM, END_HEADERS, PADDED, PRIORITY = 0x01, 0x04, 0x08, 0x20
ACK = 0x01
MAX_BLOCK_BYTES = 32_768
"""The size limit for a header block. Most servers reject larger headers."""
_WITH_PAYLOAD = frozenset((HEADERS, PUSH_PROMISE, CONTINUATION))
"""The frame types whose payload is captured. Must match ``keeps_payload`` in ``frames.h``."""
_WITHOUT_PAYLOAD = frozenset((DATA, RST_STREAM, SETTINGS, GOAWAY, WINDOW_UPDATE))
_HEADER = struct.Struct(">IBI")
_PRIORITY_BYTES, _PROMISED_STREAM_BYTES = 5, 4
_UNNAMED = RequestLabel(MessageKind.REQUEST, suffix=SUFFIX)
_METHOD = re.compile(METHODS)
_STATUS = re.compile(rb"[1-5]\d\d")
_GRPC_PATH = re.compile(rb"/(?:[A-Za-z]\w{0,40}\.){0,10}[A-Z]\w{0,60}/[A-Za-z]\w{0,60}")
_GRPC_STATUSES = {
    b"%d" % code: name
    for code, name in enumerate(
        (
            *("OK", "CANCELLED", "UNKNOWN", "INVALID_ARGUMENT", "DEADLINE_EXCEEDED", "NOT_FOUND"),
            *("ALREADY_EXISTS", "PERMISSION_DENIED", "RESOURCE_EXHAUSTED", "FAILED_PRECONDITION"),
            *("ABORTED", "OUT_OF_RANGE", "UNIMPLEMENTED", "INTERNAL", "UNAVAILABLE", "DATA_LOSS"),
            "UNAUTHENTICATED",
        )
    )
}
_GRPC_SERVER_ERRORS = "UNKNOWN", "DEADLINE_EXCEEDED", "INTERNAL", "UNAVAILABLE", "DATA_LOSS"
"""The gRPC statuses that count as server errors: OpenTelemetry's list without UNIMPLEMENTED, which
any client can cause."""
_PREFACE = b"PRI * HTTP/2"
_FRAME = re.compile(
    # DATA, HEADERS and RST_STREAM of a client's stream, which has an odd number.
    rb"\0..(?:[\0\x01\x03][\0-\x2d][\0-\x7f]..(?P<stream>.)"
    # SETTINGS, PING and WINDOW_UPDATE.
    rb"|\x04[\0\x01]\0{4}|(?<=\0\x08)\x06[\0\x01]\0{4}|(?<=\0\x04)\x08\0[\0-\x7f]...)",
    re.DOTALL,
)

Fields = Mapping[bytes, bytes]


class Http2(ProtocolDecoder):
    """Recognizes HTTP/2 traffic that the BPF program did not follow, so that it is not timed."""

    def __init__(self, budget: DecodingBudget) -> None:
        super().__init__(budget)
        self._is_confirmed = False

    def request(self, message: Payload) -> DecodedRequest | None:
        """Recognize a message as HTTP/2 by its preface or its first frame.

        Once the server has sent a frame, every message counts as HTTP/2, because a message may
        begin in the middle of a frame.
        """
        is_http2 = self._is_confirmed or message.head.startswith(_PREFACE) or _is_frame(message)
        return DecodedRequest(UNPAIRED) if is_http2 else None

    def response(self, message: Payload) -> Outcome | None:
        """Note whether the server sends HTTP/2 frames, and return None."""
        self._is_confirmed |= _is_frame(message)
        return None


def _is_frame(message: Payload) -> bool:
    match = _FRAME.match(message.head)
    return match is not None and (match["stream"] is None or match["stream"][0] % 2 == 1)


class Http2Frame(NamedTuple):
    """A frame. HEADERS includes the CONTINUATION frames that follow it."""

    type: int
    flags: int
    stream: int
    length: int
    number: int
    """How many frames ended before this one in the same BPF record."""
    offset: int
    """The frame's distance in bytes on the wire from the first frame of its BPF record."""
    payload: bytes = b""
    """The payload of a frame of a header block. It is empty in the frames that are yielded."""
    fields: Fields = MappingProxyType({})


class GapError(Exception):
    """The frames of a connection cannot be followed any further."""


class Http2Reader:
    """Parses the captured bytes of one direction of an HTTP/2 connection into frames."""

    def __init__(self) -> None:
        self._table = hpack.HeaderTable()
        self._partial_frame = b""
        self._continued: Http2Frame | None = None
        self._block = b""

    def read(self, data: bytes, continues_payload: bool) -> Iterator[Http2Frame]:
        """Yield the frames that end in one BPF record. Raise `GapError` if bytes are missing."""
        if continues_payload != bool(self._partial_frame):
            raise GapError
        data, start, number, offset = self._partial_frame + data, 0, 0, 0
        while start + _HEADER.size <= len(data):
            length_and_type, flags, stream = _HEADER.unpack_from(data, start)
            length, kind = length_and_type >> 8, length_and_type & 0xFF
            end = start + _HEADER.size
            if kind not in _WITH_PAYLOAD:
                if kind in _WITHOUT_PAYLOAD:
                    yield Http2Frame(kind, flags, stream, length, number, offset)
            elif (end := end + length) > len(data):
                break
            else:
                frame = Http2Frame(
                    kind, flags, stream, length, number, offset, data[end - length : end]
                )
                if whole := self._add_to_block(frame):
                    yield whole
            start, number, offset = end, number + 1, offset + _HEADER.size + length
        self._partial_frame = data[start:]
        if len(self._partial_frame) + len(self._block) > MAX_BLOCK_BYTES:
            raise GapError

    def _add_to_block(self, frame: Http2Frame) -> Http2Frame | None:
        if (frame.type == CONTINUATION) != (self._continued is not None):
            raise GapError
        first = self._continued or frame
        self._block += frame.payload if self._continued else _fragment(frame)
        if not frame.flags & END_HEADERS:
            self._continued = first._replace(payload=b"")
            return None
        fields, self._block, self._continued = self._table.decode(self._block), b"", None
        kind, flags, stream, length, number, offset, *_ = first
        return Http2Frame(kind, flags, stream, length, number, offset, fields=fields)


def _fragment(frame: Http2Frame) -> bytes:
    """Return a HEADERS or PUSH_PROMISE frame's header block fragment."""
    payload = frame.payload
    if frame.flags & PADDED and payload:
        payload = payload[1 : max(0, len(payload) - payload[0])]
    if frame.type == PUSH_PROMISE:
        return payload[_PROMISED_STREAM_BYTES:]
    return payload[_PRIORITY_BYTES:] if frame.flags & PRIORITY else payload


def may_open_all_windows(frame: Http2Frame) -> bool:
    """Return whether a frame may open the flow-control window of every stream.

    SETTINGS can do so by raising INITIAL_WINDOW_SIZE.
    """
    if frame.type == SETTINGS:
        return not frame.flags & ACK
    return frame.type == WINDOW_UPDATE and not frame.stream


def is_request(fields: Fields) -> bool:
    """Return whether a client's header block begins a request, rather than holding trailers."""
    return hpack.SCHEME in fields or hpack.METHOD in fields or hpack.PATH in fields


def is_grpc(fields: Fields) -> bool | None:
    """Return whether a message is gRPC, or None if its content type is unknown."""
    content_type = fields.get(hpack.CONTENT_TYPE)
    return None if content_type is None else content_type.startswith(b"application/grpc")


def request_label(fields: Fields) -> RequestLabel:
    """Return the label of a request. It has no name unless its method and path are known."""
    method, path = fields.get(hpack.METHOD, b""), fields.get(hpack.PATH, b"")
    if not path or not _METHOD.fullmatch(method):
        return _UNNAMED
    says_grpc = is_grpc(fields)
    # A gRPC package name ends with a dot.
    may_be_grpc = b"." in path if says_grpc is None else says_grpc
    if method == b"POST" and may_be_grpc and _GRPC_PATH.fullmatch(path):
        # A gRPC path has no variables, but `route_label` could mistake its long words for tokens.
        return RequestLabel(MessageKind.REQUEST, shortened(f"POST {path.decode()}"))
    return route_label(method, path)


def streaming_label(request: RequestLabel) -> RequestLabel:
    """Return the label of an HTTP/2 stream that is long-lived by design.

    Such streams are named differently from ordinary requests to the same route. Otherwise, one
    client could make the whole route look like a long poll.
    """
    name = shortened(f"{request.name} (stream)") if request.name and not request.has_path else ""
    return RequestLabel(MessageKind.LONG_POLL, name, suffix=" (HTTP/2 stream)")


def is_interim(fields: Fields) -> bool:
    """Return whether a server's header block precedes the response, like "100 Continue"."""
    return fields.get(hpack.STATUS, b"").startswith(b"1")


def outcome(fields: Fields) -> Outcome:
    """Return the status that a response's headers or trailers report."""
    if name := _GRPC_STATUSES.get(fields.get(hpack.GRPC_STATUS, b"")):
        return Outcome(name, is_error=name in _GRPC_SERVER_ERRORS)
    status = fields.get(hpack.STATUS, b"")
    if not _STATUS.fullmatch(status):
        return Outcome()
    return Outcome(
        status.decode(),
        is_error=is_server_error(int(status)),
        ends_at_first_byte=fields.get(hpack.CONTENT_TYPE, b"").startswith(b"text/event-stream"),
    )
