"""Keys and values up to the stated limits are stored, and larger ones are refused by name."""

from __future__ import annotations

import pytest
from redis.asyncio import Redis
from redis.exceptions import ResponseError

from kvtop.cli.main import main
from kvtop.workload.clerk.clerk import Clerk, Refused
from kvtop.workload.node.limits import MAX_KEY_BYTES, MAX_VALUE_BYTES, SIZE_LIMITS
from kvtop.workload.rpc.frames import MAX_FRAME

pytestmark = pytest.mark.live

each_excess = pytest.mark.parametrize(
    ("key_bytes", "value_bytes"),
    [(MAX_KEY_BYTES + 1, 1), (1, MAX_VALUE_BYTES + 1), (1, 2 * MAX_FRAME), (2 * MAX_FRAME, 1)],
)


async def test_the_largest_key_and_value_are_stored(clerk: Clerk, client: Redis) -> None:
    key, value = b"k" * MAX_KEY_BYTES, b"v" * MAX_VALUE_BYTES

    await clerk.put(key, value)

    assert await client.get(key) == value
    with pytest.raises(Refused, match=str(MAX_VALUE_BYTES)):
        await clerk.append(key, b"v")


@each_excess
@pytest.mark.parametrize("operation", ["put", "append"])
async def test_a_clerks_write_is_refused(
    clerk: Clerk, operation: str, key_bytes: int, value_bytes: int
) -> None:
    with pytest.raises(Refused, match=SIZE_LIMITS):
        await getattr(clerk, operation)(b"k" * key_bytes, b"v" * value_bytes)

    await clerk.put(b"next", b"1")
    assert await clerk.scan() == [(b"next", b"1")]


@each_excess
async def test_a_redis_write_is_refused(client: Redis, key_bytes: int, value_bytes: int) -> None:
    with pytest.raises(ResponseError, match=SIZE_LIMITS):
        await client.set(b"k" * key_bytes, b"v" * value_bytes)


def test_an_oversized_key_is_a_usage_error(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["kv", "put", "k" * (MAX_KEY_BYTES + 1), "v"]) == 2
    assert SIZE_LIMITS in capsys.readouterr().err


async def test_reading_an_oversized_key_is_refused(clerk: Clerk, client: Redis) -> None:
    key = b"k" * (MAX_KEY_BYTES + 1)

    with pytest.raises(Refused, match=SIZE_LIMITS):
        await clerk.get(key)
    with pytest.raises(ResponseError, match=SIZE_LIMITS):
        await client.get(key)
