"""The rules for a Raft cluster: its quorum, its nodes, its leader, and how it copes with load.

`kvtop.analysis.cluster` has already assessed each node and the clients' load. The rules here decide
what is reported, and in which order. `cluster.analyzer` applies them to the current `ClusterState`
on every refresh. For three nodes, of which n1 leads:

    n3 is paused           warning    Follower n3 paused; quorum holds with 2 of 3 nodes
    n2 and n3 are paused   critical   NO QUORUM: n2 paused, n3 paused

The arguments of a `Rule` are its ID, its description, its conditions, the headline, the advice, the
detail and the kind.

A watched cluster was running before kvtop attached. Otherwise kvtop has started it, and loads it
with stress clients. kvtop's own store traces its requests, and reports the stalls that delay them,
such as an fdatasync.
"""

from __future__ import annotations

from functools import cached_property
from math import inf
from typing import Any

from msgspec.structs import replace

from kvtop.analysis.cluster.client_load import LoadSummary
from kvtop.analysis.cluster.health import (
    RECENT_RESTART_SECONDS,
    ClusterCondition,
    ClusterHealth,
    NodeProblem,
    ProblemKind,
)
from kvtop.analysis.cluster.node_functions import NodeFunction
from kvtop.analysis.functions.app_frames import AppFunction
from kvtop.analysis.outline.tree import MIN_SHARE_OF_CAUSE
from kvtop.analysis.requests.routes import Traffic
from kvtop.analysis.run_metrics import ClientLoad
from kvtop.diagnosis.cluster.last_output import with_last_output
from kvtop.diagnosis.cluster.slow_nodes import SLOW_NODE_ROWS, slow_node_findings
from kvtop.diagnosis.cluster.state import ClusterState
from kvtop.diagnosis.cluster.store import SaturatedHost, StoreTimes
from kvtop.diagnosis.cluster.wording import state as words
from kvtop.diagnosis.cluster.wording import store as store_words
from kvtop.diagnosis.cluster.wording.slow_nodes import cost_text, last_seconds_sentence, worst_text
from kvtop.diagnosis.decision_table import (
    Condition,
    Row,
    RuleLog,
    at_least,
    at_most,
    holds,
    lacks,
    one_of,
)
from kvtop.diagnosis.model import Finding, Kind, LoadVerdict, Severity, View
from kvtop.diagnosis.rule import Measured, Rule, check_rules, make_finding
from kvtop.diagnosis.units import percent
from kvtop.diagnosis.wording.phrases import function_location, join_sentences, optional
from kvtop.model.events import UNSEEN_LEADER, ThreadState
from kvtop.model.state.leadership import describe_election
from kvtop.util.formatting import duration_text, listing, rounded_number
from kvtop.workload.supervisor.protocol import MAX_BACKLOG_SECONDS

_MIN_SHARE_OF_NEIGHBORS = 0.25
"""The share of a saturated host's CPUs that other programs must use to be blamed.

With less, the cluster mostly competes with itself and with kvtop.
"""
_MIN_SHARE_OF_MAIN_STALL = 0.5
"""The share of request latency that one kind of stall needs to count as the cause, rather than as
one of several."""


class _Cluster(Measured):
    def __init__(self, health: ClusterHealth) -> None:
        self.health = health

    @cached_property
    def condition(self) -> ClusterCondition:
        return self.health.condition

    @cached_property
    def has_quorum(self) -> bool:
        return self.condition is not ClusterCondition.NO_QUORUM

    @cached_property
    def has_leader(self) -> bool:
        return self.health.leader is not None

    @cached_property
    def has_roles(self) -> bool:
        return self.health.has_roles

    @cached_property
    def has_nodes_that_are_known_to_be_out(self) -> bool:
        return any(problem.kind is not ProblemKind.UNREACHABLE for problem in self.health.problems)

    @cached_property
    def has_missing_nodes(self) -> bool:
        return bool(words.missing_nodes(self.health))

    @cached_property
    def previous_leader(self) -> str | None:
        """The leader that the last election replaced, or None.

        It is also None if a current node problem already explains the election.
        """
        health = self.health
        if health.election is None or any(map(health.election_that_replaced, health.problems)):
            return None
        return health.election.previous_leader

    @cached_property
    def seconds_since_election(self) -> float:
        election = self.health.election
        return inf if election is None else self.health.time - election.time

    @cached_property
    def was_previous_leader_restarted(self) -> bool:
        return self.previous_leader in self.health.restarted

    @property
    def election_text(self) -> str:
        assert self.health.election is not None
        return describe_election(self.health.election)


class _Quorum(_Cluster):
    def __init__(self, health: ClusterHealth) -> None:
        super().__init__(health)
        self.node_problems = words.missing_nodes(health)


class _TroubledNode(_Cluster):
    """One problem of a node. A node with several problems is checked once for each of them."""

    def __init__(self, health: ClusterHealth, problem: NodeProblem) -> None:
        super().__init__(health)
        self.problem = problem
        self.label, self.node_problems = problem.node, (problem,)

    @cached_property
    def worst_problem(self) -> ProblemKind:
        return self.problem.kind

    @property
    def has_caused_outage(self) -> bool:
        return self.condition is ClusterCondition.ELECTING and self.problem.kind.loses_vote


class _SlowDisks(_Cluster):
    """The nodes that have a slow disk.

    They share one finding, because their number decides whether a majority can commit without them.
    """

    def __init__(self, health: ClusterHealth) -> None:
        super().__init__(health)
        slow = (problem for problem in health.problems if problem.kind is ProblemKind.SLOW_DISK)
        self.node_problems = tuple(slow)

    @cached_property
    def has_slow_disks(self) -> bool:
        return bool(self.node_problems)


class _Election(_Cluster):
    """An election that kvtop knows of only from a node's counter of leader changes."""

    def __init__(self, cluster: ClusterState) -> None:
        super().__init__(cluster.health)
        self._cluster = cluster

    @cached_property
    def seconds_since_new_leader(self) -> float:
        return self._cluster.seconds_since_new_leader

    @cached_property
    def knows_both_leaders(self) -> bool:
        """Whether kvtop has itself seen one leader replace another recently."""
        election = self._cluster.election
        return election is not None and self.seconds_since_election <= 2 * RECENT_RESTART_SECONDS


class _RestartedNode(_Cluster):
    def __init__(self, health: ClusterHealth, node: str) -> None:
        super().__init__(health)
        self.label = node

    @cached_property
    def was_leader(self) -> bool:
        return self.previous_leader == self.label

    @property
    def is_leader(self) -> bool:
        """Whether the node leads now, which means that it was elected after its restart."""
        return self.health.leader == self.label


class _Load(_Cluster):
    def __init__(self, cluster: ClusterState, hottest: NodeFunction | None) -> None:
        super().__init__(cluster.health)
        self.load, self.is_host_saturated = cluster.load, cluster.saturated_host is not None
        self.hottest = hottest

    @property
    def function(self) -> AppFunction | None:
        return self.hottest.function if self.hottest else None

    @cached_property
    def self_share_of_hottest_function(self) -> float:
        return self.function.self_share if self.function else 0.0

    @cached_property
    def is_full_load(self) -> bool:
        return self.load is not None and not self.load.target_rate

    @cached_property
    def misses_target_rate(self) -> bool:
        return self.load is not None and self.load.is_overloaded

    @property
    def keeps_up(self) -> bool:
        load = self.load
        return load is not None and not (
            self.is_full_load or load.has_slow_p99 or load.is_overloaded
        )


class _Operations(Measured):
    """The traced Puts to kvtop's own store, or the Gets if the clients only read."""

    def __init__(self, cluster: ClusterState, times: StoreTimes) -> None:
        self._cluster, self.times = cluster, times
        self.label = self.route = times.route.name
        # Describe the slowest requests only if the others are fine. If a change has slowed the
        # mean, that is compared with the time before.
        self.is_tail = not cluster.is_median_slow and not cluster.store.slowed_by
        stall = times.main_stall(self.is_tail)
        self.stall = stall if stall and stall.share >= MIN_SHARE_OF_CAUSE else None

    @cached_property
    def host(self) -> SaturatedHost | None:
        """The saturated host if other programs on it are to blame for the latency, or else None.

        A stall that explains the latency better takes precedence.
        """
        host, stall = self._cluster.saturated_host, self.stall
        if host is None or host.cores_of_others < _MIN_SHARE_OF_NEIGHBORS * host.cpus:
            return None
        # Nodes report only long waits for a CPU, and on a saturated host most are short.
        if stall is None or stall.kind is ThreadState.RUNNABLE:
            return host
        stall_explains_more = stall.function is not None or stall.share >= _MIN_SHARE_OF_MAIN_STALL
        return None if stall_explains_more else host

    @cached_property
    def are_slow(self) -> bool:
        return self._cluster.load is not None and self._cluster.load.has_slow_p99

    @cached_property
    def have_spikes(self) -> bool:
        return self._cluster.has_spikes

    @cached_property
    def share_of_main_stall(self) -> float:
        return self.stall.share if self.stall else 0.0

    @property
    def function(self) -> AppFunction | None:
        return self.stall.function if self.stall and not self.host else None

    @property
    def has_known_cause(self) -> bool:
        return self.host is not None or self.share_of_main_stall >= _MIN_SHARE_OF_MAIN_STALL

    @property
    def advice(self) -> str:
        if self.host is not None:
            is_only_suspect = not self._cluster.store.slowed_by
            return store_words.stall_advice(ThreadState.RUNNABLE) if is_only_suspect else ""
        return store_words.stall_advice(self.stall.kind) if self.stall else ""

    @property
    def detail(self) -> str:
        """A sentence that compares latency before and after the last fault or load change.

        It is empty unless the finding is about tail latency.
        """
        return store_words.change_sentence(self._cluster.store) if self.is_tail else ""

    def headline(self, rule_text: str) -> str:
        cause, slowed_by = self.host or self.stall, self._cluster.store.slowed_by
        return store_words.slow_headline(self.times, self.is_tail, cause, slowed_by)


def _node_rule(rule_id: str, kind: ProblemKind, about: str) -> Rule[_TroubledNode]:
    """Return the rule for one kind of node problem.

    The rule applies only while there is a quorum. Otherwise the no-quorum finding takes its place.
    """
    return Rule(
        rule_id,
        about,
        (one_of(_TroubledNode.worst_problem, kind), holds(_Cluster.has_quorum)),
        lambda node: words.node_headline(node.problem, node.health),
        lambda node: words.node_advice(node.problem),
        lambda node: words.node_detail(node.problem, node.health),
        Kind.CLUSTER,
        lambda node: Severity.CRITICAL if node.has_caused_outage else Severity.WARNING,
    )


def _advice_without_answer(cluster: _Cluster) -> str:
    if denying := [problem for problem in cluster.health.problems if problem.denies_access]:
        return words.node_advice(*denying)
    return "check that the nodes run and can be reached. For TLS, give --cacert, --cert and --key"


def _advice_without_leader(cluster: _Cluster) -> str:
    has_slow_node = any(problem.kind.is_slowdown for problem in cluster.health.problems)
    return "" if has_slow_node else "check the network between the nodes if this lasts"


def _change_of_leader(cluster: _Cluster) -> str:
    previous = f"The previous leader was {cluster.previous_leader}."
    return join_sentences(previous, words.availability(cluster.health))


def _restart_of_leader(node: _RestartedNode) -> str:
    event = f"{node.label} restarted{'' if node.is_leader else ' as a follower'}"
    return f"{event}; {node.election_text}"


def _restart(node: _RestartedNode) -> str:
    return f"{'' if node.is_leader else 'Follower '}{node.label} restarted and rejoined the cluster"


def _cpu_share_text(hottest: NodeFunction) -> str:
    return f"uses {percent(hottest.share_of_all)} of CPU time, most on {hottest.node}"


def _hotspot(load: _Load) -> str:
    assert load.hottest is not None
    return f"{function_location(load.hottest.function)} {_cpu_share_text(load.hottest)}"


def _hotspot_rule(*when: Condition) -> Rule[_Load]:
    """Return a rule that reports a node's hottest function if the conditions ``when`` hold.

    Nodes that wait for each other never look saturated, so the rule relies on the function's share
    of CPU time instead.
    """
    return Rule(
        "cluster-hotspot",
        "One function uses much of a node's CPU time.",
        when,
        _hotspot,
        detail=lambda load: "The cluster still keeps up." if load.keeps_up else "",
        kind=Kind.CPU,
        severity=lambda load: Severity.INFO if load.keeps_up else Severity.WARNING,
        view=View.FLAMEGRAPH,
    )


def _overload(load: _Load) -> str:
    assert load.load is not None
    return f"Overloaded: the cluster cannot keep up with {load.load.target_rate:,.0f} ops/s"


def _overload_advice(load: _Load) -> str:
    if load.is_host_saturated:
        return "lower --rate; kvtop -a lists the programs that use the CPUs"
    return "lower --rate, or send more requests at once with --clients"


def _overload_detail(load: _Load) -> str:
    hottest = load.hottest
    return join_sentences(
        f"{function_location(hottest.function)} {_cpu_share_text(hottest)}." if hottest else "",
        "The host's CPUs are saturated." if load.is_host_saturated else "",
        f"Latency includes up to {duration_text(MAX_BACKLOG_SECONDS)} of client backlog.",
    )


def _slow_operations_rule(about: str, *when: Condition) -> Rule[_Operations]:
    return Rule(
        "slow-requests",
        about,
        when,
        advice=lambda operations: operations.advice,
        detail=lambda operations: operations.detail,
        kind=Kind.REQUESTS,
        view=View.SLOW_REQUESTS,
    )


_HAS_LEADER = holds(_Cluster.has_leader)
_RECENT_ELECTION = at_most(
    _Cluster.seconds_since_election,
    RECENT_RESTART_SECONDS,
    "An election is over too quickly to read about it.",
)

_QUORUM: tuple[Rule[_Quorum], ...] = (
    Rule(
        "no-quorum",
        "So many nodes are unavailable that nothing can be committed.",
        (lacks(_Cluster.has_quorum),),
        lambda cluster: words.no_quorum_headline(cluster.health),
        lambda cluster: ", or ".join(map(words.node_advice, cluster.node_problems)),
        lambda cluster: words.no_quorum_detail(cluster.health),
        Kind.CLUSTER,
        Severity.CRITICAL,
    ),
    Rule(
        "no-answer",
        "No node answers kvtop, so the state of the cluster is unknown.",
        (
            one_of(_Cluster.condition, ClusterCondition.UNKNOWN),
            lacks(_Cluster.has_nodes_that_are_known_to_be_out),
        ),
        lambda cluster: "No node answers kvtop, so the state of the cluster is unknown",
        _advice_without_answer,
        detail=lambda cluster: join_sentences(
            *(f"{problem.reason}." for problem in cluster.node_problems[:1])
        ),
        kind=Kind.CLUSTER,
    ),
    Rule(
        "no-leader",
        "An election is in progress, although no node is missing.",
        (one_of(_Cluster.condition, ClusterCondition.ELECTING), lacks(_Cluster.has_missing_nodes)),
        lambda cluster: "No leader; election in progress",
        _advice_without_leader,
        lambda cluster: words.REQUESTS_WAIT,
        Kind.CLUSTER,
        Severity.CRITICAL,
    ),
)
_NODES = (
    _node_rule("node-down", ProblemKind.DOWN, "A node's process has ended."),
    _node_rule("node-paused", ProblemKind.PAUSED, "A signal or the freezer has stopped a node."),
    _node_rule(
        "node-hung", ProblemKind.HUNG, "A node neither reads its peers' messages nor sends any."
    ),
    _node_rule(
        "node-partitioned", ProblemKind.PARTITIONED, "A node has no contact with the leader."
    ),
    _node_rule(
        "node-unreachable", ProblemKind.UNREACHABLE, "A node's status port does not respond."
    ),
    _node_rule("node-not-serving", ProblemKind.NOT_SERVING, "kvtop's test reads fail at a node."),
    _node_rule(
        "node-failed",
        ProblemKind.FAILED,
        "A node reports an error of its own, such as a full disk.",
    ),
    _node_rule("node-no-space", ProblemKind.NO_SPACE, "A disk that a node writes to is full."),
    _node_rule("node-alarm", ProblemKind.ALARM, "A node has raised an alarm, but still votes."),
    _node_rule(
        "node-restarting", ProblemKind.RESTARTING, "A node has been restarted and is not ready yet."
    ),
)
_SLOW_DISKS: Rule[_SlowDisks] = Rule(
    "node-slow-disk",
    "A node's fdatasync calls are persistently slow.",
    (holds(_SlowDisks.has_slow_disks), holds(_Cluster.has_quorum)),
    lambda disks: words.slow_disks_headline(disks.node_problems, disks.health),
    lambda disks: words.node_advice(*disks.node_problems),
    lambda disks: words.slow_disks_detail(disks.node_problems, disks.health),
    Kind.CLUSTER,
)
_HOTSPOT = (
    _hotspot_rule(
        at_least(
            _Load.self_share_of_hottest_function,
            0.5,
            "It then costs more than the node's other work.",
        ),
    ),
    _hotspot_rule(
        holds(_Load.is_full_load),
        at_least(
            _Load.self_share_of_hottest_function,
            0.3,
            "A store spreads its time over network, log and state machine.",
        ),
    ),
)
_LAGGING = _node_rule(
    "node-lagging", ProblemKind.LAGGING, "A follower lacks entries that were committed seconds ago."
)
_NEW_LEADER: Rule[_Cluster] = Rule(
    "new-leader",
    "A new leader was elected just now, and no current problem or restart accounts for it.",
    (
        _HAS_LEADER,
        holds(_Cluster.previous_leader),
        _RECENT_ELECTION,
        lacks(_Cluster.was_previous_leader_restarted),
    ),
    lambda cluster: cluster.election_text,
    detail=_change_of_leader,
    kind=Kind.CLUSTER,
)
_UNSEEN_ELECTION: Rule[_Election] = Rule(
    "new-leader",
    "A node has just counted a new leader, but kvtop does not see the old or the new one.",
    (
        _HAS_LEADER,
        at_most(
            _Election.seconds_since_new_leader, RECENT_RESTART_SECONDS, _RECENT_ELECTION.reason
        ),
        lacks(_Election.knows_both_leaders),
    ),
    lambda cluster: f"There was an election, and {cluster.health.leader} leads now",
    kind=Kind.CLUSTER,
)
_RESTARTS: tuple[Rule[_RestartedNode], ...] = (
    Rule(
        "node-restarted",
        "The leader was restarted just now, which caused an election, and is back.",
        (_HAS_LEADER, holds(_RestartedNode.was_leader), _RECENT_ELECTION),
        _restart_of_leader,
        detail=_change_of_leader,
        kind=Kind.CLUSTER,
    ),
    Rule(
        "node-restarted",
        "A node was restarted just now, and is back.",
        (_HAS_LEADER,),
        _restart,
        detail=lambda node: words.availability(node.health),
        kind=Kind.CLUSTER,
    ),
    Rule(
        "node-restarted",
        "A node has just been restarted, or a new process has taken its address.",
        (lacks(_Cluster.has_roles),),
        lambda node: f"A node has exited, and was restarted as {node.label}",
        kind=Kind.CLUSTER,
    ),
)
_OVERLOADED: Rule[_Load] = Rule(
    "overloaded",
    "The cluster serves fewer requests than kvtop's stress clients are set to send.",
    (_HAS_LEADER, holds(_Load.misses_target_rate)),
    _overload,
    _overload_advice,
    _overload_detail,
    Kind.CLUSTER,
)
_SLOW_OPERATIONS = (
    _slow_operations_rule(
        "The stress clients' latency is high, whether or not its cause is known.",
        holds(_Operations.are_slow),
    ),
    _slow_operations_rule(
        "The slowest requests to kvtop's own Raft store wait for one kind of stall.",
        holds(_Operations.have_spikes),
        at_least(
            _Operations.share_of_main_stall,
            _MIN_SHARE_OF_MAIN_STALL,
            "Some requests are always the slowest.",
        ),
    ),
)

CLUSTER_ROWS: tuple[Row[Any], ...] = (
    *_QUORUM,
    *_NODES,
    _SLOW_DISKS,
    *SLOW_NODE_ROWS,
    *_SLOW_OPERATIONS,
    *_HOTSPOT,
    _LAGGING,
    _NEW_LEADER,
    _UNSEEN_ELECTION,
    *_RESTARTS,
    _OVERLOADED,
)
"""All rules for a cluster, listed for the generated documentation. The order follows
`cluster_findings`.
"""


def cluster_findings(cluster: ClusterState, rule_log: RuleLog) -> list[Finding]:
    """Return what is wrong with a cluster right now, the worst first."""
    health = cluster.health
    nodes = [_TroubledNode(health, problem) for problem in health.problems]
    findings = check_rules(_QUORUM, _Quorum(health), rule_log)
    # "No node answers" covers all nodes, so none needs a finding of its own.
    if health.condition is ClusterCondition.UNKNOWN and findings:
        nodes = []
    for limit in _NODES:
        findings += [finding for node in nodes for finding in check_rules([limit], node, rule_log)]
    if cluster.has_traced_load or any(
        problem.injected for problem in _SlowDisks(health).node_problems
    ):
        findings += check_rules([_SLOW_DISKS], _SlowDisks(health), rule_log)
    else:
        findings += slow_node_findings(cluster, rule_log)
    slow = _slow_operations(cluster, rule_log)
    is_named = cluster.is_explained or any(finding.function for finding in findings)
    # Without a description, the rules for any program decide whether a hot function matters.
    hot = (
        []
        if is_named or not health.has_roles
        else check_rules(_HOTSPOT, _Load(cluster, cluster.hottest), rule_log)
    )
    # List a hot function before the lag that it causes, and before slowness that names no function.
    findings += slow + hot if any(finding.function for finding in slow) else hot + slow
    findings += [finding for node in nodes for finding in check_rules([_LAGGING], node, rule_log)]
    findings += check_rules([_NEW_LEADER], _Cluster(health), rule_log)
    findings += check_rules([_UNSEEN_ELECTION], _Election(cluster), rule_log)
    for name in health.restarted:
        findings += check_rules(_RESTARTS, _RestartedNode(health, name), rule_log)
    findings = _with_old_leader(findings, cluster)
    findings = list(map(with_last_output, findings))
    is_cause_named = any(finding.function for finding in findings)
    load = _Load(cluster, None if is_cause_named else _cause_of_load(cluster))
    overloaded = check_rules([_OVERLOADED], load, rule_log)
    if is_cause_named:  # Less load would only hide that cause.
        overloaded = [replace(finding, recommendation="") for finding in overloaded]
    return findings + overloaded


def _with_old_leader(findings: list[Finding], cluster: ClusterState) -> list[Finding]:
    """Add the old leader's problems to the first finding about the election that replaced it."""
    old, health = cluster.old_leader, cluster.health
    if old is None:
        return findings

    def mentions_election(finding: Finding) -> bool:
        replaced = map(health.election_that_replaced, finding.node_problems)
        return finding.rule_id == _NEW_LEADER.id or any(replaced)

    first = next(filter(mentions_election, findings), None)
    if first is None:
        return findings
    extended = first
    # A finding about a stalled disk already says what was wrong.
    if not any(problem.stall for problem in first.node_problems):
        extended = replace(first, detail=join_sentences(last_seconds_sentence(old), first.detail))
    return [extended if finding is first else finding for finding in findings]


def _slow_operations(cluster: ClusterState, rule_log: RuleLog) -> list[Finding]:
    if cluster.store.times is None or cluster.health.leader is None:
        return []
    operations = _Operations(cluster, cluster.store.times)
    if cluster.load_verdict is LoadVerdict.OVERLOADED and not operations.has_known_cause:
        return []  # The load is the cause.
    blamed = operations.stall.kind if operations.stall and not operations.host else None
    return [
        replace(
            finding, outline=store_words.operation_rows(cluster.store, operations.is_tail, blamed)
        )
        for finding in check_rules(_SLOW_OPERATIONS, operations, rule_log)
    ]


def _cause_of_load(cluster: ClusterState) -> NodeFunction | None:
    hottest = cluster.hottest
    is_small = hottest is not None and hottest.function.self_share < MIN_SHARE_OF_CAUSE
    return None if is_small and cluster.saturated_host else hottest


def with_outline(finding: Finding, cluster: ClusterState) -> Finding:
    """Return the finding with a time breakdown added, unless it has one or there is no leader.

    A finding related to the last election gets that election's phases, if known. Any other gets the
    phases of a request.
    """
    if finding.outline or not cluster.health.leader:
        return finding
    is_its_effect = finding.kind is Kind.CLUSTER and not cluster.has_changed_since_election
    election = cluster.election if is_its_effect or finding.rule_id == _NEW_LEADER.id else None
    if election and (rows := store_words.election_rows(election, cluster.longest_election_timeout)):
        cost = store_words.cost_sentences(cluster.election_cost)
        detail = join_sentences(
            cost,
            store_words.change_sentence(cluster.store),
            store_words.first_commit_sentence(election),
            finding.detail,
        )
        view = View.SLOW_REQUESTS if cost else finding.view
        return replace(finding, outline=rows, detail=detail, view=view)
    return replace(finding, outline=store_words.operation_rows(cluster.store))


CLUSTER_HEALTHY = "cluster-healthy"
"""The rule ID of the summary for a healthy cluster that is not overloaded."""


def cluster_summary(cluster: ClusterState) -> Finding | None:
    """Return the cluster's summary, such as "Healthy: 500 ops/s, p50 2 ms, p99 9 ms".

    The result is None if the nodes' roles are unknown. It is also None if a cluster that kvtop
    started is unhealthy or overloaded, and no traces explain its requests. The caller then uses the
    summary of the local processes.
    """
    health, store = cluster.health, cluster.store
    if not health.has_roles:
        return None
    is_healthy = health.condition is ClusterCondition.HEALTHY
    is_overloaded = cluster.load_verdict is LoadVerdict.OVERLOADED
    if health.rivals or (cluster.is_watched and not is_healthy):
        # The summary of the local processes would call a cluster in trouble idle.
        return _summary_in_trouble(cluster)
    if store.times is None and (not is_healthy or is_overloaded):
        return None
    rows = store_words.operation_rows(store)
    term = "" if health.term is None else f" in term {health.term}"
    leads = f"{health.leader} leads{term}".replace(UNSEEN_LEADER, UNSEEN_LEADER.capitalize())
    detail = "" if rows else join_sentences(f"{leads}.", words.availability(health))
    rule_id = CLUSTER_HEALTHY if is_healthy and not is_overloaded else "serving"
    if store.times is not None:
        is_fine = is_healthy and cluster.load_verdict is None
        headline = _operations_headline(store.times.traffic, cluster.load if is_fine else None)
        headline += optional(". ", worst_text(cluster.worst))
        if store.is_unaffected:
            detail = "The change has no clear effect at this load."
    elif cluster.is_settling or store.comparison is not None:
        headline = "Measuring the effect on the clients"
    elif cluster.is_unused:
        headline = "Idle: no requests yet"
    elif cluster.load is None and cluster.totals is not None and cluster.is_watched:
        headline = _counted_load_headline(cluster, cluster.totals)
    elif cluster.load is None or cluster.totals is None:
        headline = _with_health_verdict(cluster, leads)
        detail = words.availability(health)
    elif cluster.load_verdict is not None and not cluster.load.has_slow_p99:
        headline = _counted_load_headline(cluster, cluster.totals)
    else:
        headline = _throughput_headline(cluster.load, cluster.totals)
    view = View.TIMELINE if cluster.load is None else View.SLOW_REQUESTS
    summary = make_finding(
        rule_id, Kind.SUMMARY, headline, detail, severity=Severity.INFO, view=view
    )
    return replace(summary, outline=rows, route=store.times.route.name if store.times else None)


def _summary_in_trouble(cluster: ClusterState) -> Finding:
    health, totals = cluster.health, cluster.totals
    headline = f"{health.leader} leads" if health.leader else "No leader is known"
    if health.leader and health.rivals:
        leaders = listing(sorted([health.leader, *health.rivals]))
        headline = f"{leaders} each say that they lead in term {health.term}, which Raft forbids"
    elif health.leader and health.removed:
        headline = words.removal_headline(health)
    elif totals is not None and health.leader:
        unit = "commits/s" if totals.p50 is None else "ops/s"
        headline = f"{rounded_number(totals.rate)} {unit}; {headline}"
    return make_finding(
        "serving", Kind.SUMMARY, headline, severity=Severity.INFO, view=View.TIMELINE
    )


def _counted_load_headline(cluster: ClusterState, totals: ClientLoad) -> str:
    text = f"{rounded_number(totals.rate)} commits/s"
    if totals.p50 is not None and totals.p99 is not None:
        latencies = f"p50 {duration_text(totals.p50)}, p99 {duration_text(totals.p99)}"
        text = f"{rounded_number(totals.rate)} ops/s, {latencies}"
    elif cluster.cost is not None:
        text = f"{text}. {cost_text(cluster.cost)}"
    return _with_health_verdict(cluster, text)


def _with_health_verdict(cluster: ClusterState, figures: str) -> str:
    if cluster.load_verdict is LoadVerdict.UNTIMED:
        untimed = f"{figures}; request latency is unknown"
        return f"No problem seen: {untimed}" if cluster.health.unseen else untimed
    if cluster.load_verdict is not None:
        return figures + optional(". ", worst_text(cluster.worst))
    return f"{'No problem seen' if cluster.health.unseen else 'Healthy'}: {figures}"


def _operations_headline(traffic: Traffic, healthy_load: LoadSummary | None) -> str:
    text = f"{rounded_number(traffic.total.rate)} ops/s. {store_words.latencies_text(traffic)}"
    return text if healthy_load is None else f"Healthy{_at_load(healthy_load)}: {text}"


def _at_load(load: LoadSummary) -> str:
    return "" if load.target_rate else " at full load"


def _throughput_headline(load: LoadSummary, totals: ClientLoad) -> str:
    at_load = _at_load(load)
    verdict = f"Slow{at_load}, cause unknown" if load.has_slow_p99 else f"Healthy{at_load}"
    text = f"{verdict}: {totals.rate:,.0f} ops/s"
    if totals.p50 is not None and totals.p99 is not None:
        text += f", p50 {duration_text(totals.p50)}, p99 {duration_text(totals.p99)}"
    return text
