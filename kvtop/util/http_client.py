"""An asynchronous HTTP client that keeps one connection to a node's status port or to etcd."""

from __future__ import annotations

import asyncio
import os
from typing import Any

from msgspec import Struct

from kvtop.util.bounded_decoders import load_json
from kvtop.util.http_stream import ClientStream

MAX_BODY_BYTES = 8 << 20
"""etcd's metrics are about 150 kB, and its largest value is 2 MB in base64."""
MAX_STATUS_VALUES = 50_000
"""JSON values in a status. The largest one, etcd's /debug/vars, has about 1,500."""


class HttpError(Exception):
    """A request failed, or its response was not the expected one. The message says why."""


class NoResponseError(HttpError):
    """The server refused the connection or did not respond in time."""


class Response(Struct, frozen=True):
    """The status code and the complete body of a response."""

    status: int
    body: bytes

    def json(self) -> Any:
        """Parse the body as a status document. Raises ValueError."""
        return load_json(self.body, MAX_STATUS_VALUES)


class HttpConnection:
    """Connects on the first request, and reconnects after a failure or a close by the server."""

    def __init__(self, host: str, port: int, host_header: str = "") -> None:
        """``host_header`` replaces the usual ``Host: host:port`` of each request."""
        self.host = host
        self.port = port
        self._headers = [("Host", host_header or f"{host}:{port}")]
        self._stream: ClientStream | None = None

    def __str__(self) -> str:
        return f"{self.host}:{self.port}"

    async def get(self, path: str, timeout: float) -> Response:
        """Send a GET request and wait up to ``timeout`` seconds. Raises HttpError."""
        return await self._request("GET", path, b"", timeout)

    async def post(self, path: str, body: bytes, timeout: float) -> Response:
        """Send a POST request and wait up to ``timeout`` seconds. Raises HttpError."""
        return await self._request("POST", path, body, timeout)

    def close(self) -> None:
        """Close the connection. The next request opens a new one."""
        if self._stream is not None:
            self._stream.close()
            self._stream = None

    async def _request(self, method: str, path: str, body: bytes, timeout: float) -> Response:
        is_reusable = False
        try:
            async with asyncio.timeout(timeout):
                stream, status = await self._send(method, path, body)
                response = Response(status, await stream.read_body(MAX_BODY_BYTES))
            is_reusable = stream.prepare_next_request()
            return response
        except TimeoutError:
            raise NoResponseError(f"no response from {self} within {timeout:g} s") from None
        except (OSError, ValueError) as error:
            raise HttpError(f"{self}: {str(error) or type(error).__name__}") from None
        finally:
            if not is_reusable:
                self.close()

    async def _send(self, method: str, path: str, body: bytes) -> tuple[ClientStream, int]:
        """Send a request, and return the stream that has the response and its status code."""
        if self._stream is not None:
            stream = self._stream
            try:
                stream.send_request(method, path, self._headers, body)
                return stream, await stream.read_status()
            except ConnectionError:
                # A server may close an idle connection at any time, so retry on a new one.
                if stream.response_has_begun:
                    raise
                self.close()
        stream = self._stream = await self._connect()
        stream.send_request(method, path, self._headers, body)
        return stream, await stream.read_status()

    async def _connect(self) -> ClientStream:
        try:
            return ClientStream(*await asyncio.open_connection(self.host, self.port))
        except OSError as error:
            raise NoResponseError(f"{self}: {_describe_connect_error(error)}") from None


def _describe_connect_error(error: OSError) -> str:
    """Return a short reason. asyncio's own message repeats every address that it tried."""
    if error.errno is not None and error.errno > 0:
        return os.strerror(error.errno)
    reason = error.strerror or str(error)  # getaddrinfo(3) has negative codes and its own messages
    return "Connection refused" if "Connect call failed" in reason else reason
