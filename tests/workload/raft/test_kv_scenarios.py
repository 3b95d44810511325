"""The key-value scenarios of MIT 6.5840's lab 4, on a simulated cluster.

Every run checks the invariants after each step, that writes take effect exactly once, that the
history is linearizable, and that the cluster recovers once the faults end.
"""

from __future__ import annotations

import pytest

from tests.sim.cluster import Cluster
from tests.sim.machine import Command, Result
from tests.sim.parameters import NetworkQuality, Parameters
from tests.sim.runner import simulate
from tests.torture.linearizability import OpKind
from tests.workload.raft.lab import unreliable_network

_UNRELIABLE = unreliable_network()
_RELIABLE = NetworkQuality()
_NO_FAULTS = ("network",)
"""An empty tuple would mean all faults. This one is scheduled after the end of the run."""


def _scenario(
    clients: int,
    *faults: str,
    network: NetworkQuality = _RELIABLE,
    keys: int = 5,
    snapshots: bool = False,
) -> Parameters:
    return Parameters(
        voters=5,
        clients=clients,
        keys=keys,
        think_time=10_000,
        network=NetworkQuality(network.drop, network.duplicate, network.delay, network.straggle),
        faults=faults or _NO_FAULTS,
        fault_gap=(300_000, 900_000) if faults else (10**9, 10**9),
        snapshot_every=20 if snapshots else 1_000_000,
        duration=3_000_000,
    )


_SCENARIOS = {
    "one client": _scenario(1),
    "many clients": _scenario(5),
    "unreliable net, many clients": _scenario(5, network=_UNRELIABLE),
    "concurrent writes to same key, unreliable": _scenario(5, network=_UNRELIABLE, keys=1),
    "partitions, one client": _scenario(1, "partition"),
    "partitions, many clients": _scenario(5, "partition"),
    "restarts, one client": _scenario(1, "crash_all"),
    "restarts, many clients": _scenario(5, "crash_all"),
    "unreliable net, restarts, many clients": _scenario(5, "crash_all", network=_UNRELIABLE),
    "restarts, partitions, many clients": _scenario(5, "crash_all", "partition"),
    "unreliable net, restarts, partitions, many clients": _scenario(
        5, "crash_all", "partition", network=_UNRELIABLE
    ),
    "snapshots, many clients": _scenario(5, snapshots=True),
    "restarts, snapshots, many clients": _scenario(5, "crash_all", snapshots=True),
    "unreliable net, restarts, partitions, snapshots, many clients": _scenario(
        5, "crash_all", "partition", network=_UNRELIABLE, snapshots=True
    ),
}
*_EASIER, _HARDEST = _SCENARIOS


@pytest.mark.slow
@pytest.mark.parametrize(
    "name", [*(pytest.param(name, marks=pytest.mark.live) for name in _EASIER), _HARDEST]
)
def test_the_history_is_linearizable(name: str) -> None:
    """Raft paper, section 8."""
    parameters = _SCENARIOS[name]
    report = simulate(1, parameters=parameters)
    assert report.operations - report.unanswered > 10 * parameters.clients
    assert report.undecided == 0
    assert set(report.faults) == set(parameters.faults) - set(_NO_FAULTS)
    if "snapshots" not in name:
        assert not report.messages["InstallSnapshot"]


class _Write:
    """A write that is sent to one node, without retries."""

    def __init__(self, cluster: Cluster, node: int, value: str) -> None:
        self.acknowledged = False
        client = cluster.rng.getrandbits(32)
        command = Command(client, 1, "key", OpKind.PUT, value, None)
        cluster.nodes[node].write(command.encode(), self._on_reply)

    def _on_reply(self, done: bool, result: Result) -> None:
        self.acknowledged = done


def test_only_the_majority_side_of_a_partition_makes_progress() -> None:
    cluster = Cluster(3, Parameters(voters=5))
    assert cluster.run_until(lambda: cluster.leader is not None)
    old = cluster.leader
    assert old is not None
    cluster.run(200_000)
    minority = [old.id, (old.id + 1) % 5]
    cluster.network.partition(minority, {0, 1, 2, 3, 4} - set(minority))
    lost = _Write(cluster, old.id, "minority")
    assert cluster.run_until(lambda: cluster.leader is not old)
    new = cluster.leader
    assert new is not None
    assert new.id not in minority
    cluster.run(200_000)
    kept = _Write(cluster, new.id, "majority")
    cluster.run(500_000)
    assert kept.acknowledged
    assert not lost.acknowledged
    assert new.machine.values == {"key": "majority"}
    assert old.machine.values == {}

    cluster.network.heal()
    again = _Write(cluster, new.id, "after")
    cluster.run(1_000_000)
    assert again.acknowledged
    assert all(node.machine.values == {"key": "after"} for node in cluster.nodes)
