"""Assesses the current condition of a Raft cluster from the newest status of its nodes.

`assess_cluster` is pure. It reads the run state, and takes the time of the newest status as the
present, so a replay gives the same result. The diagnosis has the wording.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from enum import StrEnum
from itertools import pairwise
from statistics import median

from msgspec import Struct
from msgspec.structs import replace

from kvtop.model.events import Marker, MarkerKind, NodeState, NodeStatus, Role
from kvtop.model.state.history import ClusterHistory
from kvtop.model.state.leadership import Election
from kvtop.model.state.run_state import RunState

MIN_SLOW_FDATASYNC_SECONDS = 0.025
"""etcd's documentation asks for a p99 below 10 ms, so a mean above this is clearly unhealthy."""
MIN_SLOW_DISK_SECONDS = 1.0
MIN_SLOW_FDATASYNCS = 10
"""A shorter slowdown, or one of fewer calls, is a stall: the slow-request analysis explains it."""
DISK_HISTORY_SECONDS = 10.0
"""Covers several readings of etcd's metrics, which are two seconds apart."""
MIN_LAG_SECONDS = 5.0
"""A follower is always a little behind, and a store's log may report its commit index late."""
MIN_TREND_SECONDS = 2.0
"""A follower that has just rejoined needs about this long to show its pace."""
LAG_HISTORY_SECONDS = 60.0
"""Bounds the work per call. A longer lag is reported as this long."""
MIN_ISOLATION_SECONDS = 1.5
"""A connected node hears of a leader within a heartbeat. This allows for three status polls."""
STALE_LEADER_SECONDS = 3.0
"""Followers name a lost leader until their election timeout ends: up to 2 s in etcd."""
PROGRESS_SECONDS = 1.0
"""Work that completed this recently shows that the cluster has a quorum."""
RECENT_RESTART_SECONDS = 10.0
"""A restart is over in about a second, which is too short to read about it."""


class ClusterCondition(StrEnum):
    """The state of the cluster as a whole."""

    STARTING = "starting"
    HEALTHY = "healthy"
    DEGRADED = "degraded"
    """The cluster serves requests, but a node has a problem."""
    ELECTING = "electing"
    """A majority of the nodes is available, but none of them leads."""
    NO_QUORUM = "no quorum"


class ProblemKind(StrEnum):
    """The problems that a node can have, from the most to the least severe."""

    DOWN = "down"
    PAUSED = "paused"
    PARTITIONED = "partitioned"
    """It answers kvtop, but has no contact with the leader."""
    UNREACHABLE = "unreachable"
    """Its status port does not answer."""
    FAILED = "failed"
    """It reports an error of its own, such as a full disk."""
    RESTARTING = "restarting"
    SLOW_DISK = "slow-disk"
    LAGGING = "lagging"

    @property
    def loses_vote(self) -> bool:
        """Whether such a node is missing from the quorum."""
        return self not in (ProblemKind.SLOW_DISK, ProblemKind.LAGGING)


class LagTrend(StrEnum):
    """How a follower's distance from the leader is changing."""

    STUCK = "stuck"
    GROWING = "growing"
    SHRINKING = "shrinking"
    UNKNOWN = "unknown"
    """It has been a follower for less than `MIN_TREND_SECONDS`."""


class Lag(Struct, frozen=True):
    """How far a follower's commit index is behind the leader's."""

    entries: int
    seconds: float
    """The age of the oldest entry that the follower has not committed."""
    trend: LagTrend


class NodeProblem(Struct, frozen=True):
    """The most severe problem of one node."""

    node: str
    kind: ProblemKind
    is_leader: bool = False
    """Whether the node leads, or did when the problem began."""
    injected: bool = False
    """Whether kvtop injected it. Known for pauses, partitions and slow disks."""
    reason: str = ""
    """DOWN: how the process ended, if known. UNREACHABLE and FAILED: the error."""
    pid: int | None = None
    """PAUSED: the node's PID."""
    fdatasync_seconds: float | None = None
    """SLOW_DISK: the typical duration; None until the slowdown has been measured."""
    lag: Lag | None = None
    """LAGGING: how far the node is behind."""


class ClusterHealth(Struct, frozen=True):
    """The cluster's condition at one moment, and the problems of its nodes."""

    time: float
    """The time of the newest status."""
    condition: ClusterCondition
    available: int
    """The nodes that can vote and store entries now."""
    total: int
    leader: str | None
    term: int | None
    commit: int | None
    problems: tuple[NodeProblem, ...] = ()
    """The most severe first."""
    election: Election | None = None
    """The latest one. Its ``previous_leader`` is None if kvtop has only seen one leader."""
    restarted: tuple[str, ...] = ()
    """The nodes without a problem that were restarted within `RECENT_RESTART_SECONDS`."""

    @property
    def majority(self) -> int:
        """The number of nodes that a quorum needs."""
        return self.total // 2 + 1

    def election_that_replaced(self, problem: NodeProblem) -> Election | None:
        """Return the latest election if it replaced the leader that has this problem."""
        if self.election is None or self.election.previous_leader != problem.node:
            return None
        if self.election.leader == problem.node:
            return None  # It was re-elected before the problem began.
        return self.election if problem.is_leader and problem.kind.loses_vote else None


def assess_cluster(state: RunState) -> ClusterHealth | None:
    """Return the cluster's condition now, or None if no node has reported a status."""
    cluster = state.cluster
    nodes = [cluster.nodes[name] for name in sorted(cluster.nodes)]
    if not nodes:
        return None
    now = max(node.time for node in nodes)
    outages = [problem for node in nodes if (problem := _find_outage(state, node))]
    missing = {problem.node for problem in outages}
    available = [node for node in nodes if node.name not in missing and node.state is NodeState.UP]
    leader = _find_leader(available)
    slowdowns = [
        problem for node in available if (problem := _find_slowdown(cluster, node, leader))
    ]
    problems = sorted(
        outages + slowdowns, key=lambda problem: list(ProblemKind).index(problem.kind)
    )

    leader_name = leader.name if leader else _find_unwatched_leader(cluster, available, now)
    condition = _classify(state, problems, leader_name, now)
    return ClusterHealth(
        time=now,
        condition=condition,
        available=len(available),
        total=len(nodes),
        leader=None if condition is ClusterCondition.NO_QUORUM else leader_name,
        term=leader.term if leader else _highest(node.term for node in available),
        commit=_highest(node.commit for node in (*nodes, *cluster.last_connected.values())),
        problems=tuple(problems),
        election=cluster.leadership.election,
        restarted=_find_recent_restarts(state, problems, now),
    )


def _highest(values: Iterable[int | None]) -> int | None:
    return max((value for value in values if value is not None), default=None)


def _latest_marker(state: RunState, node: str, kinds: Collection[MarkerKind]) -> Marker | None:
    for marker in reversed(state.markers.items):
        if marker.label == node and marker.kind in kinds:
            return marker
    return None


# ---- the condition ------------------------------------------------------------------------------


def _classify(
    state: RunState, problems: Sequence[NodeProblem], leader: str | None, now: float
) -> ClusterCondition:
    cluster = state.cluster
    lost = [problem for problem in problems if problem.kind.loses_vote]
    only_unreachable = {problem.kind for problem in lost} == {ProblemKind.UNREACHABLE}
    if only_unreachable and _is_making_progress(state, now):
        return ClusterCondition.DEGRADED  # The nodes work, although kvtop cannot reach them.
    if len(lost) >= len(cluster.nodes) / 2:
        return ClusterCondition.NO_QUORUM
    if leader is None:
        return ClusterCondition.ELECTING if _has_begun(state) else ClusterCondition.STARTING
    if problems:
        return ClusterCondition.DEGRADED
    if any(node.state is NodeState.STARTING for node in cluster.nodes.values()):
        return ClusterCondition.STARTING
    return ClusterCondition.HEALTHY


def _has_begun(state: RunState) -> bool:
    """Return whether the cluster is past its first election."""
    if state.cluster.leadership.election is not None:
        return True
    # A cluster that ran before kvtop came has begun, but its roles may not be known yet.
    has_candidate = any(node.role is Role.CANDIDATE for node in state.cluster.nodes.values())
    return state.info.watched and has_candidate


def _is_making_progress(state: RunState, now: float) -> bool:
    """Return whether clients were served, or a commit index advanced, just now."""
    since = now - PROGRESS_SECONDS
    stress = state.throughput.last
    if stress is not None and stress.time >= since:
        return stress.operations > 0
    for commits in state.cluster.commits.values():
        if len({commit for _, commit in commits.since(since)}) > 1:
            return True
    return False


def _find_leader(available: Iterable[NodeStatus]) -> NodeStatus | None:
    leaders = [node for node in available if node.role is Role.LEADER]
    return max(leaders, key=lambda node: node.term or 0, default=None)


def _find_unwatched_leader(
    cluster: ClusterHistory, available: Iterable[NodeStatus], now: float
) -> str | None:
    """Return the leader that followers name, if ``--endpoints`` does not include it."""
    last_seen_at = cluster.leadership.last_seen_at
    if last_seen_at is not None and now - last_seen_at < STALE_LEADER_SECONDS:
        return None
    for node in available:
        if node.role is Role.FOLLOWER and node.leader and node.leader not in cluster.nodes:
            return node.leader
    return None


def _find_recent_restarts(
    state: RunState, problems: Iterable[NodeProblem], now: float
) -> tuple[str, ...]:
    restarted = set()
    for marker in reversed(state.markers.items):
        if marker.time < now - RECENT_RESTART_SECONDS:
            break
        if marker.kind is MarkerKind.RESTART and marker.label in state.cluster.nodes:
            restarted.add(marker.label)
    return tuple(sorted(restarted - {problem.node for problem in problems}))


# ---- nodes that are missing from the quorum -----------------------------------------------------


def _find_outage(state: RunState, node: NodeStatus) -> NodeProblem | None:
    problem = _classify_outage(state, node)
    last_connected = state.cluster.last_connected.get(node.name)
    if problem is None or last_connected is None:
        return problem
    return replace(problem, is_leader=last_connected.role is Role.LEADER)


def _classify_outage(state: RunState, node: NodeStatus) -> NodeProblem | None:
    name = node.name
    if node.state is NodeState.DOWN:
        ended = _latest_marker(state, name, (MarkerKind.KILL, MarkerKind.EXIT))
        return NodeProblem(name, ProblemKind.DOWN, reason=ended.text if ended else "")
    injected_pause = node.state is NodeState.PAUSED
    if injected_pause or _is_stopped(state, node):
        return NodeProblem(name, ProblemKind.PAUSED, injected=injected_pause, pid=node.pid)
    if node.partitioned:
        return NodeProblem(name, ProblemKind.PARTITIONED, injected=True)
    if node.state is NodeState.STARTING:
        is_first_start = _latest_marker(state, name, (MarkerKind.RESTART,)) is None
        return None if is_first_start else NodeProblem(name, ProblemKind.RESTARTING)
    if node.state is NodeState.SILENT:
        return NodeProblem(name, ProblemKind.UNREACHABLE, reason=node.error)
    if node.error:
        has_answered = node.term is not None
        kind = ProblemKind.FAILED if has_answered else ProblemKind.UNREACHABLE
        return NodeProblem(name, kind, reason=node.error)
    if _is_isolated(state.cluster, node):
        return NodeProblem(name, ProblemKind.PARTITIONED)
    return None


def _is_stopped(state: RunState, node: NodeStatus) -> bool:
    """Return whether /proc shows that somebody else has sent the node SIGSTOP."""
    usage = state.processes.usage.get(node.name)
    if usage is None or usage.status != "stopped" or usage.pid != node.pid:
        return False
    resumed = _latest_marker(state, node.name, (MarkerKind.RESUME,))
    return resumed is None or resumed.time < usage.time


def _is_isolated(cluster: ClusterHistory, node: NodeStatus) -> bool:
    """Return whether a node keeps reporting no leader although there is one."""
    led_since = cluster.leadership.led_since
    leaderless_since = cluster.leaderless_since.get(node.name)
    if led_since is None or leaderless_since is None:
        return False
    return node.time - max(led_since, leaderless_since) >= MIN_ISOLATION_SECONDS


# ---- nodes that vote, but are slow --------------------------------------------------------------


def _find_slowdown(
    cluster: ClusterHistory, node: NodeStatus, leader: NodeStatus | None
) -> NodeProblem | None:
    fdatasync_seconds = _measure_slow_disk(cluster, node)
    # An idle node makes no fdatasync calls, so an injected delay cannot always be measured.
    if fdatasync_seconds is not None or node.disk_delay:
        return NodeProblem(
            node.name,
            ProblemKind.SLOW_DISK,
            is_leader=node is leader,
            injected=node.disk_delay > 0,
            fdatasync_seconds=fdatasync_seconds,
        )
    if leader is None or node is leader:
        return None
    lag = _measure_lag(cluster, node, leader)
    return None if lag is None else NodeProblem(node.name, ProblemKind.LAGGING, lag=lag)


def _measure_slow_disk(cluster: ClusterHistory, node: NodeStatus) -> float | None:
    """Return the typical duration of fdatasync if all the newest polls found it slow.

    The node's own p99 covers up to ten seconds, so it would report a slow disk late and for too
    long. The mean between two polls follows a change at once.
    """
    since = node.time - DISK_HISTORY_SECONDS
    totals = [total for total in cluster.fdatasync_totals[node.name] if total.time >= since]
    slow_means: list[float] = []
    slow_calls, slow_seconds = 0, 0.0
    for after, before in pairwise(reversed(totals)):
        calls = after.calls - before.calls
        if calls == 0:
            continue
        mean = (after.seconds - before.seconds) / calls
        if calls < 0 or mean < MIN_SLOW_FDATASYNC_SECONDS:
            break
        slow_means.append(mean)
        slow_calls += calls
        slow_seconds += after.seconds - before.seconds
    if slow_calls < MIN_SLOW_FDATASYNCS or slow_seconds < MIN_SLOW_DISK_SECONDS:
        return None
    return median(slow_means)


def _measure_lag(cluster: ClusterHistory, node: NodeStatus, leader: NodeStatus) -> Lag | None:
    """Return a follower's lag if it lacks an entry that was committed `MIN_LAG_SECONDS` ago."""
    if node.commit is None or leader.commit is None:
        return None
    earlier = node.time - MIN_LAG_SECONDS
    leader_earlier = cluster.commits[leader.name].value_at(earlier)
    node_earlier = cluster.commits[node.name].value_at(earlier)
    if leader_earlier is None or node_earlier is None or node.commit >= leader_earlier:
        return None
    history = cluster.commits[leader.name].since(node.time - LAG_HISTORY_SECONDS)
    ahead_at = (time for time, commit in history if commit is not None and commit > node.commit)
    trend = _lag_trend(cluster, node, leader)
    return Lag(leader.commit - node.commit, node.time - next(ahead_at, earlier), trend)


def _lag_trend(cluster: ClusterHistory, node: NodeStatus, leader: NodeStatus) -> LagTrend:
    """Compare the progress of the two. A follower's pace before it rejoined says nothing."""
    since = max(node.time - MIN_LAG_SECONDS, cluster.role_history[node.name][-1].time)
    if node.time - since < MIN_TREND_SECONDS:
        return LagTrend.UNKNOWN
    progress, leader_progress = (
        (each.commit or 0) - (cluster.commits[each.name].value_at(since) or 0)
        for each in (node, leader)
    )
    if not progress:
        return LagTrend.STUCK
    return LagTrend.SHRINKING if progress > leader_progress else LagTrend.GROWING
