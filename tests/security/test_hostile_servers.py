"""A status endpoint that sends garbage gets an error, and costs little."""

from __future__ import annotations

import json
import socket
import threading
import time
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import contextmanager, suppress
from http.client import HTTPException
from pathlib import Path
from typing import Any

import pytest

from kvtop.util.http_client import HttpError
from kvtop.util.http_fetch import fetch
from kvtop.workload.status import NodeReport
from tests.security.measured import MB
from tests.workload.conftest import start_node
from tests.workload.fetch_status import fetch_status


@contextmanager
def http_server(respond: Callable[[socket.socket], object]) -> Iterator[int]:
    """Answer one request in a thread, and yield the port."""

    def serve() -> None:
        with suppress(OSError), listener.accept()[0] as connection:
            connection.recv(4096)
            respond(connection)

    with socket.create_server(("127.0.0.1", 0)) as listener:
        threading.Thread(target=serve, daemon=True).start()
        yield listener.getsockname()[1]


def trickle_headers(connection: socket.socket) -> None:
    connection.sendall(b"HTTP/1.1 200 OK\r\nX: ")
    while True:
        connection.sendall(b"x")
        time.sleep(0.05)


def send_endless_body(connection: socket.socket) -> None:
    connection.sendall(b"HTTP/1.1 200 OK\r\nContent-Length: 99999999999999\r\n\r\n")
    while True:
        connection.sendall(bytes(MB))


@pytest.mark.live
def test_a_status_page_that_trickles_times_out() -> None:
    with http_server(trickle_headers) as port, pytest.raises(TimeoutError):
        fetch(f"http://127.0.0.1:{port}/", 0.3, MB, connect_timeout=60)


@pytest.mark.live
def test_an_endless_status_page_is_cut_off() -> None:
    with http_server(send_endless_body) as port, pytest.raises(HTTPException, match="larger"):
        fetch(f"http://127.0.0.1:{port}/", 60, MB, connect_timeout=60)


@pytest.mark.live
def test_a_status_page_cannot_redirect() -> None:
    redirect = b"HTTP/1.1 302 Found\r\nLocation: http://127.0.0.1:1/\r\n\r\n"

    with (
        http_server(lambda connection: connection.sendall(redirect)) as port,
        pytest.raises(HTTPException, match="302"),
    ):
        fetch(f"http://127.0.0.1:{port}/", 60, MB, connect_timeout=60)


@pytest.mark.live
@pytest.mark.parametrize(
    ("body", "error"),
    [(b"[" * 40_000, "nested"), (b"[" + b"[]," * MB + b"0]", "JSON values")],
    ids=["deep", "wide"],
)
async def test_an_endpoints_json_is_bounded(body: bytes, error: str) -> None:
    response = b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n%b" % (len(body), body)

    with (
        http_server(lambda connection: connection.sendall(response)) as port,
        pytest.raises(HttpError, match=f"{error}|Expecting value"),
    ):
        await fetch_status("127.0.0.1", port, timeout=60)


@pytest.fixture
async def report(tmp_path: Path) -> AsyncIterator[dict[str, Any]]:
    node = await start_node(tmp_path)
    yield json.loads(json.dumps(node.report().to_json()))
    await node.stop()


@pytest.mark.live
@pytest.mark.parametrize(
    "change",
    [
        {"pid": "1"},
        {"leader": 5},
        {"role": []},
        {"commit": 10**400},
        {"fdatasync_p99": float("nan")},
        {"fdatasync_buckets": [[10**12, 1]]},
        {"fdatasync_buckets": [[1]]},
        {"peers": [{}]},
    ],
    ids=lambda change: next(iter(change)),
)
async def test_a_node_report_with_a_bad_field_is_refused(
    report: dict[str, Any], change: dict[str, Any]
) -> None:
    with pytest.raises(ValueError, match="invalid node status"):
        NodeReport.from_json(report | change)
