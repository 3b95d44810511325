"""Web pages and hostile clients can neither drive kvtop's ports nor exhaust its memory."""

from __future__ import annotations

import asyncio
import gzip
import subprocess
import sys
from collections.abc import AsyncIterator
from contextlib import suppress
from pathlib import Path

import h11
import pytest

from kvtop.collectors.otlp import MAX_CONNECTIONS
from kvtop.collectors.otlp_request import MAX_BODY_BYTES, MAX_SPAN_BYTES
from kvtop.workload.node.main import Node
from kvtop.workload.node.status_server import MAX_HEADER_BYTES, StatusServer
from kvtop.workload.status import RequestTotals
from tests.collectors.test_otlp import ME, listening
from tests.security.hostile_files import MB, proto_field
from tests.workload.conftest import start_node

OTLP_REQUEST = "POST /v1/traces HTTP/1.1\r\nContent-Type: application/x-protobuf\r\n"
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
    server = StatusServer(node.report, lambda: RequestTotals(0, (), 0.0), ["db1.example"])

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


@pytest.mark.parametrize("headers", BROWSER_HEADERS)
async def test_otlp_port_refuses_other_sites(headers: str) -> None:
    request = f"{OTLP_REQUEST}{headers}\r\nContent-Length: 0\r\n\r\n"

    async with listening(ME) as (listener, _):
        response = await exchange(listener.port, request.encode())

    assert response.startswith(b"HTTP/1.1 400 ")


async def test_otlp_port_refuses_a_chunked_body() -> None:
    headers = "Host: localhost\r\nContent-Length: 0\r\nTransfer-Encoding: chunked"
    request = f"{OTLP_REQUEST}{headers}\r\n\r\n0\r\n\r\n"

    async with listening(ME) as (listener, _):
        response = await exchange(listener.port, request.encode())

    assert response.startswith(b"HTTP/1.1 400 ")


async def test_status_port_refuses_oversized_headers(node: Node) -> None:
    request = f"GET /status HTTP/1.1\r\nHost: localhost\r\nX: {'x' * MAX_HEADER_BYTES}\r\n\r\n"

    assert (await exchange(node.status.port, request.encode())).startswith(b"HTTP/1.1 400 ")


async def test_idle_otlp_clients_make_room_for_an_exporter(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvtop.collectors.otlp._REQUEST_SECONDS", 3600.0)
    async with listening(ME) as (listener, _):
        address = "127.0.0.1", listener.port
        idle = [await asyncio.open_connection(*address) for _ in range(MAX_CONNECTIONS)]

        response = await exchange(
            listener.port, f"{OTLP_REQUEST}Host: localhost\r\nContent-Length: 0\r\n\r\n".encode()
        )
        response_to_oldest = await idle[0][0].read()
        for _, writer in idle:
            writer.close()

    assert response.startswith(b"HTTP/1.1 200 ")
    assert response_to_oldest.startswith(b"HTTP/1.1 400 ")


def export_request(spans: bytes) -> bytes:
    return proto_field(1, proto_field(2, spans))


EMPTY_SPAN, EMPTY_EVENT = proto_field(2, b""), proto_field(11, b"")
TINY_MESSAGES = MAX_BODY_BYTES // 2 - 100
OTLP_BOMBS = {
    "spans": lambda: export_request(EMPTY_SPAN * TINY_MESSAGES),
    "resources": lambda: proto_field(1, b"") * TINY_MESSAGES,
    "one span": lambda: export_request(proto_field(2, EMPTY_EVENT * TINY_MESSAGES)),
    "large spans": lambda: export_request(proto_field(2, EMPTY_EVENT * (MAX_SPAN_BYTES // 2)) * 31),
    "zeros": lambda: bytes(100 * MB),
}
_PARSE_AND_PRINT_GROWTH = """
import contextlib, sys
from kvtop.collectors.otlp_request import parse_spans
peak = lambda: int(open("/proc/self/status").read().split("VmHWM:")[1].split()[0]) * 1024
body, before = sys.stdin.buffer.read(), peak()
with contextlib.suppress(ValueError):
    for span in parse_spans(body, is_gzip=True):
        pass
print(peak() - before)
"""


@pytest.mark.slow
@pytest.mark.parametrize("name", OTLP_BOMBS)
def test_an_otlp_message_takes_a_small_multiple_of_the_body_limit(name: str) -> None:
    command = [sys.executable, "-P", "-c", _PARSE_AND_PRINT_GROWTH]

    growth = subprocess.check_output(command, input=gzip.compress(OTLP_BOMBS[name](), 1))

    assert int(growth) < 8 * MAX_BODY_BYTES
