"""A minimal client for etcd's v3 API (etcd 3.4 or newer): status, metrics, get and put.

It uses the JSON gateway, https://etcd.io/docs/v3.4/dev-guide/api_grpc_gateway/, where 64-bit
integers are strings, bytes are base64, and fields with a zero value are omitted.
"""

from __future__ import annotations

from base64 import b64encode
from http import HTTPStatus
from typing import Any

from msgspec import Struct

from kvtop.util.bounded_decoders import to_counter
from kvtop.util.http_client import HttpConnection, HttpError, Response

_CLIENT_ERRORS = (
    HTTPStatus.BAD_REQUEST,
    HTTPStatus.UNAUTHORIZED,
    HTTPStatus.FORBIDDEN,
    HTTPStatus.NOT_FOUND,
    HTTPStatus.METHOD_NOT_ALLOWED,
)
"""What the gateway returns for gRPC's InvalidArgument, Unauthenticated and similar codes."""
_MAX_MEMBER_ID = 2**64 - 1
_NOT_A_STATUS = "the response is not the status of an etcd member"


class EtcdRefused(HttpError):
    """The request itself is invalid, so retrying it at another member would not help."""


class MemberStatus(Struct, frozen=True):
    """The response of ``Maintenance.Status``."""

    member: int
    leader: int
    """The leader's member ID, or 0 if this member knows of no leader."""
    term: int
    commit: int
    """The ``raftIndex`` field, which despite its name is the commit index."""
    applied: int | None
    db_size: int | None
    """In bytes."""
    version: str
    errors: tuple[str, ...]

    @classmethod
    def from_json(cls, data: object) -> MemberStatus:
        """Validate and convert an untrusted JSON document. Raises ValueError."""
        if not isinstance(data, dict):
            raise ValueError(_NOT_A_STATUS)
        try:
            header = data["header"]
            return cls(
                member=to_counter(header["member_id"], maximum=_MAX_MEMBER_ID),
                leader=to_counter(data.get("leader", 0), maximum=_MAX_MEMBER_ID),
                term=to_counter(data.get("raftTerm", header.get("raft_term", 0))),
                commit=to_counter(data.get("raftIndex", 0)),
                applied=_optional_counter(data, "raftAppliedIndex"),
                db_size=_optional_counter(data, "dbSize"),
                version=str(data["version"]),
                errors=tuple(str(error) for error in data.get("errors", ())),
            )
        except (KeyError, TypeError, ValueError, AttributeError):
            raise ValueError(_NOT_A_STATUS) from None


def _optional_counter(data: dict[str, Any], name: str) -> int | None:
    return to_counter(data[name]) if name in data else None


async def fetch_status(connection: HttpConnection, timeout: float) -> MemberStatus:
    """Fetch a member's status. This works without a quorum. Raises HttpError."""
    response = await _post(connection, "/v3/maintenance/status", b"{}", timeout)
    try:
        return MemberStatus.from_json(response.json())
    except ValueError:
        raise HttpError(f"{connection}: {_NOT_A_STATUS}") from None


async def fetch_metrics(connection: HttpConnection, timeout: float) -> str:
    """Fetch a member's metrics in the Prometheus text format. Raises HttpError."""
    response = await connection.get("/metrics", timeout)
    if response.status != HTTPStatus.OK:
        raise HttpError(f"{connection}: /metrics returned HTTP status {response.status}")
    return response.body.decode("utf-8", "replace")


async def fetch_raft_state(connection: HttpConnection, timeout: float) -> str:
    """Return the Raft state in ``/debug/vars``, such as "StateCandidate", or "" on any failure."""
    try:
        response = await connection.get("/debug/vars", timeout)
        return str(response.json()["raft.status"]["raftState"])
    except (HttpError, ValueError, KeyError, TypeError):
        return ""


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
    """Return the ``error`` field of the gateway's response, or else the HTTP status."""
    try:
        return str(response.json()["error"])
    except (ValueError, KeyError, TypeError):
        return f"HTTP status {response.status}"
