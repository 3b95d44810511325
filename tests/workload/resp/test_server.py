"""The RESP server of a real node, driven by redis-py, by Redis's tools and by raw bytes."""

from __future__ import annotations

import asyncio
from contextlib import suppress

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from redis.asyncio import Redis

from kvtop.workload.node.main import Node
from kvtop.workload.resp.types import OK, bulk
from tests.collectors.helpers import until
from tests.environment import needs_tool
from tests.workload.node.exchange import exchange

pytestmark = pytest.mark.live

PING = b"*1\r\n$4\r\nPING\r\n"
needs_redis_tools = needs_tool("redis-benchmark")


@pytest.mark.parametrize(
    ("name", "settings"),
    [
        ("appendonly", {"appendonly": "yes"}),
        ("save", {"save": ""}),
        ("maxmemory", {}),
    ],
)
async def test_config_get_describes_durability(
    client: Redis, name: str, settings: dict[str, str]
) -> None:
    assert await client.config_get(name) == settings


@pytest.mark.filterwarnings("error")
@pytest.mark.parametrize("options", [{}, {"protocol": 3}], ids=["defaults", "RESP3"])
async def test_redis_py_works(node: Node, options: dict[str, int]) -> None:
    async with Redis(host="127.0.0.1", port=node.resp_server.port, **options) as client:
        assert await client.get("a") is None
        assert await client.set("a", "1")
        assert await client.set("a", "2", nx=True) is None
        assert await client.incr("a") == 2
        assert await client.config_get("appendonly") == {"appendonly": "yes"}


async def test_hello_switches_the_protocol_of_later_replies_only(node: Node) -> None:
    response = await exchange(node, b"GET a\r\nHELLO 3\r\nHELLO 4\r\nGET a\r\nQUIT\r\n")

    assert response.startswith(b"$-1\r\n%6\r\n")
    assert response.endswith(b"-NOPROTO unsupported protocol version\r\n_\r\n+OK\r\n")


async def test_command_lists_every_command(node: Node) -> None:
    count = len(node.resp_server.commands)

    response = await exchange(node, b"COMMAND\r\nQUIT\r\n")

    assert response.startswith(b"*%d\r\n" % count)


async def test_commands_require_the_password(node: Node) -> None:
    node.resp_server.password = b"secret"

    response = await exchange(node, b"GET a\r\nAUTH wrong\r\nSET a 1\r\nQUIT\r\n")

    assert response.split(b"\r\n")[:3] == [
        b"-NOAUTH Authentication required.",
        b"-WRONGPASS invalid username-password pair or user is disabled.",
        b"-NOAUTH Authentication required.",
    ]
    port = node.resp_server.port
    async with Redis(host="127.0.0.1", port=port, protocol=2, password="secret") as client:
        assert await client.get("a") is None
        assert await client.set("a", "1")


@pytest.mark.parametrize(
    "garbage", [b"*1\r\n:5\r\n", b"*x\r\n", b"*1\r\n$-5\r\n", b"*2\r\n$3\r\nGET\r\n*0\r\n"]
)
async def test_protocol_error_closes_only_its_own_connection(
    node: Node, client: Redis, garbage: bytes
) -> None:
    await client.set("a", "1")

    response = await exchange(node, PING + garbage)

    assert response.startswith(b"+PONG\r\n-ERR Protocol error")
    assert await client.get("a") == b"1"


@settings(suppress_health_check=[HealthCheck.function_scoped_fixture], max_examples=60)
@given(st.lists(st.binary(max_size=40), max_size=4))
async def test_node_survives_arbitrary_bytes(node: Node, chunks: list[bytes]) -> None:
    _, writer = await asyncio.open_connection("127.0.0.1", node.resp_server.port)
    for chunk in chunks:
        writer.write(chunk)
        await asyncio.sleep(0)
    writer.close()

    assert await exchange(node, PING, b"\r\n") == b"+PONG\r\n"


async def test_replies_to_a_client_that_does_not_read_are_not_all_buffered(
    node: Node, client: Redis
) -> None:
    value, read_count = b"x" * (1 << 20), 64
    await client.set("big", value)
    other_connections = set(node.resp_server.connections)
    reader, writer = await asyncio.open_connection("127.0.0.1", node.resp_server.port)

    writer.write(b"GET big\r\n" * read_count + b"SET big 1\r\nGET big\r\nQUIT\r\n")

    (connection,) = await until(lambda: node.resp_server.connections.keys() - other_connections)
    transport = connection.transport
    assert transport is not None
    await until(transport.get_write_buffer_size)
    for _ in range(100):  # enough event-loop iterations to have buffered every reply
        await client.get("other")
        assert transport.get_write_buffer_size() < 4 * len(value)
    assert await reader.read() == bulk(value) * read_count + OK + bulk(b"1") + OK
    writer.close()


async def test_incomplete_request_is_counted_even_if_parsing_is_deferred(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvtop.workload.rpc.flow.MAX_PARTIAL_REQUEST_BYTES", 1 << 20)
    monkeypatch.setattr("kvtop.workload.resp.server._TIME_SLICE_SECONDS", 0.0)  # as if overloaded
    reader, writer = await asyncio.open_connection("127.0.0.1", node.resp_server.port)

    writer.write(b"*2\r\n$3\r\nGET\r\n$%d\r\n" % (4 << 20) + bytes(2 << 20))

    with suppress(ConnectionError):
        assert await asyncio.wait_for(reader.read(), 20) == b""
    writer.close()


async def run_redis_tool(program: str, node: Node, *arguments: str) -> str:
    process = await asyncio.create_subprocess_exec(
        program, "-p", str(node.resp_server.port), *arguments, stdout=asyncio.subprocess.PIPE
    )
    output, _ = await process.communicate()
    assert process.returncode == 0
    return output.decode()


@needs_redis_tools
async def test_redis_cli_can_write(node: Node) -> None:
    assert await run_redis_tool("redis-cli", node, "SET", "k", "v") == "OK\n"


@needs_redis_tools
async def test_redis_benchmark_completes_its_string_tests(node: Node) -> None:
    options = ("-n", "500", "-P", "4", "--csv", "-t", "ping,set,get,incr")

    _header, *rows = (await run_redis_tool("redis-benchmark", node, *options)).splitlines()

    completed = {row.split('"')[1] for row in rows}
    assert completed == {"PING_INLINE", "PING_MBULK", "SET", "GET", "INCR"}
