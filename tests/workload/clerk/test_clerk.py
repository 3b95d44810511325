"""The clerk against a real node, and against nodes that misbehave."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import ClassVar

import pytest

from kvtop.workload.clerk.clerk import (
    Clerk,
    Cluster,
    DeadlinePassed,
    Refused,
    SessionExpired,
    SyncClerk,
)
from kvtop.workload.node.limits import MAX_KEY_BYTES, MAX_VALUE_BYTES
from kvtop.workload.node.main import Node
from kvtop.workload.node.service import MAX_SCAN_PAIRS
from kvtop.workload.node.state_machine import MAX_SESSIONS
from kvtop.workload.rpc import kv_pb2 as kv
from kvtop.workload.rpc.addresses import NodeAddress
from kvtop.workload.rpc.provider import PendingCall, Provider
from tests.workload.conftest import start_node

pytestmark = pytest.mark.live


async def test_each_operation_returns_the_expected_result(clerk: Clerk) -> None:
    assert await clerk.get(b"a") is None
    await clerk.put(b"a", b"1")
    assert await clerk.get(b"a") == b"1"
    assert await clerk.append(b"a", b"23") == 3
    assert await clerk.compare_and_set(b"a", b"123", b"4")
    assert not await clerk.compare_and_set(b"a", b"123", b"5")
    assert await clerk.compare_and_set(b"new", None, b"5")
    assert not await clerk.compare_and_set(b"none", b"x", b"5")
    assert await clerk.get(b"a") == b"4"
    assert await clerk.increment(b"a", -6) == -2
    assert await clerk.delete(b"a")
    assert not await clerk.delete(b"a")
    await clerk.put(b"empty", b"")
    assert await clerk.get(b"empty") == b""


async def test_a_scan_longer_than_one_response_returns_all_pairs_in_order(
    clerk: Clerk, node: Node
) -> None:
    count = MAX_SCAN_PAIRS + 30
    expected = [(b"%05d" % number, b"v") for number in range(count)]
    for key, value in reversed(expected):
        node.server.machine.map.set(key, value)
    assert await clerk.scan() == expected
    assert await clerk.scan(b"00005", b"00020") == expected[5:20]
    assert await clerk.scan(b"00005", limit=count - 10) == expected[5:-5]


async def test_oversized_keys_and_values_are_refused(clerk: Clerk) -> None:
    with pytest.raises(Refused, match="key"):
        await clerk.put(b"k" * (MAX_KEY_BYTES + 1), b"")
    with pytest.raises(Refused, match="value"):
        await clerk.put(b"k", bytes(MAX_VALUE_BYTES + MAX_KEY_BYTES + 2000))
    await clerk.put(b"k", bytes(MAX_VALUE_BYTES))


async def test_a_disk_error_stops_the_node_and_reaches_the_client(
    node: Node, clerk: Clerk, monkeypatch: pytest.MonkeyPatch
) -> None:
    def broken(*arguments: object) -> int:
        raise OSError(5, "Input/output error")

    await clerk.put(b"a", b"1")
    monkeypatch.setattr("os.pwrite", broken)
    short = Clerk(clerk._cluster, deadline=1.5)
    for operation in short.put(b"a", b"2"), short.get(b"a"):
        with pytest.raises(DeadlinePassed, match="Input/output error"):
            await operation
    assert "Input/output error" in node.report().failure


def test_the_sync_clerk_supports_all_operations(tmp_path: Path) -> None:
    async def serve() -> None:
        node = await start_node(tmp_path)
        address = {0: NodeAddress("127.0.0.1", node.provider.port)}
        await asyncio.to_thread(_use_sync_clerk, address)
        await node.stop()

    asyncio.run(serve())


def _use_sync_clerk(addresses: dict[int, NodeAddress]) -> None:
    with SyncClerk(addresses) as clerk:
        clerk.put(b"a", b"1")
        assert clerk.append(b"a", b"2") == 2
        assert clerk.get(b"a") == b"12"
        assert clerk.increment(b"a") == 13
        assert clerk.compare_and_set(b"a", b"13", b"x")
        assert clerk.scan() == [(b"a", b"x")]
        assert clerk.delete(b"a")


class _FakeNode:
    """A node whose responses the test controls through ``on_write``."""

    sessions: ClassVar[int] = 0

    def __init__(self) -> None:
        self.received: list[kv.Command] = []
        self.provider = Provider()
        self.on_write: Callable[[PendingCall], None] = lambda call: self.respond(call, kv.OK)
        self.provider.register("write", self._write)
        self.provider.register("get", lambda call: self.on_write(call))

    def _write(self, call: PendingCall) -> None:
        [command] = kv.Batch.FromString(call.body).commands
        if command.operation == kv.OPEN_SESSION:
            _FakeNode.sessions += 1
            self.respond(call, kv.OK, client=_FakeNode.sessions)
            return
        self.received.append(command)
        self.on_write(call)

    @staticmethod
    def respond(call: PendingCall, status: kv.Status, **fields: object) -> None:
        call.reply(kv.Result(status=status, **fields).SerializeToString())  # type: ignore[arg-type]


@pytest.fixture
async def fakes() -> AsyncIterator[list[_FakeNode]]:
    fakes = [_FakeNode(), _FakeNode()]
    for fake in fakes:
        await fake.provider.start("127.0.0.1", 0)
    yield fakes
    for fake in fakes:
        await fake.provider.stop()


@pytest.fixture
async def fake_cluster(fakes: list[_FakeNode]) -> AsyncIterator[Cluster]:
    fake_cluster = Cluster(
        {n: NodeAddress("127.0.0.1", f.provider.port) for n, f in enumerate(fakes)}
    )
    yield fake_cluster
    await fake_cluster.close()


async def test_a_clerk_follows_the_leader_hint(
    fakes: list[_FakeNode], fake_cluster: Cluster
) -> None:
    fakes[0].on_write = lambda call: _FakeNode.respond(call, kv.NOT_LEADER, leader=1)
    fake_cluster.leader = 0
    clerk = Clerk(fake_cluster)
    await clerk.put(b"a", b"1")
    assert fake_cluster.leader == 1
    await clerk.put(b"a", b"2")
    assert len(fakes[0].received) == 1
    assert len(fakes[1].received) == 2


async def test_a_retry_keeps_its_sequence_number(
    fakes: list[_FakeNode], fake_cluster: Cluster
) -> None:
    statuses = [kv.UNKNOWN_OUTCOME, kv.OVERLOADED, kv.UNAVAILABLE, kv.OK]
    for fake in fakes:
        fake.on_write = lambda call: _FakeNode.respond(call, statuses.pop(0))
    clerk = Clerk(fake_cluster)
    await clerk.put(b"a", b"1")
    sequence_numbers = [command.sequence for fake in fakes for command in fake.received]
    assert sequence_numbers == [1, 1, 1, 1]
    for fake in fakes:
        fake.on_write = lambda call: _FakeNode.respond(call, kv.OK)
    await clerk.put(b"a", b"2")
    assert max(command.sequence for fake in fakes for command in fake.received) == 2


async def test_concurrent_writes_share_an_entry_and_get_their_own_results(
    node: Node, cluster: Cluster
) -> None:
    clerks = [Clerk(cluster) for _ in range(20)]
    await asyncio.gather(*(clerk.put(b"a", b"1") for clerk in clerks))
    before = node.server.raft.log.committed
    counts = await asyncio.gather(*(clerk.increment(b"n") for clerk in clerks))
    assert sorted(counts) == list(range(1, 21))
    assert len({clerk.request_number for clerk in clerks}) == 20
    assert node.server.raft.log.committed == before + 1
    large = clerks[0].append(b"a", b"2")  # gets its own entry, because it copies the value
    *counts, length = await asyncio.gather(*(c.increment(b"n") for c in clerks[1:]), large)
    assert sorted(counts) == list(range(21, 40))
    assert length == 2
    assert node.server.raft.log.committed == before + 3


async def test_a_write_after_the_session_expired_is_applied_once_in_a_new_session(
    clerk: Clerk, node: Node
) -> None:
    assert await clerk.increment(b"a") == 1
    opened = kv.Batch(commands=[kv.Command(operation=kv.OPEN_SESSION)] * MAX_SESSIONS)
    node.server.write(opened.SerializeToString(), opened.commands, lambda *statuses: None)
    assert await clerk.increment(b"a") == 2
    assert node.server.machine.session_count == MAX_SESSIONS


async def test_a_write_with_an_unknown_outcome_is_not_retried_in_a_new_session(
    fakes: list[_FakeNode], fake_cluster: Cluster
) -> None:
    clerk = Clerk(fake_cluster)
    await clerk.put(b"a", b"1")
    first = clerk.client_id
    statuses = iter((kv.UNKNOWN_OUTCOME, kv.SESSION_EXPIRED))
    for fake in fakes:
        fake.on_write = lambda call: _FakeNode.respond(call, next(statuses))
    with pytest.raises(SessionExpired):
        await clerk.put(b"a", b"1")
    assert clerk.client_id != first


async def test_a_clerk_gives_up_at_its_deadline(
    fakes: list[_FakeNode], fake_cluster: Cluster
) -> None:
    for fake in fakes:
        fake.on_write = lambda call: None
    with pytest.raises(DeadlinePassed, match=r"0\.2 s"):
        await Clerk(fake_cluster, deadline=0.2).get(b"a")


async def test_a_scan_over_large_values_is_paginated(clerk: Clerk) -> None:
    pairs = [(key, key * (MAX_VALUE_BYTES - 2)) for key in (b"a", b"b", b"c")]
    for key, value in pairs:
        await clerk.put(key, value)
    assert await clerk.scan() == pairs
