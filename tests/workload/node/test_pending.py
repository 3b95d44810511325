"""Back-pressure: the limits on pending writes."""

from __future__ import annotations

import pytest

from kvtop.workload.clerk.clerk import Clerk, Cluster
from kvtop.workload.node.kvserver import MAX_PENDING_WRITE_BYTES
from kvtop.workload.node.limits import MAX_VALUE_BYTES
from kvtop.workload.node.main import Node
from kvtop.workload.node.pending import Proposal, ProposalQueue
from kvtop.workload.rpc.addresses import NodeAddress
from kvtop.workload.rpc.kv_pb2 import OVERLOADED, SET, Command, Result
from tests.workload.conftest import leader_of


@pytest.mark.live
async def test_pending_writes_are_limited_in_bytes(node: Node) -> None:
    command = Command(operation=SET, key=b"a", value=bytes(MAX_VALUE_BYTES))
    data = command.SerializeToString()
    results: list[bytes] = []
    for _ in range(MAX_PENDING_WRITE_BYTES // MAX_VALUE_BYTES):
        node.server.write(data, (command,), results.append)
    assert not results
    node.server.write(data, (command,), results.append)
    assert [Result.FromString(result).status for result in results] == [OVERLOADED]


@pytest.mark.slow
@pytest.mark.live
async def test_a_leader_with_a_hung_disk_transfers_leadership(nodes: list[Node]) -> None:
    leader = await leader_of(nodes)
    addresses = {n.server.options.id: NodeAddress("127.0.0.1", n.provider.port) for n in nodes}
    cluster = Cluster(addresses)
    clerk = Clerk(cluster, deadline=20)
    with leader.server.persister._log_lock:
        writes = 0
        while leader.server.serving:
            await clerk.put(b"a", bytes(MAX_VALUE_BYTES - 1000))
            writes += 1
            assert writes < 2 * MAX_PENDING_WRITE_BYTES // MAX_VALUE_BYTES
    await cluster.close()


def test_one_write_is_taken_at_a_time() -> None:
    first, second = (Proposal(data, (), True, print, received_at=1.0) for data in (b"a", b"bc"))
    queue = ProposalQueue()
    for proposal in first, second:
        queue.append(proposal)
    assert (queue.take_one_write(), queue.size) == ([first], 2)
