"""Requests are named from their first bytes, and nothing secret gets into a name."""

from __future__ import annotations

import struct
from collections.abc import Callable

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvtop.collectors.requests.protocols.base import MAX_LABEL_LENGTH, MessageKind, RequestLabel
from tests.collectors.requests.protocols.wire import (
    HEAD_BYTES,
    SECRET,
    Wire,
    fastcgi,
    http,
    http2,
    label_of,
    mysql,
    mysql8_query,
    mysql_query,
    postgres,
    postgres_parse,
    postgres_query,
    redis,
    tls,
)

POSTGRES_ENCODINGS = postgres_query, postgres_parse
MYSQL_ENCODINGS = mysql_query, mysql8_query
TLS_FINISHED = b"\x14\x03\x03\0\x01\x01" + tls(23, 52)
Encoding = Callable[[str], bytes]


@pytest.mark.parametrize("encode", [http, fastcgi])
@pytest.mark.parametrize(
    ("target", "route"),
    [
        ("/", "/"),
        ("/api/v2/users?page=2", "/api/v2/users"),
        ("/users/42/orders", "/users/{id}/orders"),
        ("/files/0b5e7c1a-93f2-4d6e-8a10-77c2f1d0e9ab", "/files/{id}"),
        ("/static/app.3f9a1c.js", "/static/{id}.js"),
        ("/users/ann@example.com", "/users/{id}"),
        ("/a/b/c/d/e/f", "/a/b/c/d/…/f"),
        ("/a/b/c/d/e/f/42/", "/a/b/c/d/…/{id}/"),
        ("/admin/pages/4/edit/", "/admin/pages/{id}/edit/"),
        ("/a/b/c/d/e/correct-horse-battery", "/a/b/c/d/…/{id}"),
        ("/a/b/c/d/CorrectHorseBattery", "/a/b/c/d/{id}"),
        ("/a/b/c/d/e/correcthorsebattery", "/a/b/c/d/…/{id}"),
        ("/a/b/c/d/token/swordfish", "/a/b/c/d/…/{id}"),
        ("/a/b/c/d/e/merge_requests.json", "/a/b/c/d/…/merge_requests.json"),
        ("/a/b/c/d/e", "/a/b/c/d/e"),
        ("/w/index.php?title=Anna&action=edit&title=x", "/w/index.php?action=&title="),
        ("/?p=7&flag&a1b2=1&qzxkvbnmaw=1", "/?p="),
        ("/doku.php?e=1&d=1&c=1&b=1&a=1", "/doku.php?a=&b=&c=&d="),
        ("/login.php?pw=my;hunter=two", "/login.php?pw="),
        ("/?secretToken==", "/"),
        ("/xmlrpc.php", "/xmlrpc.php"),
        ("/api/getUserName", "/api/getUserName"),
        ("/search?q=" + "x" * 200, "/search"),
    ],
)
def test_a_path_becomes_a_route(encode: Encoding, target: str, route: str) -> None:
    assert label_of(encode(target)).name == f"GET {route}"


@pytest.mark.parametrize("encode", [http, fastcgi])
@pytest.mark.parametrize(
    "token",
    ["sk_live_4eC39HqLyjW", "deadbeefcafe", "aBCdEFgHi", "MFRGAZDEOTQW", "qzxkvbnmaw", "a%40b"],
)
def test_a_token_in_a_path_is_hidden(encode: Encoding, token: str) -> None:
    assert label_of(encode(f"/reset/{token}")).name == "GET /reset/{id}"


@pytest.mark.parametrize(
    ("head", "name"),
    [
        (http("/cart", "POST"), "POST /cart"),
        (http("http://ann:pw@example.com/cart"), "GET /cart"),
        (http("*", "OPTIONS"), "OPTIONS {id}"),
        (http("example.com:443", "CONNECT"), "CONNECT {id}"),
        (fastcgi("/cart")[:30], "FastCGI request"),
        (redis("get", "key"), "GET"),
        (redis("JSON.SET", "key", "$", "1"), "JSON.SET"),
        (redis("INCR", "a") + redis("INCR", "b"), "INCR (pipeline)"),
        (redis("XREAD", "STREAMS", "s", "0"), "XREAD"),
        (b"PING\r\n", "PING"),
        (postgres(b"B", b"\0find_user\0" + bytes(6)), "prepared statement find_user"),
        (postgres(b"B", b"\0\0" + bytes(300)), "prepared statement"),
        (postgres(b"", b"\0\x03\0\0user\0ann\0\0"), "connect"),
        (postgres(b"", struct.pack(">I", 80877103)), "connect"),
        (postgres(b"p", b"select-a-password\0"), "connect"),
        (postgres_query('SELECT "Name" FROM t WHERE a = $1'), 'SELECT "Name" FROM t WHERE a = ?'),
        (postgres_query("/* " + "x" * HEAD_BYTES)[:HEAD_BYTES], "query"),
        (mysql_query("SELECT /*+ INDEX(`t`) */ /*! 'x', */ a FROM t"), "SELECT a FROM t"),
        (mysql_query("SELECT `it's#` FROM t"), "SELECT `its#` FROM t"),
        (mysql_query('# it\'s\nSELECT a FROM t WHERE b LIKE"x"'), "SELECT a FROM t WHERE b LIKE?"),
        (mysql(b"\x17" + struct.pack("<IBI", 7, 0, 1) + bytes(90)), "prepared statement"),
        (mysql(struct.pack("<IIB23x", 0xA685, 1 << 24, 45) + b"ann\0", sequence=1), "connect"),
    ],
)
def test_a_request_is_named(head: bytes, name: str) -> None:
    assert label_of(head).name == name


@pytest.mark.parametrize("encode", [*POSTGRES_ENCODINGS, *MYSQL_ENCODINGS])
def test_a_query_is_normalized(encode: Encoding) -> None:
    query = "/* app */ SELECT a,\n  b FROM t1 WHERE c IN (1, 2.5, 'x') AND d = 'it''s';"

    assert label_of(encode(query)).name == "SELECT a, b FROM t1 WHERE c IN (?) AND d = ?"


@pytest.mark.parametrize("encode", [*POSTGRES_ENCODINGS, *MYSQL_ENCODINGS])
def test_the_length_of_a_query_is_never_mistaken_for_another_protocol(encode: Encoding) -> None:
    messages = (encode("SELECT a b".ljust(length)) for length in range(10, 800))

    assert {label_of(message).name[:8] for message in messages} == {"SELECT a"}


@pytest.mark.parametrize("encode", [*POSTGRES_ENCODINGS, *MYSQL_ENCODINGS])
def test_no_query_is_normalized_once_the_budget_is_spent(encode: Encoding) -> None:
    wire = Wire()
    wire.connections.budget.renew(0)

    assert wire.send(encode("SELECT a FROM t")).label.name == "query"


@pytest.mark.parametrize("encode", [*POSTGRES_ENCODINGS, *MYSQL_ENCODINGS])
def test_a_query_that_differs_only_in_its_numbers_is_named_without_a_budget(
    encode: Callable[[str], bytes],
) -> None:
    wire = Wire()
    first = wire.send(encode("SELECT a FROM t WHERE id = 7"))
    wire.connections.budget.renew(0)

    assert wire.send(encode("SELECT a FROM t WHERE id = 81")).label == first.label


def test_a_query_that_differs_only_in_negative_numbers_is_named_without_a_budget() -> None:
    wire = Wire()
    first = wire.send(postgres_query("UPDATE t SET a = a + -7"))
    wire.connections.budget.renew(0)

    assert wire.send(postgres_query("UPDATE t SET a = a + -81")).label == first.label


COLUMNS = '"author"."id", "author"."name", "author"."born"'


@pytest.mark.parametrize(
    ("query", "name"),
    [
        (
            f'SELECT {COLUMNS} FROM "author" WHERE "author"."id" = 7',
            'SELECT … FROM "author" WHERE "author"."id" = ?',
        ),
        (f"SELECT (SELECT 1 FROM u), {COLUMNS} FROM t", "SELECT … FROM t"),
        ("SELECT COUNT(*) FROM t", "SELECT COUNT(*) FROM t"),
        (f"SELECT {COLUMNS}, COUNT(*) FROM t", "SELECT COUNT(*), … FROM t"),
        (f"SELECT SQL_CALC_FOUND_ROWS {COLUMNS} FROM t", "SELECT SQL_CALC_FOUND_ROWS … FROM t"),
        ("UPDATE t SET a = a + -4", "UPDATE t SET a = a + ?"),
        (f"SELECT {', '.join([COLUMNS] * 20)} FROM t", 'SELECT "author"."id" …'),
        (
            f"SELECT b.id, b.isbn, {', '.join([COLUMNS] * 20)} FROM t",
            'SELECT b.id, "author"."id" …',
        ),
        (f"SELECT 1 FROM t WHERE a = 2{' OR c = d' * 80}", "SELECT ? FROM t WHERE a = ? …"),
        (
            "UPDATE t SET first = 1, second = 2, third = 3 WHERE a = -4",
            "UPDATE t SET … WHERE a = ?",
        ),
        (f"INSERT INTO t ({COLUMNS}) VALUES (1, NULL), (2, 'a')", "INSERT INTO t (…) VALUES (?)"),
        ("SELECT a FROM t WHERE b IN ($1, $2, $3)", "SELECT a FROM t WHERE b IN (?)"),
        ('RELEASE SAVEPOINT "s1402_x7"', "RELEASE SAVEPOINT ?"),
    ],
)
def test_a_label_keeps_the_useful_part_of_a_query(query: str, name: str) -> None:
    assert label_of(postgres_query(query)).name == name


@pytest.mark.parametrize("encode", [*POSTGRES_ENCODINGS, *MYSQL_ENCODINGS])
def test_the_lengths_of_its_values_do_not_change_the_label_of_a_cut_query(encode: Encoding) -> None:
    queries = (f"SELECT a FROM t WHERE b = '{'x' * n}'{' OR c = d' * 80}" for n in range(0, 700, 7))

    assert {label_of(encode(query)).name for query in queries} == {"SELECT a FROM t WHERE b = ? …"}


def test_a_long_query_keeps_its_tables_and_its_end() -> None:
    name = label_of(postgres_query(f"SELECT a FROM t {'JOIN u ' * 30}ORDER BY rand()")).name

    assert name == "SELECT t, u … ORDER BY rand()"


@pytest.mark.parametrize(
    ("message", "may_be_long_poll"),
    [
        (http("/"), True),
        (tls(23, 80), True),
        (postgres_query("UPDATE t SET a = 1"), False),
        (mysql_query("UPDATE t SET a = 1"), False),
        (redis("GET", "a"), False),
    ],
)
def test_only_a_web_request_may_turn_out_to_be_a_long_poll(
    message: bytes, may_be_long_poll: bool
) -> None:
    assert label_of(message).may_be_long_poll is may_be_long_poll


@pytest.mark.parametrize(
    ("head", "kind"),
    [
        (redis("BLPOP", "jobs", "0"), MessageKind.LONG_POLL),
        (redis("XREADGROUP", "GROUP", "g", "c", "block", "0"), MessageKind.LONG_POLL),
        (redis("SUBSCRIBE", "news"), MessageKind.CONTROL),
        (redis("CLIENT", "REPLY", "OFF"), MessageKind.CONTROL),
        (redis("client", "reply", "skip") + redis("INCR", "a"), MessageKind.CONTROL),
        (redis("CLIENT", "REPLY", "ON"), MessageKind.REQUEST),
        (postgres(b"X", b""), MessageKind.CONTROL),
        (postgres(b"d", b"1\tann\n"), MessageKind.CONTROL),
        (mysql(b"\x01"), MessageKind.CONTROL),
        (mysql(b"\x19" + bytes(4)), MessageKind.CONTROL),
        pytest.param(tls(22, 200), MessageKind.HANDSHAKE, id="TLS handshake"),
        pytest.param(TLS_FINISHED, MessageKind.HANDSHAKE, id="TLS Finished"),
        pytest.param(TLS_FINISHED + tls(23, 80), MessageKind.OPAQUE, id="first request in TLS"),
        pytest.param(b"\x17\x03\x03\0\x0a" + bytes(10), MessageKind.CONTROL, id="15 odd bytes"),
        (postgres(b"", struct.pack(">I", 80877103)), MessageKind.HANDSHAKE),
        pytest.param(tls(23, 2), MessageKind.CONTROL, id="TLS alert"),
        pytest.param(b"\x81\x85maskhello", MessageKind.CONTROL, id="WebSocket text"),
        pytest.param(b"\x89\x80mask", MessageKind.CONTROL, id="WebSocket ping"),
        (b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n", MessageKind.MULTIPLEXED),
        pytest.param(http2(1, 5, 3, b"\x82\x86\x84"), MessageKind.MULTIPLEXED, id="HEADERS"),
        pytest.param(http2(0, 1, 3, b"body"), MessageKind.MULTIPLEXED, id="DATA"),
        pytest.param(http2(4, 1, 0, b""), MessageKind.MULTIPLEXED, id="SETTINGS"),
        pytest.param(http2(6, 0, 0, bytes(8)), MessageKind.MULTIPLEXED, id="PING"),
        pytest.param(http2(8, 0, 0, b"\0\0\x10\0"), MessageKind.MULTIPLEXED, id="WINDOW_UPDATE"),
        pytest.param(http2(1, 5, 2, b"\x82"), MessageKind.OPAQUE, id="even stream"),
        pytest.param(b"get key\r\n", MessageKind.OPAQUE, id="memcached"),
        (b"", MessageKind.OPAQUE),
    ],
)
def test_other_traffic_is_told_from_requests(head: bytes, kind: MessageKind) -> None:
    assert label_of(head).kind is kind


@pytest.mark.parametrize(("plaintext_bytes", "is_short"), [(13, True), (80, False)])
def test_a_tls_record_can_be_too_short_for_http1(plaintext_bytes: int, is_short: bool) -> None:
    assert label_of(tls(23, plaintext_bytes)).is_short_record is is_short


def test_a_tls_record_of_the_size_of_flow_control_is_suspect_only_without_a_reply() -> None:
    assert not label_of(tls(23, len(postgres_query("COMMIT;")))).looks_multiplexed
    assert label_of(tls(23, len(http2(8, 0, 0, bytes(4)))) + tls(23, 80)).looks_multiplexed


QUERIES_WITH_SECRETS = [
    f"SELECT '{SECRET}'",
    f"SELECT 'it''s {SECRET}'",
    rf"SELECT 'it\'s {SECRET}'",
    rf"SELECT 'a\', '{SECRET}'",
    rf"SELECT 'a\\', '{SECRET}'",
    f"SELECT 1 -- it's {SECRET}\n, '{SECRET}'",
    f"SELECT /* it's {SECRET} */ '{SECRET}'",
]
POSTGRES_QUERIES_WITH_SECRETS = [
    f"SELECT $a$ $$ {SECRET} $a$",
    rf"SELECT E'\'{SECRET}'",
    f"SELECT /* /* */ {SECRET} */ 1",
]
MYSQL_QUERIES_WITH_SECRETS = [
    f'SELECT "{SECRET}"',
    rf'SELECT "a\"{SECRET}"',
    f"""SELECT '5" nail', "it's {SECRET}" """,
    f"SELECT 1 # {SECRET}",
    f"SELECT 1 # it's\n, '{SECRET}'",
    f"SELECT `it's`, '{SECRET}'",
    f"SELECT 1--'\n{SECRET}'",
    f'SELECT /* " */ "{SECRET}"',
    f"SELECT /*!50000 'a*/b', */ '{SECRET}'",
    f"SELECT /*!99999 ' */ '{SECRET}'",
    f'SELECT /*M! "a*/b", */ "{SECRET}"',
    f"SELECT /*! 1 # */ '\n, */ '{SECRET}'",
    f"SELECT /*+ SET_VAR(a='*/') */ '{SECRET}'",
]


@pytest.mark.parametrize(
    "message",
    [
        http(f"/a?next=/{SECRET}"),
        http(f"/index.php?next={SECRET}&{SECRET}"),
        http(f"/a#/{SECRET}"),
        http(f"/a;session=/{SECRET}"),
        http(f"http://example.com?next=/{SECRET}"),
        fastcgi(f"/a?next=/{SECRET}"),
        fastcgi(f"/a;session=/{SECRET}"),
        redis("AUTH", SECRET),
        pytest.param(f"GET {SECRET}\r\n".encode(), id="an inline command of Redis"),
        redis("BLPOP", SECRET, "0"),
        redis("XREAD", "BLOCK", "0", "STREAMS", SECRET),
        postgres(b"B", b"\0\0\0\0\0\x01\0\0\0\x06" + SECRET.encode()),
        postgres(b"p", SECRET.ljust(17, "x").encode() + b"\0"),
        postgres(b"d", SECRET.ljust(18, "x").encode()),
        pytest.param(b"\x30\0\0\0\x03" + SECRET.encode(), id="another length-prefixed protocol"),
        *map(postgres_query, QUERIES_WITH_SECRETS + POSTGRES_QUERIES_WITH_SECRETS),
        *map(mysql_query, QUERIES_WITH_SECRETS + MYSQL_QUERIES_WITH_SECRETS),
    ],
)
def test_no_secret_reaches_a_label_wherever_the_message_is_cut(message: bytes) -> None:
    names = {label_of(message[:length]).name for length in range(len(message) + 1)}

    assert [name for name in names if SECRET[:3] in name] == []


@given(
    st.lists(st.tuples(st.sampled_from("'\""), st.text("'\"\\`#-/*$\n Z", max_size=8)), max_size=4),
    st.booleans(),
    st.integers(0, 100),
)
def test_no_mysql_string_reaches_a_label(
    strings: list[tuple[str, str]], escapes_with_backslash: bool, length: int
) -> None:
    def literal(quote: str, text: str) -> str:
        if escapes_with_backslash:
            return quote + text.replace("\\", "\\\\").replace(quote, "\\" + quote) + "Z" + quote
        return quote + text.replace(quote, 2 * quote) + "Z" + quote

    message = mysql_query("SELECT " + ", ".join(literal(*string) for string in strings))

    assert "Z" not in label_of(message[:length]).name


PREFIXES = [
    b"",
    b"GET /",
    b"GET http://",
    fastcgi("/" + "a" * 300).partition(b"/")[0],
    b"*2\r\n$5\r\nXREAD",
    b"Q\0\0\x02\0SELECT ",
    b"P\0\0\x02\0",
    b"B\0\0\x02\0\0",
    b"\xff\x02\0\0\x03",
    b"\xff\x02\0\0\x03SELECT ",
    b"\x17\x03\x03",
]


def assert_is_printable_and_bounded(label: RequestLabel) -> None:
    assert label.name.replace("…", "").isascii()
    assert label.name.isprintable()
    assert len(label.name) <= MAX_LABEL_LENGTH


@given(st.sampled_from(PREFIXES), st.binary(max_size=HEAD_BYTES))
def test_any_bytes_get_a_printable_and_bounded_label(prefix: bytes, rest: bytes) -> None:
    assert_is_printable_and_bounded(label_of(prefix + rest))


@pytest.mark.parametrize("prefix", PREFIXES)
def test_repetitive_bytes_do_not_make_a_pattern_backtrack(prefix: bytes) -> None:
    """A pattern with exponential cost would never finish."""
    units = b"a aB / /* */ ' '' \" \\ \\' ` $ $a ( ?, 1e -- # \0 \x1b[ \xff *1\r\n \t".split(b" ")
    heads = ((prefix + unit * HEAD_BYTES)[: HEAD_BYTES - 1] + b"!" for unit in units)

    for label in map(label_of, heads):
        assert_is_printable_and_bounded(label)
