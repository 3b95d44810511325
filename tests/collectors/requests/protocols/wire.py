"""Encodes the messages of each protocol, and decodes them as the kernel would capture them."""

from __future__ import annotations

import struct
from itertools import count

from kvtop.collectors.requests.protocols.base import Payload, RequestLabel
from kvtop.collectors.requests.protocols.connections import (
    Connections,
    DecodedTurn,
    ServerEnd,
    Turn,
)
from kvtop.collectors.requests.records import ENDING_CAPACITY

RESPONSE_HEAD_BYTES = 384
_CONNECTION_IDS = count(1)
HEAD_BYTES = 576
SECRET = "hunter"


def http(target: str, method: str = "GET") -> bytes:
    return f"{method} {target} HTTP/1.1\r\nHost: a\r\nCookie: /{SECRET}\r\n\r\n".encode()


def fastcgi(uri: str, **others: str) -> bytes:
    def length(text: str) -> bytes:
        return bytes([len(text)]) if len(text) < 128 else struct.pack(">I", 1 << 31 | len(text))

    def record(kind: int, content: bytes) -> bytes:
        return struct.pack(">BBHHBx", 1, kind, 1, len(content), 0) + content

    pairs = {"REQUEST_METHOD": "GET", "CONTENT_TYPE": "", "REQUEST_URI": uri, "HTTP_X": SECRET}
    encoded = (
        length(key) + length(text) + (key + text).encode() for key, text in (pairs | others).items()
    )
    return record(1, b"\0\x01" + bytes(6)) + record(4, b"".join(encoded))


def redis(*words: str) -> bytes:
    return (f"*{len(words)}\r\n" + "".join(f"${len(w)}\r\n{w}\r\n" for w in words)).encode()


def postgres(kind: bytes, body: bytes) -> bytes:
    return kind + struct.pack(">I", len(body) + 4) + body


def postgres_query(text: str) -> bytes:
    return postgres(b"Q", text.encode() + b"\0")


def postgres_parse(text: str) -> bytes:
    return parse("s1", text) + execute("s1")


def parse(statement: str, text: str) -> bytes:
    return postgres(b"P", f"{statement}\0{text}\0\0\0".encode())


def execute(statement: str) -> bytes:
    bind = postgres(b"B", f"\0{statement}\0".encode() + bytes(6))
    return bind + postgres(b"E", bytes(5)) + postgres(b"S", b"")


def mysql(payload: bytes, sequence: int = 0) -> bytes:
    return len(payload).to_bytes(3, "little") + bytes([sequence]) + payload


def mysql_query(text: str) -> bytes:
    return mysql(b"\x03" + text.encode())


def mysql8_query(text: str) -> bytes:
    return mysql(b"\x03\0\x01" + text.encode())


def mysql_prepare(text: str) -> bytes:
    return mysql(b"\x16" + text.encode())


def tls(content_type: int, plaintext_bytes: int) -> bytes:
    length = plaintext_bytes + 17
    return struct.pack(">BHH", content_type, 0x0303, length) + b"\xa5" * length


def http2(kind: int, flags: int, stream: int, payload: bytes) -> bytes:
    return len(payload).to_bytes(3, "big") + struct.pack(">BBI", kind, flags, stream) + payload


def header_field(name: str, value: str) -> bytes:
    """Return a field in HPACK that is added to the dynamic table."""
    return b"\x40" + b"".join(bytes([len(text)]) + text.encode() for text in (name, value))


def captured(data: bytes, head_bytes: int = HEAD_BYTES, tail_bytes: int = 8) -> Payload:
    return Payload(data[:head_bytes], len(data), data[-tail_bytes:].rjust(8, b"\0"))


class Wire:
    """A simulated connection that decodes requests and responses.

    With a ``port``, it is seen from the server's side, and otherwise from the client's.
    """

    def __init__(self, connections: Connections | None = None, port: int | None = None) -> None:
        self.connections = connections or Connections()
        self._listener = None if port is None else ServerEnd(port)
        self._connection = next(_CONNECTION_IDS)
        self._id = 1

    def send(
        self, request: bytes, response: bytes | None = b"?", after_pause: bytes = b""
    ) -> DecodedTurn:
        """Decode a request and its response, as the kernel would have captured them."""
        self._id += 1
        whole = before_pause = None
        if response is not None:
            whole = captured(response + after_pause, RESPONSE_HEAD_BYTES, ENDING_CAPACITY)
            before_pause = captured(response, RESPONSE_HEAD_BYTES) if after_pause else None
        ids = self._connection, self._id, self._id - 1
        turn = Turn(*ids, self._listener, captured(request), whole, before_pause)
        return self.connections.decode(turn)

    def miss(self) -> None:
        """Skip one request and response, as if the kernel had not reported them."""
        self._id += 1


def label_of(request: bytes) -> RequestLabel:
    return Wire().send(request).label
