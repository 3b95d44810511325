"""The RESP server of a real node: redis-py as it is, and raw bytes."""

from __future__ import annotations

import asyncio
import fnmatch
import shutil
from typing import Any, cast

import pytest
import redis.asyncio
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from kvtop.workload.node.limits import MAX_READ_BYTES
from kvtop.workload.node.main import Node
from kvtop.workload.resp.commands import MAX_CURSORS
from kvtop.workload.resp.glob import matcher
from tests.collectors.helpers import until
from tests.workload.node.exchange import exchange


async def test_keys_and_scan(client: redis.asyncio.Redis) -> None:
    await client.mset({f"key{number:03}": "v" for number in range(57)} | {"other": "v"})
    assert await client.keys("oth*") == [b"other"]
    found = [key async for key in client.scan_iter("key*", count=10)]
    assert sorted(found) == [b"key%03d" % number for number in range(57)]
    with pytest.raises(redis.ResponseError, match="cursor"):
        await client.scan(cursor=987654)


async def test_information(client: redis.asyncio.Redis) -> None:
    info = await client.info()
    assert info["raft_role"] == "leader"
    assert info["role"] == "master"
    assert info["raft_term"] >= 1
    assert await client.config_get("append*") == {"appendonly": "yes", "appendfsync": "always"}
    assert await client.config_get("save") == {"save": ""}
    assert await client.config_get("maxmemory") == {}


async def test_the_state_of_the_cluster_as_redis_tells_it(node: Node) -> None:
    answer = await exchange(node, b"CLUSTER INFO\r\nCOMMAND COUNT\r\nCOMMAND\r\nQUIT\r\n")
    assert b"cluster_state:ok" in answer
    count = len(node.resp_server.commands)
    assert b":%d\r\n*%d\r\n" % (count, count) in answer


async def test_a_password_is_asked_for(node: Node) -> None:
    node.resp_server.password = b"secret"
    refused = await exchange(node, b"GET a\r\nAUTH wrong\r\nSET a 1\r\nQUIT\r\n")
    assert refused.split(b"\r\n")[:3] == [
        b"-NOAUTH Authentication required.",
        b"-WRONGPASS invalid username-password pair or user is disabled.",
        b"-NOAUTH Authentication required.",
    ]
    async with redis.asyncio.Redis(
        host="127.0.0.1", port=node.resp_server.port, protocol=2, password="secret"
    ) as client:
        assert await client.get("a") is None
        assert await client.set("a", "1")


async def test_garbage_ends_its_connection_alone(node: Node, client: redis.asyncio.Redis) -> None:
    await client.set("a", "1")
    for garbage in (b"*1\r\n:5\r\n", b"*x\r\n", b"*1\r\n$-5\r\n", b"*2\r\n$3\r\nGET\r\n*0\r\n"):
        answer = await exchange(node, b"*1\r\n$4\r\nPING\r\n" + garbage)
        assert answer.startswith(b"+PONG\r\n-ERR Protocol error"), garbage
    assert await client.get("a") == b"1"


@settings(suppress_health_check=[HealthCheck.function_scoped_fixture], max_examples=60)
@given(st.lists(st.binary(max_size=40), max_size=4))
async def test_any_bytes_leave_the_node_unharmed(node: Node, pieces: list[bytes]) -> None:
    _, writer = await asyncio.open_connection("127.0.0.1", node.resp_server.port)
    for piece in pieces:
        writer.write(piece)
        await asyncio.sleep(0)
    writer.close()
    assert (await exchange(node, b"*1\r\n$4\r\nPING\r\n", b"\r\n")) == b"+PONG\r\n"


@pytest.mark.e2e
@pytest.mark.skipif(not shutil.which("redis-benchmark"), reason="redis-tools are not installed")
async def test_redis_cli_and_redis_benchmark_work_as_they_are(node: Node) -> None:
    port = str(node.resp_server.port)
    cli = await asyncio.create_subprocess_exec(
        *("redis-cli", "-p", port, "SET", "k", "v"), stdout=asyncio.subprocess.PIPE
    )
    assert (await cli.communicate())[0] == b"OK\n"
    benchmark = await asyncio.create_subprocess_exec(
        *("redis-benchmark", "-p", port, "-n", "500", "-P", "4", "--csv"),
        *("-t", "ping,set,get,incr,mset"),
        stdout=asyncio.subprocess.PIPE,
    )
    lines = (await benchmark.communicate())[0].decode().splitlines()
    assert benchmark.returncode == 0
    assert {line.split('"')[1] for line in lines[1:]} == {
        *("PING_INLINE", "PING_MBULK", "SET", "GET", "INCR", "MSET (10 keys)")
    }


letters = st.text("ab", max_size=8)


@given(st.text("ab*?", max_size=8), letters)
def test_agrees_with_fnmatch(pattern: str, text: str) -> None:
    assert bool(matcher(pattern.encode())(text.encode())) == fnmatch.fnmatchcase(text, pattern)


@pytest.mark.parametrize(
    ("pattern", "text", "expected"),
    [
        (b"h[ae]llo", b"hallo", True),
        (b"h[ae]llo", b"hillo", False),
        (b"h[^e]llo", b"hello", False),
        (b"h[^e]llo", b"hallo", True),
        (b"h[a-c]llo", b"hbllo", True),
        (b"h[c-a]llo", b"hbllo", True),
        (b"\\*", b"*", True),
        (b"\\*", b"x", False),
        (b"[\\]]", b"]", True),
        (b"[a", b"a", True),
        (b"a\\", b"a\\", True),
        (b"", b"", True),
        (b"*", b"\xff\x00\n", True),
    ],
)
def test_has_the_corners_of_redis(pattern: bytes, text: bytes, expected: bool) -> None:
    assert bool(matcher(pattern)(text)) is expected


def test_many_stars_do_not_explode() -> None:
    assert not matcher(b"*a" * 500 + b"b")(b"a" * 2000)


@given(st.binary(max_size=20), st.binary(max_size=20))
def test_any_pattern_is_harmless(pattern: bytes, text: bytes) -> None:
    matcher(pattern)(text)


async def test_a_client_that_does_not_read_costs_little(
    node: Node, client: redis.asyncio.Redis
) -> None:
    value, reads = b"x" * (1 << 20), 64
    await client.set("big", value)
    before = set(node.resp_server.connections)
    reader, writer = await asyncio.open_connection("127.0.0.1", node.resp_server.port)
    writer.write(b"GET big\r\n" * reads + b"SET big 1\r\nGET big\r\nQUIT\r\n")
    (connection,) = await until(lambda: node.resp_server.connections.keys() - before)
    transport = cast(Any, connection).transport
    await until(transport.get_write_buffer_size)
    for _ in range(100):  # time enough to answer all, if it did
        await client.get("other")
        assert transport.get_write_buffer_size() < 4 * len(value)
    answer = await reader.read()
    assert answer == b"$%d\r\n%b\r\n" % (len(value), value) * reads + b"+OK\r\n$1\r\n1\r\n+OK\r\n"
    writer.close()


async def test_one_scan_does_not_forget_another(client: redis.asyncio.Redis) -> None:
    await client.mset({f"{number:03}": "" for number in range(200)})
    cursor, found = await client.scan(count=10)
    others = client.pipeline(transaction=False)
    for _ in range(MAX_CURSORS - 2):
        others.scan(count=1)
    await others.execute()
    assert len([key async for key in client.scan_iter(count=10)]) == 200
    while cursor:
        cursor, more = await client.scan(cursor, count=10)
        found += more
    assert len(found) == 200


async def test_mget_has_a_size(client: redis.asyncio.Redis) -> None:
    await client.set("big", b"x" * (MAX_READ_BYTES // 2))
    assert len(await client.mget("big", "no")) == 2
    with pytest.raises(redis.ResponseError, match="use fewer keys"):
        await client.mget("big", "big", "big")
