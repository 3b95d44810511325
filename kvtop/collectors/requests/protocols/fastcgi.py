"""FastCGI, as nginx speaks it to php-fpm."""

from __future__ import annotations

import re
import struct
from collections.abc import Iterator
from http import HTTPStatus

from kvtop.collectors.requests.protocols.base import (
    DecodedRequest,
    MessageKind,
    Outcome,
    Payload,
    ProtocolDecoder,
    RequestLabel,
    is_server_error,
)
from kvtop.collectors.requests.protocols.paths import route_label

_HEADER = struct.Struct(">xB2xHBx")
_STDOUT = 6
_END = re.compile(rb"\x01\x03..\0\x08\0.(.{5})...\Z", re.DOTALL)
"""Matches FCGI_END_REQUEST, and captures the exit status and the protocol status."""
_END_BODY_BYTES = 8
_END_OF_HEADERS = re.compile(rb"\n\r?\n")
_BEGIN_REQUEST = re.compile(rb"\x01\x01..\x00\x08", re.DOTALL)
_RESPONSE = re.compile(rb"\x01[\x03\x06\x07].{5}\0", re.DOTALL)
_METHOD = re.compile(rb"\x0e([\x03-\x08])REQUEST_METHOD([A-Z]{3,8})")
_URI = re.compile(rb"\x0b([\x01-\x7f]|\x80\x00..)REQUEST_URI", re.DOTALL)
_STATUS = re.compile(rb"(?:^|\n)Status: *([1-5]\d\d)", re.IGNORECASE)
_EVENT_STREAM = re.compile(rb"(?:^|\n)content-type: *text/event-stream", re.IGNORECASE)
_UNNAMED = RequestLabel(MessageKind.REQUEST, "FastCGI request")


class FastCgi(ProtocolDecoder):
    """Decodes FastCGI, and names each request by its method and path."""

    has_notifications = False

    def request(self, message: Payload) -> DecodedRequest | None:
        """Decode the parameters of a request."""
        head = message.head
        if not _BEGIN_REQUEST.match(head):
            return None
        method, uri = _METHOD.search(head), _URI.search(head)
        if method is None or uri is None:
            return DecodedRequest(_UNNAMED)
        length = int.from_bytes(uri[1][-2:], "big")
        return DecodedRequest(route_label(method[2][: method[1][0]], head[uri.end() :][:length]))

    def response(self, message: Payload) -> Outcome | None:
        """Decode the headers of a response, and the record that ends it.

        The status is 200 only if all headers were captured, and none of them is a status.
        """
        if not _RESPONSE.match(message.head):
            return None
        end = _END.search(message.ending)
        is_complete: bool | None = end is not None
        if not is_complete and message.is_cut and not any(message.tail[:-_END_BODY_BYTES]):
            is_complete = None
        if end and any(end[1]):
            return Outcome(is_error=True, is_complete=True)
        output = b"".join(content for kind, content in _records(message.head) if kind == _STDOUT)
        headers, *body = _END_OF_HEADERS.split(output, maxsplit=1)
        match = _STATUS.search(headers)
        if match is None and not body:
            return Outcome(is_complete=is_complete)
        status = int(match[1]) if match else HTTPStatus.OK.value
        is_stream = _EVENT_STREAM.search(headers) is not None
        return Outcome(str(status), is_server_error(status), is_stream or is_complete, is_stream)


def _records(head: bytes) -> Iterator[tuple[int, bytes]]:
    offset = 0
    while offset + _HEADER.size <= len(head):
        kind, length, padding = _HEADER.unpack_from(head, offset)
        offset += _HEADER.size
        yield kind, head[offset : offset + length]
        offset += length + padding
