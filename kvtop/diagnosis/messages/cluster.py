"""The wording of a cluster's condition. `templates` uses it for the cluster rules.

A headline has no value that changes from poll to poll, so it stays the same while its cause lasts.
"""

from __future__ import annotations

from typing import assert_never

from kvtop.analysis.client_load import LoadSummary
from kvtop.analysis.cluster_health import (
    ClusterCondition,
    ClusterHealth,
    Lag,
    LagTrend,
    NodeProblem,
    ProblemKind,
)
from kvtop.analysis.hot_path import MIN_SELF_SHARE
from kvtop.analysis.node_functions import NodeFunction
from kvtop.diagnosis.messages.base import Message, first_that_fits
from kvtop.diagnosis.messages.phrases import function_location, function_name
from kvtop.diagnosis.units import percent
from kvtop.state.leadership import Election, describe_election
from kvtop.util.formatting import duration_text, significant, span_text

_STATES = {
    ProblemKind.DOWN: "is down",
    ProblemKind.PAUSED: "paused",
    ProblemKind.PARTITIONED: "partitioned",
    ProblemKind.UNREACHABLE: "is not responding",
    ProblemKind.FAILED: "reports an error",
    ProblemKind.RESTARTING: "restarted",
    ProblemKind.SLOW_DISK: "has a slow disk",
    ProblemKind.LAGGING: "is lagging",
}
_LAG_TRENDS = {
    LagTrend.STUCK: "it commits no new entries",
    LagTrend.GROWING: "it cannot keep up",
    LagTrend.SHRINKING: "it is catching up",
}


def no_quorum(health: ClusterHealth) -> Message:
    """Describe the loss of the quorum, and the nodes that are missing from it."""
    lost = [problem for problem in health.problems if problem.kind.loses_vote]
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
    return Message(headline, _join(count, *reasons), ", or ".join(map(_recommend, lost)))


def no_leader() -> Message:
    """Describe an election that has no known cause."""
    return Message(
        "No leader; election in progress",
        "Requests wait until a majority of the nodes agrees on a leader.",
        "check the network between the nodes if this lasts",
    )


def node_problem(problem: NodeProblem, health: ClusterHealth) -> Message:
    """Describe a node's problem, and the election that it caused."""
    role = _role(problem.is_leader, health)
    consequence = _consequence(problem, health)
    headline = first_that_fits(
        f"{role} {_what_happened(problem)}{consequence}",
        f"{role} {_state(problem)}{consequence}",
        f"{role} {_state(problem)}",
    )
    reason = "" if problem.reason in headline else _reason(problem)
    return Message(headline, _join(reason, _impact(problem, health)), _recommend(problem))


def node_restarted(node: str, health: ClusterHealth, caused: Election | None) -> Message:
    """Describe a recent restart; ``caused`` is the election that replaced the node, if any."""
    if caused is None:
        # A node that leads now was elected after its restart.
        event = f"{node} restarted" if node == health.leader else f"Follower {node} restarted"
        headline = first_that_fits(f"{event} and rejoined the cluster", event)
    else:
        event = f"Leader {node} restarted"
        headline = first_that_fits(f"{event}; {describe_election(caused)}", event)
    return Message(headline, _availability(health))


def new_leader(election: Election, health: ClusterHealth) -> Message:
    """Describe a recent election that no current problem accounts for."""
    headline = first_that_fits(describe_election(election), f"{election.leader} elected")
    return Message(
        headline,
        _join(f"The previous leader was {election.previous_leader}.", _availability(health)),
    )


def overloaded(load: LoadSummary, hottest: NodeFunction | None, is_host_saturated: bool) -> Message:
    """Describe a cluster that misses the target rate of its stress clients.

    The rate that it reaches is left to the chart. An average would contradict that.
    """
    advice, detail = "lower the load", ""
    if hottest is not None:
        detail = (
            f"{function_location(hottest.function)} {_uses(hottest)}, "
            f"the most self time in {_period(hottest)}."
        )
        if hottest.function.self_share >= MIN_SELF_SHARE:
            advice += f", or save CPU time, first in {function_name(hottest.function)}"
    if is_host_saturated:
        detail = _join(detail, "The host's CPUs are saturated; kvtop -a shows by what.")
    return Message(
        f"Overloaded: the cluster cannot keep up with {load.target_rate:,.0f} ops/s",
        detail,
        f"{advice}; if the CPUs are not busy, add clients with --clients",
    )


def hotspot(hottest: NodeFunction, is_harmless: bool) -> Message:
    """Describe a function that takes much of one node's CPU time."""
    function = hottest.function
    location = function_location(function)
    uses = _uses(hottest)
    headline = first_that_fits(f"{location} {uses}", f"{function_name(function)} {uses}")
    period = f"That is its self time in {_period(hottest)}."
    return Message(
        headline,
        _join(period, "The cluster still keeps up." if is_harmless else ""),
        f"speed up {location}, or move its work out of the nodes",
    )


def _uses(hottest: NodeFunction) -> str:
    return f"uses {percent(hottest.function.self_share)} of {hottest.node}'s CPU time"


def _period(hottest: NodeFunction) -> str:
    return f"the last {span_text(round(hottest.seconds))}"


def catching_up(health: ClusterHealth) -> Message:
    """Describe a cluster that missed its target rate until a fault began or ended just now."""
    return Message("Below the target rate: measuring again", _availability(health))


def measuring(health: ClusterHealth) -> Message:
    """Describe a cluster that is not yet known to keep up with its new load."""
    return Message("The load has changed: measuring", _availability(health))


def healthy(health: ClusterHealth, load: LoadSummary | None) -> Message:
    """Describe a healthy cluster, with its load if kvtop generates that."""
    term = "" if health.term is None else f" in term {health.term}"
    leads = f"{health.leader} leads{term}"
    if load is None:
        headline = first_that_fits(f"Healthy: {leads}", "Healthy: the cluster has a leader")
        return Message(headline, _availability(health))
    verdict = "Slow" if load.is_slow else "Healthy"
    if load.target_rate:
        headline = f"{verdict}: keeping up with {load.target_rate:,.0f} ops/s"
    else:
        headline = f"{verdict} at full load: about {load.rate:,.0f} ops/s"
    if load.is_slow:
        headline += f", but p99 is typically over {duration_text(load.p99_floor)}"
    elif load.p99_bound is not None:
        headline += f", p99 typically under {duration_text(load.p99_bound)}"
    return Message(headline, _join(f"{leads}.", _availability(health)))


def _join(*sentences: str) -> str:
    return " ".join(filter(None, sentences))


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
        return no_leader().detail
    if health.available < health.majority:
        return "The cluster still makes progress, so kvtop may be unable to reach working nodes."
    return _availability(health)


def _lag(lag: Lag) -> str:
    return f"It is {lag.entries:,} entries and at least {lag.seconds:.0f} s behind the leader."


def _slow_disk_impact(health: ClusterHealth) -> str:
    if health.total - len(health.problems) >= health.majority:
        return "The other nodes form a majority, so writes can commit without this disk."
    return "Every majority includes a slow node, so every write waits."


def _availability(health: ClusterHealth) -> str:
    spare = health.available - health.majority
    count = f"{health.available} of {health.total} nodes available"
    if spare > 0:
        return f"{count}; the cluster can lose {spare}."
    return f"{count}; the cluster cannot lose another."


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
            is_catching_up = problem.lag is not None and problem.lag.trend is LagTrend.SHRINKING
            check = f"check the log, disk and CPU of {node}"
            return f"wait for {node} to catch up" if is_catching_up else check
        case _:
            assert_never(problem.kind)
