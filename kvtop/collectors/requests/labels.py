"""Names a request from its first bytes: a route, a command or a normalized query.

The bytes come from any client on the network. Only a short, printable label leaves this module:
no query string, ID, key, literal or header value, even with ``--no-redact``.
"""

from __future__ import annotations

import re
import time
from collections.abc import Callable
from enum import Enum, auto
from functools import lru_cache
from typing import NamedTuple

from kvtop.util import redact

MAX_LABEL_LENGTH = 120
_MAX_PATH_SEGMENTS = 4
_ID = "{id}"
BYTES_WHEN_OVER_BUDGET = 32
"""Enough to tell the protocols apart."""


class Traffic(Enum):
    """Whether the time from a message to the next response is a request's latency."""

    REQUEST = auto()
    OPAQUE = auto()
    """Encrypted or unknown. It counts as a request as long as both sides take turns."""
    LONG_POLL = auto()
    """The client asks the server to wait."""
    MULTIPLEXED = auto()
    """Responses cannot be matched with their requests."""
    CONTROL = auto()
    """A handshake, a goodbye or part of a stream."""


class RequestLabel(NamedTuple):
    """The kind and name of a message, derived from its first bytes."""

    traffic: Traffic
    name: str = ""
    """Empty if the request can be named only by its port."""
    suffix: str = ""
    """The protocol to show after the port, such as " (TLS)", if there is no name."""
    looks_multiplexed: bool = False
    """Whether it is a TLS record too short for HTTP/1, as HTTP/2's frames are."""


_UNKNOWN = RequestLabel(Traffic.OPAQUE)
_CONTROL = RequestLabel(Traffic.CONTROL)


def _request(name: str) -> RequestLabel:
    if len(name) > MAX_LABEL_LENGTH:
        # The end of a query says more than its list of columns.
        kept = MAX_LABEL_LENGTH // 3
        name = f"{name[:kept]}…{name[kept + 1 - MAX_LABEL_LENGTH :]}"
    return RequestLabel(Traffic.REQUEST, name)


# HTTP/1 (RFC 9112) and FastCGI

_HTTP_REQUEST = re.compile(
    rb"(GET|HEAD|POST|PUT|PATCH|DELETE|OPTIONS|CONNECT|TRACE|PROPFIND|PURGE) "
    rb"(?:https?://[^/ ?#\r\n]*)?([^ ?#;\r\n]*)"
)
_END_OF_PATH = re.compile(rb"[?#;]")
_WORD_SEGMENT = re.compile(rb"v\d{1,2}|[A-Za-z_.-]{0,24}")
_RANDOM_LETTERS = re.compile(
    rb"(?:[a-z]++[A-Z]++){3}"  # many changes of case
    rb"|^[a-f]{8,}$"  # hexadecimal
    rb"|[A-Z]{10}"  # base 32
    rb"|(?i:[b-df-hj-np-tv-xz]{7})"  # more consonants in a row than in "xmlrpc"
)
_FILE_EXTENSION = re.compile(rb"\.[a-z]{2,5}$")
_FASTCGI_BEGIN = re.compile(rb"\x01\x01..\x00\x08", re.DOTALL)
_FASTCGI_METHOD = re.compile(rb"\x0e([\x03-\x08])REQUEST_METHOD([A-Z]{3,8})")
_FASTCGI_URI = re.compile(rb"\x0b([\x01-\x7f]|\x80\x00..)REQUEST_URI", re.DOTALL)


def _http(head: bytes) -> RequestLabel | None:
    match = _HTTP_REQUEST.match(head)
    return None if match is None else _route(match[1], match[2])


def _fastcgi(head: bytes) -> RequestLabel | None:
    if not _FASTCGI_BEGIN.match(head):
        return None
    method, uri = _FASTCGI_METHOD.search(head), _FASTCGI_URI.search(head)
    if method is None or uri is None:
        return _request("FastCGI request")
    length = int.from_bytes(uri[1][-2:], "big")
    path = _END_OF_PATH.split(head[uri.end() : uri.end() + length], maxsplit=1)[0]
    return _route(method[2][: method[1][0]], path)


@lru_cache(maxsize=1024)
def _route(method: bytes, path: bytes) -> RequestLabel:
    segments = path.split(b"/")
    names = [_segment_name(segment) for segment in segments[: _MAX_PATH_SEGMENTS + 1]]
    if len(segments) > len(names):
        names.append("…")
    return _request(f"{method.decode()} {'/'.join(names)}")


def _segment_name(segment: bytes) -> str:
    """Keep plain words. Anything else may be an ID, a token or an address."""
    if _WORD_SEGMENT.fullmatch(segment) and not _RANDOM_LETTERS.search(segment):
        return segment.decode()
    extension = None if b"@" in segment or b"%" in segment else _FILE_EXTENSION.search(segment)
    return _ID + (extension[0].decode() if extension else "")


# Redis (RESP)

_REDIS_COMMAND = re.compile(rb"\*\d{1,7}\r\n\$\d{1,2}\r\n([A-Za-z][A-Za-z._]{1,23})\r\n")
_REDIS_BLOCKING = re.compile(r"B(L|R)POP(LPUSH)?|BL(MOVE|MPOP)|BZ(POPM..|MPOP)|WAIT(AOF)?")
_REDIS_BLOCK_OPTION = re.compile(rb"\r\nBLOCK\r\n", re.IGNORECASE)
_REDIS_STREAMING = re.compile(r"[PS]?(UN)?SUBSCRIBE|MONITOR|P?SYNC|REPLCONF|QUIT")


def _redis(head: bytes) -> RequestLabel | None:
    match = _REDIS_COMMAND.match(head)
    if match is None:
        return _request("PING") if head.upper() == b"PING\r\n" else None
    command = match[1].decode().upper()
    if command.startswith("XREAD") and _REDIS_BLOCK_OPTION.search(head):
        return RequestLabel(Traffic.LONG_POLL, f"{command} BLOCK")
    return _redis_command(command, _REDIS_COMMAND.search(head, match.end()) is not None)


@lru_cache(maxsize=256)
def _redis_command(command: str, is_pipeline: bool) -> RequestLabel:
    if _REDIS_STREAMING.fullmatch(command):
        return _CONTROL
    if _REDIS_BLOCKING.fullmatch(command):
        return RequestLabel(Traffic.LONG_POLL, command)
    return _request(f"{command} (pipeline)" if is_pipeline else command)


# PostgreSQL ("Message Formats" in its manual) and MySQL ("Client/Server Protocol")

_POSTGRES_QUERY = re.compile(rb"(?:Q\0...|P\0...[^\0]*\0)([^\0]*)", re.DOTALL)
_POSTGRES_BIND = re.compile(rb"B\0...[^\0]*\0([\w.-]{0,63})\0", re.DOTALL)
_POSTGRES_STARTUP = re.compile(rb"\0\0..(?:\0\x03\0.|\x04\xd2\x16.)|p\0\0..", re.DOTALL)
_POSTGRES_CONTROL = re.compile(rb"X\0\0\0\x04|[dcf]\0...", re.DOTALL)
# A command has the sequence number 0. MySQL 8 puts two bytes of query attributes before the text.
_MYSQL_QUERY = re.compile(
    rb"(...)\0[\x03\x16](?:\0\x01)?(?=[\s(]*+(?:[A-Za-z#]|/\*|--))", re.DOTALL
)
# A PostgreSQL message of length 0x16 starts like COM_STMT_PREPARE, but its text ends with NUL.
_POSTGRES_LIKE_PREPARE = re.compile(rb"[A-Za-z]\0\0\0\x16.{0,17}\0", re.DOTALL)
_MYSQL_EXECUTE = re.compile(rb"...\0\x17....[\0-\x08]\x01\0\0\0", re.DOTALL)
_MYSQL_LOGIN = re.compile(rb"..\0\x01.{9}\0{19}", re.DOTALL)
_MYSQL_CONTROL = re.compile(rb"\x01\0\0\0\x01|\x05\0\0\0\x19")  # COM_QUIT, COM_STMT_CLOSE
_MYSQL_TOKEN = re.compile(
    # Whether a backslash escapes a quote depends on the SQL mode, so all that follows is hidden.
    r"""
      (?P<string> '(?:[^'\\]|''|\\[^'])*+(?:'|.*) | "(?:[^"\\]|""|\\[^"])*+(?:"|.*) )
    | (?P<comment> (?:\#|--(?![^\0-\ ]))[^\n]*+ | /\*(?:.*?\*/|.*) )
    | `[^`]*+`?
    """,
    re.VERBOSE | re.DOTALL,
)
_SQL_STATEMENT = re.compile(
    r"""[ (]*+(?:
      abort|alter|analyze|begin|call|check|checkpoint|checksum|close|cluster|comment|commit|copy
    | create|deallocate|declare|delete|desc|describe|discard|do|drop|end|execute|explain|fetch|flush
    | grant|handler|insert|kill|listen|load|lock|merge|move|notify|optimize|prepare|purge|refresh
    | reindex|release|rename|repair|replace|reset|revoke|rollback|savepoint|select|set|show|start
    | table|truncate|unlisten|unlock|update|use|vacuum|values|with|xa
    )\b""",
    re.VERBOSE | re.IGNORECASE,
)
"""A few bytes of a header also occur in other protocols, whose payload must not become a label."""
_VALUE_LIST = re.compile(r"\?(?: ?, ?\?)+")
_UNPRINTABLE = re.compile(r"[^ -~]")
_CONNECT = _request("connect")
_UNNAMED_QUERY = _request("query")


def _postgres(head: bytes) -> RequestLabel | None:
    if match := _POSTGRES_QUERY.match(head):
        return _query(match[1].decode(errors="replace")) or _UNNAMED_QUERY
    if match := _POSTGRES_BIND.match(head):
        return _request(f"prepared statement {match[1].decode()}".rstrip())
    if _POSTGRES_STARTUP.match(head):
        return _CONNECT
    return _CONTROL if _POSTGRES_CONTROL.match(head) else None


def _mysql_command(head: bytes) -> RequestLabel | None:
    if _MYSQL_EXECUTE.match(head):
        return _request("prepared statement")
    match = _MYSQL_QUERY.match(head)
    if match is None or _POSTGRES_LIKE_PREPARE.match(head):
        return None
    end = len(match[1]) + 1 + int.from_bytes(match[1], "little")
    text = head[match.end() : end].decode(errors="replace")
    # MySQL's strings and comments differ from PostgreSQL's, which `_query` knows.
    return _query(_MYSQL_TOKEN.sub(_hide_mysql_token, text))


def _hide_mysql_token(token: re.Match[str]) -> str:
    if token["string"]:
        return redact.SQL_PLACEHOLDER
    if token["comment"]:
        return " "
    return token[0].replace("'", "").replace('"', "")  # In a name, they start no string.


def _mysql_session(head: bytes) -> RequestLabel | None:
    if _MYSQL_LOGIN.match(head):
        return _CONNECT
    return _CONTROL if _MYSQL_CONTROL.match(head) else None


def _query(text: str) -> RequestLabel | None:
    """Return the label of a query, or None if the text is not SQL."""
    words = redact.sql_without_literals(text).split()
    normalized = _VALUE_LIST.sub("?", _UNPRINTABLE.sub("", " ".join(words))).rstrip("; ")
    if not normalized:
        return _UNNAMED_QUERY  # It is empty, or a comment fills all the bytes that were captured.
    return _request(normalized) if _SQL_STATEMENT.match(normalized) else None


# TLS (RFC 8446), HTTP/2 (RFC 9113) and WebSocket (RFC 6455)

_TLS_RECORD = re.compile(rb"([\x14-\x17])\x03[\x01-\x04](..)", re.DOTALL)
_TLS_APPLICATION_DATA = b"\x17"
_TLS_OVERHEAD = 17  # in TLS 1.3: the content type and the authentication tag
_TLS_ALERT_BYTES = 2
_SHORTEST_HTTP1_REQUEST = len(b"GET / HTTP/1.1\r\nHost: a\r\n\r\n")
_HTTP2_PREFACE = b"PRI * HTTP/2"
_HTTP2_FRAME = re.compile(
    # DATA, HEADERS and RST_STREAM of a client's stream, which has an odd number.
    rb"\0..(?:[\0\x01\x03][\0-\x2d][\0-\x7f]..(?P<stream>.)"
    # SETTINGS, PING and WINDOW_UPDATE.
    rb"|\x04[\0\x01]\0{4}|(?<=\0\x08)\x06[\0\x01]\0{4}|(?<=\0\x04)\x08\0[\0-\x7f]...)",
    re.DOTALL,
)
_WEBSOCKET_FRAME = re.compile(rb"[\x81\x82\x88-\x8a\xc1\xc2][\x80-\xff]")
_HTTP2 = RequestLabel(Traffic.MULTIPLEXED, suffix=" (HTTP/2)")


def _tls(head: bytes) -> RequestLabel | None:
    match = _TLS_RECORD.match(head)
    if match is None:
        return None
    plaintext_bytes = int.from_bytes(match[2], "big") - _TLS_OVERHEAD
    if match[1] != _TLS_APPLICATION_DATA or plaintext_bytes == _TLS_ALERT_BYTES:
        return _CONTROL
    is_short = plaintext_bytes < _SHORTEST_HTTP1_REQUEST
    return RequestLabel(Traffic.OPAQUE, suffix=" (TLS)", looks_multiplexed=is_short)


def _http2(head: bytes) -> RequestLabel | None:
    if head.startswith(_HTTP2_PREFACE):
        return _HTTP2
    match = _HTTP2_FRAME.match(head)
    if match is None or (match["stream"] is not None and match["stream"][0] % 2 == 0):
        return None
    return _HTTP2


def _websocket(head: bytes) -> RequestLabel | None:
    return _CONTROL if _WEBSOCKET_FRAME.match(head) else None


def _jvm_attach(head: bytes) -> RequestLabel | None:
    """Recognize kvtop's own requests for thread dumps."""
    return _CONTROL if head.startswith(b"1\0threaddump\0") else None


_PROTOCOLS: tuple[Callable[[bytes], RequestLabel | None], ...] = (
    _http,
    _redis,
    _tls,
    _fastcgi,
    # MySQL starts with a length, which may equal the first byte of either of the next two.
    _mysql_command,
    _postgres,
    _http2,
    _mysql_session,
    _websocket,
    _jvm_attach,
)


def label_of(head: bytes) -> RequestLabel:
    """Return the label of a message that starts with these bytes. They may end anywhere."""
    for recognize in _PROTOCOLS:
        label = recognize(head)
        if label is not None:
            return label
    return _UNKNOWN


Labeler = Callable[[bytes], RequestLabel]


def labeler_within(cpu_seconds: float) -> Labeler:
    """Return a `label_of` that examines only a few bytes once this thread has used some CPU time.

    Any client can send queries that take almost a millisecond each to normalize.
    """
    deadline = time.thread_time() + cpu_seconds

    def label(head: bytes) -> RequestLabel:
        return label_of(head if time.thread_time() < deadline else head[:BYTES_WHEN_OVER_BUDGET])

    return label
