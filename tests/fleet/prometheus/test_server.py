"""The port of ``--metrics`` serves Prometheus, whatever other clients do."""

from __future__ import annotations

import socket
import time
import tomllib
from collections.abc import Iterator
from contextlib import ExitStack, closing, suppress
from pathlib import Path

import pytest

from kvtop.config.values import InvalidValue, ListenAddress, listen_address
from kvtop.fleet.prometheus import server as server_module
from kvtop.fleet.prometheus.server import MetricsServer
from kvtop.fleet.prometheus.snapshot import MetricsSnapshot
from kvtop.util import http_server
from kvtop.util.http_server import MAX_CONNECTIONS
from tests.collectors.helpers import kvtop

ANY_PORT = ListenAddress("127.0.0.1", 0)
SCRAPE = b"GET /metrics HTTP/1.1\r\nHost: 127.0.0.1\r\n\r\n"


@pytest.fixture
def server(monkeypatch: pytest.MonkeyPatch) -> Iterator[MetricsServer]:
    """Provide a server that never closes a connection just because of its age."""
    monkeypatch.setattr(http_server, "_CONNECTION_SECONDS", 3600)
    snapshot = MetricsSnapshot(targets=3)
    with closing(MetricsServer(ANY_PORT, lambda: snapshot)) as server:
        yield server


def connect(server: MetricsServer) -> socket.socket:
    return socket.create_connection(("127.0.0.1", server.port), timeout=60)


def read_to_end(connection: socket.socket) -> bytes:
    response = b""
    with suppress(ConnectionResetError):
        while data := connection.recv(1 << 16):
            response += data
    return response


def exchange(server: MetricsServer, request: bytes) -> bytes:
    with connect(server) as connection:
        connection.sendall(request)
        return read_to_end(connection)


@pytest.mark.live
def test_a_scrape_gets_the_latest_snapshot() -> None:
    snapshots = [MetricsSnapshot(targets=1)]
    with closing(MetricsServer(ANY_PORT, lambda: snapshots[-1])) as server:
        exchange(server, SCRAPE)
        snapshots.append(MetricsSnapshot(targets=2))

        response = exchange(server, SCRAPE)

    assert response.startswith(b"HTTP/1.1 200 ")
    assert b"\nkvtop_targets 2.0\n" in response


@pytest.mark.live
def test_outdated_values_are_not_served() -> None:
    snapshot = MetricsSnapshot(expires_at=time.monotonic())
    with closing(MetricsServer(ANY_PORT, lambda: snapshot)) as server:
        assert exchange(server, SCRAPE).startswith(b"HTTP/1.1 503 ")


@pytest.mark.live
@pytest.mark.parametrize(
    ("request_head", "status"),
    [
        (b"GET /metrics HTTP/1.1\r\nHost: evil.example:9464", 403),
        (b"GET /metrics HTTP/1.1\r\nHost: 127.0.0.1\r\nOrigin: http://evil.example", 403),
        (b"GET /etc/passwd HTTP/1.1\r\nHost: localhost", 404),
        (b"POST /metrics HTTP/1.1\r\nHost: localhost", 400),
        (b"\x16\x03\x01\x02", 400),
        pytest.param(b"GET /metrics HTTP/1.0" + b"\r\na:" * 1000, 400, id="many headers"),
    ],
)
def test_other_requests_are_refused(
    server: MetricsServer, request_head: bytes, status: int
) -> None:
    assert exchange(server, request_head + b"\r\n\r\n").startswith(b"HTTP/1.1 %d " % status)


@pytest.mark.live
def test_an_endless_request_is_cut_off(server: MetricsServer) -> None:
    with connect(server) as connection, pytest.raises(ConnectionError):
        connection.sendall(b"GET /metrics HTTP/1.1\r\nCookie: ")
        while True:
            connection.sendall(b"a" * 4096)


@pytest.mark.live
def test_idle_connections_cannot_lock_a_scraper_out(server: MetricsServer) -> None:
    with ExitStack() as stack:
        idle = [stack.enter_context(connect(server)) for _ in range(MAX_CONNECTIONS)]
        for connection in idle:
            connection.sendall(b"GET")

        assert exchange(server, SCRAPE).startswith(b"HTTP/1.1 200 ")
        assert read_to_end(idle[0]) == b""


@pytest.mark.live
def test_silent_connections_do_not_push_out_a_scraper_that_is_slow(server: MetricsServer) -> None:
    exchange(server, SCRAPE)  # The server sets TCP_DEFER_ACCEPT only when it begins to accept.
    with ExitStack() as stack:
        scraper = stack.enter_context(connect(server))
        for _ in range(MAX_CONNECTIONS + 1):
            stack.enter_context(connect(server))
        exchange(server, SCRAPE)  # Connections are accepted in order.

        scraper.sendall(SCRAPE)

        assert read_to_end(scraper).startswith(b"HTTP/1.1 200 ")


@pytest.mark.live
def test_a_client_that_does_not_read_blocks_nobody(
    server: MetricsServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    more_than_socket_buffers = b"#" * (32 << 20)
    monkeypatch.setattr(server_module, "render", lambda snapshot: more_than_socket_buffers)
    with connect(server) as stalled:
        stalled.sendall(SCRAPE)
        stalled.recv(1)

        assert exchange(server, b"GET / HTTP/1.0\r\n\r\n").startswith(b"HTTP/1.1 404 ")


@pytest.mark.live
def test_an_idle_connection_times_out(
    server: MetricsServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(http_server, "_CONNECTION_SECONDS", 0.01)

    assert exchange(server, b"GET /metr") == b""


@pytest.mark.live
def test_closing_does_not_wait_for_clients() -> None:
    server = MetricsServer(ANY_PORT, MetricsSnapshot)
    with connect(server) as idle:
        idle.sendall(b"GET")
        exchange(server, SCRAPE)  # Connections are accepted in order.

        server.close()

        assert read_to_end(idle) == b""


@pytest.mark.parametrize(
    ("text", "host"), [("9464", "127.0.0.1"), ("0.0.0.0:9464", "0.0.0.0"), ("[::1]:9464", "::1")]
)
def test_the_address_is_loopback_unless_one_is_given(text: str, host: str) -> None:
    assert listen_address(text) == (host, 9464)


@pytest.mark.parametrize("text", ["", "0", "65536", ":9464", "::1", "web1:9464", "10.0.0.7", "²"])
def test_a_bad_address_is_rejected(text: str) -> None:
    with pytest.raises(InvalidValue):
        listen_address(text)


@pytest.mark.live
def test_a_port_in_use_is_one_error(server: MetricsServer) -> None:
    result = kvtop("--once", "--metrics", str(server.port))

    assert result.returncode == 2
    (line,) = result.stderr.splitlines()
    assert f"127.0.0.1:{server.port}: the port is in use; choose another one" in line


def test_metrics_need_no_extra() -> None:
    project = tomllib.loads((Path(__file__).parents[3] / "pyproject.toml").read_text())["project"]

    assert any(name.startswith("prometheus-client") for name in project["dependencies"])
