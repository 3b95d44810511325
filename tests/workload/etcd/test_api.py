"""The client for etcd's JSON gateway, against canned responses."""

from __future__ import annotations

import pytest

from kvtop.util.http_client import HttpError
from kvtop.workload.etcd.api import EtcdRefused, get, put
from tests.util.canned_http import TIMEOUT, CannedServer, connected_to, sized


@pytest.mark.live
@pytest.mark.parametrize(
    ("status", "body", "error_type", "message"),
    [
        (b"503 x", b'{"error":"etcdserver: no leader","code":14}', HttpError, "no leader"),
        (b"400 x", b'{"error":"request is too large"}', EtcdRefused, "too large"),
        (b"404 Not Found", b"<html>", EtcdRefused, "HTTP status 404"),
    ],
)
async def test_error_response_raises_with_the_message_from_etcd(
    status: bytes, body: bytes, error_type: type[HttpError], message: str
) -> None:
    async with connected_to(CannedServer(sized(body, status))) as connection:
        with pytest.raises(HttpError, match=message) as caught:
            await get(connection, b"k", TIMEOUT)

    assert caught.type is error_type


@pytest.mark.live
async def test_put_encodes_key_and_value_as_base64() -> None:
    server = CannedServer(sized(b"{}"))

    async with connected_to(server) as connection:
        await put(connection, b"k\0", b"\xff", TIMEOUT)

    assert server.requests[0].endswith(b'{"key":"awA=","value":"/w=="}')
