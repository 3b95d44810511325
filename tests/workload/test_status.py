"""The status port of a real node, and the handling of invalid requests and responses."""

from __future__ import annotations

import asyncio
import json
import os
import select
import socket
from collections.abc import AsyncIterator

import pytest

from kvtop.util.http_client import HttpError
from kvtop.workload.clerk.clerk import Clerk
from kvtop.workload.node.main import Node
from kvtop.workload.status import NodeReport
from tests.workload.fetch_status import fetch_status
from tests.workload.node.exchange import exchange


@pytest.mark.live
async def test_the_status_reflects_recent_writes(node: Node, clerk: Clerk) -> None:
    before = await fetch_status("127.0.0.1", node.status.port)
    for number in range(5):
        await clerk.put(b"%d" % number, b"v")
    report = await fetch_status("127.0.0.1", node.status.port)
    assert report.role == "leader"
    assert report.name == report.leader == "node0"
    assert report.pid == os.getpid()
    assert report.keys == 5
    assert report.sessions == 1
    assert report.commit == report.applied == report.last_index == before.commit + 6
    assert report.fdatasyncs > before.fdatasyncs
    assert report.wal_bytes > before.wal_bytes
    assert report.fdatasync_p50 is not None
    assert report.fdatasync_max is not None
    assert 0 < report.fdatasync_p50 <= report.fdatasync_max
    assert report.voters == (0,)
    assert report.failure == ""


@pytest.mark.live
async def test_a_report_round_trips_through_json(node: Node) -> None:
    report = node.report()
    assert NodeReport.from_json(json.loads(json.dumps(report.to_json()))) == report


@pytest.mark.parametrize("data", [None, [], {}, {"name": "node0"}])
def test_json_that_is_not_a_report_is_rejected(data: object) -> None:
    with pytest.raises(ValueError):
        NodeReport.from_json(data)


@pytest.mark.live
@pytest.mark.parametrize(
    ("request_bytes", "status"),
    [
        (b"GET /nothing HTTP/1.0\r\n\r\n", b"404"),
        (b"POST /status HTTP/1.0\r\n\r\n", b"400"),
        (b"\xff\xfe\r\n\r\n", b"400"),
        (b"GET /status HTTP/1.0\r\n" + b"x" * 9000, b"400"),
    ],
)
async def test_bad_requests_are_refused(node: Node, request_bytes: bytes, status: bytes) -> None:
    assert status in (await exchange(node, request_bytes, port=node.status.port)).split(b"\r\n")[0]


@pytest.mark.live
async def test_a_burst_of_connections_is_accepted_without_pauses(node: Node) -> None:
    address, burst = ("127.0.0.1", node.status.port), 100
    for _ in range(burst):
        socket.create_connection(address).close()
    with socket.create_connection(address) as client:
        client.sendall(b"GET /status HTTP/1.0\r\n\r\n")
        for _ in range(10 * burst):  # Turns of the event loop, so the machine's speed is no matter.
            await asyncio.sleep(0)
        answered, _, _ = select.select([client], [], [], 0)
    assert answered


@pytest.fixture
async def scripted_server() -> AsyncIterator[tuple[asyncio.Server, list[bytes]]]:
    responses: list[bytes] = []

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        if not responses:
            await asyncio.sleep(60)
        writer.write(responses[0])
        writer.close()

    server = await asyncio.start_server(serve, "127.0.0.1", 0)
    yield server, responses
    server.close()


@pytest.mark.live
@pytest.mark.parametrize(
    "response",
    [
        b"",
        b"nonsense\r\n\r\n",
        b"HTTP/1.0 500 Oh\r\n\r\n",
        b"HTTP/1.0 200 OK\r\n\r\nnot json",
        b"HTTP/1.0 200 OK\r\n\r\n{}",
        b"HTTP/1.0 200 OK\r\n\r\n" + b"9" * (2 << 20),
    ],
)
async def test_an_invalid_response_raises_http_error(
    scripted_server: tuple[asyncio.Server, list[bytes]], response: bytes
) -> None:
    server, responses = scripted_server
    responses.append(response)
    with pytest.raises(HttpError):
        await fetch_status("127.0.0.1", server.sockets[0].getsockname()[1], 5.0)


@pytest.mark.live
async def test_a_server_that_never_responds_raises_http_error(
    scripted_server: tuple[asyncio.Server, list[bytes]],
) -> None:
    with pytest.raises(HttpError, match=r"within 0\.1 s"):
        await fetch_status("127.0.0.1", scripted_server[0].sockets[0].getsockname()[1], 0.1)
