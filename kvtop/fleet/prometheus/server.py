"""The HTTP server behind ``--metrics``.

It has its own thread, so it also responds while ``kvtop watch`` waits for its service. The server
of prometheus-client is not used, because it starts a thread for each connection and has no timeout.

Scrapers are untrusted, and this thread competes with the run for the GIL. So their work is bounded:
connections are accepted at a limited rate, each is read only a few times, and a snapshot is
rendered only once.
"""

from __future__ import annotations

import asyncio
import logging
import socket
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from http import HTTPStatus
from ipaddress import ip_address

import h11

from kvtop.config.values import ListenAddress
from kvtop.fleet.prometheus.exposition import CONTENT_TYPE, render
from kvtop.fleet.prometheus.snapshot import MetricsSnapshot
from kvtop.util.async_tasks import cancel
from kvtop.util.cross_origin import refusal
from kvtop.util.http_stream import encode_response, header_value

_log = logging.getLogger("kvtop.metrics")
MAX_CONNECTIONS = 64
"""Beyond this the oldest is closed, so idle clients cannot lock Prometheus out."""
_SECONDS_BETWEEN_ACCEPTS = 0.01
_CONNECTION_SECONDS = 10.0
"""Prometheus's default scrape timeout."""
MAX_READS_PER_REQUEST = 16
"""A scraper sends its request at once. Even a person with netcat needs only a few lines."""
_READ_BYTES = 1024


class MetricsServer:
    """Serves ``GET /metrics`` from its creation until `close`."""

    def __init__(self, address: ListenAddress, latest: Callable[[], MetricsSnapshot]) -> None:
        """Listen on an address. ``latest`` is called in another thread. Raises OSError."""
        host = ip_address(address.host)
        family = socket.AF_INET6 if host.version == 6 else socket.AF_INET
        self._listener = socket.create_server(address, family=family)
        self._listener.setblocking(False)
        self.port: int = self._listener.getsockname()[1]
        self._is_loopback = host.is_loopback
        self._latest = latest
        self._rendered: MetricsSnapshot | None = None
        self._response = b""
        self._connections: dict[asyncio.Task[None], None] = {}
        """Oldest first."""
        self._loop = asyncio.SelectorEventLoop()
        # By default, asyncio would print a traceback across the dashboard.
        self._loop.set_exception_handler(lambda loop, context: _log.error("%s", context))
        self._accepting = self._loop.create_task(self._accept_forever())
        self._thread = threading.Thread(target=self._run, name="metrics", daemon=True)
        self._thread.start()

    def close(self) -> None:
        """Close the port and all connections."""
        self._loop.call_soon_threadsafe(self._accepting.cancel)
        self._thread.join()
        self._loop.close()
        self._listener.close()

    def _run(self) -> None:
        with suppress(asyncio.CancelledError):
            self._loop.run_until_complete(self._accepting)

    async def _accept_forever(self) -> None:
        try:
            while True:
                with suppress(OSError):  # The client has gone, or descriptors have run out.
                    connection, _ = await self._loop.sock_accept(self._listener)
                    self._admit(connection)
                await asyncio.sleep(_SECONDS_BETWEEN_ACCEPTS)
        finally:
            await cancel(*self._connections)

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
                request = await self._read_request(connection)
                await self._loop.sock_sendall(connection, self._respond(request))

    async def _read_request(self, connection: socket.socket) -> h11.Request | None:
        """Return the request, or None if it is malformed, too long or in too many pieces."""
        parser = h11.Connection(h11.SERVER)
        for _ in range(MAX_READS_PER_REQUEST):
            parser.receive_data(await self._loop.sock_recv(connection, _READ_BYTES))
            try:
                event = parser.next_event()
            except h11.RemoteProtocolError:
                return None
            if event is not h11.NEED_DATA:
                return event if isinstance(event, h11.Request) else None
        return None

    def _respond(self, request: h11.Request | None) -> bytes:
        if request is None or request.method != b"GET":
            return _text_response(HTTPStatus.BAD_REQUEST, "Use GET /metrics.")
        # On a public address, Prometheus may know this machine by any DNS name.
        host = header_value(request, "host") if self._is_loopback else None
        if reason := refusal(host, header_value(request, "origin")):
            return _text_response(HTTPStatus.FORBIDDEN, reason)
        if request.target.partition(b"?")[0] != b"/metrics":
            return _text_response(HTTPStatus.NOT_FOUND, "The metrics are at /metrics.")
        snapshot = self._latest()
        if time.monotonic() > snapshot.expires_at:
            return _text_response(HTTPStatus.SERVICE_UNAVAILABLE, "kvtop has no current values.")
        if snapshot != self._rendered:
            self._response = encode_response(HTTPStatus.OK, CONTENT_TYPE, render(snapshot))
            self._rendered = snapshot
        return self._response


def _text_response(status: HTTPStatus, line: str) -> bytes:
    return encode_response(status, "text/plain", f"{line}\n".encode())
