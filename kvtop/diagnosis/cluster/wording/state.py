"""The words for the state of a Raft cluster and of its nodes, for the rules in `cluster.rules`.

The inputs are the cluster's assessed health and a node's problem. A finding has three texts:

    node_headline   Follower n3 paused; quorum holds with 2 of 3 nodes
    node_detail     The cluster cannot lose another node.
    node_advice     resume n3 with kill -CONT 4211

The detail avoids repeating the headline. A problem is injected if the user has caused it through
kvtop. A node is unseen if kvtop knows of it only through the other nodes.
"""

from __future__ import annotations

from collections.abc import Sequence

from kvtop.analysis.cluster.health import (
    ClusterCondition,
    ClusterHealth,
    Lag,
    LagTrend,
    NodeProblem,
    ProblemKind,
)
from kvtop.diagnosis.wording.phrases import join_sentences, optional
from kvtop.model.state.leadership import describe_election
from kvtop.util.formatting import duration_text, listing, plural, significant, size_text

REQUESTS_WAIT = "Requests wait until a majority of the nodes agrees on a leader."
_STATES = {
    ProblemKind.DOWN: "is down",
    ProblemKind.PAUSED: "paused",
    ProblemKind.HUNG: "hangs",
    ProblemKind.BAD_LINKS: "has bad links",
    ProblemKind.PARTITIONED: "partitioned",
    ProblemKind.UNREACHABLE: "is not responding",
    ProblemKind.NOT_SERVING: "fails its test reads",
    ProblemKind.DISK_STALL: "had a stalled disk",
    ProblemKind.FAILED: "reports an error",
    ProblemKind.RESTARTING: "is restarting",
    ProblemKind.NO_SPACE: "has no space left on its disk",
    ProblemKind.FULL: "has a full database",
    ProblemKind.ALARM: "reports an alarm",
    ProblemKind.SHORT_OF_CPU: "is short of CPU",
    ProblemKind.SLOW_DISK: "has a slow disk",
    ProblemKind.LARGE_READS: "is busy with large reads",
    ProblemKind.FAR: "is far away",
    ProblemKind.LAGGING: "is lagging",
}
_LAG_TRENDS = {
    LagTrend.STUCK: "it commits no new entries",
    LagTrend.GROWING: "it cannot keep up",
    LagTrend.SHRINKING: "it is catching up",
    LagTrend.UNKNOWN: "too early to tell if it catches up",
}
_LAG_RECOMMENDATIONS = {
    LagTrend.STUCK: "check the log, disk and CPU of {node}, and the network to it",
    LagTrend.GROWING: "check the network to {node}, and its disk and CPU",
    LagTrend.SHRINKING: "wait for {node} to catch up",
    LagTrend.UNKNOWN: "wait a few seconds to see whether {node} catches up",
}


def missing_nodes(health: ClusterHealth) -> tuple[NodeProblem, ...]:
    """Return the problems of the nodes that cannot vote."""
    return tuple(problem for problem in health.problems if problem.kind.loses_vote)


def is_only_view_of_minority(health: ClusterHealth) -> bool:
    """Return whether kvtop may be seeing only the minority side of a network partition.

    That is possible if the unreachable nodes are numerous enough to form their own quorum.
    """
    unreachable = sum(problem.kind is ProblemKind.UNREACHABLE for problem in health.problems)
    return bool(health.seen) and unreachable >= health.majority


def no_quorum_headline(health: ClusterHealth) -> str:
    """Name the nodes that are missing from the quorum."""
    lost = missing_nodes(health)
    if is_only_view_of_minority(health):
        names = listing([problem.node for problem in lost])
        seen = f"{listing(health.seen)} {'has' if len(health.seen) == 1 else 'have'} no quorum"
        return f"{seen}: {names} cannot be reached"
    return "NO QUORUM: " + ", ".join(map(_what_happened, lost))


def no_quorum_detail(health: ClusterHealth) -> str:
    """Return the detail text for a lost quorum: node counts, and reasons not in the headline."""
    if is_only_view_of_minority(health):
        return "They are down, or else they go on as a majority that is cut off from here."
    count = (
        f"Nothing can be committed: {health.available} of {health.total} nodes available, "
        f"{health.majority} needed."
    )
    not_in_headline = filter(_has_further_reason, missing_nodes(health))
    return join_sentences(count, *map(_reason, not_in_headline), *map(_free_space, health.problems))


def node_headline(problem: NodeProblem, health: ClusterHealth) -> str:
    """Describe a node's problem, and the election that it caused."""
    role = _role(problem.is_leader, health) if problem.is_role_known else "Node"
    return f"{role} {_what_happened(problem)}{_consequence(problem, health)}"


def node_detail(problem: NodeProblem, health: ClusterHealth) -> str:
    """Say what a node's problem means for the cluster."""
    reason = _reason(problem) if _has_further_reason(problem) else ""
    if problem.kind is ProblemKind.HUNG:
        reason = "Messages of its peers are waiting, and it neither reads nor sends any."
    return join_sentences(reason, _free_space(problem), _impact(problem, health))


def _free_space(problem: NodeProblem) -> str:
    if (disk := problem.full_disk) is None:
        return ""
    free = f"{size_text(disk.available_bytes)} of {size_text(disk.total_bytes)} free"
    inodes = ", and no inodes" if disk.available_inodes == 0 else ""
    return f"The disk of {problem.node} at {disk.mount_point} has {free}{inodes}."


def _role(is_leader: bool, health: ClusterHealth) -> str:
    if is_leader:
        return "Leader"
    has_had_leader = health.election is not None or health.leader is not None
    return "Follower" if has_had_leader else "Node"


def _state(problem: NodeProblem) -> str:
    if problem.is_unseen:
        return f"{problem.node} is out of contact"
    if problem.denies_access:
        return f"{problem.node} denies kvtop access"
    return f"{problem.node} {_STATES[problem.kind]}"


def _what_happened(problem: NodeProblem) -> str:
    has_ended = problem.kind is ProblemKind.DOWN and problem.reason
    event = problem.reason if has_ended else _state(problem)
    if problem.full_disk is not None and problem.kind is not ProblemKind.NO_SPACE:
        return f"{event}, and its disk has no space"
    return event


def _has_further_reason(problem: NodeProblem) -> bool:
    return bool(problem.reason) and problem.kind is not ProblemKind.DOWN


def _reason(problem: NodeProblem) -> str:
    reason = problem.reason.rstrip(".")
    if problem.is_unseen:
        return f"{reason}: it is down or cut off."
    # Quote the member's text, so that it cannot be mistaken for kvtop's.
    if problem.kind is ProblemKind.ALARM:
        quoted = reason.replace('"', "'")
        return f'{problem.node} says "{quoted}".'
    return f"{reason}." if problem.kind is ProblemKind.DOWN else f"{problem.node}: {reason}."


def _consequence(problem: NodeProblem, health: ClusterHealth) -> str:
    """Return a headline's suffix about a problem's effect, such as "; election in progress"."""
    if problem.lag is not None:
        return f": {_LAG_TRENDS[problem.lag.trend]}"
    if not problem.kind.loses_vote or health.condition is ClusterCondition.UNKNOWN:
        return ""
    if not health.has_roles:
        return f"; {health.available} of {health.total} nodes available"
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
    if not health.has_roles:
        return ""
    if health.condition is ClusterCondition.UNKNOWN:
        return "No other node answers kvtop, so the state of the cluster is unknown."
    if health.condition is ClusterCondition.ELECTING:
        return REQUESTS_WAIT
    if problem.kind is ProblemKind.NOT_SERVING and health.available < health.majority:
        return f"{health.available} of {health.total} nodes available."
    if health.available < health.majority:
        return "The cluster still has a leader, so kvtop may be unable to reach working nodes."
    if problem.kind.loses_vote and not health.election_that_replaced(problem):
        return _margin(health)  # The headline has the count.
    return availability(health)


def _lag(lag: Lag) -> str:
    entries = plural(lag.entries, "entry", "entries")
    return f"The leader is {entries} and at least {lag.seconds:.0f} s ahead."


def slow_disks_headline(problems: Sequence[NodeProblem], health: ClusterHealth) -> str:
    """Return a headline that names the nodes with slow disks, and their fdatasync times.

    The times are omitted until every node has been measured.
    """
    who = f"{listing([problem.node for problem in problems])} have slow disks"
    if len(problems) == 1:
        who = f"{_role(problems[0].is_leader, health)} {_state(problems[0])}"
    seconds = [
        problem.fdatasync_seconds for problem in problems if problem.fdatasync_seconds is not None
    ]
    if len(seconds) < len(problems):
        return who
    least, most = (duration_text(significant(bound, 1)) for bound in (min(seconds), max(seconds)))
    takes = f"about {most}" if least == most else f"{least} to {most}"
    return f"{who}: fdatasync takes {takes}"


def slow_disks_detail(problems: Sequence[NodeProblem], health: ClusterHealth) -> str:
    """Say whether writes wait for a slow disk."""
    if health.total - len(health.problems) >= health.majority:
        disks = "this disk" if len(problems) == 1 else "these disks"
        return f"The other nodes form a majority, so writes can commit without {disks}."
    return "Every majority includes a slow node, so every write waits."


def removal_headline(health: ClusterHealth) -> str:
    """Name the nodes that are no longer members."""
    verb = "was" if len(health.removed) == 1 else "were"
    return f"{listing(health.removed)} {verb} removed, and the cluster cannot lose another node"


def availability(health: ClusterHealth) -> str:
    """Say how many nodes there are, and how many are needed."""
    if health.total == 1:
        return "kvtop knows of no other node."
    if health.unseen and health.available == health.total:
        return f"kvtop sees only {listing(health.seen)}, of {health.total} nodes."
    return f"{health.available} of {health.total} nodes available. {_margin(health)}"


def _margin(health: ClusterHealth) -> str:
    if health.available > health.majority:
        return f"A quorum needs {health.majority}."
    if health.available == health.total:
        return "The cluster cannot lose any node."
    # The other nodes may well reach a node that only kvtop cannot reach.
    if unknown := [
        problem.node
        for problem in health.problems
        if problem.kind is ProblemKind.UNREACHABLE and not problem.is_unseen
    ]:
        votes = f"{listing(unknown)} still {'votes' if len(unknown) == 1 else 'vote'}"
        return f"kvtop cannot see whether {votes}. If not, the cluster has no node to spare."
    return "The cluster cannot lose another node."


def _how_to_resume(problem: NodeProblem) -> str:
    if problem.is_frozen:
        return " with docker unpause, podman unpause or systemctl thaw"
    return "" if problem.injected else f" with kill -CONT {problem.pid}"


def node_advice(problem: NodeProblem, *alike: NodeProblem) -> str:
    """Return advice for fixing a node's problem.

    ``alike`` are more problems of the same kind. The advice names their nodes too, but never mixes
    faults that kvtop injected with real ones.
    """
    cured = (other for other in (problem, *alike) if other.injected == problem.injected)
    node = listing([other.node for other in cured])
    advice = _advice_for_kind(problem, node)
    if problem.full_disk is None:
        return advice
    return f"free some space in {problem.full_disk.mount_point}{optional(', then ', advice)}"


def _advice_for_kind(problem: NodeProblem, node: str) -> str:
    match problem.kind:
        case ProblemKind.DOWN:
            return f"restart {node}"
        case ProblemKind.HUNG:
            return f"see where its threads wait with kvtop dump {problem.pid}"
        case ProblemKind.PAUSED:
            return f"resume {node}{_how_to_resume(problem)}"
        case ProblemKind.PARTITIONED if problem.injected:
            return f"heal the partition of {node}"
        case ProblemKind.PARTITIONED:
            return f"check the network between {node} and the leader"
        case ProblemKind.UNREACHABLE:
            return (
                f"give kvtop a token that may read the status of {node}"
                if problem.denies_access
                else f"check that {node} runs and can be reached"
            )
        case ProblemKind.FAILED | ProblemKind.ALARM | ProblemKind.NOT_SERVING:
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
            return ""
