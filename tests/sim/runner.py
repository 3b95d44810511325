"""Runs one seed: a phase with faults, then a phase without, in which the cluster must recover."""

from __future__ import annotations

from collections import Counter
from contextlib import closing, suppress
from dataclasses import dataclass

from kvtop.workload.raft.core import Raft
from kvtop.workload.raft.types import NotLeader
from tests.sim.clients import ClientPool
from tests.sim.cluster import Cluster
from tests.sim.invariants import Violation
from tests.sim.nemesis import Nemesis
from tests.sim.parameters import Parameters
from tests.torture.linearizability import check

_TRANSFER_TIMEOUT = 300_000
_LOAD_WITHOUT_FAULTS = 300_000
_CATCH_UP_TIMEOUT = 2_000_000
_RECOVERY_TIMEOUT = 6_000_000
# With chunks this small and snapshots this frequent, each snapshot may be replaced before its
# transfer ends.
_TINY_CHUNK_BYTES = 16
_FREQUENT_SNAPSHOT_ENTRIES = 20


class Failure(Exception):
    """A run failed. ``reason`` starts with the name of the violated property and a colon."""

    def __init__(self, seed: int, reason: str) -> None:
        super().__init__(f"seed {seed}: {reason}")
        self.seed = seed
        self.reason = reason


@dataclass(slots=True)
class Report:
    """The statistics of a successful run. The same seed always gives an equal report."""

    seed: int
    events: int
    operations: int
    unanswered: int
    commits: int
    terms: int
    faults: Counter[str]
    messages: Counter[str]
    digest: int
    """A checksum of all applied entries."""
    undecided: int
    """The number of keys for which the linearizability checker gave up."""


def simulate(
    seed: int, raft_class: type[Raft] = Raft, parameters: Parameters | None = None
) -> Report:
    """Run one seed. Raises Failure if an invariant, liveness or linearizability is violated."""
    try:
        with closing(
            Cluster(seed, parameters or Parameters.from_seed(seed), raft_class)
        ) as cluster:
            return _run(cluster)
    except Violation as violation:
        raise Failure(seed, str(violation)) from violation
    except Exception as error:
        raise Failure(seed, f"{type(error).__name__}: {error}") from error


def _run(cluster: Cluster) -> Report:
    if cluster.parameters.is_formed_first:
        cluster.form()
    clients = ClientPool(cluster)
    nemesis = Nemesis(cluster)
    cluster.run(cluster.parameters.duration)

    nemesis.stopped = True
    cluster.end_faults()
    _let_a_member_miss_an_election(cluster)
    cluster.run(_LOAD_WITHOUT_FAULTS)
    _check_members_catch_up_under_load(cluster)

    clients.stop()
    if not cluster.run_until(
        lambda: clients.are_idle and _has_converged(cluster), _RECOVERY_TIMEOUT
    ):
        raise Violation(f"Liveness: no progress after the faults ended ({_describe(cluster)})")
    clients.read_all_keys()
    verdict = check(clients.resolved_history())
    if verdict.violated:
        raise Violation(f"Linearizability: {verdict}")

    # Without pre-vote and check-quorum, a removed node may just have deposed the leader.
    cluster.run_until(lambda: cluster.leader is not None)
    leader = cluster.leader
    assert leader is not None
    return Report(
        seed=cluster.seed,
        events=cluster.events,
        operations=len(clients.history),
        unanswered=sum(operation.is_pending for operation in clients.history),
        commits=leader.raft.log.committed,
        terms=leader.raft.term,
        faults=nemesis.counts,
        messages=cluster.network.sent,
        digest=leader.machine.digest,
        undecided=len(verdict.undecided),
    )


def _let_a_member_miss_an_election(cluster: Cluster) -> None:
    """Transfer the leadership while one voter is isolated, so that it misses the first appends.

    The new leader must bring that voter up to date although clients keep it busy.
    """
    cluster.run_until(lambda: cluster.leader is not None)
    leader = cluster.leader
    if leader is None:
        return
    followers = sorted(leader.raft.configuration.voters - {leader.id})
    if len(followers) < 2:
        return
    successor, isolated, *_ = followers
    cluster.isolate(isolated)
    with suppress(NotLeader):
        leader.call(lambda raft: raft.transfer_leadership(successor))
    cluster.run_until(lambda: cluster.nodes[successor].is_leader, _TRANSFER_TIMEOUT)
    cluster.run(1_000)
    cluster.network.heal()


def _check_members_catch_up_under_load(cluster: Cluster) -> None:
    parameters = cluster.parameters
    has_tiny_chunks = parameters.snapshot_chunk_bytes <= _TINY_CHUNK_BYTES
    if has_tiny_chunks and parameters.snapshot_every <= _FREQUENT_SNAPSHOT_ENTRIES:
        return
    committed = max(node.raft.log.committed for node in cluster.nodes)
    if not cluster.run_until(lambda: _all_members_applied(cluster, committed), _CATCH_UP_TIMEOUT):
        raise Violation(f"Liveness: a member stays behind under load ({_describe(cluster)})")


def _has_converged(cluster: Cluster) -> bool:
    leader = cluster.leader
    return leader is not None and _all_members_applied(cluster, leader.raft.log.last_index)


def _all_members_applied(cluster: Cluster, index: int) -> bool:
    leader = cluster.leader
    if leader is None:
        return False
    members = leader.raft.configuration.members
    return all(cluster.nodes[member].machine.applied >= index for member in members)


def _describe(cluster: Cluster) -> str:
    return "; ".join(
        f"node {node.id}: {node.raft.role.value} in term {node.raft.term}, "
        f"committed {node.raft.log.committed} of {node.raft.log.last_index}, "
        f"applied {node.machine.applied}"
        for node in cluster.nodes
    )
