"""The client for etcd's JSON gateway, against canned responses."""

from __future__ import annotations

from contextlib import suppress

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvtop.util.http_client import HttpError
from kvtop.workload.etcd.api import EtcdRefused, MemberStatus, fetch_status, put
from tests.util.canned_http import TIMEOUT, CannedServer, connected_to, sized

STATUS = (
    b'{"header":{"cluster_id":"1","member_id":"55","raft_term":"2"},"version":"3.4.23",'
    b'"dbSize":"7147520","leader":"55","raftIndex":"18920","raftTerm":"2",'
    b'"raftAppliedIndex":"18919","dbSizeInUse":"7147000"}'
)


@pytest.mark.live
async def test_member_status_is_parsed() -> None:
    async with connected_to(CannedServer(sized(STATUS))) as connection:
        status = await fetch_status(connection, TIMEOUT)

    assert status == MemberStatus(
        member=55,
        leader=55,
        term=2,
        commit=18920,
        applied=18919,
        db_size=7147520,
        version="3.4.23",
        errors=(),
    )


@pytest.mark.live
@pytest.mark.parametrize(
    "body", [b"[]", b'{"header":{}}', pytest.param(b"[" * 100_000, id="deeply nested")]
)
async def test_malformed_status_raises_http_error(body: bytes) -> None:
    async with connected_to(CannedServer(sized(body))) as connection:
        with pytest.raises(HttpError, match="not the status of an etcd member"):
            await fetch_status(connection, TIMEOUT)


@pytest.mark.live
@pytest.mark.parametrize(
    ("status", "body", "error_type", "message"),
    [
        (b"503 x", b'{"error":"etcdserver: no leader","code":14}', HttpError, "no leader"),
        (b"400 x", b'{"error":"request is too large"}', EtcdRefused, "too large"),
        (b"404 Not Found", b"<html>", EtcdRefused, "HTTP status 404"),
    ],
)
async def test_error_response_raises_with_the_message_from_etcd(
    status: bytes, body: bytes, error_type: type[HttpError], message: str
) -> None:
    async with connected_to(CannedServer(sized(body, status))) as connection:
        with pytest.raises(HttpError, match=message) as caught:
            await fetch_status(connection, TIMEOUT)

    assert caught.type is error_type


@pytest.mark.live
async def test_put_encodes_key_and_value_as_base64() -> None:
    server = CannedServer(sized(b"{}"))

    async with connected_to(server) as connection:
        await put(connection, b"k\0", b"\xff", TIMEOUT)

    assert server.requests[0].endswith(b'{"key":"awA=","value":"/w=="}')


status_fields = st.sampled_from(("header", "member_id", "leader", "raftIndex", "version"))
json_documents = st.recursive(
    st.none() | st.integers() | st.text(),
    lambda children: st.lists(children) | st.dictionaries(status_fields, children),
)


@given(json_documents)
def test_arbitrary_json_is_a_status_or_raises_value_error(document: object) -> None:
    with suppress(ValueError):
        MemberStatus.from_json(document)
