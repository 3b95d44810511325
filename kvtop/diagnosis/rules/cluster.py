"""Rules for a replicated store, and for requests whose latency was measured.

`kvtop.analysis.cluster_health` and `kvtop.analysis.client_load` assess the nodes and the load, and
have the thresholds for that. These rules decide what is reported.
"""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import ClassVar, Self

from kvtop.analysis.app_frames import MIN_DOMINANT_SHARE
from kvtop.analysis.client_load import LoadSummary
from kvtop.analysis.cluster_health import (
    RECENT_RESTART_SECONDS,
    ClusterCondition,
    ClusterHealth,
    NodeProblem,
    ProblemKind,
)
from kvtop.analysis.hot_path import MIN_SELF_SHARE
from kvtop.analysis.node_functions import NodeFunction
from kvtop.analysis.requests.cluster_stalls import Explanation
from kvtop.analysis.requests.evidence import Evidence
from kvtop.diagnosis.cluster_state import ClusterState
from kvtop.diagnosis.model import Kind, Severity, View
from kvtop.diagnosis.rules.base import StandaloneRule
from kvtop.diagnosis.thresholds import AtLeast, AtMost, Evaluation
from kvtop.diagnosis.units import Unit
from kvtop.events import StallCause, StallKind
from kvtop.state.leadership import Election

_HAS_LEADER = "the cluster has a leader"


@dataclass(frozen=True)
class ClusterRule(StandaloneRule):
    """Applied to the present state of a cluster, on every refresh."""

    kind = Kind.CLUSTER

    health: ClusterHealth = field(compare=False)

    @classmethod
    @abstractmethod
    def detect(cls, cluster: ClusterState, checks: Evaluation) -> Sequence[Self]:
        """Return the evidence for each match. A rule may match several nodes."""

    @property
    def cost(self) -> float:
        """As high as that of any finding from the time window."""
        return 3.0


@dataclass(frozen=True)
class NoQuorum(ClusterRule):
    """So many nodes are unavailable that nothing can be committed."""

    id = "no-quorum"

    @classmethod
    def detect(cls, cluster: ClusterState, checks: Evaluation) -> Sequence[Self]:
        """Check the cluster's condition."""
        is_lost = cluster.health.condition is ClusterCondition.NO_QUORUM
        if not checks.holds("half of the nodes or more are unavailable", is_lost):
            return []
        return [cls(cluster.health)]

    @property
    def severity(self) -> Severity:
        """No request is served."""
        return Severity.CRITICAL


@dataclass(frozen=True)
class NoLeader(ClusterRule):
    """An election is in progress, although no node is missing."""

    id = "no-leader"

    @classmethod
    def detect(cls, cluster: ClusterState, checks: Evaluation) -> Sequence[Self]:
        """Leave an election that a missing node explains to that node's finding."""
        health = cluster.health
        if not checks.holds("an election is in progress", _is_electing(health)):
            return []
        has_cause = any(problem.kind.loses_vote for problem in health.problems)
        if not checks.holds("no node is missing", not has_cause):
            return []
        return [cls(health)]

    @property
    def severity(self) -> Severity:
        """No request is served."""
        return Severity.CRITICAL


@dataclass(frozen=True)
class NodeRule(ClusterRule):
    """Base class: a node has one kind of problem."""

    problem_kind: ClassVar[ProblemKind]

    problem: NodeProblem

    @classmethod
    def detect(cls, cluster: ClusterState, checks: Evaluation) -> Sequence[Self]:
        """Match each such node, unless the finding about the quorum lists it."""
        health = cluster.health
        problems = [problem for problem in health.problems if problem.kind is cls.problem_kind]
        if not checks.holds("this is the worst problem of some node", bool(problems)):
            return []
        has_quorum = health.condition is not ClusterCondition.NO_QUORUM
        if not checks.holds("the cluster has a quorum", has_quorum):
            return []
        return [cls(health, problem) for problem in problems]

    @property
    def severity(self) -> Severity:
        """Critical while the election that the node's loss has caused goes on."""
        is_outage = _is_electing(self.health) and self.problem.kind.loses_vote
        return Severity.CRITICAL if is_outage else Severity.WARNING


@dataclass(frozen=True)
class NodeDown(NodeRule):
    """A node's process has ended."""

    id = "node-down"
    problem_kind = ProblemKind.DOWN


@dataclass(frozen=True)
class NodePaused(NodeRule):
    """A signal has stopped a node."""

    id = "node-paused"
    problem_kind = ProblemKind.PAUSED


@dataclass(frozen=True)
class NodePartitioned(NodeRule):
    """A node has no contact with the leader."""

    id = "node-partitioned"
    problem_kind = ProblemKind.PARTITIONED


@dataclass(frozen=True)
class NodeUnreachable(NodeRule):
    """A node's status port does not respond."""

    id = "node-unreachable"
    problem_kind = ProblemKind.UNREACHABLE


@dataclass(frozen=True)
class NodeFailed(NodeRule):
    """A node reports an error of its own, such as a full disk."""

    id = "node-failed"
    problem_kind = ProblemKind.FAILED


@dataclass(frozen=True)
class NodeRestarting(NodeRule):
    """A node has been restarted and is not ready yet."""

    id = "node-restarting"
    problem_kind = ProblemKind.RESTARTING


@dataclass(frozen=True)
class NodeSlowDisk(NodeRule):
    """A node's fdatasync calls are persistently slow."""

    id = "node-slow-disk"
    problem_kind = ProblemKind.SLOW_DISK


@dataclass(frozen=True)
class NodeLagging(NodeRule):
    """A follower lacks entries that were committed seconds ago."""

    id = "node-lagging"
    problem_kind = ProblemKind.LAGGING


@dataclass(frozen=True)
class NewLeader(ClusterRule):
    """A new leader was elected just now, and no current problem accounts for it."""

    id = "new-leader"

    election: Election

    MAX_AGE = AtMost(
        RECENT_RESTART_SECONDS, Unit.SECONDS, "An election is over too quickly to read about it."
    )

    @classmethod
    def detect(cls, cluster: ClusterState, checks: Evaluation) -> Sequence[Self]:
        """Leave an election that a restart has caused to the finding about that restart."""
        health = cluster.health
        if not checks.exists(health.leader, _HAS_LEADER):
            return []
        election = _unexplained_recent_election(health, checks)
        if election is None:
            return []
        was_restarted = election.previous_leader in health.restarted
        if not checks.holds("the previous leader was not restarted", not was_restarted):
            return []
        return [cls(health, election)]


@dataclass(frozen=True)
class NodeRestarted(ClusterRule):
    """A node was restarted just now, and is back."""

    id = "node-restarted"

    node: str
    election: Election | None
    """The election that replaced it as the leader."""

    @classmethod
    def detect(cls, cluster: ClusterState, checks: Evaluation) -> Sequence[Self]:
        """Match each such node."""
        health = cluster.health
        if not checks.exists(health.leader, _HAS_LEADER):
            return []
        if not checks.holds("a node was restarted recently", bool(health.restarted)):
            return []
        election = _unexplained_recent_election(health, checks)
        replaced = election.previous_leader if election else None
        return [
            cls(health, node, election if node == replaced else None) for node in health.restarted
        ]


@dataclass(frozen=True)
class Overloaded(ClusterRule):
    """The cluster serves fewer requests than kvtop's stress clients are set to send."""

    id = "overloaded"

    load: LoadSummary
    hottest: NodeFunction | None = None
    is_host_saturated: bool = False

    @classmethod
    def detect(cls, cluster: ClusterState, checks: Evaluation) -> Sequence[Self]:
        """Check the rate of the stress clients."""
        load = cluster.load
        if not checks.exists(cluster.health.leader, _HAS_LEADER):
            return []
        if not checks.exists(load, "kvtop generates the load"):
            return []
        if not checks.holds("the target rate is missed", load.is_overloaded):
            return []
        hottest = cluster.hottest
        if cluster.is_host_saturated and hottest and hottest.function.self_share < MIN_SELF_SHARE:
            hottest = None  # The lack of CPUs explains more than a small function does.
        return [cls(cluster.health, load, hottest, cluster.is_host_saturated)]


@dataclass(frozen=True)
class ClusterHotspot(ClusterRule):
    """One function uses much of a node's CPU time. A live run is judged by its last seconds."""

    id = "cluster-hotspot"
    kind = Kind.CPU
    view = View.FLAMEGRAPH

    hottest: NodeFunction
    is_harmless: bool = False
    """Whether the stress clients get their rate and a low latency all the same."""

    MIN_SELF_SHARE = AtLeast(0.5, Unit.SHARE, "It then costs more than the node's other work.")
    MIN_SELF_SHARE_AT_FULL_LOAD = AtLeast(
        MIN_DOMINANT_SHARE,
        Unit.SHARE,
        "A store spreads its time over network, log and state machine.",
    )

    @classmethod
    def detect(cls, cluster: ClusterState, checks: Evaluation) -> Sequence[Self]:
        """Judge by the share, because nodes that wait for each other never look saturated."""
        load, hottest = cluster.load, cluster.hottest
        if not checks.exists(hottest, "there are enough samples"):
            return []
        is_full_load = load is not None and not load.target_rate
        threshold = cls.MIN_SELF_SHARE_AT_FULL_LOAD if is_full_load else cls.MIN_SELF_SHARE
        if not checks.passes(threshold, hottest.function.self_share):
            return []
        may_suffer = load is None or is_full_load or load.is_slow or load.is_overloaded
        return [cls(cluster.health, hottest, is_harmless=not may_suffer)]

    @property
    def severity(self) -> Severity:
        """A warning, unless the clients are known to be served well."""
        return Severity.INFO if self.is_harmless else Severity.WARNING


def _is_electing(health: ClusterHealth) -> bool:
    return health.condition is ClusterCondition.ELECTING


def _unexplained_recent_election(health: ClusterHealth, checks: Evaluation) -> Election | None:
    election = health.election
    if not checks.exists(election, "an election was seen"):
        return None
    if not checks.exists(election.previous_leader, "it replaced a leader"):
        return None
    if not checks.passes(NewLeader.MAX_AGE, health.time - election.time):
        return None
    is_explained = any(map(health.election_that_replaced, health.problems))
    return election if checks.holds("no current problem explains it", not is_explained) else None


@dataclass(frozen=True)
class SlowRequests(StandaloneRule):
    """The slowest requests to kvtop's own Raft cluster have a common cause."""

    id = "slow-requests"
    kind = Kind.REQUESTS
    view = View.SLOW_REQUESTS

    cause: StallKind
    details: Evidence
    explained_share: float = field(compare=False)
    """The share of the slow requests' latency."""

    @classmethod
    def detect(cls, explanation: Explanation, checks: Evaluation) -> Self | None:
        """Adopt the explanation from the cluster's traces."""
        cause, details = explanation.kind, explanation.evidence
        if not checks.exists(details, "the slow requests have something in common"):
            return None
        if not checks.exists(cause, "its cause is known"):
            return None
        return cls(cause, details, explanation.share)

    @property
    def cost(self) -> float:
        """The share of latency that is explained. A queue leads, and other findings explain it."""
        bonus = 1.0 if self.cause is StallCause.QUEUE else 0.0
        return self.explained_share + bonus
