"""Tests assessing a cluster's health from synthetic node statuses."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import pytest

from kvtop.analysis.cluster.health import (
    MIN_ISOLATION_SECONDS,
    MIN_LAG_SECONDS,
    RECENT_RESTART_SECONDS,
    ClusterCondition,
    ClusterHealth,
    LagTrend,
    ProblemKind,
    assess_cluster,
)
from kvtop.formats.recording.player import Player
from kvtop.formats.recording.reader import Recording
from kvtop.model.events import NodeState, NodeStatus, ProcessUsage, Role
from kvtop.model.state.history import MAX_ROLE_CHANGES
from kvtop.session.recorder import Recorder
from tests.factories.cluster import ENTRIES_PER_POLL, POLL_SECONDS, QUICK_FDATASYNC, FakeCluster
from tests.factories.run import START, make_state
from tests.factories.session import config

Inject = Callable[[FakeCluster, str], None]
OUTAGES = [
    (FakeCluster.kill, ProblemKind.DOWN),
    (FakeCluster.pause, ProblemKind.PAUSED),
    (FakeCluster.partition, ProblemKind.PARTITIONED),
    (FakeCluster.restart, ProblemKind.RESTARTING),
]
SILENT = {"state": NodeState.SILENT, "error": "connection refused"}


def nodes_with(health: ClusterHealth, kind: ProblemKind) -> tuple[str, ...]:
    return tuple(problem.node for problem in health.problems if problem.kind is kind)


def test_a_run_without_nodes_has_no_health() -> None:
    assert assess_cluster(make_state()) is None


def test_a_cluster_without_problems_is_healthy() -> None:
    cluster = FakeCluster()

    health = cluster.health

    assert health.condition is ClusterCondition.HEALTHY
    assert (health.available, health.total, health.problems) == (3, 3, ())
    assert (health.leader, health.term, health.commit) == ("node0", 1, cluster.commit)


def test_a_cluster_is_starting_until_its_first_election() -> None:
    state = make_state()
    state.apply(NodeStatus(START, "node0", 1, NodeState.UP, Role.CANDIDATE, term=1))
    state.apply(NodeStatus(START, "node1", 2, NodeState.STARTING))
    state.apply(NodeStatus(START, "node2", 3, NodeState.STARTING))

    health = assess_cluster(state)

    assert health is not None
    assert (health.condition, health.problems) == (ClusterCondition.STARTING, ())


@pytest.mark.parametrize(("inject", "kind"), OUTAGES)
def test_losing_a_follower_degrades_the_cluster(inject: Inject, kind: ProblemKind) -> None:
    cluster = FakeCluster()

    inject(cluster, "node1")

    health = cluster.health
    assert (health.condition, health.available) == (ClusterCondition.DEGRADED, 2)
    assert [(p.node, p.kind, p.is_leader) for p in health.problems] == [("node1", kind, False)]


@pytest.mark.parametrize(("inject", "kind"), OUTAGES)
def test_a_lost_leader_is_not_the_leader(inject: Inject, kind: ProblemKind) -> None:
    cluster = FakeCluster()

    inject(cluster, "node0")

    health = cluster.health
    assert health.condition is ClusterCondition.ELECTING
    assert health.leader is cluster.state.cluster.leader is None
    assert [(p.node, p.kind, p.is_leader) for p in health.problems] == [("node0", kind, True)]


def test_killing_the_leader_and_pausing_the_next_leaves_no_quorum() -> None:
    cluster = FakeCluster()
    cluster.kill("node0")
    cluster.elect("node1")

    cluster.pause("node1")

    health = cluster.health
    assert (health.condition, health.available) == (ClusterCondition.NO_QUORUM, 1)
    assert nodes_with(health, ProblemKind.DOWN) == ("node0",)
    assert nodes_with(health, ProblemKind.PAUSED) == ("node1",)
    assert health.commit == cluster.commit


def test_a_leader_without_followers_has_no_quorum_before_it_steps_down() -> None:
    cluster = FakeCluster()

    cluster.kill("node1")
    cluster.partition("node2")

    assert (cluster.health.condition, cluster.health.leader) == (ClusterCondition.NO_QUORUM, None)


def test_five_nodes_survive_the_loss_of_two() -> None:
    cluster = FakeCluster(size=5)

    cluster.kill("node1")
    cluster.pause("node2")

    assert cluster.health.condition is ClusterCondition.DEGRADED


def test_an_election_is_timed_from_the_fault_to_the_win_and_not_to_the_poll() -> None:
    cluster = FakeCluster()
    cluster.now += 0.3
    cluster.kill("node0")

    cluster.elect("node2", after=0.48, seen_after=0.4)

    election = cluster.health.election
    assert election is not None and election.is_exact
    assert (election.previous_leader, election.leader, election.term) == ("node0", "node2", 2)
    assert election.leaderless_seconds == pytest.approx(0.48)
    assert cluster.state.markers.items[-1].text == "node2 elected (term 2) after 480 ms"


def test_an_election_that_only_polls_saw_is_marked_as_approximate() -> None:
    cluster = FakeCluster()
    cluster.overrides["node0"] = SILENT

    cluster.elect("node2", after=1.2)

    assert cluster.state.markers.items[-1].text == "node2 elected (term 2) after about 1.2 s"


def test_a_pause_that_the_leader_survived_is_not_part_of_a_later_election() -> None:
    cluster = FakeCluster()
    cluster.pause("node0")
    cluster.leader = "node0"
    cluster.recover("node0")
    cluster.run(30)

    cluster.kill("node0")
    cluster.elect("node1", after=0.3)

    assert cluster.state.markers.items[-1].text == "node1 elected (term 2) after 300 ms"


@pytest.mark.parametrize(
    ("seconds", "restarted"), [(1, ("node1",)), (RECENT_RESTART_SECONDS + 1, ())]
)
def test_a_restart_is_reported_for_a_while(seconds: float, restarted: tuple[str, ...]) -> None:
    cluster = FakeCluster()
    cluster.restart("node1")
    cluster.recover("node1")

    cluster.run(seconds)

    assert cluster.health.condition is ClusterCondition.HEALTHY
    assert cluster.health.restarted == restarted


@pytest.mark.parametrize(
    ("seconds", "isolated"),
    [(MIN_ISOLATION_SECONDS, ()), (MIN_ISOLATION_SECONDS + POLL_SECONDS, ("node1",))],
)
def test_a_node_that_keeps_missing_the_leader_is_partitioned(
    seconds: float, isolated: tuple[str, ...]
) -> None:
    cluster = FakeCluster()
    cluster.overrides["node1"] = {"role": Role.CANDIDATE, "leader": None}

    cluster.run(seconds)

    assert nodes_with(cluster.health, ProblemKind.PARTITIONED) == isolated


def test_a_node_is_not_partitioned_for_having_waited_through_an_outage() -> None:
    cluster = FakeCluster()
    cluster.kill("node0")
    cluster.overrides["node2"] = {"role": Role.CANDIDATE, "leader": None}
    cluster.run(10)

    cluster.elect("node1")

    assert nodes_with(cluster.health, ProblemKind.PARTITIONED) == ()


def test_a_node_that_somebody_else_stopped_is_paused() -> None:
    cluster = FakeCluster()

    cluster.state.apply(ProcessUsage(cluster.now, "node1", 101, 0.0, 1, 1, "stopped"))

    (problem,) = cluster.health.problems
    assert (problem.kind, problem.injected, problem.pid) == (ProblemKind.PAUSED, False, 101)


def test_a_reading_of_proc_from_before_the_resume_is_ignored() -> None:
    cluster = FakeCluster()
    cluster.pause("node1")
    cluster.state.apply(ProcessUsage(cluster.now, "node1", 101, 0.0, 1, 1, "stopped"))
    cluster.run(POLL_SECONDS)

    cluster.recover("node1")

    assert cluster.health.condition is ClusterCondition.HEALTHY


def test_a_node_that_reports_an_error_has_failed() -> None:
    cluster = FakeCluster()
    cluster.overrides["node2"] = {"error": "no space left"}

    cluster.poll()

    (problem,) = cluster.health.problems
    assert (problem.kind, problem.reason) == (ProblemKind.FAILED, "no space left")


@pytest.mark.parametrize(
    ("rate", "condition"), [(1000, ClusterCondition.DEGRADED), (0, ClusterCondition.NO_QUORUM)]
)
def test_unreachable_nodes_count_as_lost_unless_commits_advance(
    rate: int, condition: ClusterCondition
) -> None:
    cluster = FakeCluster()
    cluster.target_rate, cluster.rate = None, rate
    cluster.overrides |= {"node1": SILENT, "node2": SILENT}

    cluster.run(2)

    assert cluster.health.condition is condition


def test_the_leader_need_not_be_among_the_endpoints() -> None:
    state = make_state()
    state.apply(NodeStatus(START, "db1:2379", None, NodeState.UP, Role.FOLLOWER, 4, "8e9e05c5"))

    health = assess_cluster(state)

    assert health is not None
    assert (health.condition, health.leader) == (ClusterCondition.HEALTHY, "8e9e05c5")


def test_followers_that_still_name_a_dead_endpoint_do_not_make_it_the_leader() -> None:
    cluster = FakeCluster(prefix="127.0.0.1:700")
    first, *others = cluster.names
    cluster.overrides = {first: SILENT} | {name: {"leader": "node0"} for name in others}
    cluster.leader = None

    cluster.run(POLL_SECONDS)

    assert (cluster.health.condition, cluster.health.leader) == (ClusterCondition.ELECTING, None)


def test_a_slow_disk_is_measured_without_an_injected_flag() -> None:
    cluster = FakeCluster()
    cluster.fdatasync["node2"] = 0.05

    cluster.run(1.5)

    (problem,) = cluster.health.problems
    assert (problem.node, problem.kind, problem.injected) == ("node2", ProblemKind.SLOW_DISK, False)
    assert problem.fdatasync_seconds == pytest.approx(0.05)
    assert cluster.health.available == 3


def test_a_slow_disk_is_dropped_at_the_first_quick_poll() -> None:
    cluster = FakeCluster()
    cluster.fdatasync["node2"] = 0.05
    cluster.run(20)

    cluster.fdatasync["node2"] = QUICK_FDATASYNC
    cluster.run(POLL_SECONDS)

    assert cluster.health.problems == ()


def test_a_few_stalled_calls_are_not_a_slow_disk() -> None:
    cluster = FakeCluster()
    cluster.fdatasync["node2"] = POLL_SECONDS

    cluster.run(1.5)

    assert cluster.health.problems == ()


def test_an_injected_delay_on_an_idle_node_has_no_measured_duration() -> None:
    cluster = FakeCluster()
    cluster.rate = 0

    cluster.slow_disk("node0")
    cluster.run(5)

    (problem,) = cluster.health.problems
    assert (problem.injected, problem.is_leader, problem.fdatasync_seconds) == (True, True, None)


def follow_at(cluster: FakeCluster, entries_per_poll: int, seconds: float) -> None:
    """Let node1 commit at a pace of its own."""
    for _ in range(round(seconds / POLL_SECONDS)):
        commit = cluster.overrides["node1"].get("commit", cluster.commit)
        cluster.overrides["node1"] = {"commit": commit + entries_per_poll}
        cluster.run(POLL_SECONDS)


@pytest.mark.parametrize(
    ("pace", "trend"),
    [
        (0, LagTrend.STUCK),
        (ENTRIES_PER_POLL // 2, LagTrend.GROWING),
        (ENTRIES_PER_POLL + 10, LagTrend.SHRINKING),
    ],
)
def test_a_lagging_follower_is_reported_with_its_trend(pace: int, trend: LagTrend) -> None:
    cluster = FakeCluster()
    follow_at(cluster, 0, seconds=10)

    follow_at(cluster, pace, seconds=10)

    (problem,) = cluster.health.problems
    assert problem.lag is not None and problem.lag.trend is trend
    assert problem.lag.entries == cluster.commit - cluster.overrides["node1"]["commit"]


@pytest.mark.parametrize("seconds_since", [0, 1])
def test_a_slow_follower_that_campaigns_briefly_keeps_its_trend(seconds_since: float) -> None:
    cluster = FakeCluster()
    follow_at(cluster, ENTRIES_PER_POLL // 4, seconds=20)

    cluster.overrides["node1"]["role"] = Role.CANDIDATE
    cluster.run(POLL_SECONDS)
    follow_at(cluster, ENTRIES_PER_POLL // 4, seconds=seconds_since)

    (problem,) = cluster.health.problems
    assert problem.lag is not None and problem.lag.trend is LagTrend.GROWING


@pytest.mark.parametrize("pace", [0, 2 * ENTRIES_PER_POLL])
def test_a_follower_whose_partition_was_just_healed_has_no_trend_yet(pace: int) -> None:
    cluster = FakeCluster()
    cluster.partition("node1")
    cluster.run(20)
    commit = cluster.overrides["node1"]["commit"]

    cluster.overrides["node1"] = {"commit": commit}
    follow_at(cluster, pace, seconds=1)

    (problem,) = cluster.health.problems
    assert problem.lag is not None and problem.lag.trend is LagTrend.UNKNOWN


def test_a_follower_that_stays_slow_after_its_partition_is_not_catching_up() -> None:
    cluster = FakeCluster()
    cluster.partition("node1")
    cluster.run(20)
    commit = cluster.overrides["node1"]["commit"]

    cluster.overrides["node1"] = {"commit": commit}
    follow_at(cluster, ENTRIES_PER_POLL // 2, seconds=4)

    (problem,) = cluster.health.problems
    assert problem.lag is not None and problem.lag.trend is LagTrend.GROWING


def test_a_follower_that_is_always_a_moment_late_is_not_lagging() -> None:
    cluster = FakeCluster()
    follow_at(cluster, 0, seconds=MIN_LAG_SECONDS - 1)

    follow_at(cluster, ENTRIES_PER_POLL, seconds=30)

    assert cluster.health.problems == ()


def test_role_history_has_one_entry_per_change() -> None:
    cluster = FakeCluster()
    cluster.partition("node0")
    cluster.elect("node1")
    cluster.run(5)
    cluster.recover("node0")
    cluster.kill("node0")
    cluster.run(5)

    history = cluster.state.cluster.role_history["node0"]

    assert [(change.state, change.role, change.partitioned) for change in history] == [
        (NodeState.UP, Role.LEADER, False),
        (NodeState.UP, Role.LEADER, True),
        (NodeState.UP, Role.FOLLOWER, False),
        (NodeState.DOWN, Role.UNKNOWN, False),
    ]


def test_role_history_is_bounded() -> None:
    cluster = FakeCluster()

    for _ in range(MAX_ROLE_CHANGES):
        cluster.pause("node1")
        cluster.recover("node1")

    assert len(cluster.state.cluster.role_history["node1"]) == MAX_ROLE_CHANGES


@pytest.mark.parametrize("begins", ["before the faults", "after the faults"])
async def test_a_replay_has_the_same_health_and_markers(begins: str, tmp_path: Path) -> None:
    state, path = make_state(), tmp_path / "faults.kvtop"
    recorder = Recorder(state, config())
    if begins == "before the faults":
        recorder.start(path)
    cluster = FakeCluster(state=state)
    cluster.partition("node0")
    cluster.elect("node2")
    cluster.slow_disk("node1")
    cluster.run(3)
    await (recorder.stop() if recorder.current else recorder.save(path, past_seconds=60))

    player = Player(Recording.open(path))
    player.seek(cluster.now)

    assert assess_cluster(player.state) == cluster.health
    assert player.state.markers.items == state.markers.items
