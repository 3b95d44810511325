"""TLS (RFC 8446). Only the types and the sizes of its records are visible."""

from __future__ import annotations

import re

from kvtop.collectors.requests.protocols.base import (
    CONTROL,
    DecodedRequest,
    MessageKind,
    Outcome,
    Payload,
    ProtocolDecoder,
    RequestLabel,
)

SUFFIX = " (TLS)"
_RECORD = re.compile(rb"([\x14-\x17])\x03[\x01-\x04](..)", re.DOTALL)
_HEADER_BYTES = 5
_ALERT, _APPLICATION_DATA = b"\x15", b"\x17"
_OVERHEAD = 17  # in TLS 1.3: the content type and the authentication tag
_ALERT_BYTES = 2
ALERT_RECORD_BYTES = 23, 24, 31
"""The sizes of an encrypted alert with its header: with ChaCha20 in TLS 1.2, in TLS 1.3, and with
AES-GCM in TLS 1.2."""
# ChangeCipherSpec, and the encrypted Finished with a hash of 32 or 48 bytes.
_FINISHED = re.compile(rb"\x14\x03\x03\0\x01\x01\x17\x03\x03\0([\x35\x45])")
_SHORTEST_HTTP1_REQUEST = len(b"GET / HTTP/1.1\r\nHost: a\r\n\r\n")
_HTTP2_CONTROL_FRAME_BYTES = 13, 17
"""The sizes of HTTP/2 frames that may get no reply: WINDOW_UPDATE or RST_STREAM (13), and PING
(17)."""
_HTTP2_EMPTY_FRAME_BYTES = 9
"""The size of an HTTP/2 SETTINGS acknowledgment, and of MySQL's COM_STMT_CLOSE. Neither gets a
reply."""
_HANDSHAKE = RequestLabel(MessageKind.HANDSHAKE, suffix=SUFFIX)
_DATA = RequestLabel(MessageKind.OPAQUE, suffix=SUFFIX)


class Tls(ProtocolDecoder):
    """Distinguishes TLS handshakes from application data."""

    def request(self, message: Payload) -> DecodedRequest | None:
        """Classify a message by its first TLS record."""
        record = _RECORD.match(message.head)
        if record is None:
            return None
        length = int.from_bytes(record[2], "big")
        plaintext_bytes = length - _OVERHEAD
        is_complete = None if message.size >= _HEADER_BYTES + length else False
        if record[1] == _ALERT:
            return DecodedRequest(CONTROL)
        if record[1] != _APPLICATION_DATA:
            finished = _FINISHED.match(message.head)
            if finished is None:
                return DecodedRequest(_HANDSHAKE, is_complete)
            # A client sends its first request without waiting for a reply to Finished.
            has_request = message.size > finished.end() + finished[1][0]
            return (
                DecodedRequest(_DATA)
                if has_request
                else DecodedRequest(_HANDSHAKE, is_complete=False)
            )
        if plaintext_bytes <= _ALERT_BYTES:
            return DecodedRequest(CONTROL)
        is_alone = message.size <= _HEADER_BYTES + length
        may_be_control = plaintext_bytes in _HTTP2_CONTROL_FRAME_BYTES
        if is_alone and (may_be_control or plaintext_bytes == _HTTP2_EMPTY_FRAME_BYTES):
            is_complete = False  # The client may not expect a response.
        label = _DATA._replace(
            is_short_record=plaintext_bytes < _SHORTEST_HTTP1_REQUEST,
            looks_multiplexed=may_be_control and not is_alone,
        )
        return DecodedRequest(label, is_complete)

    def response(self, message: Payload) -> Outcome | None:
        """Return None if the response is not TLS, or else an outcome with an unknown status."""
        return Outcome() if _RECORD.match(message.head) else None
