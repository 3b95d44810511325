"""Fetches a document from an untrusted server, within one deadline and a size limit.

urllib cannot do this: its timeout applies to each read, and it follows redirects to any host after
reading their bodies without a limit.
"""

from __future__ import annotations

import io
import socket
import ssl
import time
from collections.abc import Mapping
from contextlib import closing, suppress
from functools import cache
from http.client import HTTPConnection, HTTPException, HTTPResponse, HTTPSConnection, IncompleteRead
from typing import cast
from urllib.parse import urlsplit, urlunsplit

lazy from _typeshed import WriteableBuffer

_CHUNK_BYTES = 64 << 10
_MAX_ERROR_BYTES = 16 << 10
_tls_context = cache(ssl.create_default_context)
"""Returns the default TLS context. It is cached, because creating it loads all certificates."""


class StatusError(HTTPException):
    """The server responded with a status other than 200."""

    def __init__(self, status: int, body: bytes = b"") -> None:
        super().__init__(f"HTTP status {status}")
        self.status = status
        self.body = body
        """The start of the error response to a POST, which may echo the request. Empty for a
        GET."""


class ResponseTooLargeError(HTTPException):
    """The server sent more bytes than the caller accepts."""


def fetch(
    url: str,
    timeout: float,
    max_bytes: int,
    *,
    connect_timeout: float,
    headers: Mapping[str, str] | None = None,
    body: bytes | None = None,
) -> bytes:
    """GET an http or https URL, or POST a ``body``, and return the body of the response.

    No proxy is used, and no redirect is followed.
    ``timeout`` and ``max_bytes`` apply to the whole response. Raises OSError or HTTPException.
    """
    parts = urlsplit(url)
    connection = HTTPConnection(parts.netloc, timeout=connect_timeout)
    if parts.scheme == "https":
        connection = HTTPSConnection(parts.netloc, timeout=connect_timeout, context=_tls_context())
    with closing(connection):
        target = urlunsplit(("", "", parts.path or "/", parts.query, ""))
        connection.connect()
        connection.sock.settimeout(timeout)
        method = "GET" if body is None else "POST"
        # A server may refuse a request before it has read all of it. Its response says why.
        with suppress(BrokenPipeError, ConnectionResetError):
            connection.request(method, target, body, dict(headers or {}))
        limited = _LimitedSocket(connection.sock, time.monotonic() + timeout, max_bytes)
        with HTTPResponse(cast(socket.socket, limited)) as response:
            response.begin()
            if response.status != 200:
                explanation = b"" if body is None else _read_explanation(response)
                raise StatusError(response.status, explanation)
            # In chunks: read() would allocate whatever length the server claims.
            document = b"".join(iter(lambda: response.read1(_CHUNK_BYTES), b""))
            if response.length:  # Unlike read(), read1() accepts less than the Content-Length.
                raise IncompleteRead(b"", response.length)
            return document


def _read_explanation(response: HTTPResponse) -> bytes:
    explanation = b""
    with suppress(ConnectionResetError):
        while chunk := response.read1(_MAX_ERROR_BYTES - len(explanation)):
            explanation += chunk
    return explanation


class _LimitedSocket(io.RawIOBase):
    def __init__(self, connection: socket.socket, deadline: float, max_bytes: int) -> None:
        self._connection = connection
        self._deadline = deadline
        self._max_bytes = max_bytes
        self._received = 0

    def makefile(self, mode: str) -> io.BufferedReader:
        return io.BufferedReader(self)

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: WriteableBuffer) -> int:
        try:
            size = self._receive_before_deadline(buffer)
        except TimeoutError:
            raise TimeoutError("no end of the response within the timeout") from None
        self._received += size
        if self._received > self._max_bytes:
            raise ResponseTooLargeError(f"the response is larger than {self._max_bytes >> 20} MB")
        return size

    def _receive_before_deadline(self, buffer: WriteableBuffer) -> int:
        seconds_left = self._deadline - time.monotonic()
        if seconds_left <= 0:
            raise TimeoutError
        self._connection.settimeout(seconds_left)
        return self._connection.recv_into(buffer)
