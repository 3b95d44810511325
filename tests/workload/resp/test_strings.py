"""The basic string commands through redis-py. Unlike the differential test, no Redis is needed."""

from __future__ import annotations

import asyncio

import pytest
from redis.asyncio import Redis

pytestmark = pytest.mark.live


async def test_set_value_can_be_read_back(client: Redis) -> None:
    assert await client.get("a") is None
    assert await client.set("a", b"\r\n\x00")

    assert await client.get("a") == b"\r\n\x00"
    assert await client.type("a") == b"string"


async def test_counters_are_strings(client: Redis) -> None:
    assert await client.incr("a") == 1
    assert await client.decrby("a", 4) == -3
    assert await client.append("a", "xyz") == len("-3xyz")
    assert await client.strlen("a") == len("-3xyz")


async def test_multi_key_commands_skip_missing_keys(client: Redis) -> None:
    assert await client.mset({"a": "1", "b": "2", "c": "3"})

    assert await client.mget("a", "missing", "b") == [b"1", None, b"2"]
    assert await client.exists("a", "missing", "a") == 2
    assert await client.delete("a", "b", "missing") == 2
    assert await client.dbsize() == 1


async def test_key_that_expired_for_readers_has_expired_for_writers(client: Redis) -> None:
    keys = [f"k{number}" for number in range(50)]
    for milliseconds, key in enumerate(keys, 1):
        await client.set(key, "1", px=milliseconds)
    await client.set("stays", "1")
    async with asyncio.timeout(30):
        while await client.exists(*keys):  # noqa: ASYNC110
            await asyncio.sleep(0.01)

    assert await client.set("k7", "2", nx=True)
    assert await client.keys("*") == [b"k7", b"stays"]
