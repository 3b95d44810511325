"""HTTP/1 (RFC 9112), and what follows an upgrade."""

from __future__ import annotations

import re
from http import HTTPStatus

from kvtop.collectors.requests.protocols.base import (
    CONTROL,
    DecodedRequest,
    DecodingBudget,
    MessageKind,
    Outcome,
    Payload,
    ProtocolDecoder,
    RequestLabel,
    is_server_error,
)
from kvtop.collectors.requests.protocols.paths import METHODS, route_label

_REQUEST_LINE = re.compile(
    rb"(%b) (?:https?://[^/ ?#\r\n]*|(?=[/*])|(?<=CONNECT ))([^ #\r\n]*)" % METHODS
)
"""Matches an HTTP/1 request line, but not Redis's inline "GET key" command."""
_STATUS_LINE = re.compile(rb"HTTP/1\.[01] ([1-5]\d\d)")
_INTERIM_RESPONSES = re.compile(rb"(?>HTTP/1\.1 10[023](?:[^\r]*+\r\n)+?\r\n)*+")
_END_OF_HEADERS = re.compile(rb"\n\r?\n")
_CONTENT_LENGTH = re.compile(rb"\ncontent-length: *(\d{1,15})\r?\n", re.IGNORECASE)
_CHUNKED = re.compile(rb"\ntransfer-encoding:[^\n]{0,20}chunked", re.IGNORECASE)
_EVENT_STREAM = re.compile(
    rb"\ncontent-type: *(?:text/event-stream|multipart/x-mixed-replace)", re.IGNORECASE
)
_LAST_CHUNK = re.compile(rb"(?:\A|[\n\0])0+(?:;[^\r\n]*+)?\r\n(?>[\w-]++:[^\r\n]*+\r\n)*+\r\n\Z")
"""Matches the end of a chunked body, with any trailers. If the last chunk had its own buffer, the
byte before it was not captured, and is absent or 0.
"""
_MAY_END_TRAILERS = re.compile(rb"\A(?:\0*+|[^\r\n]*+\r\n\r\n)\Z")
"""Matches captured bytes that are too few to show whether a last chunk precedes them."""
_ANNOUNCES_CLOSE = re.compile(rb"\nconnection: *close|HTTP/1\.0[ \r]", re.IGNORECASE)
_METHODS_WITHOUT_BODY = b"GET", b"HEAD", b"OPTIONS", b"CONNECT", b"TRACE", b"PURGE"
_STATUSES_WITHOUT_BODY = HTTPStatus.NO_CONTENT, HTTPStatus.NOT_MODIFIED
_PIPELINE = RequestLabel(MessageKind.REQUEST, suffix=" (pipeline)")
"""The label for pipelined requests, which are timed as one and so have no route."""
_RPC_HANDSHAKE = RequestLabel(MessageKind.HANDSHAKE)
"""The label of a CONNECT request that has a path instead of a host, as Go's net/rpc sends it.

It opens no tunnel. The connection goes on with requests and responses in another protocol.
"""


class Http1(ProtocolDecoder):
    """Decodes HTTP/1, and names each request by its method and path."""

    has_notifications = False
    needs_whole_request = True  # Anyone can send long headers, and withhold the rest.

    def __init__(self, budget: DecodingBudget) -> None:
        super().__init__(budget)
        self._method = b""
        self._label: RequestLabel | None = None
        self._awaits_body = False
        self._is_upgraded = False
        self._asks_to_close = False

    def request(self, message: Payload) -> DecodedRequest | None:
        """Decode a request, or a request body that follows "100 Continue"."""
        if self._is_upgraded:
            return DecodedRequest(CONTROL)
        awaits_body, self._awaits_body = self._awaits_body, False
        match = _REQUEST_LINE.match(message.head)
        if match is None:
            return DecodedRequest(self._label) if awaits_body and self._label else None
        self._method, self._label = match[1], route_label(match[1], match[2])
        self._asks_to_close = _ANNOUNCES_CLOSE.search(message.head) is not None
        if self._method == b"CONNECT" and match[2].startswith(b"/"):
            self._label = _RPC_HANDSHAKE
        if _is_pipeline(message):
            self._label = _PIPELINE
            return DecodedRequest(_PIPELINE, is_complete=True)
        return DecodedRequest(self._label, self._is_request_complete(message))

    def _is_request_complete(self, message: Payload) -> bool | None:
        headers, has_all_headers = _headers(message.head)
        if has_all_headers or _CONTENT_LENGTH.search(headers) or _CHUNKED.search(headers):
            return _has_whole_body(message, without_length=True)
        if not message.is_cut:
            return False
        if self._method in _METHODS_WITHOUT_BODY:
            return message.ends_with(b"\n\r\n", b"\n\n")
        return None

    def response(self, message: Payload) -> Outcome | None:
        """Decode the status and the headers that say where the body ends."""
        interim = _INTERIM_RESPONSES.match(message.head)
        if interim and (skipped := interim.end()):
            self._awaits_body = skipped == message.size and message.head[9:12] == b"100"
            if skipped == len(message.head):
                is_complete = None if message.is_cut else self._awaits_body
                return Outcome(is_complete=is_complete, is_clients_turn=self._awaits_body)
            message = Payload(message.head[skipped:], message.size - skipped, message.tail)
        match = _STATUS_LINE.match(message.head)
        if match is None:
            return None
        status = int(match[1])
        is_tunnel = self._method == b"CONNECT" and status == HTTPStatus.OK
        switches_protocols = is_tunnel or status == HTTPStatus.SWITCHING_PROTOCOLS
        self._is_upgraded = switches_protocols and self._label is not _RPC_HANDSHAKE
        ends_at_first_byte = (
            switches_protocols
            or self._method == b"HEAD"
            or _EVENT_STREAM.search(_headers(message.head)[0]) is not None
        )
        has_no_body = ends_at_first_byte or status in _STATUSES_WITHOUT_BODY
        is_complete = has_no_body or _has_whole_body(message, without_length=False)
        is_error = is_server_error(status)
        return Outcome(
            # The status of the first of several pipelined responses says nothing about the others.
            "" if self._label is _PIPELINE and not is_error else str(status),
            is_error=is_error,
            is_complete=is_complete,
            may_end_at_close=not is_complete and self._may_end_at_close(message, is_complete),
            ends_at_first_byte=ends_at_first_byte,
            is_clients_turn=status == HTTPStatus.REQUEST_TIMEOUT,
            is_short=not has_no_body and _is_short(message),
        )

    def _may_end_at_close(self, message: Payload, is_complete: bool | None) -> bool:
        headers, has_all_headers = _headers(message.head)
        if is_complete is None:
            return self._asks_to_close or _ANNOUNCES_CLOSE.search(headers) is not None
        return has_all_headers and not (_CHUNKED.search(headers) or _CONTENT_LENGTH.search(headers))

    def skip(self) -> None:
        """Forget any pending "100 Continue", because exchanges were missed."""
        self._awaits_body = False


def _headers(head: bytes) -> tuple[bytes, bool]:
    """Return the bytes before the body, and whether the headers are complete."""
    end = _END_OF_HEADERS.search(head)
    return (head, False) if end is None else (head[: end.end()], True)


def _is_pipeline(message: Payload) -> bool:
    headers, has_all_headers = _headers(message.head)
    if not has_all_headers or _CHUNKED.search(headers):
        return False
    length = _CONTENT_LENGTH.search(headers)
    end = len(headers) + (int(length[1]) if length else 0)
    if length and message.is_cut:
        return message.size > end + len(b"\r\n")  # Some clients add an empty line to a body.
    return _REQUEST_LINE.match(message.head[end:].lstrip()) is not None


def _is_short(message: Payload) -> bool:
    headers, _ = _headers(message.head)
    length = _CONTENT_LENGTH.search(headers)
    # Chunks override the length, and their header may be beyond the captured bytes.
    if length is None or _CHUNKED.search(headers) or _has_last_chunk(message):
        return False
    return message.size < len(headers) + int(length[1])


def _has_whole_body(message: Payload, without_length: bool) -> bool | None:
    """Return whether the body is complete, or None if unknown.

    ``without_length`` is the result if the headers announce neither a length nor chunks.
    """
    headers, has_all_headers = _headers(message.head)
    if _CHUNKED.search(headers):
        return _has_last_chunk(message)
    if length := _CONTENT_LENGTH.search(headers):
        if message.size < len(headers) + int(length[1]):
            return False
        return True if has_all_headers else None
    if has_all_headers:
        return without_length
    if not message.is_cut:
        return False
    return _has_last_chunk(message) or None


def _has_last_chunk(message: Payload) -> bool | None:
    """Return whether a message ends as a chunked body does, or None if too little was captured."""
    ending = message.ending
    if _LAST_CHUNK.search(ending):
        return True
    return None if message.is_cut and _MAY_END_TRAILERS.search(ending) else False
