"""Fetching from a server that does not wait for the end of a request."""

from __future__ import annotations

import socket
from concurrent.futures import ThreadPoolExecutor

import pytest

from kvtop.util.http_fetch import StatusError, fetch

MORE_THAN_SOCKET_BUFFERS = 32 << 20


def refuse_at_once(listener: socket.socket) -> None:
    """Closing with unread data resets the connection."""
    connection, _ = listener.accept()
    with connection:
        connection.recv(1)
        connection.sendall(b"HTTP/1.0 400 Bad Request\r\n\r\nwrong port")


@pytest.mark.live
@pytest.mark.parametrize("size", [10, MORE_THAN_SOCKET_BUFFERS])
def test_an_early_refusal_is_reported_instead_of_the_reset(size: int) -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener, ThreadPoolExecutor(1) as server:
        server.submit(refuse_at_once, listener)
        url = f"http://127.0.0.1:{listener.getsockname()[1]}/"

        with pytest.raises(StatusError) as refusal:
            fetch(url, 30, 1000, connect_timeout=30, body=bytes(size))

    assert (refusal.value.status, refusal.value.body) == (400, b"wrong port")
