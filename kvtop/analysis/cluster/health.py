"""Assesses the current condition of a Raft cluster from the newest status of its nodes.

Each node is first checked for an *outage*, such as being down or partitioned. The nodes that still
vote are checked for lesser problems: a full database, lag, or a *slowdown* such as a slow disk. The
condition depends on which nodes remain:

    node0      node1                 node2      condition
    leader     follower              follower   healthy
    leader     follower, slow disk   follower   degraded
    down       candidate             follower   electing
    down       paused                follower   no quorum

A *watched* cluster is one that kvtop did not start, so a node that does not answer may still be
healthy. The load is *traced* if kvtop's own store times each request. A SILENT node has stopped
answering, whereas an UNSEEN node's status has never been read.

`assess_cluster` takes the present time from the run's events and not from a clock, so a replay
gives the same result. The package `diagnosis.cluster` puts that result into words.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Sequence
from enum import StrEnum
from functools import partial
from weakref import WeakKeyDictionary

from msgspec import Struct
from msgspec.structs import replace

from kvtop.analysis.cluster import node_incidents, node_troubles
from kvtop.analysis.cluster.links import LinkFigures, hangs, troubled_links
from kvtop.analysis.cluster.node_figures import RECENT_SECONDS, NodeFigures, halves, node_figures
from kvtop.analysis.cluster.node_troubles import CpuShortage, QuotaUse
from kvtop.model.events import FROZEN, DiskSpace, Marker, MarkerKind, NodeState, NodeStatus, Role
from kvtop.model.profile.scope import DEFAULT_WINDOW
from kvtop.model.state.history import ClusterHistory, RoleChange
from kvtop.model.state.leadership import Election
from kvtop.model.state.run_state import RunState
from kvtop.model.state.sync_history import Sync

MIN_LAG_SECONDS = 5.0
"""A follower counts as lagging if it lacks an entry that was committed this long ago. The margin
allows for normal replication delay, and for stores that log their commit index late."""
MIN_TREND_SECONDS = 2.0
"""How long a rejoined follower must be observed to tell whether it is catching up."""
LAG_HISTORY_SECONDS = 60.0
"""How many seconds of the leader's commits are searched to measure a follower's lag. This bounds
the work, and also caps the reported lag.
"""
MIN_ISOLATION_SECONDS = 1.5
"""A node counts as partitioned after reporting no leader for this long while the cluster has one. A
connected node learns of the leader within one heartbeat.
"""
STALE_LEADER_SECONDS = 3.0
"""How many seconds a node may keep naming a former leader as its leader. Followers do so until
their election timeout expires, which takes up to 2 s in etcd.
"""
PROGRESS_SECONDS = 1.0
"""A request or commit completed within this many seconds shows that the cluster has a quorum."""
MIN_VOTERS_TO_SURVIVE_FAILURE = 3
RECENT_RESTART_SECONDS = 10.0
"""How long a node's restart is still reported. A restart takes only a second, so users would
otherwise miss it."""


class ClusterCondition(StrEnum):
    """The state of the cluster as a whole."""

    STARTING = "starting"
    HEALTHY = "healthy"
    DEGRADED = "degraded"
    """The cluster serves requests, but a node has a problem, several claim to lead, or removals
    have left too few members to survive a failure."""
    ELECTING = "electing"
    """A majority of the nodes can vote, but none of them leads."""
    NO_QUORUM = "no quorum"
    UNKNOWN = "unknown"
    """No node answers kvtop, but the cluster may still be healthy."""


class ProblemKind(StrEnum):
    """The problems that a node can have, from the most to the least severe."""

    DOWN = "down"
    PAUSED = "paused"
    HUNG = "hung"
    """The node's process exists, but neither reads its peers' messages nor sends any."""
    PARTITIONED = "partitioned"
    """The node answers kvtop, but has no contact with the leader."""
    UNREACHABLE = "unreachable"
    """The node's status port does not answer, or the nodes that kvtop sees cannot reach it."""
    NOT_SERVING = "not-serving"
    """The node reports its status, but kvtop's test reads fail."""
    FAILED = "failed"
    """The node reports an error of its own, such as a full disk."""
    RESTARTING = "restarting"
    NO_SPACE = "no-space"
    """The node still runs, but a file system that it writes to is full."""
    FULL = "full"
    """The node's database has reached its limit, so it refuses writes."""
    ALARM = "alarm"
    """The node reports a problem that does not keep it from voting."""
    SHORT_OF_CPU = "short-of-cpu"
    SLOW_DISK = "slow-disk"
    DISK_STALL = "disk-stall"
    """A single fdatasync took very long. By contrast, SLOW_DISK means that the typical fdatasync is
    slow."""
    LARGE_READS = "large-reads"
    """The node keeps serving reads that return a lot of data each."""
    BAD_LINKS = "bad-links"
    """Some network links between members are cut, lossy or saturated, and this node has the most
    such links."""
    FAR = "far"
    """The network round trip to the node is long."""
    LAGGING = "lagging"

    @property
    def loses_vote(self) -> bool:
        """Whether a node with this problem is out of service.

        NOT_SERVING counts as out of service here, although such a node still votes and counts
        toward the quorum.
        """
        return not self.is_slowdown and self not in (
            ProblemKind.NO_SPACE,
            ProblemKind.FULL,
            ProblemKind.ALARM,
            ProblemKind.LAGGING,
        )

    @property
    def is_slowdown(self) -> bool:
        """Whether a node with this problem still works, but delays requests."""
        return self in (
            ProblemKind.SHORT_OF_CPU,
            ProblemKind.SLOW_DISK,
            ProblemKind.LARGE_READS,
            ProblemKind.BAD_LINKS,
            ProblemKind.FAR,
            ProblemKind.DISK_STALL,
        )


class LagTrend(StrEnum):
    """How a follower's distance from the leader is changing."""

    STUCK = "stuck"
    GROWING = "growing"
    SHRINKING = "shrinking"
    UNKNOWN = "unknown"
    """The node has been a follower for less than `MIN_TREND_SECONDS`."""


class Lag(Struct, frozen=True):
    """How far a follower's commit index is behind the leader's."""

    entries: int
    seconds: float
    """The age of the oldest entry that the follower has not committed."""
    trend: LagTrend


class NodeProblem(Struct, frozen=True):
    """A problem of one node. Some fields apply only to certain kinds of problem."""

    node: str
    kind: ProblemKind
    is_leader: bool = False
    """Whether the node leads, or did when the problem began."""
    injected: bool = False
    """Whether kvtop injected the problem. This is known for pauses, partitions and slow disks."""
    reason: str = ""
    """For a node that is DOWN, how its process ended, if known. For UNREACHABLE, FAILED and ALARM,
    the error message."""
    ended: Marker | None = None
    """For a node that is DOWN, the record of its exit, which may include its last output."""
    pid: int | None = None
    """The node's PID. Set only for a PAUSED or HUNG problem."""
    is_frozen: bool = False
    """Whether a PAUSED node's cgroup is frozen, in which case no signal would resume it."""
    links: tuple[LinkFigures, ...] = ()
    """For a BAD_LINKS problem, the affected network links, which all have the same trouble."""
    fdatasync_seconds: float | None = None
    """The typical duration of a sync on a SLOW_DISK or SHORT_OF_CPU node; None unless syncs were
    measured to be slow."""
    stall: Sync | None = None
    """For a DISK_STALL problem, the longest fdatasync."""
    lag: Lag | None = None
    shortage: CpuShortage | None = None
    """For a SHORT_OF_CPU problem, the evidence that the node lacks CPU time."""
    figures: NodeFigures = NodeFigures()
    """The node's recent rates and latencies. They are empty for some problems, such as outages and
    lag, and when the demo store reports traced requests.
    """
    db_limit: int | None = None
    """For a FULL problem, the database's size limit in bytes."""
    quota_use: QuotaUse | None = None
    """Evidence that the database is full, for a node that does not itself report refusing
    writes."""
    full_disk: DiskSpace | None = None
    """The node's full file system. Set for NO_SPACE, and for an outage of a node whose disk is
    full."""
    is_role_known: bool = True
    """False if the node went missing before kvtop could tell whether it was the leader."""
    host: str = ""
    """The node's host, if that is another machine. Some problems leave it empty, such as outages,
    lag and a full disk.
    """
    is_unseen: bool = False
    """Whether an UNREACHABLE node is known only from its peers' reports, because kvtop has never
    read its status.
    """
    denies_access: bool = False
    """Whether an UNREACHABLE node requires an access token, or rejects the one that kvtop sent."""


class ClusterHealth(Struct, frozen=True):
    """The cluster's condition at one moment, and the problems of its nodes."""

    time: float
    """The time of the newest status."""
    condition: ClusterCondition
    available: int
    """The number of voters that have started and are in service. A node that fails kvtop's test
    reads is not included, although it still counts toward the quorum in ``condition``.
    """
    total: int
    """The number of voting members, which leaves out learners."""
    leader: str | None
    term: int | None
    commit: int | None
    """The highest commit index that any node has reported."""
    problems: tuple[NodeProblem, ...] = ()
    """The problems of all nodes, the most severe first."""
    election: Election | None = None
    """The latest election. Its ``previous_leader`` is None if kvtop has only seen one leader."""
    restarted: tuple[str, ...] = ()
    """The nodes without a problem that were restarted within `RECENT_RESTART_SECONDS`."""
    unseen: int = 0
    """How many of the ``available`` nodes kvtop knows only from the reports of the others."""
    seen: tuple[str, ...] = ()
    """The names of the nodes that answer kvtop."""
    rivals: tuple[str, ...] = ()
    """Other nodes that keep claiming leadership in the current leader's term, which Raft
    forbids."""
    removed: tuple[str, ...] = ()
    """The members that were removed from the cluster. Empty unless too few voters remain to survive
    a failure."""
    has_roles: bool = True
    """Whether the nodes' roles are known. False if kvtop sees only their network connections, in
    which case it cannot tell whether the cluster needs a majority.
    """

    @property
    def majority(self) -> int:
        """The number of nodes that a quorum needs."""
        return self.total // 2 + 1

    def election_that_replaced(self, problem: NodeProblem) -> Election | None:
        """Return the latest election if it replaced the leader that has this problem."""
        if self.election is None or self.election.previous_leader != problem.node:
            return None
        if self.election.leader == problem.node:
            return None  # The node was re-elected before the problem began.
        if problem.stall is not None:
            # Both are seen late: a stall once it has ended, and an election after its timeout.
            apart = abs(problem.stall.seen_at - self.election.time)
            is_during = apart <= problem.stall.seconds + STALE_LEADER_SECONDS
            return self.election if is_during else None
        return self.election if problem.is_leader and problem.kind.loses_vote else None


_LATEST = WeakKeyDictionary[RunState, tuple[object, ClusterHealth]]()


def assess_cluster(state: RunState) -> ClusterHealth | None:
    """Return the cluster's condition now, or None if no node has reported a status."""
    if not state.cluster.nodes:
        return None
    # The result is cached, because several panes need it on each refresh.
    revision = state.event_count, state.cluster.revision
    if state not in _LATEST or _LATEST[state][0] != revision:
        _LATEST[state] = revision, _assess(state)
    return _LATEST[state][1]


def _assess(state: RunState) -> ClusterHealth:
    cluster = state.cluster
    nodes = [cluster.nodes[name] for name in sorted(cluster.nodes)]
    now = max(node.time for node in nodes)
    outages = [problem for node in nodes if (problem := _find_outage(state, node))]
    missing = {problem.node for problem in outages}
    present = [node for node in nodes if node.name not in missing]
    available = [node for node in present if node.state is not NodeState.STARTING]
    # A leader whose reads fail goes on leading until the others replace it.
    still_vote = [cluster.nodes[outage.node] for outage in outages if _only_fails_reads(outage)]
    leader = _find_leader(cluster, [*available, *still_vote])
    lesser_problems = [
        problem
        for node in (*available, *still_vote)
        for problem in _find_lesser_problems(state, node, leader)
    ]
    lesser_problems += (
        NodeProblem(name, ProblemKind.BAD_LINKS, cluster.nodes[name] is leader, links=links)
        for name, links in troubled_links(state, missing - {node.name for node in still_vote})
    )
    voters = [node for node in available if not node.is_learner]
    problems = sorted(
        outages + lesser_problems, key=lambda problem: list(ProblemKind).index(problem.kind)
    )

    leader_name = leader.name if leader else _find_unseen_leader(cluster, available, now)
    condition = _classify(state, problems, leader_name, now)
    rivals, removed = _find_rivals(cluster, available, leader), _find_unreplaced(cluster)
    if (rivals or removed) and condition is ClusterCondition.HEALTHY:
        condition = ClusterCondition.DEGRADED
    return ClusterHealth(
        time=now,
        condition=condition,
        available=len(voters),
        total=sum(not node.is_learner for node in nodes),
        unseen=sum(node.state is NodeState.UNSEEN for node in voters),
        seen=tuple(node.name for node in nodes if node.has_answered),
        leader=None if condition is ClusterCondition.NO_QUORUM else leader_name,
        term=leader.term if leader else _highest(node.term for node in available),
        commit=_highest(node.commit for node in (*nodes, *cluster.last_connected.values())),
        problems=tuple(problems),
        election=cluster.leadership.election,
        restarted=_find_recent_restarts(state, problems, now),
        rivals=rivals,
        removed=removed,
        has_roles=not cluster.is_undescribed,
    )


def _only_fails_reads(problem: NodeProblem) -> bool:
    return problem.kind is ProblemKind.NOT_SERVING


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
    if cluster.is_undescribed:
        return ClusterCondition.DEGRADED if problems else ClusterCondition.HEALTHY
    voters = {name for name, node in cluster.nodes.items() if not node.is_learner}
    lost = [problem for problem in problems if problem.kind.loses_vote and problem.node in voters]
    lost = [problem for problem in lost if not _only_fails_reads(problem)]  # It may still vote.
    only_unreachable = {problem.kind for problem in lost} == {ProblemKind.UNREACHABLE}
    if only_unreachable and _is_making_progress(state, now):
        return ClusterCondition.DEGRADED  # The nodes work, although kvtop cannot reach them.
    known_lost = sum(problem.kind is not ProblemKind.UNREACHABLE for problem in lost)
    # If kvtop did not start the cluster, unreachable nodes do not prove that the quorum is lost.
    if state.info.watched and known_lost < len(voters) / 2:
        if not any(node.has_answered for node in cluster.nodes.values()):
            return ClusterCondition.UNKNOWN
        if leader is not None and lost:
            return ClusterCondition.DEGRADED  # A leader without a majority soon steps down.
    if len(lost) >= len(voters) / 2:
        return ClusterCondition.NO_QUORUM
    if leader is None:
        return ClusterCondition.ELECTING if _has_begun(state) else ClusterCondition.STARTING
    if problems:
        return ClusterCondition.DEGRADED
    if any(node.state is NodeState.STARTING for node in cluster.nodes.values()):
        return ClusterCondition.STARTING
    return ClusterCondition.HEALTHY


def _has_begun(state: RunState) -> bool:
    if state.cluster.leadership.election is not None:
        return True
    # A cluster that was already running is past its first election, but its roles may not be known
    # yet.
    knows_roles = any(node.role is not Role.UNKNOWN for node in state.cluster.nodes.values())
    return state.info.watched and knows_roles


def _is_making_progress(state: RunState, now: float) -> bool:
    """Return whether any client has just completed a request.

    If there is no recent throughput report, return whether a commit index has just advanced.
    """
    since = now - PROGRESS_SECONDS
    stress = state.throughput.last
    if stress is not None and stress.time >= since:
        return stress.operations > 0
    for commits in state.cluster.commits.values():
        if len({commit for _, commit in commits.since(since)}) > 1:
            return True
    return False


def _find_leader(cluster: ClusterHistory, available: Iterable[NodeStatus]) -> NodeStatus | None:
    leaders = [node for node in available if node.role is Role.LEADER]
    return cluster.newest_of(leaders) if leaders else None


def _find_rivals(
    cluster: ClusterHistory, available: Iterable[NodeStatus], leader: NodeStatus | None
) -> tuple[str, ...]:
    """Return the other nodes that keep claiming to lead in the leader's term.

    The claim must last for `STALE_LEADER_SECONDS`, because a node's role and term may come from
    two status pages that were read at different moments.
    """
    if leader is None or leader.term is None:
        return ()

    def seconds_together(node: NodeStatus) -> float:
        began = max(cluster.role_history[claimant.name][-1].time for claimant in (node, leader))
        return min(node.time, leader.time) - began

    others = (node for node in available if node is not leader and node.role is Role.LEADER)
    in_same_term = (node for node in others if node.term == leader.term)
    return tuple(
        node.name for node in in_same_term if seconds_together(node) >= STALE_LEADER_SECONDS
    )


def _find_unreplaced(cluster: ClusterHistory) -> tuple[str, ...]:
    """Return the removed members, if too few voters are left to survive a failure.

    Consul removes a dead server within seconds, so its cluster would otherwise look healthy again.
    """
    voters = sum(not node.is_learner for node in cluster.nodes.values())
    if voters >= MIN_VOTERS_TO_SURVIVE_FAILURE or cluster.is_undescribed:
        return ()
    return tuple(sorted(cluster.role_history.keys() - cluster.nodes.keys()))


def _find_unseen_leader(
    cluster: ClusterHistory, available: Iterable[NodeStatus], now: float
) -> str | None:
    last_seen_at = cluster.leadership.last_seen_at
    if last_seen_at is not None and now - last_seen_at < STALE_LEADER_SECONDS:
        return None
    for node in available:
        named = cluster.nodes.get(node.leader or "")
        is_unseen = named is None or (named.state is NodeState.UNSEEN and not named.error)
        lacks_role = named is not None and named.has_answered and named.role is Role.UNKNOWN
        if node.role is Role.FOLLOWER and node.leader and (is_unseen or lacks_role):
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


# ---- nodes that are out of service --------------------------------------------------------------


def _find_outage(state: RunState, node: NodeStatus) -> NodeProblem | None:
    problem = _classify_outage(state, node)
    last_connected = state.cluster.last_connected.get(node.name)
    if problem is None:
        return None
    if not _only_fails_reads(problem):  # Such a node is checked for lesser problems too.
        problem = replace(problem, full_disk=node_troubles.full_disk(state.cluster, node.name))
    if last_connected is None:
        return replace(problem, is_role_known=not state.info.watched)
    return replace(problem, is_leader=last_connected.role is Role.LEADER)


def _classify_outage(state: RunState, node: NodeStatus) -> NodeProblem | None:
    name = node.name
    if node.state is NodeState.DOWN:
        ended = _latest_marker(state, name, (MarkerKind.KILL, MarkerKind.EXIT))
        return NodeProblem(name, ProblemKind.DOWN, reason=ended.text if ended else "", ended=ended)
    injected_pause = node.state is NodeState.PAUSED
    if injected_pause or _process_status(state, node) == "stopped":
        return NodeProblem(name, ProblemKind.PAUSED, injected=injected_pause, pid=node.pid)
    if _process_status(state, node) == FROZEN:
        return NodeProblem(name, ProblemKind.PAUSED, pid=node.pid, is_frozen=True)
    if node.partitioned:
        return NodeProblem(name, ProblemKind.PARTITIONED, injected=True)
    if node.state is NodeState.STARTING:
        is_first_start = _latest_marker(state, name, (MarkerKind.RESTART,)) is None
        return None if is_first_start else NodeProblem(name, ProblemKind.RESTARTING)
    # A node that is too throttled by its CPU quota to answer is reported as a slowdown instead.
    if node.state is NodeState.SILENT and _is_starved(state, node):
        return None
    # A stalled disk or a lack of CPU time is a more specific explanation than a hang.
    if node.pid and hangs(state, name) and not any(_troubles(state, node)):
        return NodeProblem(name, ProblemKind.HUNG, pid=node.pid)
    if node.error:
        kind = ProblemKind.FAILED if node.has_answered else ProblemKind.UNREACHABLE
        is_unseen = node.state is NodeState.UNSEEN
        return NodeProblem(
            name, kind, reason=node.error, is_unseen=is_unseen, denies_access=node.denies_access
        )
    if node.state is NodeState.SILENT:
        return NodeProblem(name, ProblemKind.UNREACHABLE)
    if _is_isolated(state.cluster, node) and not _is_leader_short_of_cpu(state):
        return NodeProblem(name, ProblemKind.PARTITIONED)
    if node_incidents.fails_test_reads(state, node):
        return NodeProblem(name, ProblemKind.NOT_SERVING)
    return None


def _process_status(state: RunState, node: NodeStatus) -> str:
    """Return the node's process state from /proc, such as "stopped", or "" if that is stale."""
    usage = state.processes.usage.get(node.name)
    if usage is None or usage.pid != node.pid:
        return ""
    resumed = _latest_marker(state, node.name, (MarkerKind.RESUME,))
    return usage.status if resumed is None or resumed.time < usage.time else ""


def _is_starved(state: RunState, node: NodeStatus) -> bool:
    """Return whether the kernel shows that an unresponsive node is throttled by its CPU quota.

    The node need not have slow syncs. ``has_slow_syncs=True`` only makes `cpu_shortage` accept
    throttling that began in the last few seconds.
    """
    both_halves = halves(state, node.name, state.newest)
    return (
        node_troubles.cpu_shortage(state, node, both_halves, has_slow_syncs=True)
        is CpuShortage.QUOTA
    )


def _is_leader_short_of_cpu(state: RunState) -> bool:
    """Return whether the leader lacks CPU time.

    Its heartbeats are then late, so a follower can lose contact even on a healthy network.
    """
    leader = state.cluster.nodes.get(state.cluster.leader or "")
    troubles = () if leader is None else _troubles(state, leader)
    return any(problem.kind is ProblemKind.SHORT_OF_CPU for problem in troubles)


def _is_isolated(cluster: ClusterHistory, node: NodeStatus) -> bool:
    led_since = cluster.leadership.led_since
    leaderless_since = cluster.leaderless_since.get(node.name)
    if led_since is None or leaderless_since is None:
        return False
    return node.time - max(led_since, leaderless_since) >= MIN_ISOLATION_SECONDS


# ---- nodes that vote, but have a problem --------------------------------------------------------


def _find_lesser_problems(
    state: RunState, node: NodeStatus, leader: NodeStatus | None
) -> list[NodeProblem]:
    problems = [
        replace(problem, is_leader=node is leader, host=node.host)
        for problem in _troubles(state, node)
    ]
    if disk := node_troubles.full_disk(state.cluster, node.name):
        problems.append(
            NodeProblem(node.name, ProblemKind.NO_SPACE, node is leader, full_disk=disk)
        )
    if problems or leader is None or node is leader:
        return problems
    lag = _measure_lag(state.cluster, node, leader)
    return [] if lag is None else [NodeProblem(node.name, ProblemKind.LAGGING, lag=lag)]


def _troubles(state: RunState, node: NodeStatus) -> Iterator[NodeProblem]:
    """Yield a node's problems with its database, CPU, disk, large reads and network latency."""
    name, slow_sync = node.name, node_troubles.slow_sync_seconds(state.cluster, node)
    if state.has_traced_load or node.disk_delay:
        # An idle node makes no fdatasync calls, so an injected delay cannot always be measured.
        if slow_sync is not None or node.disk_delay:
            is_injected = node.disk_delay > 0
            yield NodeProblem(
                name, ProblemKind.SLOW_DISK, injected=is_injected, fdatasync_seconds=slow_sync
            )
        return
    figures, both_halves = (
        node_figures(state, name, state.newest),
        halves(state, name, state.newest),
    )
    problem = partial(NodeProblem, name, figures=figures)
    if slow_sync is None and node_troubles.has_lasting_slow_syncs(state, node, both_halves):
        slow_sync = figures.sync_seconds
    if slow_sync is not None and _is_one_stall(state, name, figures):
        slow_sync = None
    shortage = node_troubles.cpu_shortage(state, node, both_halves, slow_sync is not None)
    has_large_reads = node_troubles.serves_large_reads(both_halves)
    refuses_writes = node_troubles.is_full(node, figures)
    quota_use = None if refuses_writes else node_troubles.quota_use(state, node)
    if refuses_writes or quota_use:
        yield problem(ProblemKind.FULL, db_limit=node.db_limit, quota_use=quota_use)
    elif node.alarm:
        yield problem(ProblemKind.ALARM, reason=node.alarm)
    # The threads of a busy node queue behind each other, which makes its pings late too.
    is_busy = has_large_reads or node_troubles.is_busy(both_halves)
    if shortage is CpuShortage.QUOTA or (shortage and not is_busy):
        yield problem(ProblemKind.SHORT_OF_CPU, shortage=shortage, fdatasync_seconds=slow_sync)
    # A lack of CPU time makes syncs look slow too, so in that case the kernel must confirm that the
    # disk is slow.
    if slow_sync is not None and (shortage is None or node_troubles.waits_for_disk(state, node)):
        yield problem(ProblemKind.SLOW_DISK, fdatasync_seconds=slow_sync)
    elif stall := node_incidents.disk_stall(
        state, name, state.newest - DEFAULT_WINDOW, state.newest
    ):
        yield problem(ProblemKind.DISK_STALL, stall=stall)
    if has_large_reads:
        yield problem(ProblemKind.LARGE_READS)
    if shortage is None and node_troubles.is_far(state, node):
        yield problem(ProblemKind.FAR)


def _is_one_stall(state: RunState, name: str, figures: NodeFigures) -> bool:
    """Return whether a single sync accounts for most of the recent sync time, skewing the mean."""
    stall = node_incidents.disk_stall(state, name, state.newest - RECENT_SECONDS, state.newest)
    return stall is not None and stall.seconds > (figures.sync_share or 1.0) * RECENT_SECONDS / 2


def _measure_lag(cluster: ClusterHistory, node: NodeStatus, leader: NodeStatus) -> Lag | None:
    if node.commit is None or leader.commit is None or node.commit >= leader.commit:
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


def _rejoined_at(changes: Iterable[RoleChange]) -> float:
    """Return the time of a node's last change of state or role, apart from brief candidacies.

    A follower behind a slow link campaigns whenever a heartbeat is late, but has never been away.
    """
    *earlier, last = changes
    for before in reversed(earlier):
        is_unchanged = (before.state, before.partitioned) == (last.state, last.partitioned)
        campaigns = (before.role, last.role) == (Role.FOLLOWER, Role.CANDIDATE)
        gives_up = (before.role, last.role) == (Role.CANDIDATE, Role.FOLLOWER)
        is_brief = last.time - before.time < MIN_TREND_SECONDS
        if not (is_unchanged and (campaigns or (gives_up and is_brief))):
            break
        last = before
    return last.time


def _lag_trend(cluster: ClusterHistory, node: NodeStatus, leader: NodeStatus) -> LagTrend:
    """Return whether a follower is catching up, using only the time since it rejoined."""
    since = max(node.time - MIN_LAG_SECONDS, _rejoined_at(cluster.role_history[node.name]))
    if node.time - since < MIN_TREND_SECONDS:
        return LagTrend.UNKNOWN
    progress, leader_progress = (
        (status.commit or 0) - (cluster.commits[status.name].value_at(since) or 0)
        for status in (node, leader)
    )
    if not progress:
        return LagTrend.STUCK
    return LagTrend.SHRINKING if progress > leader_progress else LagTrend.GROWING
