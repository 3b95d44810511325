"""etcd's v3 API through its JSON gateway (3.4 or newer): status, members, get and put.

https://etcd.io/docs/v3.4/dev-guide/api_grpc_gateway/: 64-bit integers are text, bytes are base64,
and what is zero is left out.
"""

from __future__ import annotations

from base64 import b64encode
from dataclasses import dataclass
from typing import Any

from kvtop.util.bounded import to_counter
from kvtop.util.http_client import HttpConnection, HttpError, Response

_OUR_FAULT = (400, 401, 403, 404, 405)
"""The gateway's HTTP statuses for gRPC's InvalidArgument, Unauthenticated and similar ones."""


class EtcdRefused(HttpError):
    """The request itself is wrong: every member would refuse it."""


@dataclass(frozen=True, slots=True)
class MemberStatus:
    """The status of a member; sizes are bytes, ``leader`` is 0 if it knows none."""

    member: int
    leader: int
    term: int
    commit: int
    """``raftIndex``, which is the committed one (etcdserver, Maintenance.Status)."""
    applied: int | None
    db_size: int | None
    version: str
    errors: tuple[str, ...]

    @classmethod
    def from_json(cls, data: object) -> MemberStatus:
        try:
            assert isinstance(data, dict)
            header = data["header"]
            return cls(
                member=_member_id(header["member_id"]),
                leader=_member_id(data.get("leader", 0)),
                term=to_counter(data.get("raftTerm", header.get("raft_term", 0))),
                commit=to_counter(data.get("raftIndex", 0)),
                applied=_optional(data, "raftAppliedIndex"),
                db_size=_optional(data, "dbSize"),
                version=str(data["version"]),
                errors=tuple(str(error) for error in data.get("errors", ())),
            )
        except (AssertionError, KeyError, TypeError, ValueError, AttributeError):
            raise ValueError("the answer is no status of an etcd member") from None


def _member_id(value: Any) -> int:
    return to_counter(value, maximum=(1 << 64) - 1)


def _optional(data: dict[str, Any], name: str) -> int | None:
    return to_counter(data[name]) if name in data else None


async def fetch_status(connection: HttpConnection, timeout: float) -> MemberStatus:
    """Fetch a member's status, for which it needs no other member. Raises HttpError."""
    response = await _post(connection, "/v3/maintenance/status", b"{}", timeout)
    try:
        return MemberStatus.from_json(response.json())
    except ValueError:
        raise HttpError(f"{connection}: the answer is no status of an etcd member") from None


async def fetch_metrics(connection: HttpConnection, timeout: float) -> str:
    response = await connection.get("/metrics", timeout)
    if response.status != 200:
        raise HttpError(f"{connection}: /metrics answers {response.status}")
    return response.body.decode("utf-8", "replace")


async def get(connection: HttpConnection, key: bytes, timeout: float) -> None:
    """Make a linearizable read of one key, and ignore its value. Raises HttpError."""
    await _post(connection, "/v3/kv/range", b'{"key":"%s"}' % b64encode(key), timeout)


async def put(connection: HttpConnection, key: bytes, value: bytes, timeout: float) -> None:
    body = b'{"key":"%s","value":"%s"}' % (b64encode(key), b64encode(value))
    await _post(connection, "/v3/kv/put", body, timeout)


async def _post(connection: HttpConnection, path: str, body: bytes, timeout: float) -> Response:
    response = await connection.post(path, body, timeout)
    if response.status != 200:
        kind = EtcdRefused if response.status in _OUR_FAULT else HttpError
        raise kind(f"{connection}: {_complaint(response)}")
    return response


def _complaint(response: Response) -> str:
    """Return the gateway's error text ({"error": ..., "code": ...}), else the HTTP status."""
    try:
        return str(response.json()["error"])
    except (ValueError, KeyError, TypeError):
        return f"HTTP status {response.status}"


async def fetch_raft_state(connection: HttpConnection, timeout: float) -> str:
    """Return Raft's state from ``/debug/vars``, such as "StateCandidate"; "" if it is not there."""
    try:
        response = await connection.get("/debug/vars", timeout)
        return str(response.json()["raft.status"]["raftState"])
    except (HttpError, ValueError, KeyError, TypeError):
        return ""
