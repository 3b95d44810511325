"""Injects and undoes each fault on a real cluster, and checks its effect and the diagnosis."""

from __future__ import annotations

import re
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path

import psutil
import pytest

from kvtop.analysis.cluster.health import ClusterCondition, ClusterHealth, assess_cluster
from kvtop.model.events import MarkerKind, NodeStatus, Role, StressStats
from kvtop.model.profile.scope import Scope
from kvtop.session import make_session
from kvtop.session.base import Session
from kvtop.session.cluster.started import ClusterSession
from kvtop.workload.supervisor.protocol import (
    MAX_BACKLOG_SECONDS,
    SLOW_DISK_DELAY,
    Heal,
    Kill,
    Partition,
    Pause,
    Restart,
    RestoreDisk,
    Resume,
    SlowDisk,
)
from tests.collectors.helpers import until
from tests.environment import needs_tool
from tests.factories.session import config, controls_of
from tests.faults.helpers import put_before_perf, started
from tests.workload.harness import PATIENCE

pytestmark = pytest.mark.live
RATE = 100
ELECTED = r"node\d elected \(term \d+\) after [\d.]+ m?s"
APPROXIMATELY_ELECTED = r"\S+ elected \(term \d+\) after about [\d.]+ s"
QUORUM_HOLDS = "quorum holds with 2 of 3 nodes"


class Observer:
    """Watches a session as the dashboard does."""

    def __init__(self, session: Session) -> None:
        self.session = session
        self.state = session.state

    @property
    def health(self) -> ClusterHealth:
        health = assess_cluster(self.state)
        assert health is not None
        return health

    def status(self, name: str) -> NodeStatus:
        return self.state.cluster.nodes[name]

    def pick(self, role: str) -> str:
        nodes = self.state.cluster.nodes.values()
        return next(node.name for node in nodes if node.role is Role(role.lower()))

    def marker_texts(self, kind: MarkerKind) -> list[str]:
        return [marker.text for marker in self.state.markers.items if marker.kind is kind]

    def headline(self) -> str:
        diagnosis = self.session.diagnosis(Scope(30))
        shown = diagnosis.findings[0] if diagnosis.findings else diagnosis.summary
        return shown.headline if shown else diagnosis.pending

    async def wait(self, condition: Callable[[], object]) -> None:
        try:
            await until(condition, PATIENCE)
        except TimeoutError, AssertionError:
            pytest.fail(f"gave up at {self.headline()!r}: {self.health}")

    async def wait_for_headline(self, pattern: str) -> None:
        await self.wait(lambda: re.fullmatch(pattern, self.headline()))

    async def wait_until_healthy(self) -> None:
        await self.wait(lambda: self.health.condition is ClusterCondition.HEALTHY)

    async def wait_for_catch_up(self, name: str) -> None:
        """Wait until a node has committed a new entry and the cluster is healthy."""
        commit = self.health.commit or 0
        await self.wait(lambda: (self.status(name).commit or 0) > commit)
        await self.wait_until_healthy()

    async def wait_for_stats(self, accept: Callable[[StressStats], bool]) -> None:
        await self.wait(lambda: self.state.throughput.last and accept(self.state.throughput.last))


@pytest.fixture(autouse=True)
def without_perf(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Faults need no samples, and the cluster starts sooner without them."""
    put_before_perf(tmp_path, "raise SystemExit(1)", monkeypatch)


@asynccontextmanager
async def running_cluster(*options: str) -> AsyncIterator[Observer]:
    arguments = "--rate", str(RATE), "--runtime-frames", "off", *options
    async with started(make_session(config(*arguments))) as session:
        observer = Observer(session)
        await observer.wait_for_stats(lambda stats: stats.operations > 0 and stats.clients == 8)
        await observer.wait_until_healthy()
        yield observer


@pytest.fixture
async def cluster() -> AsyncIterator[Observer]:
    async with running_cluster() as observer:
        yield observer


ROLES = pytest.mark.parametrize(
    ("role", "consequence"),
    [("Leader", ELECTED), ("Follower", QUORUM_HOLDS)],
    ids=["leader", "follower"],
)


@pytest.mark.slow
@ROLES
async def test_kill_and_restart(
    cluster: Observer, role: str, consequence: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    # On a busy machine, the restart is no longer recent by the time the node has rejoined.
    monkeypatch.setattr("kvtop.analysis.cluster.health.RECENT_RESTART_SECONDS", PATIENCE)
    node = cluster.pick(role)

    controls_of(cluster.session).inject(Kill(node))
    await cluster.wait_for_headline(f"{role} {node} killed; {consequence}")

    controls_of(cluster.session).inject(Restart(node))
    await cluster.wait_for_headline(rf"(Follower )?{node} restarted.*")
    await cluster.wait_for_catch_up(node)


@pytest.mark.slow
@ROLES
async def test_pause_and_resume(cluster: Observer, role: str, consequence: str) -> None:
    node = cluster.pick(role)

    controls_of(cluster.session).inject(Pause(node))
    await cluster.wait_for_headline(f"{role} {node} paused; {consequence}")

    controls_of(cluster.session).inject(Resume(node))
    await cluster.wait_for_catch_up(node)
    assert "paused" not in cluster.headline()


@pytest.mark.slow
@ROLES
async def test_partition_and_heal(cluster: Observer, role: str, consequence: str) -> None:
    node = cluster.pick(role)

    controls_of(cluster.session).inject(Partition(node))
    await cluster.wait_for_headline(f"{role} {node} partitioned; {consequence}")
    # Its status port shows that it hears no leader, and that nobody answers its pre-votes.
    await cluster.wait(lambda: cluster.status(node).role is Role.CANDIDATE)
    cut_off = cluster.status(node)
    await cluster.wait(lambda: (cluster.status(node).lag or 0) > RATE / 2)
    assert cluster.status(node).partitioned
    assert (cluster.status(node).commit, cluster.status(node).term) == (
        cut_off.commit,
        cut_off.term,
    )

    controls_of(cluster.session).inject(Heal(node))
    await cluster.wait_for_catch_up(node)
    assert "partitioned" not in cluster.headline()
    assert cluster.marker_texts(MarkerKind.HEAL) == [f"{node} reconnected"]


@pytest.mark.slow
@pytest.mark.parametrize("role", ["Leader", "Follower"])
async def test_slow_disk_and_restore(cluster: Observer, role: str) -> None:
    node = cluster.pick(role)

    controls_of(cluster.session).inject(SlowDisk(node))
    await cluster.wait_for_headline(rf"{role} {node} has a slow disk: fdatasync takes about \d+ ms")

    def measured_seconds() -> float:
        (problem,) = (problem for problem in cluster.health.problems if problem.injected)
        return problem.fdatasync_seconds or 0

    # The first mean can include a sync from before the fault.
    await cluster.wait(lambda: measured_seconds() >= SLOW_DISK_DELAY)
    assert cluster.status(node).disk_delay == SLOW_DISK_DELAY

    controls_of(cluster.session).inject(RestoreDisk(node))
    await cluster.wait_for_catch_up(node)
    assert "slow disk" not in cluster.headline()


async def test_a_restart_right_after_a_kill(cluster: Observer) -> None:
    """The supervisor finds the command and the end of the node's pipes in the same round."""
    session, node = cluster.session, cluster.pick("follower")
    process = psutil.Process(cluster.state.targets[node].pid)
    supervisor = psutil.Process(process.ppid())
    supervisor.suspend()
    try:
        await until(lambda: supervisor.status() == psutil.STATUS_STOPPED)
        controls_of(session).inject(Restart(node))
        process.kill()
        await until(lambda: process.status() == psutil.STATUS_ZOMBIE and process.num_threads() == 1)
    finally:
        supervisor.resume()

    await cluster.wait_for_headline(f"Follower {node} restarted.*")


@pytest.mark.slow
async def test_restarting_a_node_removes_its_injected_faults(cluster: Observer) -> None:
    node = cluster.pick("follower")
    controls_of(cluster.session).inject(Partition(node))
    controls_of(cluster.session).inject(SlowDisk(node))
    await cluster.wait(lambda: cluster.status(node).disk_delay)

    controls_of(cluster.session).inject(Restart(node))

    await cluster.wait_for_catch_up(node)
    assert (cluster.status(node).partitioned, cluster.status(node).disk_delay) == (False, 0.0)


@pytest.mark.slow
async def test_an_outage_shows_no_quorum_and_ends_without_a_burst(cluster: Observer) -> None:
    first = cluster.pick("leader")
    controls_of(cluster.session).inject(Kill(first))
    await cluster.wait_for_headline(f"Leader {first} killed; {ELECTED}")
    second = cluster.pick("leader")

    controls_of(cluster.session).inject(Pause(second))
    await cluster.wait_for_headline(f"NO QUORUM: {first} killed, {second} paused")
    await cluster.wait_for_stats(lambda stats: stats.operations == 0)
    stalled = cluster.state.throughput.intervals[-1]
    await cluster.wait_for_stats(lambda stats: stats.time > stalled.time + 3)
    outage_end = cluster.state.throughput.intervals[-1]
    assert outage_end.total_operations == stalled.total_operations

    controls_of(cluster.session).inject(Restart(first))
    await cluster.wait_for_headline(f"Leader {second} paused; {ELECTED}")
    await cluster.wait_for_stats(
        lambda stats: stats.total_operations > stalled.total_operations + 2 * RATE
    )
    last = cluster.state.throughput.intervals[-1]
    # Each client also completes the operation that it was waiting for, and rounds up by one.
    allowed = RATE * (last.time - outage_end.time + MAX_BACKLOG_SECONDS) + 2 * last.clients
    assert last.total_operations - outage_end.total_operations <= allowed


@pytest.mark.slow
async def test_the_load_changes_without_restarting_the_clients(cluster: Observer) -> None:
    pids = {label: target.pid for label, target in cluster.state.targets.items()}

    controls_of(cluster.session).change_load(faster=True)

    load = cluster.session.load
    assert load is not None and load > RATE
    await cluster.wait_for_stats(lambda stats: stats.target_rate == load)
    recent = cluster.state.throughput.rate.since
    await cluster.wait(lambda: sum((rate or 0) > 0.9 * load for _, rate in recent(0)) >= 4)
    assert {label: target.pid for label, target in cluster.state.targets.items()} == pids
    assert cluster.marker_texts(MarkerKind.LOAD) == [f"load {load:,} ops/s"]


@pytest.mark.alone  # On a crowded machine, it is not healthy.
async def test_a_healthy_cluster_is_summarized(cluster: Observer) -> None:

    def summary() -> str:
        finding = cluster.session.diagnosis(Scope(30)).summary
        return finding.headline if finding else ""

    await cluster.wait(lambda: summary().startswith(f"Healthy: {RATE} ops/s"))


@pytest.mark.slow
@needs_tool("etcd")
async def test_etcd_reports_a_killed_leader() -> None:
    async with running_cluster("--cluster", "etcd") as cluster:
        leader = cluster.pick("leader")

        controls_of(cluster.session).inject(Kill(leader))

        await cluster.wait_for_headline(f"Leader {leader} killed; {APPROXIMATELY_ELECTED}")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("fault", "symptom"),
    [
        (Partition, f"partitioned; {QUORUM_HOLDS}"),
        (SlowDisk, "has a slow disk"),
    ],
    ids=["partition", "slow disk"],
)
async def test_endpoints_reveal_a_fault_by_measurement_alone(
    cluster: Observer, fault: type[Partition | SlowDisk], symptom: str
) -> None:
    session = cluster.session
    assert isinstance(session, ClusterSession) and session._cluster is not None
    members = session._cluster.children
    addresses = {
        name: f"127.0.0.1:{members[name].status_port}" for name in session.state.cluster.nodes
    }
    async with started(
        make_session(config("--endpoints", ",".join(addresses.values())))
    ) as watching:
        outside = Observer(watching)
        await outside.wait_for_headline("Healthy.*")
        node = cluster.pick("follower")

        controls_of(session).inject(fault(node))

        await outside.wait_for_headline(f"(The follower|Follower) {node} {symptom}")


@pytest.mark.slow
async def test_endpoints_name_the_python_functions_of_local_nodes(cluster: Observer) -> None:
    session = cluster.session
    assert isinstance(session, ClusterSession) and session._cluster is not None
    port = session._cluster.children[cluster.pick("leader")].status_port

    async with started(make_session(config("--endpoints", f"127.0.0.1:{port}"))) as watching:
        await until(lambda: len(watching.state.runtime_samples))
