"""The basic string commands through redis-py. Unlike the differential test, no Redis is needed."""

from __future__ import annotations

import pytest
from redis.asyncio import Redis

from kvtop.workload.node.main import Node
from tests.workload.node.exchange import exchange

pytestmark = pytest.mark.live


async def test_set_value_can_be_read_back(client: Redis) -> None:
    assert await client.get("a") is None
    assert await client.set("a", b"\r\n\x00")

    assert await client.get("a") == b"\r\n\x00"


async def test_counters_are_strings(client: Redis) -> None:
    assert await client.incr("a") == 1
    assert await client.incrby("a", -4) == -3
    assert await client.append("a", "xyz") == len("-3xyz")


async def test_delete_says_whether_the_key_existed(client: Redis) -> None:
    await client.set("a", "1")

    assert [await client.delete("a"), await client.delete("a")] == [1, 0]


@pytest.mark.parametrize(
    "commands", [b"SET a 2 EX 9", b"DEL a b", b"MSET a 2", b"MULTI\r\nSET a 2\r\nEXEC"]
)
async def test_an_unsupported_write_changes_nothing(
    node: Node, client: Redis, commands: bytes
) -> None:
    await client.set("a", "1")

    response = await exchange(node, commands + b"\r\nQUIT\r\n")

    assert response.startswith(b"-ERR ")
    assert await client.get("a") == b"1"


async def test_key_expiry_is_refused_as_unsupported(node: Node) -> None:
    response = await exchange(node, b"SET a 2 NX px 9\r\nQUIT\r\n")

    assert response.startswith(b"-ERR key expiry is not supported")
