"""A minimal client for etcd's v3 API (etcd 3.4 or newer): get and put.

It uses the JSON gateway, https://etcd.io/docs/v3.4/dev-guide/api_grpc_gateway/, where 64-bit
integers are strings, bytes are base64, and fields with a zero value are omitted.
"""

from __future__ import annotations

from base64 import b64encode
from http import HTTPStatus

from kvtop.util.http_client import HttpConnection, HttpError, Response

_CLIENT_ERRORS = (
    HTTPStatus.BAD_REQUEST,
    HTTPStatus.UNAUTHORIZED,
    HTTPStatus.FORBIDDEN,
    HTTPStatus.NOT_FOUND,
    HTTPStatus.METHOD_NOT_ALLOWED,
)
"""The HTTP statuses that mean a retry would not help. etcd's gateway returns them for gRPC's
InvalidArgument, Unauthenticated and similar codes."""


class EtcdRefused(HttpError):
    """The request itself is invalid, so retrying it at another member would not help."""


async def get(connection: HttpConnection, key: bytes, timeout: float) -> None:
    """Perform a linearizable read of one key and discard the value. Raises HttpError."""
    await _post(connection, "/v3/kv/range", b'{"key":"%s"}' % b64encode(key), timeout)


async def put(connection: HttpConnection, key: bytes, value: bytes, timeout: float) -> None:
    """Write one key. Raises HttpError."""
    body = b'{"key":"%s","value":"%s"}' % (b64encode(key), b64encode(value))
    await _post(connection, "/v3/kv/put", body, timeout)


async def _post(connection: HttpConnection, path: str, body: bytes, timeout: float) -> Response:
    response = await connection.post(path, body, timeout)
    if response.status != HTTPStatus.OK:
        error_type = EtcdRefused if response.status in _CLIENT_ERRORS else HttpError
        raise error_type(f"{connection}: {_error_message(response)}")
    return response


def _error_message(response: Response) -> str:
    try:
        return str(response.json()["error"])
    except ValueError, KeyError, TypeError:
        return f"HTTP status {response.status}"
