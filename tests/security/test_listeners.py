"""Web pages and hostile clients can neither drive kvtop's ports nor exhaust its memory."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import suppress
from pathlib import Path

import h11
import pytest

from kvtop.util.http_server import MAX_HEADER_BYTES
from kvtop.workload.node.main import Node
from kvtop.workload.node.status_server import StatusServer
from kvtop.workload.status import RequestTotals
from tests.workload.conftest import start_node

pytestmark = pytest.mark.live

BROWSER_HEADERS = [
    "Host: evil.example:8000",
    "Host: 127.0.0.1\r\nOrigin: http://evil.example",
    "Host: localhost\r\nHost: evil.example",
]


@pytest.fixture
async def node(tmp_path: Path) -> AsyncIterator[Node]:
    node = await start_node(tmp_path)
    yield node
    await node.stop()


async def exchange(port: int, request: bytes) -> bytes:
    """Send a request, and return everything that arrives until the server closes."""
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    writer.write(request)
    response = b""
    with suppress(ConnectionError):
        response = await reader.read()
    writer.close()
    return response


@pytest.mark.parametrize("headers", BROWSER_HEADERS)
async def test_status_port_refuses_other_sites(node: Node, headers: str) -> None:
    response = await exchange(
        node.status.port, f"GET /status HTTP/1.1\r\n{headers}\r\n\r\n".encode()
    )

    # Two Host headers are malformed HTTP, which is rejected before the host is checked.
    status = b"400" if headers.count("Host:") > 1 else b"403"
    assert response.startswith(b"HTTP/1.1 %s " % status)


@pytest.mark.parametrize("host", ["db1.example:9000", "10.0.0.7:9000", "localhost"])
async def test_status_port_serves_the_nodes_own_names(node: Node, host: str) -> None:
    server = StatusServer(node.report, lambda: RequestTotals(0, 0, ()), ["db1.example"])

    response = server.respond(h11.Request(method="GET", target="/status", headers=[("Host", host)]))

    assert response.startswith(b"HTTP/1.1 200 ")


@pytest.mark.parametrize(
    "start", [b"POST / HTTP/1.1", b"PUT / HTTP/1.1", b"SET /key HTTP/1.1", b"\x16\x03\x01\x02"]
)
async def test_a_browser_cannot_run_resp_commands(node: Node, start: bytes) -> None:
    request = start + b"\r\nHost: 127.0.0.1\r\n\r\nSET planted 1\r\nQUIT\r\n"

    response = await exchange(node.resp_server.port, request)

    assert response.startswith(b"-ERR Protocol error")
    assert node.report().keys == 0


@pytest.mark.parametrize("start", [b"POST / HTTP/1.1", b"! / HTTP/1.1", b"\x16\x03\x01\x02"])
async def test_rpc_port_closes_on_a_browser_request(node: Node, start: bytes) -> None:
    assert await exchange(node.provider.port, start + b"\r\nHost: 127.0.0.1\r\n\r\n") == b""


async def test_status_port_refuses_oversized_headers(node: Node) -> None:
    request = f"GET /status HTTP/1.1\r\nHost: localhost\r\nX: {'x' * MAX_HEADER_BYTES}\r\n\r\n"

    assert (await exchange(node.status.port, request.encode())).startswith(b"HTTP/1.1 400 ")
