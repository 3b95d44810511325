"""The words for what slows a cluster of any store but kvtop's own, such as etcd.

`kvtop.diagnosis.cluster.slow_nodes` passes the problems of all nodes that are slow for one reason:

    headline   Writes take about 220 ms: the leader n1 has a slow disk
    evidence   110 ms  one fdatasync on n1
    advice     move the leadership to another node, and find out what else writes to the disk of n1

The wording of the cost says how it is known. `kvtop.analysis.cluster.node_figures` explains the
cost and the other figures.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from msgspec import Struct

from kvtop.analysis.cluster.client_load import MIN_STALL_SECONDS
from kvtop.analysis.cluster.health import ClusterHealth, NodeProblem, ProblemKind
from kvtop.analysis.cluster.node_figures import Cost, CostSource, NodeFigures
from kvtop.analysis.cluster.node_incidents import LastSeconds, WorstFigures
from kvtop.analysis.cluster.node_troubles import CpuShortage
from kvtop.diagnosis.cluster.wording import links
from kvtop.diagnosis.units import percent
from kvtop.diagnosis.wording.advice import RAISE_CPU_LIMIT
from kvtop.diagnosis.wording.phrases import join_sentences, quota_text
from kvtop.model.state.leadership import describe_election
from kvtop.util.formatting import (
    duration_text,
    listing,
    percent_text,
    plural,
    rounded_number,
    significant,
    size_text,
)
from kvtop.util.latency import SLOW_SECONDS
from kvtop.util.sanitize import safe_text

_MAX_ROUTE_LENGTH = 30


def cost_text(cost: Cost) -> str:
    """Return the start of a headline, such as "Writes take about 220 ms"."""
    seconds = duration_text(significant(cost.seconds, 2))
    match cost.source:
        case CostSource.TEST_READ:
            return f"A test read takes {seconds}"
        case CostSource.TRACED:
            return f"{safe_text(cost.route or 'A request', _MAX_ROUTE_LENGTH)} takes {seconds}"
        case CostSource.PENDING_WRITES:
            return f"Writes take about {seconds}"
        case _:
            return f"Writes take {seconds}"


def cost_source_sentence(cost: Cost) -> str:
    """Return a sentence on how write latency was measured, or "" if none is needed."""
    match cost.source:
        case CostSource.PENDING_WRITES:
            return "Write latency is estimated from the number of pending writes."
        case CostSource.TIMED:
            return "Writes are timed inside the nodes."
        case _:
            return ""


def worst_text(worst: WorstFigures) -> str:
    """Describe the measurement that keeps a cluster from being called healthy, or return ""."""
    if worst.failed_requests:
        return f"{plural(worst.failed_requests, 'request')} failed"
    if worst.failed_reads:
        return f"{plural(worst.failed_reads, 'test read')} failed"
    for operation, seconds in (
        ("sync", worst.slowest_sync),
        ("request", worst.slowest_request),
        ("test read", worst.slowest_read),
    ):
        if seconds >= MIN_STALL_SECONDS:
            return f"The slowest {operation} took {duration_text(seconds)}"
    if worst.slowdown is not None:
        before, now = map(duration_text, worst.slowdown)
        return f"The test reads' p75 has risen from {before} to {now}"
    if worst.p99 >= SLOW_SECONDS:
        return f"The requests' p99 is {duration_text(worst.p99)}"
    return ""


def last_seconds_sentence(old: LastSeconds) -> str:
    """Say what was wrong with a leader before it was replaced; "" if nothing was seen."""
    if old.stall is not None:
        return (
            f"Just before, the disk of {old.node} stalled for {duration_text(old.stall.seconds)}."
        )
    if old.was_throttled:
        return f"Just before, {old.node} was throttled by its CPU quota."
    if old.late_share is not None:
        return f"Just before, {percent(old.late_share)} of the pings to {old.node} were late."
    return ""


def headline(problems: Sequence[NodeProblem], health: ClusterHealth, cost: Cost | None) -> str:
    """Return the headline about nodes with the same problem."""
    cause = _cause(problems, health)
    if cost is not None:
        return f"{cost_text(cost)}: {cause}"
    # A node's name keeps its case, even at the start of a headline.
    return cause if cause.startswith(problems[0].node) else cause[0].upper() + cause[1:]


def _cause(problems: Sequence[NodeProblem], health: ClusterHealth) -> str:
    first, is_one = problems[0], len(problems) == 1
    who = names = listing([problem.node for problem in problems])
    if is_one and health.leader is not None:
        who = f"the {'leader' if first.is_leader else 'follower'} {who}"
    is_are = "is" if is_one else "are"
    match first.kind:
        case ProblemKind.SLOW_DISK:
            return f"{who} has a slow disk" if is_one else f"{who} have slow disks"
        case ProblemKind.DISK_STALL:
            longest = duration_text(
                max(problem.stall.seconds for problem in problems if problem.stall)
            )
            election = next(filter(None, map(health.election_that_replaced, problems)), None)
            effect = f"; {describe_election(election)}" if election else ""
            if not is_one:
                return f"the disks of {names} stalled for up to {longest}{effect}"
            whose = f"the old leader {names}" if election else who
            return f"the disk of {whose} stalled for {longest}{effect}"
        case ProblemKind.SHORT_OF_CPU if first.shortage is CpuShortage.QUOTA:
            cores = quota_text(first.figures.quota_cores)
            quota = f"its CPU quota of {cores}" if is_one else "their CPU quotas"
            return f"{who} {is_are} throttled by {quota}"
        case ProblemKind.SHORT_OF_CPU if first.shortage is CpuShortage.RUN_QUEUE:
            return f"{who} {is_are} short of CPU"
        case ProblemKind.SHORT_OF_CPU:
            return f"{who} {is_are} probably short of CPU"
        case ProblemKind.LARGE_READS:
            return f"{who} {is_are} busy with large reads"
        case ProblemKind.BAD_LINKS:
            return links.cause(first, who)
        case _:
            seconds = duration_text(
                significant(max(_round_trip(problem) for problem in problems), 2)
            )
            return f"the network is slow, with a round trip of {seconds} to {names}"


def _round_trip(problem: NodeProblem) -> float:
    return problem.figures.round_trip or 0.0


def detail(problems: Sequence[NodeProblem], health: ClusterHealth) -> str:
    """Return the detail text for nodes with the same problem, or "".

    It says who is delayed, how long ago a stall happened, or what else could explain the
    measurements.
    """
    first = problems[0]
    if first.kind is ProblemKind.LARGE_READS:
        return "This traffic includes watches and backups."
    if stalls := [problem.stall for problem in problems if problem.stall]:
        return f"That was {max(1.0, health.time - max(stalls).seen_at):.0f} s ago."
    if first.shortage is CpuShortage.LATE_PINGS:
        has_slow_syncs = any(problem.fdatasync_seconds for problem in problems)
        disk = (
            "Its syncs are slow too, from the lack of CPU or from a slow disk. "
            if has_slow_syncs
            else ""
        )
        return f"{disk}Packet loss would also make pings late."
    if first.kind is not ProblemKind.SLOW_DISK or not health.has_roles:
        return ""
    slow = {problem.node for problem in health.problems}
    if health.total - len(slow) < health.majority:
        return "Every majority includes a slow node, so every write waits."
    if any(problem.is_leader for problem in problems) or health.unseen:
        return ""
    has_clients = any(problem.figures.request_rate for problem in problems)
    return join_sentences(
        "The other nodes form a majority, so writes commit without this disk.",
        "The clients of a slow node still wait for it." if has_clients else "",
    )


def advice(problems: Sequence[NodeProblem], health: ClusterHealth) -> str:
    """Return advice for nodes with the same problem, never at the cost of durability."""
    first = problems[0]
    names = listing([problem.node for problem in problems])
    match first.kind:
        case ProblemKind.SLOW_DISK | ProblemKind.DISK_STALL:
            can_move = first.is_leader and len(health.problems) == 1 and health.total > 1
            disks = f"the disk of {names}" if len(problems) == 1 else "their disks"
            if can_move:
                return (
                    f"move the leadership to another node, and find out what else writes to {disks}"
                )
            return f"find out what else writes to {disks}, or use faster storage"
        case ProblemKind.SHORT_OF_CPU if first.shortage is CpuShortage.QUOTA:
            return RAISE_CPU_LIMIT
        case ProblemKind.SHORT_OF_CPU if first.shortage is CpuShortage.RUN_QUEUE:
            return "run kvtop -a, which lists the programs that use the CPUs"
        case ProblemKind.SHORT_OF_CPU:
            hosts = listing(
                list(dict.fromkeys(problem.host for problem in problems if problem.host))
            )
            return f"run kvtop on {hosts}" if hosts else f"run kvtop as root beside {names}"
        case ProblemKind.LARGE_READS:
            return f"find the client that reads so much from {names}, and have it ask for less"
        case ProblemKind.BAD_LINKS:
            return links.advice(first)
        case _:
            return "check the route between the hosts, or keep the nodes closer together"


class Evidence(Struct, frozen=True):
    """How to print the measurement that shows a node's problem, in a row below the headline."""

    read: Callable[[NodeFigures], float | None]
    show: Callable[[float], str]
    """Formats the value with its unit."""
    text: str
    """The description after the value, such as "one fdatasync on n1"."""


def evidence(problem: NodeProblem) -> Evidence:
    """Return how to read and display the measurement that shows a node's problem."""
    node = problem.node
    match problem.kind:
        case ProblemKind.SLOW_DISK:
            return Evidence(
                lambda figures: figures.sync_seconds, duration_text, f"one fdatasync on {node}"
            )
        case ProblemKind.DISK_STALL:
            return Evidence(
                lambda figures: figures.slowest_sync, duration_text, f"slowest fdatasync on {node}"
            )
        case ProblemKind.SHORT_OF_CPU if problem.shortage is CpuShortage.LATE_PINGS:
            return Evidence(
                lambda figures: figures.late_share, percent, f"of the pings to {node} are late"
            )
        case ProblemKind.SHORT_OF_CPU:
            return Evidence(
                lambda figures: figures.runnable_threads,
                lambda threads: percent_text(threads, 0),
                f"CPU wait of {node}, added up over its threads",
            )
        case ProblemKind.LARGE_READS:
            reads = rounded_number(problem.figures.read_rate or 0.0)
            text = f"from {node} to its clients, for {reads} reads a second"
            return Evidence(
                lambda figures: figures.send_rate, lambda rate: f"{size_text(rate)}/s", text
            )
        case _:
            return Evidence(
                lambda figures: figures.round_trip, duration_text, f"fastest ping to {node}"
            )
