"""Requests are named from their first bytes, and nothing secret gets into a name."""

from __future__ import annotations

import struct
from collections.abc import Callable

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvtop.collectors.requests.labels import (
    MAX_LABEL_LENGTH,
    RequestLabel,
    Traffic,
    label_of,
    labeler_within,
)

HEAD_BYTES = 576
SECRET = "hunter"


def http(target: str, method: str = "GET") -> bytes:
    return f"{method} {target} HTTP/1.1\r\nHost: a\r\nCookie: /{SECRET}\r\n\r\n".encode()


def fastcgi(uri: str) -> bytes:
    def length(text: str) -> bytes:
        return bytes([len(text)]) if len(text) < 128 else struct.pack(">I", 1 << 31 | len(text))

    def record(kind: int, content: bytes) -> bytes:
        return struct.pack(">BBHHBx", 1, kind, 1, len(content), 0) + content

    pairs = {"REQUEST_METHOD": "GET", "CONTENT_TYPE": "", "REQUEST_URI": uri, "HTTP_X": SECRET}
    encoded = (length(key) + length(text) + (key + text).encode() for key, text in pairs.items())
    return record(1, b"\0\x01" + bytes(6)) + record(4, b"".join(encoded))


def redis(*words: str) -> bytes:
    return (f"*{len(words)}\r\n" + "".join(f"${len(w)}\r\n{w}\r\n" for w in words)).encode()


def postgres(kind: bytes, body: bytes) -> bytes:
    return kind + struct.pack(">I", len(body) + 4) + body


def postgres_query(text: str) -> bytes:
    return postgres(b"Q", text.encode() + b"\0")


def postgres_parse(text: str) -> bytes:
    return postgres(b"P", b"s1\0" + text.encode() + b"\0\0\0") + postgres(b"S", b"")


def mysql(payload: bytes, sequence: int = 0) -> bytes:
    return len(payload).to_bytes(3, "little") + bytes([sequence]) + payload


def mysql_query(text: str) -> bytes:
    return mysql(b"\x03" + text.encode())


def mysql8_query(text: str) -> bytes:
    return mysql(b"\x03\0\x01" + text.encode())


def mysql_prepare(text: str) -> bytes:
    return mysql(b"\x16" + text.encode())


def tls(content_type: int, plaintext_bytes: int) -> bytes:
    length = plaintext_bytes + 17
    return struct.pack(">BHH", content_type, 0x0303, length) + b"\xa5" * length


def http2(kind: int, flags: int, stream: int, payload: bytes) -> bytes:
    return len(payload).to_bytes(3, "big") + struct.pack(">BBI", kind, flags, stream) + payload


def named(name: str) -> RequestLabel:
    return RequestLabel(Traffic.REQUEST, name)


POSTGRES_ENCODINGS = postgres_query, postgres_parse
MYSQL_ENCODINGS = mysql_query, mysql8_query, mysql_prepare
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
        ("/a/b/c/d/e/f", "/a/b/c/d/…"),
        ("/xmlrpc.php", "/xmlrpc.php"),
        ("/api/getUserName", "/api/getUserName"),
        ("/search?q=" + "x" * 200, "/search"),
    ],
)
def test_a_path_becomes_a_route(encode: Encoding, target: str, route: str) -> None:
    assert label_of(encode(target)) == named(f"GET {route}")


@pytest.mark.parametrize("encode", [http, fastcgi])
@pytest.mark.parametrize(
    "token",
    ["sk_live_4eC39HqLyjW", "deadbeefcafe", "aBCdEFgHi", "MFRGAZDEOTQW", "qzxkvbnmaw", "a%40b"],
)
def test_a_token_in_a_path_is_hidden(encode: Encoding, token: str) -> None:
    assert label_of(encode(f"/reset/{token}")) == named("GET /reset/{id}")


@pytest.mark.parametrize(
    ("head", "name"),
    [
        (http("/cart", "POST"), "POST /cart"),
        (http("http://ann:pw@example.com/cart"), "GET /cart"),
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
        (postgres_query('SELECT "Name" FROM t WHERE a = $1'), 'SELECT "Name" FROM t WHERE a = $1'),
        (postgres_query("/* " + "x" * HEAD_BYTES)[:HEAD_BYTES], "query"),
        (mysql_query("SELECT `it's#` FROM t"), "SELECT `its#` FROM t"),
        (mysql_query('# it\'s\nSELECT a FROM t WHERE b LIKE"x"'), "SELECT a FROM t WHERE b LIKE?"),
        (mysql(b"\x17" + struct.pack("<IBI", 7, 0, 1) + bytes(90)), "prepared statement"),
        (mysql(struct.pack("<IIB23x", 0xA685, 1 << 24, 45) + b"ann\0", sequence=1), "connect"),
    ],
)
def test_a_request_is_named(head: bytes, name: str) -> None:
    assert label_of(head) == named(name)


@pytest.mark.parametrize("encode", [*POSTGRES_ENCODINGS, *MYSQL_ENCODINGS])
def test_a_query_is_normalized(encode: Encoding) -> None:
    query = "/* app */ SELECT a,\n  b FROM t1 WHERE c IN (1, 2.5, 'x') AND d = 'it''s';"

    assert label_of(encode(query)) == named("SELECT a, b FROM t1 WHERE c IN (?) AND d = ?")


@pytest.mark.parametrize("encode", [*POSTGRES_ENCODINGS, *MYSQL_ENCODINGS])
def test_the_length_of_a_query_is_never_mistaken_for_another_protocol(encode: Encoding) -> None:
    heads = (encode("SELECT a".ljust(length))[:HEAD_BYTES] for length in range(8, 800))

    assert set(map(label_of, heads)) == {named("SELECT a")}


def test_only_the_first_bytes_are_examined_once_the_budget_is_spent() -> None:
    query = f"SELECT {'a, ' * 20}z FROM t"

    assert labeler_within(1000)(postgres_query(query)) == named(query)
    assert "FROM" not in labeler_within(0)(postgres_query(query)).name


def test_a_long_query_keeps_its_beginning_and_its_end() -> None:
    name = label_of(postgres_query(f"SELECT {'a_column, ' * 30}z FROM t ORDER BY rand()")).name

    assert len(name) == MAX_LABEL_LENGTH
    assert name.startswith("SELECT a_column")
    assert name.endswith("FROM t ORDER BY rand()")


@pytest.mark.parametrize(
    ("head", "traffic"),
    [
        (redis("BLPOP", "jobs", "0"), Traffic.LONG_POLL),
        (redis("XREADGROUP", "GROUP", "g", "c", "block", "0"), Traffic.LONG_POLL),
        (redis("SUBSCRIBE", "news"), Traffic.CONTROL),
        (postgres(b"X", b""), Traffic.CONTROL),
        (postgres(b"d", b"1\tann\n"), Traffic.CONTROL),
        (mysql(b"\x01"), Traffic.CONTROL),
        (mysql(b"\x19" + bytes(4)), Traffic.CONTROL),
        pytest.param(tls(22, 200), Traffic.CONTROL, id="TLS handshake"),
        pytest.param(tls(23, 2), Traffic.CONTROL, id="TLS alert"),
        pytest.param(b"\x81\x85maskhello", Traffic.CONTROL, id="WebSocket text"),
        pytest.param(b"\x89\x80mask", Traffic.CONTROL, id="WebSocket ping"),
        (b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n", Traffic.MULTIPLEXED),
        pytest.param(http2(1, 5, 3, b"\x82\x86\x84"), Traffic.MULTIPLEXED, id="HEADERS"),
        pytest.param(http2(0, 1, 3, b"body"), Traffic.MULTIPLEXED, id="DATA"),
        pytest.param(http2(4, 1, 0, b""), Traffic.MULTIPLEXED, id="SETTINGS"),
        pytest.param(http2(6, 0, 0, bytes(8)), Traffic.MULTIPLEXED, id="PING"),
        pytest.param(http2(8, 0, 0, b"\0\0\x10\0"), Traffic.MULTIPLEXED, id="WINDOW_UPDATE"),
        pytest.param(http2(1, 5, 2, b"\x82"), Traffic.OPAQUE, id="even stream"),
        pytest.param(b"get key\r\n", Traffic.OPAQUE, id="memcached"),
        (b"", Traffic.OPAQUE),
    ],
)
def test_other_traffic_is_told_from_requests(head: bytes, traffic: Traffic) -> None:
    assert label_of(head).traffic is traffic


@pytest.mark.parametrize(("plaintext_bytes", "is_short"), [(13, True), (80, False)])
def test_tls_records_too_short_for_http1_look_multiplexed(
    plaintext_bytes: int, is_short: bool
) -> None:
    assert label_of(tls(23, plaintext_bytes)) == (Traffic.OPAQUE, "", " (TLS)", is_short)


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
]


@pytest.mark.parametrize(
    "message",
    [
        http(f"/a?next=/{SECRET}"),
        http(f"/a#/{SECRET}"),
        http(f"/a;session=/{SECRET}"),
        http(f"http://example.com?next=/{SECRET}"),
        fastcgi(f"/a?next=/{SECRET}"),
        fastcgi(f"/a;session=/{SECRET}"),
        redis("AUTH", SECRET),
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


def test_a_request_for_a_thread_dump_is_not_a_client_request() -> None:
    assert label_of(b"1\0threaddump\0\0\0\0").traffic is Traffic.CONTROL
