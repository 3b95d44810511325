"""Key expiry, and the locks that Redis clients build on it."""

from __future__ import annotations

import asyncio

import pytest
import redis
import redis.asyncio

from kvtop.workload.node.expiries import MAX_REMOVALS_PER_ENTRY, Expiries
from kvtop.workload.node.main import Node
from kvtop.workload.node.state_machine import StateMachine
from kvtop.workload.rpc import kv_pb2 as kv
from tests.workload.conftest import restarted


@pytest.mark.live
async def test_expiry_times_survive_a_restart(node: Node, client: redis.asyncio.Redis) -> None:
    await client.set("later", "1", ex=1000)
    await client.set("soon", "1", px=300)

    new_node = await restarted(node)

    async with redis.asyncio.Redis(port=new_node.resp_server.port, protocol=2) as new_client:
        async with asyncio.timeout(20):
            while await new_client.exists("soon"):  # noqa: ASYNC110
                await asyncio.sleep(0.01)
        assert 900 < await new_client.ttl("later") <= 1000
    await new_node.stop()


def test_expired_keys_are_removed_in_batches_oldest_first() -> None:
    machine = StateMachine()
    for number in (*range(MAX_REMOVALS_PER_ENTRY + 2, 1, -1), 9999):
        key = b"%04d" % number
        machine.apply_command(kv.Command(operation=kv.SET, key=key, expires=number))
    machine = StateMachine.from_snapshot(b"".join(machine.snapshot_chunks()))
    removal = kv.Command(operation=kv.REMOVE_EXPIRED, expires=MAX_REMOVALS_PER_ENTRY + 2)
    machine.apply_command(removal)
    last = b"%04d" % (MAX_REMOVALS_PER_ENTRY + 2)
    assert [key for key, _ in machine.map.scan()] == [last, b"9999"]
    assert machine.get(last) is None  # expired, although it is not freed yet
    machine.apply_command(removal)
    assert [key for key, _ in machine.map.scan()] == [b"9999"]


def test_only_the_latest_expiry_time_of_a_key_counts() -> None:
    expiries = Expiries()
    for expires_at in range(100_000):
        expiries.set(b"a", expires_at)
    assert not expiries.any_expired(99_998)
    assert expiries.advance(99_999) == [b"a"]


@pytest.mark.live
async def test_redis_py_locks_work(node: Node) -> None:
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
        assert first.acquire(blocking_timeout=20)  # succeeds once the second lock expires
        with pytest.raises(redis.exceptions.LockError):
            second.release()
        first.release()
        assert client.get("lock") is None
        with client.client() as other:
            assert other.client_id() == other.client_id() != client.client_id()
        with pytest.raises(redis.ResponseError, match="Lua is not supported"):
            client.eval("return 1", 0)
