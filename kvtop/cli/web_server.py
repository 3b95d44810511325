"""The web server of ``kvtop serve``: one kvtop for each browser window, behind a secret link."""

from __future__ import annotations

import asyncio
import hmac
import logging
import os
import secrets
import shlex
from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path

import aiohttp_jinja2
import psutil
from aiohttp import web
from textual_serve.server import Server

from kvtop.util import redact
from kvtop.util.async_tasks import cancel
from kvtop.util.http_guard import refusal
from kvtop.workload.process import module_command

HOST = "127.0.0.1"
MAX_WINDOWS = 8
"""Each window runs its own kvtop and perf, and may start its own cluster."""
_SHUTDOWN_TIMEOUT_SECONDS = 10.0
_POLL_SECONDS = 0.05
_RESPONSE_HEADERS = {
    "Referrer-Policy": "no-referrer",  # the URL contains the token
    "Content-Security-Policy": "frame-ancestors 'none'",
}
Handler = Callable[[web.Request], Awaitable[web.StreamResponse]]


class WebServer(Server):
    """textual-serve's server, with a self-contained page and an access token.

    Opening the page runs kvtop as this user, so other local users and other web pages must be
    kept out. Every request therefore needs the token in its URL. A cookie
    would not do: browsers send it to all ports of a host, including other users' servers.
    """

    def __init__(self, arguments: Sequence[str], port: int) -> None:
        child = (*module_command("kvtop.cli.serve"), str(os.getpid()), *arguments)
        # textual-serve runs the command in a shell; exec makes kvtop our direct child.
        super().__init__(
            f"exec {shlex.join(child)}",
            host=HOST,
            port=port,
            title=shlex.join(("kvtop", *redact.arguments(arguments))),
            templates_path=Path(__file__).parent,
        )
        self.token = secrets.token_urlsafe(24)
        self._windows: set[asyncio.Task[object]] = set()

    @property
    def link(self) -> str:
        """The URL that grants access."""
        return f"{self.public_url}/?token={self.token}"

    def initialize_logging(self) -> None:
        """Log errors only: an access log would contain the token."""
        logging.basicConfig(level=logging.ERROR, format="kvtop serve: %(message)s")

    async def _make_app(self) -> web.Application:
        app = await super()._make_app()
        aiohttp_jinja2.get_env(app).globals["token"] = self.token
        app.middlewares.append(self._authorize)
        return app

    @web.middleware
    async def _authorize(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        if reason := refusal(request.headers.get("Host"), request.headers.get("Origin")):
            raise web.HTTPForbidden(text=f"{reason}\n")
        given = request.query.get("token", "")
        if not hmac.compare_digest(given.encode(errors="replace"), self.token.encode()):
            raise web.HTTPForbidden(text="Open the link that kvtop serve has printed.\n")
        response = await handler(request)
        if not response.prepared:
            response.headers.update(_RESPONSE_HEADERS)
        return response

    async def handle_websocket(self, request: web.Request) -> web.WebSocketResponse:
        """Run a kvtop for one window until it is closed."""
        if len(self._windows) >= MAX_WINDOWS:
            raise web.HTTPServiceUnavailable(text=f"{MAX_WINDOWS} windows are open: close one.\n")
        task = asyncio.current_task()
        assert task is not None
        self._windows.add(task)
        try:
            return await super().handle_websocket(request)
        finally:
            self._windows.discard(task)

    async def on_startup(self, app: web.Application) -> None:
        """Print the link."""
        print(f"{self.title} is at {self.link}\nPress Ctrl-C to stop.", flush=True)

    async def on_shutdown(self, app: web.Application) -> None:
        """Close all windows and wait for their processes to exit."""
        await cancel(*self._windows)
        for _ in range(round(_SHUTDOWN_TIMEOUT_SECONDS / _POLL_SECONDS)):
            if not psutil.Process().children():
                break
            await asyncio.sleep(_POLL_SECONDS)
