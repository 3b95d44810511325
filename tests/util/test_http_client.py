"""The HTTP client: keep-alive, both body encodings, and its errors."""

from __future__ import annotations

import asyncio
import socket
import time
from contextlib import closing

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from kvtop.util.http_client import MAX_BODY_BYTES, HttpConnection, HttpError, NoResponseError
from kvtop.workload.supervisor.plan import free_ports
from tests.util.canned_http import TIMEOUT, CannedServer, chunked, connected_to, sized

pytestmark = pytest.mark.live

OK = b"HTTP/1.1 200 OK\r\n"
CHUNKED = OK + b"Transfer-Encoding: chunked\r\n\r\n"


@given(st.binary(max_size=300), st.none() | st.integers(1, 50))
@settings(max_examples=30, deadline=None)
def test_responses_are_read_completely_over_one_connection(
    body: bytes, chunk_size: int | None
) -> None:
    server = CannedServer(sized(body) if chunk_size is None else chunked(body, chunk_size))

    async def post_three_times() -> None:
        async with connected_to(server) as connection:
            for _ in range(3):
                response = await connection.post("/x", b"{}", TIMEOUT)
                assert (response.status, response.body) == (200, body)

    asyncio.run(post_three_times())

    assert server.connection_count == 1


async def test_client_reconnects_after_the_server_closes() -> None:
    server = CannedServer(sized(b"x"), keep_alive=False)

    async with connected_to(server) as connection:
        for _ in range(3):
            assert (await connection.get("/", TIMEOUT)).body == b"x"

    assert server.connection_count == 3


@pytest.mark.parametrize(
    "response",
    [
        pytest.param(b"SSH-2.0-OpenSSH_9.2\r\n\r\n", id="not HTTP"),
        pytest.param(OK + b"\r\n" + b"x" * (MAX_BODY_BYTES + 1), id="endless body"),
        pytest.param(chunked(b"x" * 100_000, 1), id="tiny chunks"),
        pytest.param(OK + b"Content-Length: 99999999999\r\n\r\n", id="huge length"),
        pytest.param(CHUNKED + b"zz\r\n", id="invalid chunk size"),
        pytest.param(CHUNKED + b"-5\r\n", id="negative chunk size"),
        pytest.param(CHUNKED + b"2\r\nabcd", id="overlong chunk"),
        pytest.param(b"x" * 100_000, id="endless status line"),
    ],
)
async def test_malformed_response_raises_http_error(response: bytes) -> None:
    async with connected_to(CannedServer(response, keep_alive=False)) as connection:
        with pytest.raises(HttpError):
            await connection.get("/", TIMEOUT)


async def test_refused_connection_raises_no_response_error() -> None:
    (port,) = free_ports(1)

    with pytest.raises(NoResponseError, match="Connection refused"):
        await HttpConnection("127.0.0.1", port).get("/", TIMEOUT)


async def test_silent_server_raises_no_response_error() -> None:
    async with connected_to(CannedServer(b"")) as connection:
        with pytest.raises(NoResponseError, match=r"no response .* within 0\.1 s"):
            await connection.get("/", 0.1)


async def test_a_response_is_not_slow_because_the_client_was_busy() -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        connection = HttpConnection("127.0.0.1", listener.getsockname()[1])
        request = asyncio.create_task(connection.get("/", TIMEOUT))
        listener.setblocking(False)
        accepted, _ = await asyncio.get_running_loop().sock_accept(listener)
        with accepted, closing(connection):
            await asyncio.get_running_loop().sock_recv(accepted, 1024)
            accepted.sendall(sized(b""))
            answered_at = time.monotonic()
            time.sleep(1)  # noqa: ASYNC251 (as when the screen is drawn)

            assert (await request).seconds < time.monotonic() - answered_at
