"""No single request may keep a node from sending its heartbeats."""

from __future__ import annotations

import asyncio
import time
from contextlib import closing

import pytest
import redis.asyncio

from kvtop.workload.clerk.clerk import Clerk, Cluster
from kvtop.workload.node.backups import CHUNK_BYTES
from kvtop.workload.node.limits import MAX_VALUE_BYTES, TOO_MANY_KEYS, rejection_reason
from kvtop.workload.node.main import Node
from kvtop.workload.node.state_machine import KEYS_FREED_PER_TICK, StateMachine
from kvtop.workload.resp.lock_scripts import _KNOWN_SCRIPTS, MAX_SCRIPT_BYTES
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


def test_transaction_of_20_000_clears_never_enters_the_log() -> None:
    command = kv.Command(operation=kv.TRANSACTION, steps=[kv.Command(operation=kv.CLEAR)] * 20_000)

    assert rejection_reason(command, command.ByteSize()) == TOO_MANY_KEYS


def test_clear_frees_expiry_times_in_batches() -> None:
    machine = StateMachine()
    for number in range(KEYS_FREED_PER_TICK + 1):
        machine.apply_command(kv.Command(operation=kv.SET, key=b"%d" % number, expires=9))
    times = machine.expiries.times

    machine.apply_command(kv.Command(operation=kv.CLEAR))
    remaining = set()
    for _ in range(10):
        machine.free_cleared_keys()
        remaining.add(len(times))

    assert remaining == {KEYS_FREED_PER_TICK + 1, 1, 0}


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
async def test_transaction_with_too_many_keys_is_not_even_built(
    node: Node, client: redis.asyncio.Redis
) -> None:
    keys = ["key"] * 1500

    with pytest.raises(redis.ResponseError, match=TOO_MANY_KEYS):
        await client.pipeline().mget(keys).mget(keys).execute()

    assert node.server.requests == 0


@pytest.mark.live
async def test_config_get_with_many_patterns_is_rejected(client: redis.asyncio.Redis) -> None:
    with pytest.raises(redis.ResponseError, match="the patterns may total"):
        await client.config_get(*["a*"] * 1000)


@pytest.mark.live
async def test_long_script_is_rejected_unread(client: redis.asyncio.Redis) -> None:
    with pytest.raises(redis.ResponseError, match="Lua is not supported"):
        await client.script_load(next(iter(_KNOWN_SCRIPTS)) + " " * MAX_SCRIPT_BYTES)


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
async def test_client_that_leaves_the_results_of_writes_unread_is_disconnected(node: Node) -> None:
    node.server.machine.map.set(b"key", bytes(MAX_VALUE_BYTES))
    read = kv.Batch(commands=[kv.Command(operation=kv.READ_MANY, keys=[b"key"])])
    reads = [read.SerializeToString()] * (3 * MAX_UNSENT // MAX_VALUE_BYTES)
    last = kv.Batch(commands=[kv.Command(operation=kv.PUT, key=b"last")])
    _, writer = await asyncio.open_connection("127.0.0.1", node.provider.port)

    with closing(writer):
        writer.write(request_frame("write", *reads, last.SerializeToString()))
        await until(lambda: b"last" in node.server.machine.map)
        await asyncio.sleep(0)  # An aborted connection is removed in the next iteration.

        assert not node.provider.connections
