"""Requests out of bytes, however they are cut, and lengths that nobody may claim."""

from __future__ import annotations

from itertools import pairwise

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvtop.workload.node.main import Node
from kvtop.workload.resp.parser import (
    MAX_REQUEST,
    UNTRUSTED_BYTES,
    UNTRUSTED_WORDS,
    RequestParser,
)
from tests.workload.node.exchange import exchange

requests = st.lists(st.lists(st.binary(max_size=50), min_size=1, max_size=5), max_size=5)


def encode(request: list[bytes]) -> bytes:
    """As clients send it."""
    return b"*%d\r\n" % len(request) + b"".join(b"$%d\r\n%b\r\n" % (len(w), w) for w in request)


@given(requests, st.lists(st.integers(1, 400), max_size=8), st.booleans())
def test_requests_come_out_however_they_are_cut(
    sent: list[list[bytes]], cuts: list[int], trusted: bool
) -> None:
    data = b"".join(encode(request) + b"*0\r\n\r\nPING  x\n" for request in sent)
    parser = RequestParser(trusted)
    edges = [0, *sorted(cuts), len(data)]
    found = [request for start, end in pairwise(edges) for request in parser.feed(data[start:end])]
    assert found == [part for request in sent for part in (request, [b"PING", b"x"])]


def _problem(parser: RequestParser, *pieces: bytes) -> str:
    with pytest.raises(ValueError) as caught:
        for piece in pieces:
            list(parser.feed(piece))
    return str(caught.value)


def test_a_stranger_may_claim_little() -> None:
    for header in (b"*%d\r\n" % (UNTRUSTED_WORDS + 1), b"*500000000\r\n"):
        assert _problem(RequestParser(False), header) == "unauthenticated multibulk length"
    big = b"*2\r\n$3\r\nSET\r\n$%d\r\n" % (UNTRUSTED_BYTES + 1)
    assert _problem(RequestParser(False), big) == "unauthenticated bulk length"
    assert list(RequestParser(True).feed(big)) == []


def test_nobody_may_claim_what_no_request_has() -> None:
    assert _problem(RequestParser(True), b"*500000000\r\n") == "invalid multibulk length"
    assert _problem(RequestParser(True), b"*2\r\n*500000000\r\n") == "expected '$', got '*'"
    assert _problem(RequestParser(True), b"*1\r\n$%d\r\n" % (MAX_REQUEST + 1)) == (
        "invalid bulk length"
    )
    assert _problem(RequestParser(True), encode([b"x" * (MAX_REQUEST // 2)] * 3)) == (
        "invalid bulk length"
    )
    small = b"$%d\r\n%b\r\n" % (UNTRUSTED_BYTES, b"x" * UNTRUSTED_BYTES)
    words = [small] * (MAX_REQUEST // UNTRUSTED_BYTES + 1)
    assert _problem(RequestParser(True), b"*5000\r\n", *words) == "the request is too long"
    assert _problem(RequestParser(True), b"*" + b"1" * 40) == "invalid length"
    assert _problem(RequestParser(True), b"x" * (64 << 10)) == "too big inline request"


async def test_a_password_lifts_the_limit_for_what_follows_at_once(node: Node) -> None:
    node.resp_server.password = b"secret"
    value = b"x" * (2 * UNTRUSTED_BYTES)
    sent = [[b"AUTH", b"secret"], [b"SET", b"a", value], [b"STRLEN", b"a"], [b"QUIT"]]
    assert await exchange(node, b"".join(map(encode, sent))) == b"+OK\r\n+OK\r\n:%d\r\n+OK\r\n" % (
        len(value)
    )
    refused = await exchange(node, b"".join(map(encode, sent[1:])))
    assert refused == b"-ERR Protocol error: unauthenticated bulk length\r\n"
