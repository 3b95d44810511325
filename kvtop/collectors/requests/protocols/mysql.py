"""MySQL's and MariaDB's protocol ("Client/Server Protocol" in MySQL's source documentation)."""

from __future__ import annotations

import re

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
from kvtop.util import redact
from kvtop.util.bounded_dict import BoundedDict

MAX_STATEMENTS = 256
"""How many prepared statements are remembered per connection. MySQL never reuses their IDs."""
_HEADER_BYTES = 4
_COM_STMT_PREPARE = b"\x16"
_OK, _LOCAL_INFILE, _PROGRESS = b"\0", b"\xfb", b"\xff\xff\xff"
_SERVER_MORE_RESULTS_EXISTS = 0x08
_MIN_BYTES_TO_FIND_END = 128
"""A captured ending of this size would hold the whole EOF or OK packet, if there were one."""
# A command has the sequence number 0. MySQL 8 puts two bytes of query attributes before the text.
_QUERY = re.compile(rb"...\0([\x03\x16])(?:\0\x01)?(?=[\s(]*+(?:[A-Za-z#]|/\*|--))", re.DOTALL)
# A PostgreSQL message of length 0x16 starts like COM_STMT_PREPARE, but its text ends with NUL.
_POSTGRES_LIKE_PREPARE = re.compile(rb"[A-Za-z]\0\0\0\x16.{0,17}\0", re.DOTALL)
_EXECUTE = re.compile(rb"...\0\x17(....)[\0-\x08]\x01\0\0\0", re.DOTALL)
_STATEMENT_CLOSES = re.compile(rb"(?>\x05\0\0\0\x19....)*+", re.DOTALL)
_LOGIN = re.compile(rb"..\0\x01.{9}\0{19}", re.DOTALL)
_MORE_AUTHENTICATION = re.compile(rb"..\0[\x02-\x09]", re.DOTALL)
_QUIT = b"\x01\0\0\0\x01"
_RESPONSE = re.compile(rb"..\0[\x01-\x0a].", re.DOTALL)
_PREPARE_OK = re.compile(rb".\0\0\x01\0(....)", re.DOTALL)
# An EOF packet, or the OK packet that replaces it, as far as it fits into a tail.
_END_OF_ROWS = re.compile(rb"\0\0.\xfe..(.).|.\xfe\0\0(.)...", re.DOTALL)
# An ERR packet. MariaDB reports a statement's progress with the error code 0xffff.
_ERROR = re.compile(rb"\xff(?!\xff\xff)")
# An EOF packet, or an OK packet with its two length-encoded integers, up to the status flags.
_END_OF_RESULT = re.compile(
    rb"(?:\xfe..(?=..\Z)|[\0\xfe](?:[\0-\xfa]|\xfc..|\xfd...|\xfe.{8}){2}(?=....))(?P<status>.)",
    re.DOTALL,
)
_SHORT_PACKET = re.compile(rb"(?=.[\0-\x02]\0.[\0\xfe\xff])", re.DOTALL)
_TOKEN = re.compile(
    # Whether a backslash escapes a quote depends on the SQL mode, so everything after one is
    # hidden. The same applies if the end of /*! */ or /*+ */ depends on whether the server parses
    # the comment's contents.
    r"""
      (?P<string> '(?>[^'\\]|''|\\[^'])*+(?:'|.*) | "(?>[^"\\]|""|\\[^"])*+(?:"|.*) )
    | (?P<comment>
          (?:\#|--(?![^\0-\ ]))[^\n]*+
        | /\*(?:M?!|\+)
          (?> '[^'\\*]*+' | "[^"\\*]*+" | `[^`*]*+` | (?!\*/|/\*|--)[^'"`\#] )*+ (?:\*/|.*)
        | /\*(?:.*?\*/|.*)
      )
    | `[^`]*+`?
    """,
    re.VERBOSE | re.DOTALL,
)
_UNKNOWN_STATEMENT = sql.database_label("prepared statement")


class MySql(ProtocolDecoder):
    """Decodes MySQL's protocol, naming each request by its query."""

    has_notifications = False
    needs_confirmation = True

    def __init__(self, budget: DecodingBudget) -> None:
        super().__init__(budget)
        self._statements = BoundedDict[bytes, RequestLabel](MAX_STATEMENTS)
        self._preparing: RequestLabel | None = None
        self._is_logging_in = False

    def request(self, message: Payload) -> DecodedRequest | None:
        """Decode a command, or a step of the login."""
        head, self._preparing = message.head, None
        continues_login = self._is_logging_in and _MORE_AUTHENTICATION.match(head)
        begins_login = _LOGIN.match(head) and _is_one_packet_or_before_tls(message)
        self._is_logging_in = bool(begins_login or continues_login)
        if self._is_logging_in:
            return DecodedRequest(sql.CONNECT)
        closes = _STATEMENT_CLOSES.match(head)
        skipped = closes.end() if closes else 0
        head = head[skipped:]
        if head.startswith(_QUIT) or (skipped and not head):
            return DecodedRequest(CONTROL)
        label = self._command(head)
        return label and DecodedRequest(label, message.size - skipped >= _packet_bytes(head))

    def _command(self, head: bytes) -> RequestLabel | None:
        if match := _EXECUTE.match(head):
            return self._statements.get(match[1], _UNKNOWN_STATEMENT)
        match = _QUERY.match(head)
        if match is None or _POSTGRES_LIKE_PREPARE.match(head):
            return None
        end = _packet_bytes(head)
        # MySQL's strings and comments differ from PostgreSQL's, which `query_label` knows.
        text = _TOKEN.sub(_hide_token, head[match.end() : end].decode(errors="replace"))
        label = sql.query_label(text, end > len(head), self._budget)
        if label is None or match[1] != _COM_STMT_PREPARE:
            return label
        self._preparing = label
        return sql.preparation_of(label)

    def response(self, message: Payload) -> Outcome | None:
        """Decode the packet that ends a response, because a query can fail after any row."""
        head = message.head
        if not _RESPONSE.match(head):
            return None
        is_one_packet = message.size == _packet_bytes(head)
        if _ERROR.match(head, _HEADER_BYTES):
            return database_outcome(True, is_one_packet or None)
        if self._preparing is not None and (prepared := _PREPARE_OK.match(head)):
            self._statements[prepared[1]] = self._preparing
            # The definitions of parameters and columns need not end with an EOF packet.
            return database_outcome(False, is_one_packet or _ends_with_eof(message) or None)
        if self._is_logging_in or head.startswith(_LOCAL_INFILE, _HEADER_BYTES):
            return database_outcome(False, is_one_packet or None)

        last = head[_HEADER_BYTES:] if is_one_packet else _last_packet(message)
        if _ERROR.match(last):
            return database_outcome(True, is_complete=True)
        if end := _END_OF_RESULT.match(last):
            has_more = _has_more_results(end)
            return database_outcome(None if has_more else False, not has_more)
        if _ends_with_eof(message):
            return database_outcome(False, is_complete=True)
        is_in_rows = not message.is_cut or len(message.tail) >= _MIN_BYTES_TO_FIND_END
        return database_outcome(None, False if is_in_rows else None)


def _last_packet(message: Payload) -> bytes:
    """Return the payload of the ERR, EOF or OK packet that ends a response, or b"" if none does."""
    ending, after_result = message.ending, 0
    for header in _SHORT_PACKET.finditer(ending):
        start = header.start()
        end = start + _packet_bytes(ending[start:])
        payload = ending[start + _HEADER_BYTES : end]
        # A row can begin like an OK packet, but an OK packet never follows a row.
        if payload.startswith(_OK) and start != after_result:
            continue
        if end == len(ending):
            return payload
        result = _END_OF_RESULT.match(payload)
        if payload.startswith(_PROGRESS) or (result and _has_more_results(result)):
            after_result = end
    return b""


def _has_more_results(end_of_result: re.Match[bytes]) -> bool:
    return bool(end_of_result["status"][0] & _SERVER_MORE_RESULTS_EXISTS)


def _ends_with_eof(message: Payload) -> bool:
    """Return whether the last eight bytes, which are always captured, end the last result."""
    end = _END_OF_ROWS.fullmatch(message.ending[-8:])
    return end is not None and not end[end.lastindex or 0][0] & _SERVER_MORE_RESULTS_EXISTS


def _is_one_packet_or_before_tls(message: Payload) -> bool:
    # A client that asks for TLS sends its ClientHello without waiting for a reply.
    end = _packet_bytes(message.head)
    return message.size == end or message.head[end:].startswith(b"\x16\x03")


def _packet_bytes(head: bytes) -> int:
    return _HEADER_BYTES + int.from_bytes(head[:3], "little")


def _hide_token(token: re.Match[str]) -> str:
    if token["string"]:
        return redact.SQL_PLACEHOLDER
    if token["comment"]:
        return " "
    # A quote inside an identifier must not start a string.
    return token[0].replace("'", "").replace('"', "")
