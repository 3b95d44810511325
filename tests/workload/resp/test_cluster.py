"""Redis Cluster clients find the leader, including after a failover."""

from __future__ import annotations

import pytest
import redis.asyncio
from redis.asyncio.cluster import RedisCluster

from kvtop.workload.node.main import Node
from kvtop.workload.resp.cluster import hash_slot
from tests.workload.conftest import leader_of


def test_hash_slots_match_redis_cluster() -> None:
    # Values of CLUSTER KEYSLOT, from the Redis Cluster specification and redis-cli.
    assert hash_slot(b"123456789") == 12739
    assert hash_slot(b"foo") == 12182
    assert hash_slot(b"{user1000}.following") == hash_slot(b"user1000")
    assert hash_slot(b"foo{}{bar}") != hash_slot(b"bar")


@pytest.mark.live
async def test_cluster_client_continues_after_a_failover(nodes: list[Node]) -> None:
    async with RedisCluster(host="127.0.0.1", port=nodes[0].resp_server.port, protocol=2) as client:
        assert await client.incr("counter") == 1
        assert await client.set("a", "x")
        leader = await leader_of(nodes)
        await leader.stop()
        assert await client.incr("counter") == 2
        assert await client.get("a") == b"x"
        assert await client.delete("a") == 1


@pytest.mark.live
async def test_every_node_assigns_all_slots_to_the_leader(nodes: list[Node]) -> None:
    leader = await leader_of(nodes)
    for node in nodes:
        async with redis.asyncio.Redis(port=node.resp_server.port, protocol=2) as client:
            ((first, last, master, *replicas),) = await client.cluster("SLOTS")
            assert (first, last, len(replicas)) == (0, 16383, 2)
            assert master[:2] == [b"127.0.0.1", leader.resp_server.port]
