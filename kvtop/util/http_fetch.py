"""Fetches a small JSON document from an untrusted server, within one deadline and a size limit.

urllib cannot do this: its timeout applies to each read, and it follows redirects to any host after
reading their bodies without a limit.
"""

from __future__ import annotations

import io
import socket
import ssl
import time
from contextlib import closing
from functools import cache
from http.client import HTTPConnection, HTTPException, HTTPResponse, HTTPSConnection
from typing import TYPE_CHECKING, Any, cast
from urllib.parse import urlsplit, urlunsplit

from kvtop.util.bounded import load_json

if TYPE_CHECKING:
    from _typeshed import WriteableBuffer

MAX_RESPONSE_BYTES = 1 << 20
"""Includes the headers."""
_CHUNK_BYTES = 64 << 10
_tls_context = cache(ssl.create_default_context)
"""Cached, because creating one loads all certificates."""


def fetch_json(url: str, timeout: float = 1.0) -> Any:
    """GET an http or https URL, without proxies or redirects.

    Raises ValueError if the body is not JSON, else OSError or HTTPException.
    """
    parts = urlsplit(url)
    connection = HTTPConnection(parts.netloc, timeout=timeout)
    if parts.scheme == "https":
        connection = HTTPSConnection(parts.netloc, timeout=timeout, context=_tls_context())
    with closing(connection):
        connection.request("GET", urlunsplit(("", "", parts.path or "/", parts.query, "")))
        limited = _LimitedSocket(connection.sock, time.monotonic() + timeout)
        with HTTPResponse(cast(socket.socket, limited)) as response:
            response.begin()
            if response.status != 200:
                raise HTTPException(f"HTTP status {response.status}")
            # In chunks: read() would allocate whatever length the server claims.
            return load_json(b"".join(iter(lambda: response.read1(_CHUNK_BYTES), b"")))


class _LimitedSocket(io.RawIOBase):
    """The receiving side of a socket, which fails after a deadline or too many bytes."""

    def __init__(self, connection: socket.socket, deadline: float) -> None:
        self._connection = connection
        self._deadline = deadline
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
        if self._received > MAX_RESPONSE_BYTES:
            raise HTTPException(f"the response is larger than {MAX_RESPONSE_BYTES >> 20} MB")
        return size

    def _receive_before_deadline(self, buffer: WriteableBuffer) -> int:
        seconds_left = self._deadline - time.monotonic()
        if seconds_left <= 0:
            raise TimeoutError
        self._connection.settimeout(seconds_left)
        return self._connection.recv_into(buffer)
