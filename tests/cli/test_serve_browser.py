"""``kvtop serve`` in a real browser: rendering, keys, access control and clean-up."""

from __future__ import annotations

import re
import signal
import socket
import subprocess
import sys
import time
import urllib.error
import urllib.request
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING
from urllib.parse import urlsplit

import psutil
import pyte
import pytest

from kvtop.cli.web_server import MAX_WINDOWS
from kvtop.workload.supervisor.plan import free_ports
from tests.browser import needs_chromium, open_chromium

if TYPE_CHECKING:
    from playwright.sync_api import Page, WebSocket

MAIN = r"4 perf top"
"""Text of the dashboard that is visible unless a dialog covers it."""
pytestmark = pytest.mark.e2e


@dataclass
class Served:
    """A running ``kvtop serve`` over a process that burns CPU."""

    process: subprocess.Popen[str]
    link: str
    target: int

    def screens(self) -> list[psutil.Process]:
        """Return the kvtop process of each window."""
        return psutil.Process(self.process.pid).children()


def _wait_until_it_listens(port: int) -> None:
    """The link is printed just before the server listens."""
    for _ in range(200):
        with socket.socket() as caller:
            if not caller.connect_ex(("127.0.0.1", port)):
                return
        time.sleep(0.05)
    raise AssertionError("nobody listens")


@pytest.fixture
def served(tmp_path: Path) -> Iterator[Served]:
    (port,) = free_ports(1)
    busy = subprocess.Popen([sys.executable, "-c", "while True: pass"])
    argv = ["serve", "--port", str(port), "--", "--attach", str(busy.pid)]
    server = subprocess.Popen(
        [sys.executable, "-m", "kvtop", *argv], cwd=tmp_path, stdout=subprocess.PIPE, text=True
    )
    try:
        line = server.stdout.readline()
        link = re.search(rf"http://127\.0\.0\.1:{port}/\?token=\S+", line)
        assert link, line
        _wait_until_it_listens(port)
        yield Served(server, link[0], busy.pid)
    finally:
        for process in (server, busy):
            process.send_signal(signal.SIGINT if process is server else signal.SIGKILL)
            try:
                process.wait(20)
            except subprocess.TimeoutExpired:
                process.kill()
                process.wait()


class Window:
    """A browser page, and the terminal screen rebuilt from its websocket."""

    def __init__(self, page: Page) -> None:
        self.page = page
        self.screen = pyte.Screen(300, 100)
        self._stream = pyte.ByteStream(self.screen)
        self.elsewhere: list[str] = []
        page.on("websocket", self._opened)
        page.on("request", lambda request: self._asked(request.url))

    def _opened(self, opened: WebSocket) -> None:
        opened.on("framereceived", self._received)

    def _received(self, payload: str | bytes) -> None:
        if isinstance(payload, bytes):
            self._stream.feed(payload)

    def _asked(self, url: str) -> None:
        if not url.startswith(("http://127.0.0.1:", "data:")):
            self.elsewhere.append(url)

    def wait_for(self, pattern: str) -> None:
        """Wait until the screen shows the text."""
        end = time.monotonic() + 30
        while not re.search(pattern, text := "\n".join(self.screen.display)):
            assert time.monotonic() < end, re.sub(r"\s*\n\s*", "\n", text)
            self.page.wait_for_timeout(100)


@needs_chromium
def test_the_ui_works_in_a_browser(served: Served) -> None:
    with open_chromium() as browser:
        page = browser.new_page(viewport={"width": 1200, "height": 760})
        window = Window(page)
        page.goto(served.link)
        window.wait_for(MAIN)
        page.wait_for_selector("body.-first-byte")
        page.keyboard.press("?")
        window.wait_for("Search commands")
        page.keyboard.press("Escape")
        window.wait_for(MAIN)
        page.keyboard.press("f")
        window.wait_for(r"all · [\d,.]+k? samples")
        (screen,) = served.screens()
        family = [screen, *screen.children(recursive=True)]
        assert any(process.name() == "perf" for process in family)
        page.keyboard.press("Escape")
        window.wait_for(MAIN)
        page.keyboard.press("q")
        page.wait_for_selector("body.-closed", timeout=20_000)
        psutil.wait_procs(family, timeout=10)
        assert [process for process in family if process.is_running()] == []
        assert window.elsewhere == []


@needs_chromium
@pytest.mark.slow
def test_closing_a_window_or_the_server_leaves_no_process(served: Served) -> None:
    with open_chromium() as browser:
        families = []
        for _ in range(2):
            page = browser.new_page()
            window = Window(page)
            page.goto(served.link)
            window.wait_for(MAIN)
            screen = served.screens()[-1]
            families.append([screen, *screen.children(recursive=True)])
        closed, other = families
        browser.contexts[0].pages[0].close()
        psutil.wait_procs(closed, timeout=15)
        assert [process for process in closed if process.is_running()] == []
        assert other[0].is_running()
        served.process.send_signal(signal.SIGINT)
        served.process.wait(20)
        psutil.wait_procs(other, timeout=10)
        assert [process for process in other if process.is_running()] == []


def handshake(served: Served, host: str = "", origin: str = "") -> tuple[int, socket.socket]:
    """Open the websocket with the right token. Return the HTTP status and the connection."""
    link = urlsplit(served.link)
    connection = socket.create_connection((link.hostname, link.port), timeout=30)
    host = host or link.netloc
    connection.sendall(
        f"GET /ws?{link.query} HTTP/1.1\r\nHost: {host}\r\nOrigin: {origin or f'http://{host}'}\r\n"
        "Connection: Upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Version: 13\r\n"
        "Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n\r\n".encode()
    )
    return int(connection.recv(4096).split()[1]), connection


@pytest.mark.parametrize(
    "headers",
    [{"origin": "http://evil.example"}, {"origin": "http://127.0.0.1:1"}, {"host": "evil.example"}],
)
def test_another_site_cannot_open_the_websocket_even_with_the_token(
    served: Served, headers: dict[str, str]
) -> None:
    status, connection = handshake(served, **headers)
    connection.close()

    assert status == 403
    assert served.screens() == []


def test_the_number_of_windows_is_limited(served: Served) -> None:
    windows = [handshake(served) for _ in range(MAX_WINDOWS + 1)]
    for _, connection in windows:
        connection.close()

    assert [status for status, _ in windows] == [101] * MAX_WINDOWS + [503]


def test_every_path_requires_the_token(served: Served) -> None:
    page = served.link.partition("?")[0]
    for path in ("", "?token=wrong", "ws", "static/js/textual.js", "download/x"):
        with pytest.raises(urllib.error.HTTPError) as caught:
            urllib.request.urlopen(page + path, timeout=10)
        assert caught.value.code == 403
        caught.value.close()
    assert served.screens() == []
    with urllib.request.urlopen(served.link, timeout=10) as answer:
        # Browsers would send a cookie to other users' servers on 127.0.0.1 as well.
        assert "Set-Cookie" not in answer.headers
        assert answer.headers["Referrer-Policy"] == "no-referrer"
        assert "googleapis" not in answer.read().decode()
