"""Parsing RESP requests from arbitrarily split input, and the limits on their size."""

from __future__ import annotations

from itertools import pairwise

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvtop.workload.node.limits import SIZE_LIMITS
from kvtop.workload.node.main import Node
from kvtop.workload.resp.parser import (
    MAX_REQUEST_BYTES,
    MAX_UNAUTHENTICATED_ARG_BYTES,
    MAX_UNAUTHENTICATED_ARGS,
    RequestParser,
    RespError,
)
from kvtop.workload.resp.types import array, bulk
from tests.workload.node.exchange import exchange

requests = st.lists(st.lists(st.binary(max_size=50), min_size=1, max_size=5), max_size=5)
split_points = st.lists(st.integers(1, 400), max_size=8)
LONG_ARG = b"x" * (2 * MAX_UNAUTHENTICATED_ARG_BYTES)
LONG_ARG_HEADER = b"*2\r\n$3\r\nSET\r\n$%d\r\n" % (MAX_UNAUTHENTICATED_ARG_BYTES + 1)


def encode(*requests: list[bytes]) -> bytes:
    """Encode requests as client libraries do."""
    return b"".join(array([bulk(arg) for arg in request]) for request in requests)


def split(data: bytes, points: list[int]) -> list[bytes]:
    return [data[start:end] for start, end in pairwise([0, *sorted(points), len(data)])]


def parse(*chunks: bytes, authenticated: bool = True) -> list[list[bytes]]:
    parser = RequestParser(authenticated)
    return [request for chunk in chunks for request in parser.feed(chunk)]


@given(requests, split_points)
def test_requests_are_reassembled_however_they_are_split(
    sent: list[list[bytes]], points: list[int]
) -> None:
    assert parse(*split(encode(*sent), points)) == sent


@given(requests, split_points, st.booleans())
def test_inline_and_empty_requests_can_be_mixed_with_arrays(
    sent: list[list[bytes]], points: list[int], authenticated: bool
) -> None:
    data = b"".join(encode(request) + b"*0\r\n\r\nPING  x\n" for request in sent)

    parsed = parse(*split(data, points), authenticated=authenticated)

    assert parsed[::2] == sent
    assert parsed[1::2] == [[b"PING", b"x"]] * len(sent)


@pytest.mark.parametrize(
    ("data", "message"),
    [
        (b"*%d\r\n" % (MAX_UNAUTHENTICATED_ARGS + 1), "unauthenticated multibulk length"),
        (b"*500000000\r\n", "unauthenticated multibulk length"),
        (LONG_ARG_HEADER, "unauthenticated bulk length"),
    ],
)
def test_unauthenticated_client_is_limited_to_small_requests(data: bytes, message: str) -> None:
    with pytest.raises(RespError) as caught:
        parse(data, authenticated=False)

    assert str(caught.value) == message


def test_authenticated_client_may_announce_a_long_argument() -> None:
    assert parse(LONG_ARG_HEADER) == []


@pytest.mark.parametrize(
    ("data", "message"),
    [
        pytest.param(b"*500000000\r\n", "invalid multibulk length", id="too many arguments"),
        pytest.param(b"*2\r\n*500000000\r\n", "expected '$', got '*'", id="nested array"),
        pytest.param(b"*1\r\n$%d\r\n" % (MAX_REQUEST_BYTES + 1), SIZE_LIMITS, id="huge argument"),
        pytest.param(b"*" + b"1" * 40, "invalid length", id="endless header"),
        pytest.param(b"x" * (64 << 10), "too big inline request", id="endless inline request"),
    ],
)
def test_invalid_request_is_rejected(data: bytes, message: str) -> None:
    with pytest.raises(RespError) as caught:
        parse(data)

    assert str(caught.value) == message


def test_large_arguments_count_towards_the_request_limit() -> None:
    with pytest.raises(RespError, match=SIZE_LIMITS):
        parse(encode([b"x" * (MAX_REQUEST_BYTES // 2)] * 3))


def test_small_arguments_count_towards_the_request_limit() -> None:
    size = MAX_UNAUTHENTICATED_ARG_BYTES
    args = [bulk(b"x" * size)] * (MAX_REQUEST_BYTES // size + 1)

    with pytest.raises(RespError, match=r"^the request is too long$"):
        parse(b"*5000\r\n", *args)


@pytest.mark.live
async def test_auth_lifts_the_limits_for_the_rest_of_its_pipeline(node: Node) -> None:
    node.resp_server.password = b"secret"
    pipeline = encode([b"AUTH", b"secret"], [b"SET", b"a", LONG_ARG], [b"GET", b"a"], [b"QUIT"])

    assert await exchange(node, pipeline) == b"+OK\r\n+OK\r\n%b+OK\r\n" % bulk(LONG_ARG)


@pytest.mark.live
async def test_long_argument_before_auth_closes_the_connection(node: Node) -> None:
    node.resp_server.password = b"secret"

    response = await exchange(node, encode([b"SET", b"a", LONG_ARG], [b"QUIT"]))

    assert response == b"-ERR Protocol error: unauthenticated bulk length\r\n"
