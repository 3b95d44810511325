"""Keys that end, conditions, and the locks that clients build on them."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest
import redis
import redis.asyncio

from kvtop.workload.node.expiries import MAX_REMOVALS_PER_ENTRY, Expiries
from kvtop.workload.node.main import Node
from kvtop.workload.node.state_machine import StateMachine
from kvtop.workload.rpc import kv_pb2 as kv
from tests.collectors.helpers import until
from tests.workload.conftest import start_node


async def test_keys_end_after_a_restart_too(tmp_path: Path) -> None:
    for round_ in range(2):
        node = await start_node(tmp_path)
        async with redis.asyncio.Redis(port=node.resp_server.port, protocol=2) as client:
            if round_ == 0:
                await client.set("later", "1", ex=1000)
                await client.set("soon", "1", px=300)
                node.server.take_snapshot()
                await until(lambda: node.server.persister.snapshot)  # noqa: B023
            else:
                async with asyncio.timeout(20):
                    while await client.exists("soon"):  # noqa: ASYNC110
                        await asyncio.sleep(0.01)
                assert 900 < await client.ttl("later") <= 1000
        await node.stop()


def test_only_an_entry_removes_keys_and_the_first_come_first() -> None:
    machine = StateMachine()
    for number in (*range(MAX_REMOVALS_PER_ENTRY + 2, 1, -1), 9999):
        key = b"%04d" % number
        machine.apply_command(kv.Command(operation=kv.SET, key=key, expires=number))
    machine = StateMachine.from_snapshot(b"".join(machine.snapshot_chunks()))
    removal = kv.Command(operation=kv.REMOVE_EXPIRED, expires=MAX_REMOVALS_PER_ENTRY + 2)
    machine.apply_command(removal)
    last = b"%04d" % (MAX_REMOVALS_PER_ENTRY + 2)
    assert [key for key, _ in machine.map.scan()] == [last, b"9999"]
    assert machine.get(last) is None  # nobody can see it any more
    machine.apply_command(removal)
    assert [key for key, _ in machine.map.scan()] == [b"9999"]


def test_a_changed_time_counts_alone() -> None:
    times = Expiries()
    for when in range(100_000):
        times.set(b"a", when)
    assert not times.any_expired(99_998)
    assert times.advance(99_999) == [b"a"]


async def test_the_lock_of_redis_py(node: Node) -> None:
    await asyncio.to_thread(_use_locks, node.resp_server.port)


def _use_locks(port: int) -> None:
    with redis.Redis(host="127.0.0.1", port=port, protocol=2) as client:
        first = client.lock("lock", timeout=100)
        second = client.lock("lock", timeout=0.3)
        assert first.acquire()
        assert not second.acquire(blocking=False)
        assert first.extend(100)
        assert 150 < client.ttl("lock") <= 200
        assert first.reacquire()
        assert 50 < client.ttl("lock") <= 100
        first.release()
        assert second.acquire()
        assert first.acquire(blocking_timeout=20)  # the second one's time has run out
        with pytest.raises(redis.exceptions.LockError):
            second.release()
        first.release()
        assert client.get("lock") is None
        with client.client() as other:
            assert other.client_id() == other.client_id() != client.client_id()
        with pytest.raises(redis.ResponseError, match="Lua is not supported"):
            client.eval("return 1", 0)
