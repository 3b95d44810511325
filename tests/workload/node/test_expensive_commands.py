"""Regression tests for valid commands that once crashed a node or deposed its leader."""

from __future__ import annotations

import asyncio
import re
from pathlib import Path
from typing import cast

import pytest
import redis.asyncio

from kvtop.workload.clerk.clerk import Clerk, Cluster, Refused
from kvtop.workload.node.backups import MAX_OPEN_BACKUPS
from kvtop.workload.node.kvserver import Options
from kvtop.workload.node.limits import MAX_VALUE_BYTES
from kvtop.workload.node.main import Node
from kvtop.workload.node.state_machine import StateMachine
from kvtop.workload.rpc import kv_pb2 as kv
from kvtop.workload.rpc.addresses import NodeAddress
from kvtop.workload.rpc.flow import MAX_LARGE_RESPONSES, MAX_PARTIAL_REQUEST_BYTES, FlowControlled
from kvtop.workload.supervisor.plan import free_ports
from tests.collectors.helpers import until
from tests.workload.conftest import leader_of, started

pytestmark = pytest.mark.live


async def test_responses_to_many_readers_of_a_large_value_are_not_all_buffered(
    node: Node, cluster: Cluster
) -> None:
    clerk = Clerk(cluster, deadline=60)
    await clerk.put(b"big", b"x" * (1 << 20))
    reading = [asyncio.create_task(clerk.get(b"big")) for _ in range(20)]
    while not all(task.done() for task in reading):
        assert sum(connection.unsent for connection in node.provider.connections) < 4 << 20
        await asyncio.sleep(0)
    assert {len(task.result() or b"") for task in reading} == {1 << 20}


async def test_internal_and_malformed_commands_are_rejected(node: Node, clerk: Clerk) -> None:
    results: list[kv.Result] = []

    def write(**fields: object) -> None:
        batch = kv.Batch(commands=(kv.Command(**fields),))  # type: ignore[arg-type]
        data = batch.SerializeToString()
        node.server.write(data, batch.commands, lambda a: results.append(kv.Result.FromString(a)))

    await clerk.put(b"a", b"1")
    write(operation=kv.LEGACY_CLOCK)
    write(operation=99)
    write(operation=kv.SET, client=clerk.client_id, sequence=0)
    write(operation=kv.LEGACY_DELETE, legacy_keys=[b"a"], client=clerk.client_id, sequence=9)
    write(operation=kv.OPEN_SESSION, client=7)
    assert [result.status for result in results] == [kv.INVALID] * 5


async def test_an_entry_that_cannot_be_applied_is_named_and_can_be_skipped(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    address = NodeAddress("127.0.0.1", free_ports(1)[0])

    async def start(skipped: int = 0) -> Node:
        options = Options(0, {0: address}, (0,), tmp_path, election_ticks=5, skip_entry=skipped)
        return await started(options)

    poison = kv.Batch(commands=[kv.Command(operation=kv.INCREMENT)])
    node = await leader_of([await start()])
    connections = Cluster({0: address})
    clerk = Clerk(connections, deadline=20)
    await clerk.put(b"a", b"1")
    monkeypatch.delitem(StateMachine._HANDLERS, kv.INCREMENT)
    node.server.write(poison.SerializeToString(), poison.commands, lambda *results: None)
    for _ in range(2):
        assert "KeyError" in await until(lambda: node.server.failure)  # noqa: B023
        match = re.match(r"log entry (\d+)", node.server.failure)
        index = int(match[1]) if match else 0
        assert f"--skip-entry {index}" in node.server.failure
        await node.stop()
        node = await start()
    await node.stop()
    node = await leader_of([await start(skipped=index)])
    assert await clerk.append(b"a", b"2") == 2
    await until(lambda: node.server.persister.snapshot)
    await node.stop()
    node = await leader_of([await start()])
    assert await clerk.get(b"a") == b"12"
    await connections.close()
    await node.stop()


async def test_a_failing_read_or_response_does_not_stop_the_node(
    client: redis.asyncio.Redis, node: Node
) -> None:
    def fail(*arguments: object) -> bytes:
        raise ZeroDivisionError("planted")

    node.server.machine.map.set(b"broken", cast(bytes, 7))
    with pytest.raises(redis.ResponseError, match="TypeError"):
        await client.get("broken")
    assert await client.get("a") is None
    node.server.write(b"", (kv.Command(operation=kv.DELETE),), fail)
    assert await client.set("a", 1)
    assert not node.server.failure


async def test_large_responses_to_clients_that_do_not_read_are_limited(
    node: Node, client: redis.asyncio.Redis
) -> None:
    size = MAX_VALUE_BYTES - 1000
    await client.set("big", b"x" * size)
    port = node.resp_server.port
    stalled = [await asyncio.open_connection("127.0.0.1", port, limit=1 << 10) for _ in range(20)]
    for _, writer in stalled:
        writer.write(b"GET big\r\n")
    await until(lambda: len(FlowControlled._memory_users) == MAX_LARGE_RESPONSES)
    assert await client.set("small", b"x" * 100_000)
    assert len(await client.get("small")) == 100_000
    assert len(FlowControlled._memory_users) == MAX_LARGE_RESPONSES
    for reader, writer in stalled:
        async with asyncio.timeout(60):
            await reader.readexactly(size)
        writer.close()


async def test_the_oldest_incomplete_requests_are_dropped_when_memory_runs_short(
    node: Node, client: redis.asyncio.Redis
) -> None:
    size, clients = 15 << 20, []
    for _ in range(MAX_PARTIAL_REQUEST_BYTES // size + 2):
        reader, writer = await asyncio.open_connection("127.0.0.1", node.resp_server.port)
        writer.write(b"*2\r\n$3\r\nGET\r\n$%d\r\n" % size + bytes(size - 1))
        await writer.drain()
        clients.append((reader, writer))
    await until(lambda: any(reader.at_eof() for reader, _ in clients))
    assert await client.ping()
    for _, writer in clients:
        writer.close()


async def test_the_oldest_open_backup_is_dropped_when_there_are_too_many(clerk: Clerk) -> None:
    for number in range(3):
        await clerk.put(b"%d" % number, bytes(MAX_VALUE_BYTES // 2))
    first, *others = [clerk.stream_backup() for _ in range(MAX_OPEN_BACKUPS + 1)]
    for backup in (first, *others):
        await anext(backup)
    with pytest.raises(Refused, match="this backup has expired"):
        await anext(first)
    for backup in others:
        assert sum([len(chunk) async for chunk in backup]) > MAX_VALUE_BYTES
