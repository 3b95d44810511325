"""Reads an OTLP/HTTP export request within fixed limits.

Parsing a whole ``ExportTraceServiceRequest`` takes 30 to 100 times its size if it consists of tiny
messages. So the outer levels are walked here (https://protobuf.dev/programming-guides/encoding/),
and protobuf parses one span at a time.
"""

from __future__ import annotations

import io
from collections.abc import Iterator
from itertools import islice

import h11
from opentelemetry.proto.trace.v1.trace_pb2 import ResourceSpans, ScopeSpans, Span, TracesData

from kvtop.util.bounded import LimitError, gunzip, to_counter
from kvtop.util.http_guard import refusal
from kvtop.util.http_stream import header_value

CONTENT_TYPE = "application/x-protobuf"
MAX_BODY_BYTES = 8 << 20
"""Both as sent and after decompression."""
MAX_SPAN_BYTES = 256 << 10
"""Larger spans are skipped. One with a stack trace has about 10 kB."""
MAX_FIELDS = 100_000
"""Spans, scopes and resources of one request. An exporter's batch has 512 spans by default."""
_PATH_TO_SPANS = (
    TracesData.RESOURCE_SPANS_FIELD_NUMBER,  # an export request has the same layout
    ResourceSpans.SCOPE_SPANS_FIELD_NUMBER,
    ScopeSpans.SPANS_FIELD_NUMBER,
)
_VARINT, _FIXED64, _LENGTH_DELIMITED, _FIXED32 = 0, 1, 2, 5
_FIXED_SIZES = {_FIXED64: 8, _FIXED32: 4}
_MAX_VARINT_BYTES = 10
_MAX_GZIP_CHUNKS = 1000
"""The largest body has about 130. Each gzip member adds one, even if it is empty."""


def check_request(request: h11.Request) -> None:
    """Raise ValueError unless the request line and headers are those of an exporter."""
    if (request.method, request.target) != (b"POST", b"/v1/traces"):
        raise ValueError("not an export of spans")
    if reason := refusal(header_value(request, "host"), header_value(request, "origin")):
        raise ValueError(reason)
    media_type = (header_value(request, "content-type") or "").partition(";")[0]
    if media_type.strip().lower() != CONTENT_TYPE:
        raise ValueError("the body is not protobuf")
    # Any local user can connect, and tiny chunks cost far more CPU time than a body of known size.
    if header_value(request, "transfer-encoding") is not None:
        raise ValueError("chunked bodies are not supported")
    to_counter(header_value(request, "content-length"), maximum=MAX_BODY_BYTES)


def has_gzip_body(request: h11.Request) -> bool:
    """Return whether the request's body is compressed with gzip."""
    return (header_value(request, "content-encoding") or "").lower() == "gzip"


def parse_spans(body: bytes, is_gzip: bool) -> Iterator[Span]:
    """Yield the spans of a request. Raises ValueError, or protobuf's DecodeError."""
    if is_gzip:
        chunks = gunzip(io.BytesIO(body).read, max_bytes=MAX_BODY_BYTES)
        body = b"".join(chunk.data for chunk in islice(chunks, _MAX_GZIP_CHUNKS))
        if next(chunks, None) is not None:
            raise LimitError("the body has too many gzip members")
    for encoded in _Walker().find(memoryview(body), _PATH_TO_SPANS):
        if len(encoded) <= MAX_SPAN_BYTES:
            yield Span.FromString(bytes(encoded))


class _Walker:
    """Finds nested messages in protobuf's wire format, and visits at most `MAX_FIELDS` fields."""

    def __init__(self) -> None:
        self._visited = 0

    def find(self, message: memoryview, path: tuple[int, ...]) -> Iterator[memoryview]:
        """Yield the messages that are reached by following the field numbers in ``path``."""
        if not path:
            yield message
            return
        for number, payload in self._nested_fields(message):
            if number == path[0]:
                yield from self.find(payload, path[1:])

    def _nested_fields(self, message: memoryview) -> Iterator[tuple[int, memoryview]]:
        position = 0
        while position < len(message):
            self._visited += 1
            if self._visited > MAX_FIELDS:
                raise LimitError("the request has too many fields")
            tag, position = _read_varint(message, position)
            wire_type = tag & 7
            if wire_type == _VARINT:
                _, position = _read_varint(message, position)
            elif wire_type in _FIXED_SIZES:
                position += _FIXED_SIZES[wire_type]
            elif wire_type == _LENGTH_DELIMITED:
                length, start = _read_varint(message, position)
                position = start + length
                yield tag >> 3, message[start:position]
            else:
                raise ValueError("unknown wire type")
        if position > len(message):
            raise ValueError("the last field is truncated")


def _read_varint(message: memoryview, start: int) -> tuple[int, int]:
    """Return a varint's value and the position after it."""
    value = 0
    for index, byte in enumerate(message[start : start + _MAX_VARINT_BYTES]):
        value |= (byte & 0x7F) << 7 * index
        if byte < 0x80:
            return value, start + index + 1
    raise ValueError("a varint does not end")
