"""MULTI and EXEC: a transaction is applied as one log entry or not at all."""

from __future__ import annotations

import pytest
import redis.asyncio

from kvtop.workload.node.limits import MAX_KEYS
from kvtop.workload.node.main import Node
from kvtop.workload.resp.server import MAX_TRANSACTION_BYTES
from tests.workload.node.exchange import exchange

pytestmark = pytest.mark.live


async def test_transaction_is_one_log_entry(node: Node, client: redis.asyncio.Redis) -> None:
    await client.set("text", "x")
    last_index_before = node.server.raft.log.last_index
    pipe = client.pipeline()
    pipe.incr("n").get("n").mget("n", "missing").append("n", "0").strlen("n").exists("n", "missing")
    pipe.incr("text").delete("n").get("n")
    results = await pipe.execute(raise_on_error=False)
    assert results[:6] == [1, b"1", [b"1", None], 2, 2, 1]
    assert isinstance(results[6], redis.ResponseError)
    assert results[7:] == [1, None]
    assert node.server.raft.log.last_index == last_index_before + 1


@pytest.mark.parametrize("invalid_command", [b"GET", b"LPUSH a 1", b"KEYS *", b"MSET a"])
async def test_error_while_queueing_aborts_the_transaction(
    node: Node, invalid_command: bytes
) -> None:
    commands = (
        b"MULTI\r\nSET a 1\r\n" + invalid_command + b"\r\nSET a 2\r\nEXEC\r\nGET a\r\nQUIT\r\n"
    )
    lines = (await exchange(node, commands)).split(b"\r\n")
    assert lines[:2] == [b"+OK", b"+QUEUED"]
    assert lines[2].startswith(b"-ERR ")
    assert lines[3:] == [
        *(b"+QUEUED", b"-EXECABORT Transaction discarded because of previous errors."),
        *(b"$-1", b"+OK", b""),
    ]


async def test_watch_is_rejected(client: redis.asyncio.Redis) -> None:
    async with client.pipeline() as pipe:
        with pytest.raises(redis.ResponseError, match="WATCH is not supported"):
            await pipe.watch("a")
    assert await client.ping()


async def test_number_of_commands_is_limited(node: Node) -> None:
    async def execute(count: int) -> bytes:
        return await exchange(node, b"MULTI\r\n" + count * b"INCR n\r\n" + b"EXEC\r\nQUIT\r\n")

    assert (await execute(MAX_KEYS)).endswith(b"\r\n:%d\r\n+OK\r\n" % MAX_KEYS)
    assert b"a transaction may have 2000 commands" in await execute(MAX_KEYS + 1)
    assert b"$4\r\n2000\r\n" in await exchange(node, b"GET n\r\nQUIT\r\n")


async def test_an_oversized_transaction_gets_its_error_once(node: Node) -> None:
    value = b"x" * (MAX_TRANSACTION_BYTES // 2)
    large_set = b"*3\r\n$3\r\nSET\r\n$1\r\na\r\n$%d\r\n%b\r\n" % (len(value), value)

    replies = await exchange(node, b"MULTI\r\n" + 2 * large_set + b"INCR n\r\nEXEC\r\nQUIT\r\n")

    assert replies.count(b"a transaction may have") == 1
    assert b"EXECABORT" in replies


async def test_total_size_of_arguments_is_limited(client: redis.asyncio.Redis) -> None:
    pipe = client.pipeline()
    for _ in range(3):
        pipe.set("a", b"x" * (MAX_TRANSACTION_BYTES // 2))
    with pytest.raises(redis.ResponseError, match="a transaction may have"):
        await pipe.execute()
    assert await client.get("a") is None


async def test_a_size_limit_rejects_the_whole_transaction(client: redis.asyncio.Redis) -> None:
    size = 7_000_000  # appending to one such value is within the limit, to two is not
    await client.set("a", bytes(size))
    await client.set("b", bytes(size))

    with pytest.raises(redis.ResponseError, match="transaction aborted"):
        await client.pipeline().append("a", "x").append("b", "x").execute()

    assert await client.strlen("a") == size
    assert await client.strlen("b") == size
