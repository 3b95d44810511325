"""etcd's v3 API through its JSON gateway (3.4 or newer): status, members, get and put.

https://etcd.io/docs/v3.4/dev-guide/api_grpc_gateway/: 64-bit integers are text, bytes are base64,
and what is zero is left out.
"""

from __future__ import annotations

import asyncio
import os
import re
from base64 import b64encode
from typing import Any

from kvtop.util.bounded import load_json, to_counter
from kvtop.util.immutable import immutable

MAX_BODY = 8 << 20
"""etcd's metrics are about 150 kB, and its largest value is 2 MB in base64."""
MAX_STATUS_VALUES = 50_000
"""JSON values in a status. The largest one, etcd's /debug/vars, has about 1,500."""
_LENGTH = re.compile(rb"\r\ncontent-length:[ \t]*(\d{1,12})[ \t]*\r\n", re.IGNORECASE)
_CHUNKED = re.compile(rb"\r\ntransfer-encoding:[ \t]*chunked[ \t]*\r\n", re.IGNORECASE)
_CLOSING = re.compile(rb"\r\nconnection:[ \t]*close[ \t]*\r\n", re.IGNORECASE)
_STATUS = re.compile(rb"HTTP/1\.[01] (\d{3})[ \r]")


class HttpError(Exception):
    """No answer, or not the one that was asked for; the text says why."""


class NoAnswer(HttpError):
    """Nobody listens there, or whoever does says nothing."""


@immutable
class Response:
    status: int
    body: bytes

    def json(self) -> Any:
        """Parse the body as a status document. Raises ValueError."""
        return load_json(self.body, MAX_STATUS_VALUES)


class HttpConnection:
    """Connects at the first request, and again after a failure or where the server closed."""

    def __init__(self, host: str, port: int, host_header: str = "") -> None:
        """``host_header`` replaces the usual ``Host: host:port`` of each request."""
        self._host_header = host_header or f"{host}:{port}"
        self.host = host
        self.port = port
        self._streams: tuple[asyncio.StreamReader, asyncio.StreamWriter] | None = None

    def __str__(self) -> str:
        return f"{self.host}:{self.port}"

    async def get(self, path: str, timeout: float) -> Response:
        return await self._request(f"GET {path}", b"", timeout)

    async def post(self, path: str, body: bytes, timeout: float) -> Response:
        return await self._request(f"POST {path}", body, timeout)

    def close(self) -> None:
        if self._streams is not None:
            self._streams[1].close()
            self._streams = None

    async def _request(self, line: str, body: bytes, timeout: float) -> Response:
        head = f"{line} HTTP/1.1\r\nHost: {self._host_header}\r\n"
        head += f"Content-Length: {len(body)}\r\n\r\n"
        may_reuse = False
        try:
            async with asyncio.timeout(timeout):
                # A server may close an idle connection at any time: then the request is sent once
                # more.
                for is_last_try in (False, True):
                    reader, writer, was_open = await self._connect()
                    try:
                        writer.write(head.encode() + body)
                        first = await reader.readuntil(b"\r\n\r\n")
                        break
                    except (ConnectionError, asyncio.IncompleteReadError) as error:
                        partial = getattr(error, "partial", b"")
                        self.close()
                        if is_last_try or not was_open or partial:
                            raise
                response = await _read(first, reader)
            may_reuse = _CLOSING.search(first) is None
            return response
        except TimeoutError:
            raise NoAnswer(f"no answer from {self} within {timeout:g} s") from None
        except asyncio.IncompleteReadError:
            raise HttpError(f"{self} closed the connection") from None
        except (OSError, ValueError, asyncio.LimitOverrunError) as error:
            raise HttpError(f"{self}: {error or type(error).__name__}") from None
        finally:
            if not may_reuse:
                self.close()

    async def _connect(self) -> tuple[asyncio.StreamReader, asyncio.StreamWriter, bool]:
        if self._streams is not None:
            return *self._streams, True
        try:
            self._streams = await asyncio.open_connection(self.host, self.port, limit=1 << 16)
        except OSError as error:
            # asyncio's own text repeats the addresses, each with its error.
            code = error.errno or 0  # negative codes are of getaddrinfo(3), which has its own texts
            reason = os.strerror(code) if code > 0 else error.strerror or str(error)
            if "Connect call failed" in reason:
                reason = "Connection refused"
            raise NoAnswer(f"{self}: {reason}") from None
        return *self._streams, False


async def _read(head: bytes, reader: asyncio.StreamReader) -> Response:
    """Read the response that begins with ``head``; ValueError if it is no HTTP."""
    status = _STATUS.match(head)
    if status is None:
        raise ValueError("the answer is no HTTP/1")
    code = int(status[1])
    length = _LENGTH.search(head)
    if length is not None:
        size = int(length[1])
        if size > MAX_BODY:
            raise ValueError("the answer is too long")
        return Response(code, await reader.readexactly(size))
    if _CHUNKED.search(head):
        return Response(code, await _read_chunks(reader))
    if code in (204, 304):
        return Response(code, b"")
    raise ValueError("the answer does not tell its length")


async def _read_chunks(reader: asyncio.StreamReader) -> bytes:
    """Read a body in chunks (RFC 9112, section 7.1)."""
    body = bytearray()
    while True:
        line = await reader.readuntil(b"\r\n")
        size = int(line.split(b";", 1)[0], 16)
        if not 0 <= size <= MAX_BODY - len(body):
            raise ValueError("the answer is too long")
        if size == 0:
            while await reader.readuntil(b"\r\n") != b"\r\n":
                pass  # trailer fields
            return bytes(body)
        body += await reader.readexactly(size)
        if await reader.readexactly(2) != b"\r\n":
            raise ValueError("a chunk of the answer is too long")


_OUR_FAULT = (400, 401, 403, 404, 405)
"""The gateway's HTTP statuses for gRPC's InvalidArgument, Unauthenticated and similar ones."""


class EtcdRefused(HttpError):
    """The request itself is wrong: every member would refuse it."""


@immutable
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
