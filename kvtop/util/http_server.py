"""A small HTTP server that answers one GET on each connection: a node's status, or ``--metrics``.

The standard library's server, and that of prometheus-client, start a thread for each connection
and have no timeout. Here, clients are untrusted and compete with the program's real work. So
the number of connections is limited, and each is read only a few times.
"""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Callable, Collection
from contextlib import ExitStack, suppress
from functools import partial
from http import HTTPStatus

import h11

from kvtop.util.async_tasks import cancel
from kvtop.util.cross_origin import refusal

MAX_CONNECTIONS = 64
"""The most open connections. Beyond that, the oldest is closed, so idle clients cannot lock others
out."""
MAX_HEADER_BYTES = 8192
_MAX_HEADER_LINES = 50
"""The most lines in a request's header. A browser sends twenty, and parsing thousands would take
many milliseconds."""
_MAX_READS_PER_REQUEST = 16
"""The most socket reads for one request. Even a person typing into netcat needs only a few."""
_READ_BYTES = 64 << 10
"""The size of one socket read. It exceeds the header size limit so that an oversized request is
drained too: closing a socket with unread data would reset the connection and lose the response.
"""
_SECONDS_AFTER_FAILED_ACCEPT = 0.01
_CONNECTION_SECONDS = 10.0
"""The time limit for one connection, equal to Prometheus's default scrape timeout."""


def encode_response(status: HTTPStatus, content_type: str, body: bytes) -> bytes:
    """Return a complete response that tells the client to close the connection."""
    headers = [
        ("Content-Type", content_type),
        ("Content-Length", str(len(body))),
        ("Connection", "close"),
    ]
    # A fresh connection, because h11 may have given up on the one that read the request.
    connection = h11.Connection(h11.SERVER)
    head = connection.send(h11.Response(status_code=status, reason=status.phrase, headers=headers))
    return head + connection.send(h11.Data(data=body)) + connection.send(h11.EndOfMessage())


def text_response(status: HTTPStatus, line: str) -> bytes:
    """Return a complete response with one line of plain text."""
    return encode_response(status, "text/plain", f"{line}\n".encode())


class HttpServer:
    """An HTTP server for GET requests that refuses cross-origin requests."""

    def __init__(self, page: Callable[[bytes], bytes], own_names: Collection[str] | None) -> None:
        """Create a server that calls ``page(path)`` to get each complete response.

        ``own_names`` are the DNS names that the Host header may have. None allows any.
        """
        self._page = page
        self._own_names = own_names
        self._listeners: list[socket.socket] = []
        self._accepting: list[asyncio.Task[None]] = []
        self._connections: dict[asyncio.Task[None], None] = {}
        """The tasks of the open connections, oldest first. The dict serves as an ordered set."""

    @property
    def port(self) -> int:
        """The port on which the started server listens."""
        return int(self._listeners[0].getsockname()[1])

    def start(self, host: str, port: int, loop: asyncio.AbstractEventLoop) -> None:
        """Listen on each address of a host, and serve while ``loop`` runs. Raises OSError."""
        found = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)
        with ExitStack() as on_error:
            self._listeners = [
                on_error.enter_context(socket.create_server(address, family=family))
                for family, _, _, _, address in dict.fromkeys(found)
            ]
            on_error.pop_all()
        self._accepting = [
            loop.create_task(self._accept_forever(listener)) for listener in self._listeners
        ]

    async def stop(self) -> None:
        """Close the port and all connections."""
        await cancel(*self._accepting, *self._connections)
        for listener in self._listeners:
            listener.close()

    async def _accept_forever(self, listener: socket.socket) -> None:
        listener.setblocking(False)
        # With TCP_DEFER_ACCEPT, the kernel holds back connections that send nothing. So a request
        # can be read before newer connections evict it.
        listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_DEFER_ACCEPT, int(_CONNECTION_SECONDS))
        while True:
            try:
                connection, _ = await asyncio.get_running_loop().sock_accept(listener)
            except OSError:  # The client has gone, or descriptors have run out.
                await asyncio.sleep(_SECONDS_AFTER_FAILED_ACCEPT)
            else:
                self._admit(connection)
                await asyncio.sleep(0)  # Accepting does not yield while connections are waiting.

    def _admit(self, connection: socket.socket) -> None:
        if len(self._connections) >= MAX_CONNECTIONS:
            next(iter(self._connections)).cancel()
        task = asyncio.create_task(self._serve(connection))
        self._connections[task] = None
        task.add_done_callback(partial(self._release, connection))

    def _release(self, connection: socket.socket, task: asyncio.Task[None]) -> None:
        del self._connections[task]
        connection.close()

    async def _serve(self, connection: socket.socket) -> None:
        with suppress(OSError):  # This includes TimeoutError.
            async with asyncio.timeout(_CONNECTION_SECONDS):
                request = await _read_request(connection)
                if reason := self.refusal(connection):
                    response = text_response(HTTPStatus.FORBIDDEN, reason)
                else:
                    response = self.respond(request)
                await asyncio.get_running_loop().sock_sendall(connection, response)

    def refusal(self, connection: socket.socket) -> str:
        """Return why this client must not be served, or "". By default, every client is served."""
        return ""

    def respond(self, request: h11.Request | None) -> bytes:
        """Return the complete response to a request. None stands for a malformed one."""
        if request is None or request.method != b"GET":
            return text_response(HTTPStatus.BAD_REQUEST, "Send a GET request.")
        host = None if self._own_names is None else _header_value(request, b"host")
        if reason := refusal(host, _header_value(request, b"origin"), self._own_names or ()):
            return text_response(HTTPStatus.FORBIDDEN, reason)
        return self._page(request.target.partition(b"?")[0])


async def _read_request(connection: socket.socket) -> h11.Request | None:
    parser, bytes_left = h11.Connection(h11.SERVER), MAX_HEADER_BYTES
    lines = 0
    for _ in range(_MAX_READS_PER_REQUEST):
        data = await asyncio.get_running_loop().sock_recv(connection, _READ_BYTES)
        if (lines := lines + data.count(b"\n")) > _MAX_HEADER_LINES:
            return None
        parser.receive_data(data[:bytes_left])
        bytes_left -= len(data)
        try:
            event = parser.next_event()
        except h11.RemoteProtocolError:
            return None
        if isinstance(event, h11.Request):
            return event
        if event is not h11.NEED_DATA or bytes_left <= 0:
            return None
    return None


def _header_value(request: h11.Request, name: bytes) -> str | None:
    """Return the header with this lower-case name, or None if it is missing.

    Repeated headers are joined with commas (RFC 9110, section 5.3), so that a second one cannot
    hide behind the first.
    """
    values = [value.decode("latin-1") for key, value in request.headers if key == name]
    return ", ".join(values) if values else None
