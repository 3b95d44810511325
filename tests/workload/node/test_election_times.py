"""Tests that a node reports the times of its election as soon as it reports being the leader."""

from __future__ import annotations

from pathlib import Path

import pytest

from kvtop.workload.node.kvserver import KvServer, Options
from kvtop.workload.raft.types import RaftMessage, RaftRole
from kvtop.workload.rpc.addresses import NodeAddress
from kvtop.workload.supervisor.plan import free_ports
from tests.workload.conftest import leader_of, started

pytestmark = pytest.mark.live


async def test_the_times_are_known_right_after_the_deciding_vote(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A request for the status can arrive between that vote and the next batch."""
    step, times = KvServer.step, []

    def step_and_look(server: KvServer, message: RaftMessage) -> None:
        step(server, message)
        if server.raft.role is RaftRole.LEADER:
            times.append((server.elected_at, server.campaign_seconds))

    monkeypatch.setattr(KvServer, "step", step_and_look)
    addresses = dict(enumerate(NodeAddress("127.0.0.1", port) for port in free_ports(2)))
    nodes = [await started(Options(n, addresses, (0, 1), tmp_path / str(n))) for n in addresses]

    await leader_of(nodes)
    for node in nodes:
        await node.stop()

    assert None not in times[0]
