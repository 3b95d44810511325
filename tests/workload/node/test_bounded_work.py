"""No single request may keep a node from sending its heartbeats."""

from __future__ import annotations

import asyncio
import time
from contextlib import closing

import pytest
import redis.asyncio

from kvtop.workload.clerk.clerk import Clerk, Cluster
from kvtop.workload.node.backups import CHUNK_BYTES
from kvtop.workload.node.limits import MAX_VALUE_BYTES
from kvtop.workload.node.main import Node
from kvtop.workload.rpc import kv_pb2 as kv
from kvtop.workload.rpc.envelope_pb2 import Request
from kvtop.workload.rpc.frames import (
    MAX_BATCH_BYTES,
    TIME_SLICE_SECONDS,
    VERSION_PREFIX,
    pack_frame,
)
from kvtop.workload.rpc.provider import MAX_UNSENT, PendingCall
from kvtop.workload.rpc.results import parse_result
from tests.collectors.helpers import until
from tests.workload.harness import PATIENCE
from tests.workload.node.exchange import exchange


def request_frame(method: str, *bodies: bytes) -> bytes:
    return pack_frame(1, Request(method=VERSION_PREFIX + method, bodies=bodies).SerializeToString())


@pytest.mark.live
async def test_event_loop_runs_between_slow_requests_that_arrive_together(node: Node) -> None:
    events: list[str] = []

    def slow(call: PendingCall) -> None:
        events.append("request")
        asyncio.get_running_loop().call_soon(events.append, "loop")
        time.sleep(TIME_SLICE_SECONDS)
        call.reply(call.body)

    node.provider.register("slow", slow)
    frames = request_frame("slow", b"") * 2 + request_frame("slow", b"last")

    await exchange(node, frames, b"last", node.provider.port)

    assert events == ["request", "loop"] * 3


@pytest.mark.live
async def test_request_with_several_large_calls_closes_the_connection(node: Node) -> None:
    body = kv.Get(key=bytes(MAX_BATCH_BYTES // 2)).SerializeToString()

    assert await exchange(node, request_frame("get", body, body), port=node.provider.port) == b""


@pytest.mark.live
async def test_overlong_hello_is_rejected_unread(client: redis.asyncio.Redis) -> None:
    with pytest.raises(redis.ResponseError, match="at most 40000 arguments"):
        await client.execute_command("HELLO", *["AUTH"] * 40_001)  # type: ignore[no-untyped-call]


@pytest.mark.live
async def test_one_request_fetches_only_one_chunk_of_a_backup(
    cluster: Cluster, clerk: Clerk
) -> None:
    await clerk.put(b"key", bytes(3 * CHUNK_BYTES))
    channel = cluster.channel(0)
    token = parse_result(await channel.call("backup", b"", PATIENCE)).pairs[0].key

    calls = [channel.call("backup chunk", token, PATIENCE) for _ in range(2)]

    assert [parse_result(await call).status for call in calls] == [kv.OK, kv.INVALID]


@pytest.mark.live
async def test_client_that_leaves_its_replies_unread_is_disconnected(node: Node) -> None:
    replied = asyncio.Event()

    def large(call: PendingCall) -> None:
        call.reply(bytes(MAX_VALUE_BYTES))
        if call.body == b"last":
            replied.set()

    node.provider.register("large", large)
    calls = [b""] * (3 * MAX_UNSENT // MAX_VALUE_BYTES)
    _, writer = await asyncio.open_connection("127.0.0.1", node.provider.port)

    with closing(writer):
        writer.write(request_frame("large", *calls, b"last"))
        await until(replied.is_set)
        (connection,) = node.provider.connections
        await until(lambda: connection.congested)

        writer.write(request_frame("status", b""))

        await until(lambda: not node.provider.connections)
