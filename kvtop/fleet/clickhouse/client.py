"""Sends SQL to ClickHouse's HTTP interface, and treats the responses as untrusted.

The official client would be simpler, but it neither limits the size and duration of a response nor
supports Debian 12's ClickHouse. Values reach the server only as JSON rows or through `quote`.
"""

from __future__ import annotations

import gzip
import json
import os
import re
import ssl
import string
from base64 import b64encode
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from http import HTTPStatus
from http.client import HTTPException, IncompleteRead
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

from msgspec import Struct
from msgspec.structs import replace

from kvtop.fleet.clickhouse.address import Address, is_native_port
from kvtop.fleet.clickhouse.errors import (
    RejectedDataError,
    ResultTooLargeError,
    StoreError,
    UnavailableError,
    UnknownSettingError,
)
from kvtop.util import budget, redact
from kvtop.util.bounded_decoders import load_json
from kvtop.util.http_fetch import ResponseTooLargeError, StatusError, fetch
from kvtop.util.loopback import is_loopback_host
from kvtop.util.sanitize import safe_text
from kvtop.util.text_files import read_settings

USER_VARIABLE = "KVTOP_CLICKHOUSE_USER"
PASSWORD_VARIABLE = "KVTOP_CLICKHOUSE_PASSWORD"
PASSWORD_FILE_VARIABLE = "KVTOP_CLICKHOUSE_PASSWORD_FILE"
MAX_RESPONSE_BYTES = 128 << 20
MAX_HASHES_PER_QUERY = 10_000
"""Maximum number of stack hashes in one query. They take 220 kB of SQL, and ClickHouse accepts 256
kB by default."""
CONNECT_SECONDS = 5.0
_MAX_ERROR_LENGTH = 200
_MAX_ERROR_BYTES = 16 << 10
_PLAIN_BYTES = frozenset((string.ascii_letters + string.digits + " _.=-").encode())
_SETTINGS = {
    "skip_unavailable_shards": 0,  # A user's profile may enable it, which would hide hosts.
    # A lagging replica would hide hosts too.
    "fallback_to_stale_replicas_for_distributed_queries": 0,
    "insert_distributed_sync": 1,  # An insert is acknowledged only once the shards have it.
    "wait_end_of_query": 1,  # Otherwise an error can follow the status 200.
}
_WAIT_FOR_ASYNC_INSERT = {"wait_for_async_insert": 1}
"""Without this, a user's profile can make the server acknowledge rows that are only in memory."""

# From ClickHouse's ErrorCodes.cpp.
_UNKNOWN_SETTING_CODE = 115
_CREDENTIAL_CODES = frozenset((192, 193, 194, 195, 516))
_PERMISSION_CODES = frozenset((164, 291, 497))
_SHARD_CODES = frozenset((32, 198, 209, 210, 279, 369, 519))
_OVERLOAD_CODES = frozenset((159, 201, 202, 203, 236, 241, 242, 243, 252, 394, 425, 999))
_PARSE_CODES = frozenset((6, 25, 26, 27, 38, 41, 69, 72, 117, 130, 131))
_TRANSIENT_STATUSES = HTTPStatus.REQUEST_TIMEOUT, HTTPStatus.TOO_MANY_REQUESTS
_ERROR_START = re.compile(rb'^(?P<json>\{"exception": ?")?(?=Code: \d)', re.MULTILINE)
"""Matches the start of a ClickHouse error, in plain text or in a JSON row (with
``http_write_exception_in_output_format``)."""
_ERROR_CODE = re.compile(r"Code: (\d{1,5})\b")
_ERROR_PREFIX = re.compile(r"^Code: \d+[.,] (e\.displayText\(\) = )?(DB::\w*Exception: )?")
_MISSING_TABLE = re.compile(r"There is no table|Table \S+ (doesn't|does not) exist")

Row = dict[str, Any]


def quote(text: str) -> str:
    """Return ``text`` as an SQL string literal, with all special bytes escaped in hex."""
    data = text.encode(errors="replace")
    escaped = (chr(byte) if byte in _PLAIN_BYTES else f"\\x{byte:02X}" for byte in data)
    return f"'{''.join(escaped)}'"


def _error_message(body: bytes) -> bytes:
    """Extract ClickHouse's error message, which may follow result rows, or return empty bytes."""
    start = _ERROR_START.search(body)
    if start is None:
        return b""
    error = body[start.start() : start.start() + _MAX_ERROR_BYTES]
    if not start["json"]:
        return error
    try:
        return str(load_json(error.splitlines()[0])["exception"]).encode(errors="replace")
    except ValueError:  # The JSON was truncated.
        return error.removeprefix(start["json"])


@dataclass(frozen=True, slots=True)
class Login:
    """A ClickHouse user and the password."""

    user: str = "default"
    password: bytes = field(default=b"", repr=False)

    @classmethod
    def from_environment(cls, environ: Mapping[str, str] = os.environ) -> Login:
        """Read the login from environment variables or the password file. Raises StoreError."""
        user = environ.get(USER_VARIABLE) or "default"
        path = environ.get(PASSWORD_FILE_VARIABLE)
        if not path:
            return cls(user, os.fsencode(environ.get(PASSWORD_VARIABLE, "")))
        if environ.get(PASSWORD_VARIABLE):
            raise StoreError(f"set only one of {PASSWORD_VARIABLE} and {PASSWORD_FILE_VARIABLE}.")
        try:
            return cls(user, os.fsencode(read_settings(Path(path)).partition("\n")[0]))
        except OSError as error:
            # The path is not shown: it may be the password, in the wrong variable.
            raise StoreError(
                f"cannot read the file in {PASSWORD_FILE_VARIABLE}: {error.strerror}."
            ) from None

    @property
    def token(self) -> str:
        """The value for HTTP basic authentication (RFC 7617)."""
        return b64encode(os.fsencode(self.user) + b":" + self.password).decode()

    def hide_in(self, data: bytes) -> bytes:
        """Return a server's message without the password, which it may have echoed."""
        for secret in filter(None, (self.token.encode(), self.password)):
            data = data.replace(secret, redact.HIDDEN.encode())
        return data


class ClickHouseClient(Struct, frozen=True):
    """Runs statements on the first server of an address. All methods raise StoreError."""

    address: Address
    credentials: Login
    timeout: float
    """The seconds that one statement may take."""
    max_response_bytes: int | None = None

    def __post_init__(self) -> None:
        if self.address.uses_tls or not self.credentials.password:
            return
        for server in self.address.servers:
            if not is_loopback_host(server.rpartition(":")[0]):
                raise StoreError(
                    f"the password would go to {server} in plain text; use clickhouses:// for TLS, "
                    "or a tunnel on 127.0.0.1."
                )

    @property
    def name(self) -> str:
        """The server's name in messages."""
        return f"ClickHouse at {self.address.servers[0]}"

    def for_each_server(self) -> list[ClickHouseClient]:
        """Return a client for each server of the address."""
        addresses = (replace(self.address, servers=(server,)) for server in self.address.servers)
        return [replace(self, address=address) for address in addresses]

    def table(self, name: str) -> str:
        """Return a table's database-qualified name for SQL.

        The database name is already validated.
        """
        return f"`{self.address.database}`.{name}"

    def execute(self, sql: str) -> None:
        """Run a statement that has no result."""
        self._require_empty(self.post(sql.encode()))

    def insert(self, table: str, rows: Iterable[Row]) -> None:
        """Insert rows, if there are any. After an error, some of them may have been stored."""
        lines = [json.dumps(row, ensure_ascii=False, separators=(",", ":")) for row in rows]
        if lines:
            statement = f"INSERT INTO {self.table(table)} FORMAT JSONEachRow"
            self._require_empty(self.post("\n".join(lines).encode(errors="replace"), statement))

    def select(self, sql: str) -> list[Row]:
        """Return the rows of a query. Their values may be anything that JSON can express."""
        body = self.post(f"{sql} FORMAT JSONEachRow".encode())
        budget.credit_read(len(body))
        try:
            rows = [load_json(line) for line in body.splitlines()]
        except ValueError:
            raise self._not_clickhouse() from None
        if not all(isinstance(row, dict) for row in rows):
            raise self._not_clickhouse()
        return rows

    def post(self, body: bytes, statement: str = "") -> bytes:
        """Send SQL, or the data for an INSERT ``statement``, and return the response's body."""
        if not statement:
            return self._post(body, _SETTINGS)
        parameters = {**_SETTINGS, "query": statement}
        try:
            return self._post(body, parameters | _WAIT_FOR_ASYNC_INSERT)
        except UnknownSettingError:  # This server, like Debian 12's, has no asynchronous inserts.
            return self._post(body, parameters)

    def _post(self, body: bytes, parameters: Mapping[str, object]) -> bytes:
        scheme = "https" if self.address.uses_tls else "http"
        is_insert = "query" in parameters
        try:
            response = fetch(
                f"{scheme}://{self.address.servers[0]}/?{urlencode(parameters)}",
                self.timeout,
                self.max_response_bytes or MAX_RESPONSE_BYTES,
                connect_timeout=CONNECT_SECONDS,
                headers={
                    "Authorization": f"Basic {self.credentials.token}",
                    "Content-Encoding": "gzip",
                },
                body=gzip.compress(body, compresslevel=1),
            )
        except StatusError as error:
            raise self._refusal(error, is_insert) from None
        except ResponseTooLargeError as error:
            raise ResultTooLargeError(f"{self.name}: {error}; select less data.") from None
        except (OSError, IncompleteRead) as error:
            raise self._connection_error(error) from None
        except HTTPException, ValueError:
            raise self._not_clickhouse() from None
        # Check for an error despite status 200, because a proxy may drop wait_end_of_query. The
        # ``in`` test is much faster than the regex.
        if b"Code: " in response and _ERROR_START.search(response):
            raise self._refusal(StatusError(HTTPStatus.OK, response), is_insert)
        return response

    def _require_empty(self, body: bytes) -> None:
        """Raise StoreError unless the response is empty, as ClickHouse's acknowledgments are.

        Otherwise a 200 from an unrelated web server would cause undelivered data to be deleted.
        """
        if body.strip():
            raise self._not_clickhouse()

    def _not_clickhouse(self, status: int | None = None) -> StoreError:
        server = self.address.servers[0]
        advice = "check the port, and use clickhouses:// only for TLS"
        if status is not None:
            advice = f"it answers with status {status}, so check the port and any proxy"
        if is_native_port(server):
            advice = "use its HTTP port (8123, or 8443 with TLS), not that of its native protocol"
        return StoreError(f"{server} does not respond like ClickHouse over HTTP; {advice}.")

    def _connection_error(self, error: OSError | IncompleteRead) -> StoreError:
        if isinstance(error, ssl.SSLCertVerificationError):
            problem = safe_text(error.verify_message)
            return StoreError(
                f"the certificate of {self.name} is not trusted ({problem}); "
                "for a private CA, set SSL_CERT_FILE."
            )
        if isinstance(error, ssl.SSLError) and error.errno == ssl.SSL_ERROR_SSL:
            return self._not_clickhouse()
        reason = "the connection was closed"
        if isinstance(error, TimeoutError):
            reason = "it did not respond in time"
        elif isinstance(error, OSError) and error.strerror:
            reason = error.strerror
        # A port without TLS may take the handshake for the start of a request, and wait for more.
        state = "running with TLS on that port" if self.address.uses_tls else "running"
        return UnavailableError(
            f"cannot reach {self.name}: {reason}; check the URL, and that the server is {state}."
        )

    def _refusal(self, error: StatusError, is_insert: bool) -> StoreError:
        message = _error_message(error.body)
        match = _ERROR_CODE.match(message.decode(errors="replace"))
        code = int(match[1]) if match else None
        if code in _CREDENTIAL_CODES or error.status == HTTPStatus.UNAUTHORIZED:
            return StoreError(
                f"{self.name} rejected the credentials; check {USER_VARIABLE}, and "
                f"{PASSWORD_VARIABLE} or {PASSWORD_FILE_VARIABLE}."
            )
        if code is not None:
            text = self.credentials.hide_in(message).decode(errors="replace")
            return self._server_error(code, text, is_insert)
        if is_insert and error.status == HTTPStatus.REQUEST_ENTITY_TOO_LARGE:
            return RejectedDataError(f"the proxy of {self.name} refused the size of a batch.")
        if error.status >= HTTPStatus.INTERNAL_SERVER_ERROR or error.status in _TRANSIENT_STATUSES:
            return UnavailableError(f"cannot reach {self.name}: {error}; check its proxy.")
        return self._not_clickhouse(error.status)

    def _server_error(self, code: int, text: str, is_insert: bool) -> StoreError:
        summary = " ".join(_ERROR_PREFIX.sub("", text).partition(", e.what()")[0].split())
        reason = f"error {code}: {safe_text(summary, _MAX_ERROR_LENGTH).rstrip('.')}"
        if is_insert and code in _PARSE_CODES:
            return RejectedDataError(f"{self.name} refused a batch ({reason}).")
        if code in _PERMISSION_CODES:
            return StoreError(
                f"{self.name} denied access ({reason}); the user needs SELECT and readonly=2 to "
                "read, and also INSERT and CREATE to push."
            )
        if self._is_missing_on_shard(code, text):
            return StoreError(
                f"a shard of {self.name} lacks kvtop's tables; list all servers in the URL of "
                "--push, as in clickhouse://HOST1,HOST2/kvtop?cluster=NAME."
            )
        if code in _SHARD_CODES:
            return UnavailableError(
                f"a shard of {self.name} is unavailable ({reason}); start it, and try again."
            )
        if code in _OVERLOAD_CODES:
            return UnavailableError(f"{self.name} is overloaded ({reason}); try again later.")
        error_type = UnknownSettingError if code == _UNKNOWN_SETTING_CODE else StoreError
        return error_type(f"{self.name} refused a statement ({reason}); see the server's log.")

    @staticmethod
    def _is_missing_on_shard(code: int, text: str) -> bool:
        return code in _SHARD_CODES and _MISSING_TABLE.search(text) is not None
