"""Rules for the nodes and the leader of a replicated store.

`kvtop.analysis.cluster_health` assesses the nodes, and has the thresholds for that. These rules
decide what is reported.
"""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Sequence
from typing import ClassVar, Self, assert_never

from kvtop.analysis.client_load import LoadSummary
from kvtop.analysis.cluster_health import (
    RECENT_RESTART_SECONDS,
    ClusterCondition,
    ClusterHealth,
    Lag,
    LagTrend,
    NodeProblem,
    ProblemKind,
)
from kvtop.analysis.run_metrics import ClientLoad
from kvtop.diagnosis.cluster_state import ClusterState
from kvtop.diagnosis.messages.base import Message, first_that_fits
from kvtop.diagnosis.messages.phrases import join_sentences
from kvtop.diagnosis.model import Kind, Severity
from kvtop.diagnosis.rules.base import StandaloneRule
from kvtop.diagnosis.rules.summary import Summary
from kvtop.diagnosis.thresholds import AtMost, Evaluation
from kvtop.diagnosis.units import Unit
from kvtop.model.state.leadership import Election, describe_election
from kvtop.util.formatting import duration_text, significant

HAS_LEADER = "the cluster has a leader"
_REQUESTS_WAIT = "Requests wait until a majority of the nodes agrees on a leader."
_STATES = {
    ProblemKind.DOWN: "is down",
    ProblemKind.PAUSED: "paused",
    ProblemKind.PARTITIONED: "partitioned",
    ProblemKind.UNREACHABLE: "is not responding",
    ProblemKind.FAILED: "reports an error",
    ProblemKind.RESTARTING: "is restarting",
    ProblemKind.SLOW_DISK: "has a slow disk",
    ProblemKind.LAGGING: "is lagging",
}
_LAG_TRENDS = {
    LagTrend.STUCK: "it commits no new entries",
    LagTrend.GROWING: "it cannot keep up",
    LagTrend.SHRINKING: "it is catching up",
    LagTrend.UNKNOWN: "it has only just become a follower",
}
_LAG_RECOMMENDATIONS = {
    LagTrend.STUCK: "check the log, disk and CPU of {node}",
    LagTrend.GROWING: "check the log, disk and CPU of {node}",
    LagTrend.SHRINKING: "wait for {node} to catch up",
    LagTrend.UNKNOWN: "wait a few seconds to see whether {node} catches up",
}


class ClusterRule(StandaloneRule, frozen=True):
    """Applied to the present state of a cluster, on every refresh."""

    kind = Kind.CLUSTER
    incidental = ("health",)

    health: ClusterHealth

    @classmethod
    @abstractmethod
    def detect(cls, cluster: ClusterState, checks: Evaluation) -> Sequence[Self]:
        """Return the evidence for each match. A rule may match several nodes."""

    @property
    def cost(self) -> float:
        """As high as that of any finding from the time window."""
        return 3.0


class NoQuorum(ClusterRule, frozen=True):
    """So many nodes are unavailable that nothing can be committed."""

    id = "no-quorum"

    @classmethod
    def detect(cls, cluster: ClusterState, checks: Evaluation) -> Sequence[Self]:
        """Check the cluster's condition."""
        is_lost = cluster.health.condition is ClusterCondition.NO_QUORUM
        if not checks.holds("half of the nodes or more are unavailable", is_lost):
            return []
        return [cls(cluster.health)]

    def message(self) -> Message:
        """Describe the loss of the quorum, and the nodes that are missing from it."""
        health, lost = self.health, self.node_problems
        headline = first_that_fits(
            "NO QUORUM: " + ", ".join(map(_what_happened, lost)),
            "NO QUORUM: " + ", ".join(map(_state, lost)),
            f"NO QUORUM: {len(lost)} of {health.total} nodes are unavailable",
        )
        count = (
            f"Nothing can be committed: {health.available} of {health.total} nodes available, "
            f"{health.majority} needed."
        )
        reasons = [_reason(problem) for problem in lost if problem.reason not in headline]
        return Message(
            headline, join_sentences(count, *reasons), ", or ".join(map(_recommend, lost))
        )

    @property
    def node_problems(self) -> tuple[NodeProblem, ...]:
        return tuple(problem for problem in self.health.problems if problem.kind.loses_vote)

    @property
    def severity(self) -> Severity:
        """No request is served."""
        return Severity.CRITICAL


class NoLeader(ClusterRule, frozen=True):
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

    def message(self) -> Message:
        """Describe an election that has no known cause."""
        return Message(
            "No leader; election in progress",
            _REQUESTS_WAIT,
            "check the network between the nodes if this lasts",
        )

    @property
    def severity(self) -> Severity:
        """No request is served."""
        return Severity.CRITICAL


class NodeRule(ClusterRule, frozen=True):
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

    def message(self) -> Message:
        """Describe a node's problem, and the election that it caused."""
        problem, health = self.problem, self.health
        role = _role(problem.is_leader, health)
        consequence = _consequence(problem, health)
        headline = first_that_fits(
            f"{role} {_what_happened(problem)}{consequence}",
            f"{role} {_state(problem)}{consequence}",
            f"{role} {_state(problem)}",
        )
        reason = "" if problem.reason in headline else _reason(problem)
        return Message(
            headline, join_sentences(reason, _impact(problem, health)), _recommend(problem)
        )

    @property
    def node_problems(self) -> tuple[NodeProblem, ...]:
        return (self.problem,)

    @property
    def severity(self) -> Severity:
        """Critical while the election that the node's loss has caused goes on."""
        is_outage = _is_electing(self.health) and self.problem.kind.loses_vote
        return Severity.CRITICAL if is_outage else Severity.WARNING


class NodeDown(NodeRule, frozen=True):
    """A node's process has ended."""

    id = "node-down"
    problem_kind = ProblemKind.DOWN


class NodePaused(NodeRule, frozen=True):
    """A signal has stopped a node."""

    id = "node-paused"
    problem_kind = ProblemKind.PAUSED


class NodePartitioned(NodeRule, frozen=True):
    """A node has no contact with the leader."""

    id = "node-partitioned"
    problem_kind = ProblemKind.PARTITIONED


class NodeUnreachable(NodeRule, frozen=True):
    """A node's status port does not respond."""

    id = "node-unreachable"
    problem_kind = ProblemKind.UNREACHABLE


class NodeFailed(NodeRule, frozen=True):
    """A node reports an error of its own, such as a full disk."""

    id = "node-failed"
    problem_kind = ProblemKind.FAILED


class NodeRestarting(NodeRule, frozen=True):
    """A node has been restarted and is not ready yet."""

    id = "node-restarting"
    problem_kind = ProblemKind.RESTARTING


class NodeSlowDisk(NodeRule, frozen=True):
    """A node's fdatasync calls are persistently slow."""

    id = "node-slow-disk"
    problem_kind = ProblemKind.SLOW_DISK


class NodeLagging(NodeRule, frozen=True):
    """A follower lacks entries that were committed seconds ago."""

    id = "node-lagging"
    problem_kind = ProblemKind.LAGGING


class NewLeader(ClusterRule, frozen=True):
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
        if not checks.exists(health.leader, HAS_LEADER):
            return []
        election = _unexplained_recent_election(health, checks)
        if election is None:
            return []
        was_restarted = election.previous_leader in health.restarted
        if not checks.holds("the previous leader was not restarted", not was_restarted):
            return []
        return [cls(health, election)]

    def message(self) -> Message:
        """Describe a recent election that no current problem accounts for."""
        election = self.election
        headline = first_that_fits(describe_election(election), f"{election.leader} elected")
        return Message(
            headline,
            join_sentences(
                f"The previous leader was {election.previous_leader}.", _availability(self.health)
            ),
        )


class NodeRestarted(ClusterRule, frozen=True):
    """A node was restarted just now, and is back."""

    id = "node-restarted"

    node: str
    election: Election | None
    """The election that replaced it as the leader."""

    @classmethod
    def detect(cls, cluster: ClusterState, checks: Evaluation) -> Sequence[Self]:
        """Match each such node."""
        health = cluster.health
        if not checks.exists(health.leader, HAS_LEADER):
            return []
        if not checks.holds("a node was restarted recently", bool(health.restarted)):
            return []
        election = _unexplained_recent_election(health, checks)
        replaced = election.previous_leader if election else None
        return [
            cls(health, node, election if node == replaced else None) for node in health.restarted
        ]

    def message(self) -> Message:
        """Describe a recent restart, and the election that it caused."""
        node, health = self.node, self.health
        if self.election is None:
            # A node that leads now was elected after its restart.
            event = f"{node} restarted" if node == health.leader else f"Follower {node} restarted"
            headline = first_that_fits(f"{event} and rejoined the cluster", event)
            return Message(headline, _availability(health))
        event = f"{node} restarted" if node == health.leader else f"{node} restarted as a follower"
        return Message(
            first_that_fits(f"{event}; {describe_election(self.election)}", event),
            join_sentences(f"The previous leader was {node}.", _availability(health)),
        )


class ClusterHealthy(Summary, frozen=True):
    """A cluster has a leader and all of its nodes, and keeps up with its load."""

    id = "cluster-healthy"
    has_own_headline = True
    incidental = ("health",)

    health: ClusterHealth
    load: LoadSummary | None
    is_settling: bool = False
    """Whether a fault or a new load is too recent to say that."""
    totals: ClientLoad | None = None

    def message(self) -> Message:
        """Describe a healthy cluster, with its load if kvtop generates that."""
        health, load, totals = self.health, self.load, self.totals
        term = "" if health.term is None else f" in term {health.term}"
        leads = f"{health.leader} leads{term}"
        if self.is_settling:
            detail = join_sentences(f"{leads}.", _availability(health))
            return Message("Measuring the effect on the clients", detail)
        if load is None or totals is None:
            headline = first_that_fits(f"Healthy: {leads}", "Healthy: the cluster has a leader")
            return Message(headline, _availability(health))
        verdict = "Slow" if load.is_slow else "Healthy"
        headline = (
            f"{verdict}{'' if load.target_rate else ' at full load'}: {totals.rate:,.0f} ops/s"
        )
        if totals.p50 is not None and totals.p99 is not None:
            headline += f", p50 {duration_text(totals.p50)}, p99 {duration_text(totals.p99)}"
        return Message(headline, join_sentences(f"{leads}.", _availability(health)))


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


def _role(is_leader: bool, health: ClusterHealth) -> str:
    if is_leader:
        return "Leader"
    has_had_leader = health.election is not None or health.leader is not None
    return "Follower" if has_had_leader else "Node"


def _state(problem: NodeProblem) -> str:
    return f"{problem.node} {_STATES[problem.kind]}"


def _what_happened(problem: NodeProblem) -> str:
    if problem.kind is ProblemKind.DOWN and problem.reason:
        return problem.reason
    return _state(problem)


def _reason(problem: NodeProblem) -> str:
    reason = problem.reason.rstrip(".")
    return f"{reason}." if problem.kind is ProblemKind.DOWN else f"{problem.node}: {reason}."


def _consequence(problem: NodeProblem, health: ClusterHealth) -> str:
    """Return the second half of a headline, with its punctuation."""
    if problem.fdatasync_seconds is not None:
        return f": fdatasync takes about {duration_text(significant(problem.fdatasync_seconds, 1))}"
    if problem.lag is not None:
        return f": {_LAG_TRENDS[problem.lag.trend]}"
    if not problem.kind.loses_vote:
        return ""
    if health.condition is ClusterCondition.ELECTING:
        return "; election in progress"
    if election := health.election_that_replaced(problem):
        return f"; {describe_election(election)}"
    if health.available < health.majority:
        return ""
    return f"; quorum holds with {health.available} of {health.total} nodes"


def _impact(problem: NodeProblem, health: ClusterHealth) -> str:
    if problem.lag is not None:
        return _lag(problem.lag)
    if problem.kind is ProblemKind.SLOW_DISK:
        return _slow_disk_impact(health)
    if health.condition is ClusterCondition.ELECTING:
        return _REQUESTS_WAIT
    if health.available < health.majority:
        return "The cluster still makes progress, so kvtop may be unable to reach working nodes."
    if problem.kind.loses_vote and not health.election_that_replaced(problem):
        return _margin(health)  # The headline has the count.
    return _availability(health)


def _lag(lag: Lag) -> str:
    return f"The leader is {lag.entries:,} entries and at least {lag.seconds:.0f} s ahead."


def _slow_disk_impact(health: ClusterHealth) -> str:
    if health.total - len(health.problems) >= health.majority:
        return "The other nodes form a majority, so writes can commit without this disk."
    return "Every majority includes a slow node, so every write waits."


def _availability(health: ClusterHealth) -> str:
    return f"{health.available} of {health.total} nodes available. {_margin(health)}"


def _margin(health: ClusterHealth) -> str:
    if health.available > health.majority:
        return f"A quorum needs {health.majority}."
    return "The cluster cannot lose another node."


def _recommend(problem: NodeProblem) -> str:
    node = problem.node
    match problem.kind:
        case ProblemKind.DOWN:
            return f"restart {node}"
        case ProblemKind.PAUSED if problem.injected:
            return f"resume {node}"
        case ProblemKind.PAUSED:
            return f"resume {node} with kill -CONT {problem.pid}"
        case ProblemKind.PARTITIONED if problem.injected:
            return f"heal the partition of {node}"
        case ProblemKind.PARTITIONED:
            return f"check the network between {node} and the leader"
        case ProblemKind.UNREACHABLE:
            return f"check that {node} runs and can be reached"
        case ProblemKind.FAILED:
            return f"read the log of {node}"
        case ProblemKind.RESTARTING:
            return f"wait for {node} to recover"
        case ProblemKind.SLOW_DISK if problem.injected:
            return f"restore the disk of {node}"
        case ProblemKind.SLOW_DISK:
            return f"find out what else writes to the disk of {node}, or use a faster one"
        case ProblemKind.LAGGING:
            trend = LagTrend.UNKNOWN if problem.lag is None else problem.lag.trend
            return _LAG_RECOMMENDATIONS[trend].format(node=node)
        case _:
            assert_never(problem.kind)
