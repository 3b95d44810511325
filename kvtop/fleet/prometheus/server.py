"""The HTTP server behind ``--metrics``.

It has its own thread, so it also responds while ``kvtop watch`` waits for its service.
That thread competes with the run for the GIL, so each snapshot is rendered only once.
"""

from __future__ import annotations

import asyncio
import logging
import threading
import time
from collections.abc import Callable
from http import HTTPStatus
from ipaddress import ip_address

from kvtop.config.values import ListenAddress
from kvtop.fleet.prometheus.exposition import CONTENT_TYPE, render
from kvtop.fleet.prometheus.snapshot import MetricsSnapshot
from kvtop.util.http_server import HttpServer, encode_response, text_response

_log = logging.getLogger("kvtop.metrics")


class MetricsServer:
    """Serves ``GET /metrics`` from its creation until `close`."""

    def __init__(self, address: ListenAddress, latest: Callable[[], MetricsSnapshot]) -> None:
        """Listen on an address. ``latest`` is called in another thread. Raises OSError."""
        self._latest = latest
        self._rendered: MetricsSnapshot | None = None
        self._response = b""
        self._loop = asyncio.SelectorEventLoop()
        # By default, asyncio would print a traceback across the dashboard.
        self._loop.set_exception_handler(lambda loop, context: _log.error("%s", context))
        # On a public address, Prometheus may know this machine by any DNS name.
        own_names = () if ip_address(address.host).is_loopback else None
        self._server = HttpServer(self._page, own_names)
        try:
            self._server.start(address.host, address.port, self._loop)
        except OSError:
            self._loop.close()
            raise
        self.port = self._server.port
        self._thread = threading.Thread(target=self._loop.run_forever, name="metrics", daemon=True)
        self._thread.start()

    def close(self) -> None:
        """Close the port and all connections."""
        asyncio.run_coroutine_threadsafe(self._server.stop(), self._loop).result()
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()
        self._loop.close()

    def _page(self, path: bytes) -> bytes:
        if path != b"/metrics":
            return text_response(HTTPStatus.NOT_FOUND, "The metrics are at /metrics.")
        snapshot = self._latest()
        if time.monotonic() > snapshot.expires_at:
            return text_response(HTTPStatus.SERVICE_UNAVAILABLE, "kvtop has no current values.")
        if snapshot != self._rendered:
            self._response = encode_response(HTTPStatus.OK, CONTENT_TYPE, render(snapshot))
            self._rendered = snapshot
        return self._response
