"""PostgreSQL's protocol ("Message Formats" in its manual)."""

from __future__ import annotations

import re
import struct
from collections.abc import Iterator

from msgspec import Struct

from kvtop.collectors.requests.protocols import sql
from kvtop.collectors.requests.protocols.base import (
    CONTROL,
    DecodedRequest,
    DecodingBudget,
    Outcome,
    Payload,
    ProtocolDecoder,
    RequestLabel,
    database_outcome,
)
from kvtop.util.bounded_dict import BoundedDict

MAX_STATEMENTS = 256
"""How many prepared statements are remembered per connection: the size of the JDBC driver's
cache."""
_MAX_NAME_BYTES = 63
"""PostgreSQL truncates statement names to this length."""
_NAMES_IN_BIND = 2
_HEADER = struct.Struct(">cI")
_QUERY = re.compile(rb"[QP]\0...|B\0...[^\0]*\0[\w.-]{0,63}\0|[CD]\0\0..[SP]", re.DOTALL)
_STARTUP = re.compile(rb"\0\0..(?:\0\x03\0.|\x04\xd2\x16.)|p\0\0..", re.DOTALL)
_CONTROL = re.compile(rb"X\0\0\0\x04|[dcf]\0...", re.DOTALL)
_RESPONSE = re.compile(rb"[123ACDEGHINRSTWZnstv]\0...|[SN]\Z", re.DOTALL)
_STATEMENT_NAME = re.compile(rb"[\w.-]{0,63}")
_NEVER_REUSED = re.compile(
    rb"(?:_pg3_|S_|sqlx_s_|PGBOUNCER_|P\d*_|[as])?\d+|(?:__asyncpg_stmt|stmtcache|pdo_stmt)_\w+"
)
"""Matches statement names that drivers generate from a counter or a hash, and so never reuse for
other SQL."""
_SYNC = b"S\0\0\0\x04"
_READY_FOR_QUERY = tuple(b"Z\0\0\0\x05" + status for status in (b"I", b"T", b"E"))
_ENDS_WITH_ERROR = re.compile(rb"\0R\w+\0\0(?:Z\0\0\0\x05.)?\Z")
"""Matches the end of an ErrorResponse, whose last field names the routine that reported it."""
_ENDS_WITH_SUCCESS = re.compile(
    # CommandComplete, or a message without a body, such as PortalSuspended.
    rb"(?:C\0\0\0.[A-Z][A-Z \d]+\0|[123Ins]\0\0\0\x04)\Z"
    # An ErrorResponse ends with two zero bytes.
    rb"|[^\0].Z\0\0\0\x05.\Z|\0[^\0]Z\0\0\0\x05.\Z",
    re.DOTALL,
)
_LAST_MESSAGE = re.compile(rb"(?=([AENS])(\0\0..))", re.DOTALL)
"""Matches the headers of the messages that can end with two zero bytes after a query."""
_SHORTEST_TAIL_BYTES = 8
"""The size of `Payload.tail` if the last write was no longer than that."""
_DESCRIBE_AND_SYNC_BYTES = 12
"""The size of a Describe plus a Sync message, excluding the statement's name."""
_DESCRIBE_EXECUTE_AND_SYNC_BYTES = 22


class _Part(Struct, frozen=True):
    type: bytes
    body: bytes
    """The message's body, which may be truncated."""
    end: int


class Postgres(ProtocolDecoder):
    """Decodes PostgreSQL's protocol, naming each request by its query."""

    needs_confirmation = True

    def __init__(self, budget: DecodingBudget) -> None:
        super().__init__(budget)
        self._statements = BoundedDict[bytes, RequestLabel](MAX_STATEMENTS)
        self._reusable_names: set[bytes] = set()
        self._awaits_ready_for_query = False
        self._only_prepares = False
        self._is_pipeline = False

    def request(self, message: Payload) -> DecodedRequest | None:
        """Decode a simple query, or the messages of an extended one."""
        self._awaits_ready_for_query = False
        if not _QUERY.match(message.head):
            if _STARTUP.match(message.head):
                return DecodedRequest(sql.CONNECT)
            return DecodedRequest(CONTROL) if _CONTROL.match(message.head) else None
        parts = list(_parts(message.head))
        if len(parts) > 1 and parts[-1].type == b"B" and parts[-1].body.count(0) < _NAMES_IN_BIND:
            parts.pop()  # This Bind is truncated before the name of its statement.
        last = parts[-1]
        self._awaits_ready_for_query = last.type == b"Q" or bool(message.ends_with(_SYNC))
        executed = [label for label in map(self._execute, parts) if label is not None]
        unseen_bytes = message.size - last.end
        prepared = [
            part.body.partition(b"\0")[0][:_MAX_NAME_BYTES] for part in parts if part.type == b"P"
        ]
        label = self._statements.get(prepared[-1], sql.UNNAMED_QUERY) if prepared else None
        if (
            label
            and last.type == b"P"
            and unseen_bytes > _DESCRIBE_AND_SYNC_BYTES + len(prepared[-1])
        ):
            executed.append(label)  # The statement's Bind comes after the captured bytes.
        self._is_pipeline = any(part.type in (b"Q", b"S") for part in parts[:-1])
        self._only_prepares = not executed
        if executed:
            # Drivers send the BEGIN of a transaction together with its first query.
            label = next(
                (statement for statement in executed if statement.name != "BEGIN"), executed[0]
            )
        else:
            label = sql.preparation_of(label) if label else sql.UNNAMED_QUERY
        if executed and unseen_bytes > _DESCRIBE_EXECUTE_AND_SYNC_BYTES:
            self.skip()
        is_complete = False if unseen_bytes < 0 else self._awaits_ready_for_query or None
        return DecodedRequest(label, is_complete, max(1, len(executed)))

    def _execute(self, part: _Part) -> RequestLabel | None:
        first, _, rest = part.body.partition(b"\0")
        name = first[:_MAX_NAME_BYTES]
        if part.type == b"Q":
            self._statements.pop(b"", None)
            if first[:10].upper().startswith((b"DEALLOCATE", b"DISCARD")):
                self.skip()
            return self._query(part.body)
        if part.type == b"B":
            name, has_end, _ = rest.partition(b"\0")
            name = name[:_MAX_NAME_BYTES]
            if has_end and name in self._statements:
                return self._statements[name]
            shown = name.decode() if has_end and _STATEMENT_NAME.fullmatch(name) else ""
            label = sql.database_label(f"prepared statement {shown}".rstrip())
            return label._replace(is_unknown_statement=bool(_NEVER_REUSED.fullmatch(name)))
        if part.type == b"P":
            self._statements.pop(name, None)
            if len(self._reusable_names) >= MAX_STATEMENTS:
                self.skip()
            self._statements[name] = self._query(rest)
            if not _NEVER_REUSED.fullmatch(name):
                self._reusable_names.add(name)
        elif part.type == b"C" and first.startswith(b"S"):
            self._statements.pop(first[1:][:_MAX_NAME_BYTES], None)
        return None

    def _query(self, body: bytes) -> RequestLabel:
        text, has_end, _ = body.partition(b"\0")
        label = sql.query_label(text.decode(errors="replace"), not has_end, self._budget)
        return label or sql.UNNAMED_QUERY

    def response(self, message: Payload) -> Outcome | None:
        """Decode whether a response failed (ErrorResponse) and is complete (ReadyForQuery)."""
        if not _RESPONSE.match(message.head):
            return None
        types = {part.type for part in _parts(message.head)}
        is_complete: bool | None = bool(message.ends_with(*_READY_FOR_QUERY))
        is_copy_from_client = not types.isdisjoint((b"G", b"W"))
        if not is_complete and (is_copy_from_client or not self._awaits_ready_for_query):
            is_complete = None
        if b"E" in types or message.ends_with(_READY_FOR_QUERY[-1]):
            return database_outcome(True, is_complete)
        # A query can fail after a long description of its columns, after notices, or after rows.
        has_failed = message.is_cut and self._ends_in_error(message.tail)
        if message.is_cut and self._is_pipeline and not has_failed:
            has_failed = None  # The server goes on after an error, which may be anywhere.
        return database_outcome(has_failed, is_complete)

    def _ends_in_error(self, tail: bytes) -> bool | None:
        """Return whether a response's last bytes are those of an error, or None if unknown."""
        if _ENDS_WITH_SUCCESS.search(tail):
            return False
        end = len(tail) - (len(_READY_FOR_QUERY[0]) if tail.endswith(_READY_FOR_QUERY) else 0)
        for header in _LAST_MESSAGE.finditer(tail):
            if header.start() + 1 + int.from_bytes(header[2], "big") == end:
                return header[1] == b"E"
        if _ENDS_WITH_ERROR.search(tail):
            return True
        if end == len(tail):
            return None
        # The server flushes an error, so that ReadyForQuery comes alone. A RowDescription also ends
        # with two zero bytes, but is not flushed.
        if len(tail) == _SHORTEST_TAIL_BYTES:
            return True
        return False if self._only_prepares else None

    def skip(self) -> None:
        """Forget statements with reusable names, which a missed message may have redefined."""
        for name in self._reusable_names:
            self._statements.pop(name, None)
        self._reusable_names.clear()


def _parts(head: bytes) -> Iterator[_Part]:
    offset = 0
    while offset + _HEADER.size <= len(head):
        kind, length = _HEADER.unpack_from(head, offset)
        end = offset + max(_HEADER.size, len(kind) + length)
        yield _Part(kind, head[offset + _HEADER.size : end], end)
        offset = end
