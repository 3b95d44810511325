"""Tests decoding responses, remembering prepared statements, and detecting the protocol."""

from __future__ import annotations

import struct

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvtop.collectors.requests.protocols import postgres as postgres_module
from kvtop.collectors.requests.protocols.base import (
    CONTROL,
    MAX_LABEL_LENGTH,
    UNKNOWN,
    RequestLabel,
)
from kvtop.collectors.requests.protocols.connections import (
    MAX_CONNECTIONS,
    Connections,
    ServerEnd,
    Turn,
)
from tests.collectors.requests.protocols.wire import (
    Wire,
    captured,
    execute,
    fastcgi,
    http,
    mysql,
    mysql_prepare,
    mysql_query,
    parse,
    postgres,
    postgres_query,
    redis,
    tls,
)

GET = http("/")
OK = b"HTTP/1.1 200 OK\r\n"
EMPTY = OK + b"Content-Length: 0\r\n\r\n"
CHUNKED = OK + b"Transfer-Encoding: chunked\r\n\r\n"
LONG_HEADER = b"Cookie: " + b"a" * 600 + b"\r\n"
SELECT = postgres_query("SELECT a")
ROWS = postgres(b"T", bytes(20)) + postgres(b"D", bytes(500))
COMPLETE = postgres(b"C", b"SELECT 1\0")
READY = postgres(b"Z", b"I")
SYNC = postgres(b"S", b"")
MYSQL_ROWS = mysql(b"\x01", 1) + mysql(bytes(500), 2)
MYSQL_EOF, MYSQL_MORE = mysql(b"\xfe\0\0\x02\0", 3), mysql(b"\xfe\0\0\x0a\0", 3)
MYSQL_ERROR = mysql(b"\xff\xb1\x07#70100Query execution was interrupted", 4)
MYSQL_PROGRESS = mysql(b"\xff\xff\xff\x01\x01\x02\0\0\0\x04copy", 1)
WIDE_COLUMNS = postgres(b"T", bytes(500))
LONG_ERROR = postgres(b"E", b"M" + b"a" * 300 + b"\0Fint.c\0L1\0Rint4div\0\0")
FASTCGI_LOG = struct.pack(">BBHHBx", 1, 7, 1, 500, 0) + b"a" * 500
MYSQL_CLOSE = mysql(b"\x19" + bytes(4))


def fastcgi_response(headers: bytes) -> bytes:
    body = headers + b"\r\n\r\n"
    stdout = struct.pack(">BBHHBx", 1, 6, 1, len(body), 0) + body
    return stdout + struct.pack(">BBHHBx8x", 1, 3, 1, 8, 0)


def mysql_execute(statement: int) -> bytes:
    return mysql(b"\x17" + struct.pack("<IBI", statement, 0, 1))


EXCHANGES = [
    (GET, EMPTY, "200", False, True),
    (GET, b"HTTP/1.1 501 Unsupported\r\ncontent-length: 0\r\n\r\n", "501", False, True),
    (GET, b"HTTP/1.1 505 Version\r\ncontent-length: 0\r\n\r\n", "505", False, True),
    (GET, b"HTTP/1.1 503 Busy\r\ncontent-length: 2\r\n\r\nno", "503", True, True),
    (GET, b"HTTP/1.1 404 Not Found\r\nContent-Length: 2\r\n\r\nn", "404", False, False),
    (GET, b"HTTP/1.1 304 Not Modified\r\nContent-Length: 9\r\n\r\n", "304", False, True),
    (GET, b"HTTP/1.1 103 Early Hints\r\nLink: a\r\n\r\n" + EMPTY, "200", False, True),
    (GET, b"HTTP/1.0 200 OK\r\n\r\nuntil the connection is closed", "200", False, False),
    (GET, CHUNKED + b"3e8\r\n" + b"a" * 1000 + b"\r\n", "200", False, False),
    (GET, CHUNKED + b"3e8\r\n" + b"a" * 1000 + b"\r\n0\r\n\r\n", "200", False, True),
    (GET, CHUNKED + b"3e8\r\n" + b"a" * 1000 + b"\r\n0\r\nSum: 1\r\n\r\n", "200", False, True),
    (GET * 2, EMPTY + b"HTTP/1.1 500 Oops\r\n\r\n", "", False, True),
    (GET, OK + LONG_HEADER + b"Content-Length: 0\r\n\r\n", "200", False, None),
    (fastcgi("/"), fastcgi_response(b"Content-type: a"), "200", False, True),
    (fastcgi("/"), fastcgi_response(b"Status: 500 Oops"), "500", True, True),
    (fastcgi("/"), FASTCGI_LOG + fastcgi_response(b"Status: 500 Oops"), "", False, True),
    (fastcgi("/"), fastcgi_response(LONG_HEADER + b"Status: 500 Oops"), "", False, True),
    (fastcgi("/"), fastcgi_response(b"A: b\r\n\r\n" + bytes(500)), "200", False, True),
    (fastcgi("/"), fastcgi_response(b"A: b\r\n\r\n" + b"a" * 500)[:-16], "200", False, False),
    (fastcgi("/"), fastcgi_response(b"A: b")[:-5] + b"\x01" + bytes(4), "", True, True),
    (redis("GET", "a"), b"$-1\r\n", "OK", False, True),
    (redis("GET", "a"), b"-WRONGTYPE no\r\n", "error", True, True),
    (redis("GET", "a"), b"$1000\r\n" + b"-" * 1000 + b"\r\n", "OK", False, True),
    (redis("GET", "a"), b"$1000\r\n" + b"-" * 500, "OK", False, False),
    (redis("MGET", "a", "b"), b"*2\r\n$1\r\na\r\n", "OK", False, False),
    (redis("INCR", "a") * 2, b":1\r\n-ERR no\r\n", "error", True, True),
    (redis("EXEC"), b"*2\r\n+OK\r\n-WRONGTYPE no\r\n", "error", True, True),
    (redis("EXEC"), b"*101\r\n" + b"+OK\r\n" * 100 + b"-ERR no\r\n", "", False, None),
    (redis("GET", "a") * 2, b"$500\r\n" + bytes(500) + b"\r\n-ERR no\r\n", "", False, None),
    (redis("KEYS", "*"), b"*100\r\n" + b"$1\r\na\r\n" * 100, "OK", False, None),
    (SELECT, ROWS, "", False, False),
    (SELECT, WIDE_COLUMNS + postgres(b"E", b"Mtimeout\0\0") + READY, "error", True, True),
    (SELECT, WIDE_COLUMNS + LONG_ERROR + READY, "error", True, True),
    (SELECT, postgres(b"N", bytes(500)) + LONG_ERROR + READY, "error", True, True),
    (SELECT, ROWS + COMPLETE + postgres(b"A", b"1234jobs\0\0") + READY, "OK", False, True),
    (SELECT * 2, ROWS + LONG_ERROR + READY + COMPLETE + READY, "", False, True),
    (parse("", "SELECT a") + SYNC, WIDE_COLUMNS + READY, "OK", False, True),
    (SELECT, ROWS + COMPLETE + READY, "OK", False, True),
    (SELECT, ROWS + postgres(b"E", b"Mdivision by zero\0\0") + READY, "error", True, True),
    (SELECT, postgres(b"E", b"SERROR\0\0") + READY, "error", True, True),
    (parse("", "SELECT a") + postgres(b"H", b""), postgres(b"1", b""), "OK", False, None),
    (mysql_query("DO 1"), mysql(bytes(7), 1), "OK", False, True),
    (mysql_query("DO 1"), mysql(b"\xff\x28\x04#42000", 1), "error", True, True),
    (mysql_query("SELECT a"), MYSQL_ROWS, "", False, False),
    (mysql_query("SELECT a"), mysql(b"\x01", 1) + MYSQL_EOF + MYSQL_ERROR, "error", True, True),
    (mysql_query("SELECT a"), MYSQL_ROWS + MYSQL_ERROR, "error", True, True),
    (mysql_query("SELECT a"), MYSQL_ROWS + mysql(b"\xff" + b"a" * 400, 3), "", False, False),
    (mysql_query("SELECT a"), MYSQL_ROWS + mysql(b"\0\0\0abcd", 3), "", False, False),
    (
        mysql_query("SELECT a"),
        MYSQL_ROWS + mysql(b"\xfe\0\0\x02@\0\0\0\x03abc", 3),
        "OK",
        False,
        True,
    ),
    (mysql_query("CALL a"), MYSQL_ROWS + MYSQL_MORE, "", False, False),
    (mysql_query("CALL a"), MYSQL_ROWS + MYSQL_MORE + mysql(bytes(7), 4), "OK", False, True),
    (mysql_query("DO 1; DO 2"), mysql(b"\0\0\0\x0a\0\0\0", 1) + MYSQL_ERROR, "error", True, True),
    (mysql_query("ALTER TABLE a"), MYSQL_PROGRESS + mysql(bytes(7), 2), "OK", False, True),
    (mysql_query("SELECT a"), MYSQL_ROWS + mysql(b"\xfe\0\0\x02\0", 3), "OK", False, True),
    (tls(23, 80), tls(23, 80), "", False, None),
]


@pytest.mark.parametrize(
    ("sent", "response", "status", "is_error", "is_complete"), EXCHANGES, ids=lambda x: repr(x)[:24]
)
def test_a_response_has_a_status_and_an_end(
    sent: bytes, response: bytes, status: str, is_error: bool, is_complete: bool | None
) -> None:
    outcome = Wire().send(sent, response).outcome

    assert (outcome.status, outcome.is_error, outcome.is_complete) == (
        status,
        is_error,
        is_complete,
    )


def test_an_error_is_seen_if_postgres_sends_ready_for_query_in_a_write_of_its_own() -> None:
    response = captured(WIDE_COLUMNS + LONG_ERROR + READY, head_bytes=384, tail_bytes=8)

    assert Connections().decode(Turn(1, 1, 0, None, captured(SELECT), response)).outcome.is_error


@pytest.mark.parametrize(
    ("sent", "response"),
    [
        (GET, OK + b"Content-Type: text/event-stream\r\n\r\n"),
        (GET, b"HTTP/1.1 101 Switching Protocols\r\n\r\n"),
        (http("/", "HEAD"), OK + b"Content-Length: 9\r\n\r\n"),
        (fastcgi("/"), fastcgi_response(b"Content-type: text/event-stream")[:-16]),
    ],
)
def test_a_response_whose_body_nobody_waits_for_ends_at_once(sent: bytes, response: bytes) -> None:
    outcome = Wire().send(sent, response).outcome

    assert outcome.ends_at_first_byte and outcome.is_complete


@pytest.mark.parametrize(
    ("sent", "before", "after", "ends_at_pause"),
    [
        pytest.param(GET, CHUNKED, b"0\r\n\r\n", False, id="the last chunk"),
        pytest.param(SELECT, ROWS, READY, False, id="the last rows"),
        pytest.param(
            SELECT, ROWS + COMPLETE + READY, postgres(b"A", bytes(9)), True, id="a notification"
        ),
        pytest.param(tls(23, 80), tls(23, 80), tls(23, 2), True, id="a goodbye in TLS"),
    ],
)
def test_the_protocol_decides_whether_a_response_goes_on_after_a_pause(
    sent: bytes, before: bytes, after: bytes, ends_at_pause: bool
) -> None:
    assert Wire().send(sent, before, after).ends_at_pause is ends_at_pause


@pytest.mark.parametrize(
    ("sent", "messages"),
    [(GET, 1), (redis("SET", "a", "*1") * 5, 5), (parse("", "SELECT a") + execute("") * 3, 3)],
)
def test_pipelined_messages_are_counted(sent: bytes, messages: int) -> None:
    assert Wire().send(sent).messages == messages


def post(body: bytes) -> bytes:
    return b"POST /a HTTP/1.1\r\nContent-Length: %d\r\n\r\n%b" % (len(body), body)


@pytest.mark.parametrize("first", [GET, post(b"a"), post(bytes(900))], ids=len)
def test_pipelined_requests_are_not_charged_to_the_first_route(first: bytes) -> None:
    label = Wire(port=80).send(first + http("/slow"), EMPTY * 2).label

    assert (label.name, label.suffix) == ("", " (pipeline)")


@pytest.mark.parametrize("sent", [post(GET), post(bytes(900)) + b"\r\n"], ids=len)
def test_a_body_is_not_a_pipelined_request(sent: bytes) -> None:
    assert Wire(port=80).send(sent, EMPTY).label.name == "POST /a"


def test_the_body_after_100_continue_is_the_request() -> None:
    wire = Wire()

    headers = wire.send(http("/upload", "POST"), b"HTTP/1.1 100 Continue\r\n\r\n")
    body = wire.send(b"data", EMPTY)

    assert (headers.label, body.label.name, body.outcome.status) == (CONTROL, "POST /upload", "200")


def test_nothing_after_an_upgrade_is_a_request() -> None:
    wire = Wire()
    wire.send(GET, b"HTTP/1.1 101 Switching Protocols\r\n\r\n")

    assert wire.send(b"anything").label == CONTROL


@pytest.mark.parametrize(("target", "expected"), [("/_goRPC_", UNKNOWN), ("host:443", CONTROL)])
def test_requests_go_on_after_the_connect_of_gos_rpc_but_not_in_a_tunnel(
    target: str, expected: RequestLabel
) -> None:
    wire = Wire()
    wire.send(f"CONNECT {target} HTTP/1.0\n\n".encode(), b"HTTP/1.0 200 Connected\n\n")

    assert wire.send(b"\xfe\xfe", b"\xfe").label == expected


# Prepared statements


@pytest.mark.parametrize("name", ["", "find_user", "S_1"])
def test_a_prepared_statement_has_the_label_of_its_query(name: str) -> None:
    wire = Wire()
    describe = postgres(b"D", f"S{name}\0".encode())

    prepared = wire.send(parse(name, "SELECT $1") + describe + SYNC)
    executed = wire.send(execute(name))

    assert (prepared.label.name, executed.label.name) == ("prepare SELECT ?", "SELECT ?")


@pytest.mark.parametrize(
    ("name", "label"),
    [("", "prepared statement"), ("user", "prepared statement user"), ("S_1", "SELECT a")],
)
def test_after_a_gap_only_a_name_that_is_never_reused_keeps_its_text(name: str, label: str) -> None:
    wire = Wire()
    wire.send(parse(name, "SELECT a") + SYNC)

    wire.miss()

    assert wire.send(execute(name)).label.name == label


def test_a_parse_beyond_the_captured_bytes_is_a_gap() -> None:
    wire = Wire()
    wire.send(parse("", "SELECT a") + execute("") * 30 + parse("", "SELECT b") + SYNC)

    assert wire.send(execute("")).label.name == "prepared statement"


def test_a_statement_belongs_to_its_connection() -> None:
    wire = Wire()
    wire.send(parse("S_1", "SELECT a") + SYNC)

    assert Wire(wire.connections).send(execute("S_1")).label.name == "prepared statement S_1"


def test_a_query_that_comes_with_its_begin_has_its_own_label() -> None:
    begin, query = (parse("", text) + execute("") for text in ("BEGIN", "SELECT a"))

    assert Wire().send(begin + query).label.name == "SELECT a"


def test_a_mysql_statement_is_found_by_its_id() -> None:
    wire = Wire()
    wire.send(mysql_prepare("SELECT a"), mysql(struct.pack("<xI7x", 7), 1))

    wire.miss()

    assert wire.send(mysql_execute(7)).label.name == "SELECT a"
    assert wire.send(mysql_execute(8)).label.name == "prepared statement"


def test_closing_a_mysql_statement_does_not_hide_the_next_query() -> None:
    assert Wire().send(MYSQL_CLOSE + mysql_query("SELECT a")).label.name == "SELECT a"


def test_the_oldest_statement_of_too_many_is_forgotten() -> None:
    wire = Wire()
    for number in range(postgres_module.MAX_STATEMENTS + 1):
        wire.send(parse(f"S_{number}", "SELECT a") + SYNC)

    assert wire.send(execute("S_0")).label.name == "prepared statement S_0"
    assert wire.send(execute("S_1")).label.name == "SELECT a"


def test_the_oldest_connection_of_too_many_is_forgotten() -> None:
    wire = Wire()
    wire.send(parse("S_1", "SELECT a") + SYNC)

    for _ in range(MAX_CONNECTIONS):
        Wire(wire.connections).send(GET)

    assert wire.send(execute("S_1")).label.name == "prepared statement S_1"


# Hostile clients

UNFINISHED_REQUESTS = [
    b"GET /checkout HTTP/1.1\r\n",
    b"GET /checkout HTTP/1.1\r\n" + LONG_HEADER,
    b"POST /checkout HTTP/1.1\r\nContent-Length: 9\r\n\r\nhalf",
    b"POST /checkout HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n1\r\na\r\n",
    b"POST /checkout HTTP/1.1\r\n" + LONG_HEADER,
    b"POST /checkout HTTP/1.1\r\n" + LONG_HEADER + b"Content-Length: 5\r\n\r\n",
    b"POST /checkout HTTP/1.1\r\nContent-Length: 5\r\n" + LONG_HEADER + b"\r\n",
    tls(23, 80)[:40],
    redis("SET", "a", "b")[:-3],
    SELECT[:-3],
    mysql_query("SELECT a")[:-1],
]


@pytest.mark.parametrize("sent", UNFINISHED_REQUESTS, ids=lambda sent: repr(sent[-20:]))
def test_a_server_that_waits_for_the_rest_of_a_request_is_not_late(sent: bytes) -> None:
    assert Wire(port=80).send(sent, None).label == CONTROL


def test_a_server_that_gives_up_on_its_client_is_not_late() -> None:
    assert Wire(port=80).send(GET[:20], b"HTTP/1.1 408 Timeout\r\n\r\n").label == CONTROL


def test_a_server_that_does_not_read_the_rest_of_a_request_is_late() -> None:
    headers = captured(b"POST /checkout HTTP/1.1\r\nContent-Length: 9\r\n\r\n")
    turn = Turn(1, 1, 0, ServerEnd(80), headers, has_unread_data=True)

    assert Connections().decode(turn).label.name == "POST /checkout"


LONG_POST = b"POST /checkout HTTP/1.1\r\n" + LONG_HEADER + b"Content-Length: 2\r\n\r\n{}"


@pytest.mark.parametrize(
    "turn",
    [
        pytest.param(
            Turn(1, 1, 0, ServerEnd(80), captured(LONG_POST), captured(EMPTY)), id="reply"
        ),
        pytest.param(Turn(1, 1, 0, ServerEnd(80), captured(LONG_POST), has_calls=True), id="call"),
        pytest.param(Turn(1, 1, 0, None, captured(LONG_POST)), id="sent by the target"),
    ],
)
def test_a_request_whose_end_is_unknown_counts_with_other_evidence(turn: Turn) -> None:
    assert Connections().decode(turn).label.name == "POST /checkout"


FOREIGN_REQUESTS = [SELECT, mysql_query("SELECT a"), redis("FLUSHALL")]


@pytest.mark.parametrize("sent", FOREIGN_REQUESTS)
@pytest.mark.parametrize("response", [None, b"HTTP/1.1 400 Bad Request\r\n\r\n"])
def test_a_query_has_no_name_until_the_listener_has_answered_one(
    sent: bytes, response: bytes | None
) -> None:
    assert Wire(port=80).send(sent, response).label.name == ""


@pytest.mark.parametrize("sent", [*FOREIGN_REQUESTS, b"garbage"])
def test_a_web_server_is_not_waited_for_in_another_protocol(sent: bytes) -> None:
    visitor = Wire(port=80)
    visitor.send(GET, EMPTY)

    assert Wire(visitor.connections, port=80).send(sent, None).label == CONTROL


def test_a_path_sent_to_a_database_is_not_a_route() -> None:
    client = Wire(port=6379)
    client.send(redis("PING"), b"+PONG\r\n")

    assert Wire(client.connections, port=6379).send(GET, b"-ERR no\r\n").label == UNKNOWN


def test_a_database_that_has_answered_one_client_names_the_query_of_another() -> None:
    client = Wire(port=5432)
    client.send(SELECT, READY)

    assert Wire(client.connections, port=5432).send(SELECT, None).label.name == "SELECT a"


def damaged(messages: list[bytes]) -> st.SearchStrategy[bytes]:
    def damage(message: bytes, start: int, length: int, noise: bytes) -> bytes:
        return message[:start] + noise + message[start + length :]

    places = st.integers(0, 40), st.sampled_from([0, 1, 4, 1000])
    return st.builds(damage, st.sampled_from(messages), *places, st.binary(max_size=30))


REQUESTS = [exchange[0] for exchange in EXCHANGES] + [
    execute(""),
    mysql_execute(0),
    mysql_prepare("DO 1"),
]
RESPONSES = damaged([exchange[1] for exchange in EXCHANGES])


@given(
    st.lists(st.tuples(damaged(REQUESTS), st.none() | RESPONSES, st.just(b"") | RESPONSES)),
    st.none() | st.just(80),
)
def test_any_conversation_gets_printable_and_bounded_results(
    conversation: list[tuple[bytes, bytes | None, bytes]], port: int | None
) -> None:
    wire = Wire(port=port)

    for decoded in (wire.send(*exchange) for exchange in conversation):
        assert decoded.label.name.isprintable()
        assert len(decoded.label.name) <= MAX_LABEL_LENGTH
        assert (
            decoded.outcome.status in ("", "OK", "error")
            or 100 <= int(decoded.outcome.status) < 600
        )
        assert decoded.messages >= 1
