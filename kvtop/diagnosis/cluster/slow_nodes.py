"""Explains why a cluster is slow, or refuses writes, when the store does not trace itself.

This applies to every store but kvtop's own. `kvtop.analysis.cluster.node_troubles` has already
identified each node's problem, if any, from measurements such as sync times and pings. This module
makes one finding for all nodes with the same problem, for `cluster.rules`:

    Writes take about 220 ms: the leader n1 has a slow disk
    2 ms → 110 ms  one fdatasync on n1

The *cost* is the best available measure of the clients' latency, and may come from a test read. If
it is at least 8 ms, the first headline begins with it, unless that headline is about a past stall.
The rows below the headline show the evidence with its earlier value. If the cluster stays slow
although no node has a problem and this host loses no packets, the finding names the busy nodes, or
else says that the cause is unknown.

A node is *seen* if it answers kvtop, and *unseen* if kvtop knows it only from the reports of the
others.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Sequence
from functools import cached_property, partial
from typing import Any

from msgspec.structs import replace

from kvtop.analysis.cluster.health import ClusterCondition, NodeProblem, ProblemKind
from kvtop.analysis.cluster.node_figures import RECENT_SECONDS, Cost, test_read_seconds
from kvtop.analysis.cluster.node_troubles import MIN_CORES_OF_BUSY_NODE, CpuShortage
from kvtop.analysis.functions.app_frames import AppFunction
from kvtop.diagnosis.cluster.state import ClusterState
from kvtop.diagnosis.cluster.wording import links as link_words
from kvtop.diagnosis.cluster.wording import slow_nodes as words
from kvtop.diagnosis.decision_table import Row, RuleLog, at_least, holds, one_of
from kvtop.diagnosis.label_rules import STORE_FAULTS
from kvtop.diagnosis.limits import PACKET_LOSS
from kvtop.diagnosis.model import Finding, Kind, OutlineRow, Severity
from kvtop.diagnosis.peer_connections import PEER_REFUSES
from kvtop.diagnosis.resources import Host
from kvtop.diagnosis.rule import Measured, Rule, check_rules
from kvtop.diagnosis.searches.busy_loops import BUSY_LOOP
from kvtop.diagnosis.units import percent
from kvtop.diagnosis.wording.phrases import function_location, join_sentences
from kvtop.util.formatting import duration_text, listing, percent_text, size_text
from kvtop.util.latency import SLOW_SECONDS
from kvtop.util.sanitize import safe_text

_MIN_SECONDS_TO_STATE_COST = 0.008
"""A headline about slow nodes mentions the client latency only if it is at least this high. Healthy
reads and writes are faster.
"""
_MIN_SHARE_OF_BUSIEST = 0.8
"""Fraction of the busiest node's CPU usage that another node needs to be named as busy too. All
nodes apply each write, so their usage is similar, and the busiest one changes from second to
second.
"""
_MIN_FACTOR_OF_CHANGE = 2.0
"""Factor by which a measurement must have risen for its earlier value to be shown. Healthy values
vary by less."""
_SECONDS_TO_LOOK_BACK = 240
"""How many seconds back to search for the value that a metric had before a problem began. This must
fit within each node's history of 300 polls.
"""
_MAX_ROWS = 8
"""Maximum number of evidence rows in a finding: one for the latency of kvtop's own test reads, and
one for each member of a seven-node cluster.
"""
OWN_WORK_KINDS = Kind.CPU, Kind.GC, Kind.GIL, Kind.LOCK
"""The kinds of finding about a node's own work, as opposed to its waits for disk or network."""
_FAULTS_OF_PROGRAM = BUSY_LOOP, *(rule.id for rule in STORE_FAULTS)
"""The rule IDs of findings about bugs in the program itself. They are reported even if another
cause, such as a slow disk, explains the latency.
"""
_NETWORK_KINDS = Kind.PACKETS, Kind.NAGLE
_CPU_SHORTAGE_KINDS = Kind.CPU_LIMIT, Kind.CPU_WAIT


class _SlowNodes(Measured):
    """A group of nodes with the same problem."""

    def __init__(
        self, cluster: ClusterState, problems: Sequence[NodeProblem], is_first: bool
    ) -> None:
        self.health, self.node_problems = cluster.health, tuple(problems)
        self.label = problems[0].node
        is_noticeable = (
            cluster.cost is not None and cluster.cost.seconds >= _MIN_SECONDS_TO_STATE_COST
        )
        # A stall stays in the findings after it has stopped affecting clients, so omit the latency.
        self.cost = cluster.cost if is_first and is_noticeable and not problems[0].stall else None

    @cached_property
    def trouble(self) -> ProblemKind:
        return self.node_problems[0].kind

    @cached_property
    def reports_no_refusal(self) -> bool:
        return all(problem.quota_use for problem in self.node_problems)

    def headline(self, rule_text: str) -> str:
        return rule_text or words.headline(self.node_problems, self.health, self.cost)


class _Clients(Measured):
    """A cluster's client latency, for the rules that apply when no node problem explains it."""

    def __init__(self, cluster: ClusterState) -> None:
        self.cluster = cluster

    @cached_property
    def cost(self) -> Cost | None:
        return self.cluster.cost

    @cached_property
    def lasting_latency(self) -> float:
        """The client latency, in seconds, that was sustained over the last few seconds."""
        return self.cluster.lasting_cost_seconds

    @cached_property
    def busy_node(self) -> str:
        busiest = max(self.cluster.health.seen, key=self.cores_of, default="")
        return busiest if busiest and self.cores_of(busiest) >= MIN_CORES_OF_BUSY_NODE else ""

    @property
    def busy_nodes(self) -> list[str]:
        min_cores = _MIN_SHARE_OF_BUSIEST * self.cores_of(self.busy_node)
        return sorted(node for node in self.cluster.health.seen if self.cores_of(node) >= min_cores)

    def cores_of(self, node: str) -> float:
        return self.cluster.figures_at(node, 0.0).cpu_cores or 0.0

    @property
    def function(self) -> AppFunction | None:
        hottest = self.cluster.hottest
        return hottest.function if hottest and hottest.node == self.busy_node else None


def _trouble_rule(rule_id: str, kind: ProblemKind, about: str) -> Rule[_SlowNodes]:
    return Rule(
        rule_id,
        about,
        (one_of(_SlowNodes.trouble, kind),),
        advice=lambda nodes: words.advice(nodes.node_problems, nodes.health),
        detail=lambda nodes: join_sentences(
            words.detail(nodes.node_problems, nodes.health),
            words.cost_source_sentence(nodes.cost) if nodes.cost else "",
        ),
        kind=Kind.CLUSTER,
    )


def _full_database(nodes: _SlowNodes) -> str:
    limit = size_text(nodes.node_problems[0].db_limit)
    names = listing([problem.node for problem in nodes.node_problems])
    return f"Writes are refused: the database is at its quota of {limit} on {names}"


def _database_at_quota(nodes: _SlowNodes) -> str:
    first = nodes.node_problems[0]
    assert first.quota_use is not None
    share, limit = percent_text(first.quota_use.share, 0), size_text(first.db_limit)
    text = f"The database of {first.node} is at {share} of its quota of {limit}"
    return f"{text}, and nothing is being written" if first.quota_use.have_writes_stopped else text


def _database_at_quota_detail(nodes: _SlowNodes) -> str:
    others = [problem.node for problem in nodes.node_problems[1:]]
    return join_sentences(
        f"It is at or near its quota on {listing(others)} too." if others else "",
        "kvtop has not seen whether the store refuses writes.",
    )


def _unexplained(clients: _Clients) -> str:
    assert clients.cost is not None
    health = clients.cluster.health
    cause = (
        f"no cause was found on {listing(health.seen)}" if health.unseen else "the cause is unknown"
    )
    return f"{words.cost_text(clients.cost)}, and {cause}"


def _busy(clients: _Clients) -> str:
    assert clients.cost is not None
    nodes = clients.busy_nodes
    verb, whose = ("is", "its") if len(nodes) == 1 else ("are", f"{clients.busy_node}'s")
    # Nothing shows that the requests wait for this CPU time.
    text = f"{words.cost_text(clients.cost)}; meanwhile {listing(nodes)} {verb} busy"
    if (function := clients.function) is None:
        return text
    share = percent(function.self_share)
    return f"{text}, and {share} of {whose} CPU time is in {function_location(function)}"


def _what_is_unknown(clients: _Clients) -> str:
    assert clients.cost is not None
    is_partial = bool(clients.cluster.health.unseen)
    return join_sentences(
        "The cause may be another node's disk or CPU, or the network." if is_partial else "",
        words.cost_source_sentence(clients.cost),
    )


_TROUBLES: tuple[Rule[_SlowNodes], ...] = (
    Rule(
        "database-full",
        "The database is at or near its quota, and no write is seen to succeed.",
        (one_of(_SlowNodes.trouble, ProblemKind.FULL), holds(_SlowNodes.reports_no_refusal)),
        _database_at_quota,
        "make room in the database, or raise its quota",
        _database_at_quota_detail,
        Kind.CLUSTER,
    ),
    Rule(
        "database-full",
        "The database has reached its quota, so the store refuses writes.",
        (one_of(_SlowNodes.trouble, ProblemKind.FULL),),
        _full_database,
        "compact and defragment it, or raise its quota; then disarm the alarm",
        lambda nodes: "Reads still work. This is the store's own limit, and not that of the disk.",
        Kind.CLUSTER,
        Severity.CRITICAL,
    ),
    _trouble_rule(
        "node-short-of-cpu",
        ProblemKind.SHORT_OF_CPU,
        "The kernel makes a node wait for a CPU, or a node on another host answers pings late.",
    ),
    _trouble_rule(
        "node-slow-disk",
        ProblemKind.SLOW_DISK,
        "A node's fdatasync calls are persistently slow, and not for lack of a CPU.",
    ),
    _trouble_rule(
        "node-disk-stall", ProblemKind.DISK_STALL, "One fdatasync of a node took very long."
    ),
    _trouble_rule(
        "large-reads", ProblemKind.LARGE_READS, "A node keeps sending megabytes for few reads."
    ),
    _trouble_rule(
        "bad-links",
        ProblemKind.BAD_LINKS,
        "A link between two members is full, loses packets, or delivers nothing.",
    ),
    _trouble_rule(
        "node-far", ProblemKind.FAR, "Even the fastest ping to a node on another host is slow."
    ),
)
_KEEPS_BEING_SLOW = (
    holds(_Clients.cost),
    at_least(_Clients.lasting_latency, SLOW_SECONDS, "Ten times that of a healthy cluster."),
)
_BUSY: Rule[_Clients] = Rule(
    "node-busy",
    "Writes or test reads keep being slow, no node lacks anything, and one uses much CPU time.",
    (*_KEEPS_BEING_SLOW, holds(_Clients.busy_node)),
    _busy,
    detail=lambda clients: words.cost_source_sentence(clients.cost) if clients.cost else "",
    kind=Kind.CLUSTER,
)
UNEXPLAINED: Rule[_Clients] = Rule(
    "cluster-slow",
    "Writes or test reads keep being slow, and nothing that kvtop sees explains it.",
    _KEEPS_BEING_SLOW,
    _unexplained,
    lambda clients: (
        "run kvtop on the host of each other node"
        if clients.cluster.health.unseen
        else clients.cluster.how_to_trace
    ),
    _what_is_unknown,
    Kind.CLUSTER,
)
SLOW_NODE_ROWS: tuple[Row[Any], ...] = (*_TROUBLES, _BUSY, UNEXPLAINED)


def slow_node_findings(cluster: ClusterState, rule_log: RuleLog) -> list[Finding]:
    """Return a finding for each kind of node slowdown, with those that delay all writes first."""
    health = cluster.health
    if health.condition is ClusterCondition.NO_QUORUM:
        return []
    groups = defaultdict[object, list[NodeProblem]](list)
    has_bad_links = any(problem.links for problem in health.problems)
    loss = [] if has_bad_links else _packet_loss(cluster, rule_log)
    for problem in health.problems:
        is_from_pings = problem.shortage is CpuShortage.LATE_PINGS
        if (loss and is_from_pings) or (
            has_bad_links and (is_from_pings or problem.kind is ProblemKind.FAR)
        ):
            continue  # The measured network problem already explains the slow pings.
        if problem.kind.is_slowdown or problem.kind is ProblemKind.FULL:
            groups[problem.kind, problem.shortage, problem.links].append(problem)

    def can_be_bypassed(problems: list[NodeProblem]) -> bool:
        """Return whether the leader and a majority can commit without these nodes."""
        has_leader = any(
            problem.is_leader or problem.kind is ProblemKind.FULL for problem in problems
        )
        return not has_leader and health.total - len(problems) >= health.majority

    refuses_writes = any(problem.kind is ProblemKind.FULL for problem in health.problems)
    findings: list[Finding] = []
    for problems in sorted(groups.values(), key=can_be_bypassed):
        nodes = _SlowNodes(cluster, problems, is_first=not findings)
        group_findings = check_rules(_TROUBLES, nodes, rule_log)
        if refuses_writes and problems[0].kind.is_slowdown:  # No speed-up lets a write succeed.
            group_findings = [replace(finding, recommendation="") for finding in group_findings]
        findings += [
            replace(finding, outline=_outline(cluster, nodes)) for finding in group_findings
        ]
    return [*findings, *loss] or _busy_node(cluster, rule_log)


def _packet_loss(cluster: ClusterState, rule_log: RuleLog) -> list[Finding]:
    """Report TCP retransmissions on this host if they persist while requests are slow.

    To persist, they must appear in both halves of the last `RECENT_SECONDS`. Nothing is reported
    while a node is unavailable, because the connections to it retransmit too.
    """
    has_dead_connections = cluster.health.available < cluster.health.total
    if has_dead_connections or not cluster.is_slow or not cluster.host_halves:
        return []
    earlier, newest = (
        check_rules([PACKET_LOSS], Host(half), rule_log) for half in cluster.host_halves
    )
    return newest if earlier else []


def _busy_node(cluster: ClusterState, rule_log: RuleLog) -> list[Finding]:
    clients = _Clients(cluster)
    findings = [] if cluster.is_explained else check_rules([_BUSY], clients, rule_log)
    if not findings:
        return []

    def cores(seconds_ago: float) -> float | None:
        return cluster.figures_at(clients.busy_node, seconds_ago).cpu_cores

    row = _row(cores, lambda used: percent_text(used, 0), f"CPU of {clients.busy_node}")
    return [replace(finding, outline=(row,) if row else ()) for finding in findings]


def explains_load(finding: Finding) -> bool:
    """Return whether a finding says what requests wait for, or reports a busy loop."""
    return finding.explains_requests or finding.rule_id == BUSY_LOOP


def beside_cluster_findings(
    process_findings: Sequence[Finding],
    cluster_findings: Sequence[Finding],
    cluster: ClusterState,
    rule_log: RuleLog,
) -> list[Finding]:
    """Return the process findings that are not redundant with the cluster findings.

    If the cluster stays slow and neither list has a warning, a "cause is unknown" finding is put
    first. That finding is omitted while kvtop's stress clients run, because the summary then says
    the same. For kvtop's own store, which traces its requests, the findings are returned unchanged.
    """
    if cluster.has_traced_load:
        return list(process_findings)
    kinds = {problem.kind for problem in cluster.health.problems}
    causes = {kind for kind in kinds if kind.is_slowdown} - {ProblemKind.LARGE_READS}
    is_busy = any(finding.rule_id == _BUSY.id and finding.function for finding in cluster_findings)
    has_loss = any(finding.rule_id == PACKET_LOSS.id for finding in cluster_findings)
    if has_loss or ProblemKind.BAD_LINKS in kinds:
        # Data that waits behind a lost segment looks as if Nagle's algorithm held it back.
        process_findings = [
            finding for finding in process_findings if finding.kind not in _NETWORK_KINDS
        ]

    def adds_something(finding: Finding) -> bool:
        if finding.rule_id in _FAULTS_OF_PROGRAM:
            return True
        if finding.rule_id == PEER_REFUSES.id or finding.kind is Kind.ERRORS:
            # A lost node explains both, and has its own finding.
            return not any(kind.loses_vote for kind in kinds)
        if finding.explains_requests:
            return not (causes or has_loss)
        if finding.kind not in OWN_WORK_KINDS:
            return True
        # A hot function explains nothing if the nodes use little CPU, or another cause is known.
        return bool(finding.function) and not (causes or is_busy or _uses_little_cpu(cluster))

    process_findings = list(filter(adds_something, process_findings))
    if ProblemKind.SHORT_OF_CPU in kinds:
        process_findings = [
            finding for finding in process_findings if finding.kind not in _CPU_SHORTAGE_KINDS
        ]
    warnings = [
        finding
        for finding in (*cluster_findings, *process_findings)
        if finding.severity is not Severity.INFO
    ]
    if cluster.how_to_trace and {finding.rule_id for finding in warnings} == {BUSY_LOOP}:
        # Without this note, the busy loop would look like the reason why requests are slow.
        note = f"What requests wait for is unknown: to see more, {cluster.how_to_trace}."
        process_findings[0] = process_findings[0].with_note(note)
    if warnings or cluster.load is not None:
        return list(process_findings)
    return [*check_rules([UNEXPLAINED], _Clients(cluster), rule_log), *process_findings]


def _uses_little_cpu(cluster: ClusterState) -> bool:
    cores = (cluster.figures_at(name, 0.0).cpu_cores for name in cluster.health.seen)
    measured = [node_cores for node_cores in cores if node_cores is not None]
    return bool(measured) and max(measured) < MIN_CORES_OF_BUSY_NODE


def _outline(cluster: ClusterState, nodes: _SlowNodes) -> tuple[OutlineRow, ...]:
    if nodes.trouble is ProblemKind.FULL:
        return ()
    rows: list[OutlineRow | None] = list(map(link_words.evidence, nodes.node_problems[0].links))
    rows = rows or [_evidence_row(cluster, problem) for problem in nodes.node_problems]
    if nodes.cost is not None and (_test_read(cluster, 0.0) or 0.0) >= _MIN_SECONDS_TO_STATE_COST:
        text = (
            "kvtop's test read, averaged over the nodes"
            if len(cluster.health.seen) > 1
            else "test read"
        )
        rows.insert(0, _row(partial(_test_read, cluster), duration_text, text))
    return tuple(filter(None, rows))[:_MAX_ROWS]


def _test_read(cluster: ClusterState, seconds_ago: float) -> float | None:
    return test_read_seconds(cluster.figures_at(name, seconds_ago) for name in cluster.health.seen)


def _evidence_row(cluster: ClusterState, problem: NodeProblem) -> OutlineRow | None:
    evidence = words.evidence(problem)

    def value_at(seconds_ago: float) -> float | None:
        return evidence.read(cluster.figures_at(problem.node, seconds_ago))

    return _row(value_at, evidence.show, evidence.text)


def _row(
    value_at: Callable[[float], float | None], show: Callable[[float], str], text: str
) -> OutlineRow | None:
    """Return a row such as "2 ms → 110 ms", or None if the current value is unknown.

    ``value_at(n)`` returns the value n seconds ago, and ``show`` formats it. The value before the
    arrow is from the last time when it was at most half as high as now. If there was no such time,
    only the current value is shown.
    """
    now = value_at(0.0)
    if now is None:
        return None
    step = round(RECENT_SECONDS / 2)
    amount = show(now)
    for seconds_ago in range(step, _SECONDS_TO_LOOK_BACK, step):
        if (before := value_at(seconds_ago)) is None:
            break
        if before * _MIN_FACTOR_OF_CHANGE <= now:
            # That reading may include the start of the problem, so take the lowest of some earlier
            # ones.
            earlier = (value_at(seconds_ago + more) for more in range(1, 2 * step + 1))
            before = min([before, *(value for value in earlier if value is not None)])
            amount = f"{show(before)} → {amount}"
            break
    return OutlineRow(amount, "", (safe_text(text),), is_measurement=True)
