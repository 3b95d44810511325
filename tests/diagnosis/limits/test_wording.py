"""Tests the wording of the rules' findings. Other tests quote only the numbers that they check."""

from __future__ import annotations

from collections.abc import Iterator
from functools import cache
from pathlib import Path
from typing import Any

from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from kvtop.analysis.cluster.client_load import LoadSummary
from kvtop.analysis.cluster.health import (
    ClusterCondition,
    ClusterHealth,
    Lag,
    LagTrend,
    NodeProblem,
    ProblemKind,
)
from kvtop.analysis.cluster.node_functions import NodeFunction
from kvtop.analysis.functions.app_frames import AppFunction
from kvtop.analysis.run_metrics import client_totals
from kvtop.diagnosis.cluster.rules import CLUSTER_ROWS, cluster_findings, cluster_summary
from kvtop.diagnosis.cluster.state import ClusterState
from kvtop.diagnosis.decision_table import RuleLog
from kvtop.diagnosis.limits import LIMITS, followed_server_limits
from kvtop.diagnosis.machine.rules import MACHINE_ROWS
from kvtop.diagnosis.model import MAX_HEADLINE_LENGTH, Finding, Kind, Severity
from kvtop.diagnosis.rule import make_finding
from kvtop.diagnosis.searches import SEARCHES
from kvtop.diagnosis.searches.hangs import Stuck, Waiters
from kvtop.diagnosis.searches.processes import latest_crash, stopped_process
from kvtop.diagnosis.waiters import GONE, Wait
from kvtop.model.events import (
    DiskSpace,
    Link,
    Marker,
    MarkerKind,
    MemoryLimit,
    NodeState,
    OomKill,
    ProcessUsage,
    Service,
    ServiceActivity,
    TargetsChanged,
    ThreadState,
)
from kvtop.model.state.leadership import Election
from tests.diagnosis.checked import MB, finding_of, sleeper, snapshot_of
from tests.diagnosis.limits.test_failing_routes import failing_with
from tests.diagnosis.limits.test_followed_server import COLLECTING, front
from tests.diagnosis.limits.test_heap import jvm
from tests.diagnosis.limits.test_host import client, starved
from tests.diagnosis.limits.test_processes import php_server
from tests.diagnosis.machine.test_limits import diagnose
from tests.diagnosis.scenario import IN_EPOLL, PID, SCOPE, Scenario
from tests.diagnosis.searches.test_busy_loops import EPOLL, loop
from tests.diagnosis.searches.test_memory import LEAK, SESSIONS, counted
from tests.diagnosis.stacks import app
from tests.factories.cluster import FakeCluster
from tests.factories.store import TracedCluster
from tests.factories.watched_cluster import LATE_PINGS, Node, Watched
from tests.widgets import golden

GOLDEN = Path(__file__).with_name("wording.txt")
_OF_WATCHED_CLUSTER = (
    ProblemKind.FULL,
    ProblemKind.SHORT_OF_CPU,
    ProblemKind.LARGE_READS,
    ProblemKind.FAR,
    ProblemKind.BAD_LINKS,
    ProblemKind.DISK_STALL,
)


def waiters(name: str, state: ThreadState, *tids: int, counterpart: str = "") -> Waiters:
    function = AppFunction(app(name, 4), "shop.py", 4)
    names = tuple(map(str, tids))
    return Waiters(function, Wait(state, counterpart), len(tids), names, ("shop(7)",))


def stuck(*ends: Waiters, is_deadlock: bool = False, outside_pid: int = 0) -> Finding:
    behind = waiters("audit", ThreadState.LOCK, 20, 21, 22, 23, 24)
    return Stuck(ends, (behind,), is_deadlock, 12.0, True, False, outside_pid).finding()


def of_searches() -> Iterator[Finding | None]:
    yield stuck(waiters("transfer", ThreadState.LOCK, 8, 9), is_deadlock=True)
    yield stuck(waiters("transfer", ThreadState.LOCK, 8), is_deadlock=True)
    yield stuck(
        waiters("export", ThreadState.CHILD, 7, counterpart="8"),
        waiters("ask", ThreadState.INPUT, 8, counterpart="shop(7)"),
        is_deadlock=True,
    )
    yield stuck(waiters("fetch", ThreadState.UPSTREAM, 7, counterpart="10.0.0.5:80"))
    yield stuck(waiters("save", ThreadState.FILE_LOCK, 7, counterpart="backup(90)"), outside_pid=90)
    yield stuck(waiters("log", ThreadState.LOCK, 7, counterpart=GONE))
    yield stuck(waiters("refresh", ThreadState.SLEEP, 8))

    stopped = sleeper().event(ProcessUsage(30.0, "shop", PID, 0.0, MB, 1, "stopped"))
    yield stopped_process(stopped.state)
    crashing = sleeper()
    for signal in "SIGABRT", "SIGKILL":
        crashing.event(Marker(12.0, MarkerKind.EXIT, "crashed", "shop(8)", signal))
        yield latest_crash(crashing.state, SCOPE)
    for kill in (
        Marker(30.0, MarkerKind.EXIT, "killed", "shop", "SIGKILL", OomKill(PID, True, 900 * MB)),
        Marker(30.0, MarkerKind.EXIT, "killed", "shop", "SIGKILL", OomKill(PID, False)),
        Marker(30.0, MarkerKind.OOM_KILL, "killed"),
    ):
        full = sleeper(growth=LEAK, headroom=0, nearest_limit=MemoryLimit.CGROUP)
        full.event(TargetsChanged(30.0, ()))
        full.event(kill)
        yield latest_crash(full.state, SCOPE)
    for call in EPOLL, "usleep libc.so.6", "__sched_yield libc.so.6", "clock_gettime libc.so.6":
        yield finding_of(loop(0.8, call), "busy-polling")
    for leaking in (
        sleeper(growth=LEAK),
        sleeper(growth=LEAK, headroom=840 * MB, nearest_limit=MemoryLimit.CGROUP),
        sleeper(growth=LEAK, headroom=180_000 * MB, nearest_limit=MemoryLimit.ADDRESS_SPACE),
        counted(SESSIONS),
        counted(replace(SESSIONS, bytes_per_second=3 * MB)).cpu_samples(9, app("main")),
    ):
        yield finding_of(leaking, "memory-growth")


def of_program() -> Iterator[Finding | None]:
    yield finding_of(sleeper(open_files=1024, max_open_files=1024), "file-limit")
    yield finding_of(jvm(), "heap-full")
    yield finding_of(sleeper(major_faults=6400, reached_limit=100 * MB), "memory-limit")
    yield finding_of(sleeper(exceeded_high=100 * MB), "memory-limit")
    yield finding_of(sleeper(runnable=0.6, throttled_seconds=0.8, quota_cores=0.2), "cpu-throttled")
    yield finding_of(sleeper(runnable=0.6, allowed_cpus=1), "cpu-confined")
    yield finding_of(php_server(0.85, 0.5), "php-recompiling")
    yield finding_of(Scenario().process(IN_EPOLL, polls=10, nagle_delays=9), "nagle-responses")
    yield finding_of(sleeper(dropped_connections=30), "listen-backlog-full")
    yield finding_of(sleeper(growth={"thread_count": 18}), "thread-leak")
    yield finding_of(sleeper(growth={"open_files": 24}), "file-leak")
    yield finding_of(client(swap_in_rate=2836), "swapping")
    yield finding_of(starved(top_program="mysqld", top_program_cores=0.9), "host-cpu-saturated")
    yield finding_of(client(steal_cores=0.8), "cpu-steal")
    yield finding_of(client(retransmit_rate=12), "packet-loss")
    yield finding_of(failing_with("503"), "failing-endpoint")
    snapshot = snapshot_of(front(threads=COLLECTING))
    assert snapshot.slow_route is not None
    yield from followed_server_limits(snapshot, snapshot.slow_route, RuleLog())


def of_cluster() -> Iterator[Finding | None]:
    healthy = ClusterHealth(9.0, ClusterCondition.HEALTHY, 3, 3, "node2", 2, 1000)
    degraded = replace(healthy, condition=ClusterCondition.DEGRADED, available=2)
    lost = NodeProblem("node0", ProblemKind.DOWN), NodeProblem("node1", ProblemKind.PAUSED, pid=42)
    details: dict[ProblemKind, dict[str, Any]] = {
        ProblemKind.PAUSED: {"pid": 42},
        ProblemKind.HUNG: {"pid": 42},
        ProblemKind.NO_SPACE: {"full_disk": DiskSpace("/data", 10**9, available_bytes=0)},
        ProblemKind.ALARM: {"reason": "alarm:CORRUPT"},
        ProblemKind.SLOW_DISK: {"fdatasync_seconds": 0.05},
        ProblemKind.LAGGING: {"lag": Lag(1300, 12.0, LagTrend.STUCK)},
    }
    kinds = (kind for kind in ProblemKind if kind not in _OF_WATCHED_CLUSTER)
    problems = (NodeProblem("node1", kind, **details.get(kind, {})) for kind in kinds)
    election = Election(8.0, "node2", 2, "node0", leaderless_seconds=0.48, is_exact=True)
    for health in (
        replace(healthy, condition=ClusterCondition.NO_QUORUM, available=1, problems=lost),
        replace(healthy, condition=ClusterCondition.ELECTING, leader=None),
        *(replace(degraded, problems=(problem,)) for problem in problems),
        replace(healthy, election=election),
        replace(healthy, election=election, restarted=("node0", "node1")),
    ):
        yield from cluster_findings(ClusterState(health, None, has_traced_load=True), RuleLog())
    hottest = NodeFunction("node2", AppFunction(app("sell", 0), "shop.py", 4, self_share=0.62), 0.4)
    overloaded = ClusterState(healthy, LoadSummary(10_000, is_overloaded=True), hottest=hottest)
    yield from cluster_findings(overloaded, RuleLog())
    slow_disk = TracedCluster()
    slow_disk.change(MarkerKind.SLOW_DISK, "disk slowed", fdatasync=0.06)
    yield slow_disk.diagnosis().findings[0]
    yield cluster_summary(ClusterState(healthy, None))
    yield cluster_summary(ClusterState(healthy, None, is_settling=True))
    load, totals = LoadSummary(1000, is_overloaded=False), client_totals(FakeCluster().state)
    yield cluster_summary(ClusterState(healthy, load, totals=totals))


def of_watched_cluster() -> Iterator[Finding]:
    busy = Watched()
    busy.cores = 1.5
    busy.slow_writes()
    busy.run()
    yield busy.shown[0]
    lossy = Watched()
    lossy.links = (Link("n0", "n1", 9000, segments=100, resent_segments=15),)
    lossy.run()
    yield lossy.shown[0]
    silent = {"state": NodeState.SILENT, "error": "10.0.0.1:2379: No route to host"}
    for nodes in (
        {"n1": Node(sync=0.125, pending=20, test_read=0.4)},
        {"n0": Node(sync=0.125), "n2": Node(sync=0.125, pending=20, test_read=0.4)},
        {"n2": Node(sync=0.125)},
        {"n1": Node(status={"slowest_sync": 0.8})},
        {"n1": Node(sync=0.2, pings=LATE_PINGS, test_read=1.4)},
        {"n1": Node(sent_bytes=27_000_000)},
        {"n1": Node(pings=(0.051,) * 5, test_read=0.06)},
        {"n0": Node(refused=9, status={"db_size": 2000 * MB, "db_limit": 2000 * MB})},
        {"n0": Node(pending=20, test_read=0.4), "n1": Node(status={"state": NodeState.UNSEEN})},
        {"n2": Node(status={"state": NodeState.UNSEEN, "error": "n0 has no contact with it"})},
        {name: Node(status=silent) for name in ("n0", "n1", "n2")},
    ):
        cluster = Watched()
        cluster.nodes |= nodes
        cluster.commits = 0
        cluster.run()
        yield cluster.shown[0]


def of_machine() -> Iterator[Finding | None]:
    storm = {"cpu_cores": 0.9, "exited_cores": 0.8}
    readings: list[tuple[dict[str, Any], dict[str, Any]]] = [
        ({"cpu_cores": 1.0, "busiest_thread_share": 0.98}, {}),
        ({"cpu_cores": 3.4}, {"busy_cores": 4}),
        ({"cpu_cores": 0.2, "throttled_share": 0.8, "quota_cores": 0.2}, {}),
        (storm | {"start_rate": 432}, {}),
        (storm, {"fork_rate": 432}),
        ({"cpu_cores": 0.1}, {"growth": 47 * MB, "memory_total": 25_000 * MB}),
        ({"disk_write_rate": 450e6}, {"disk_busy_share": 0.82, "disk_write_rate": 450e6}),
        ({}, {"disk_busy_share": 0.82, "disk_read_rate": 90e6}),
        ({}, {"memory_used": 7800 * MB, "memory_total": 8000 * MB, "swap_in_rate": 300}),
        ({}, {"memory_used": 2000 * MB, "memory_total": 8000 * MB, "swap_in_rate": 300}),
        ({"tcp_rate": 110e6}, {"link_rate": 125e6, "send_rate": 119e6}),
        ({}, {"link_rate": 125e6, "send_rate": 119e6}),
        ({"cpu_cores": 0.4}, {"busy_cores": 3.92, "own_cores": 0.3}),
        ({"cpu_cores": 0.08}, {}),
    ]
    service = Service("python3 export.py", 4211, (4211,), container="reports")
    export = ServiceActivity(service, 6000 * MB, 6000 * MB)
    for activity, machine in readings:
        yield from diagnose(replace(export, **activity), **machine).shown


@cache
def examples() -> list[Finding]:
    findings = [*of_searches(), *of_program(), *of_cluster(), *of_watched_cluster(), *of_machine()]
    assert None not in findings
    return list(filter(None, findings))


def test_the_wording_matches_the_golden_file() -> None:
    entries = []
    for finding in examples():
        advice = f"Try: {finding.recommendation}" if finding.recommendation else ""
        lines = finding.headline, finding.detail, advice
        entries.append("\n    ".join(filter(None, (finding.rule_id, *lines))))
    golden.check(str(GOLDEN), "\n".join(entries))


def test_every_limit_and_search_has_an_example() -> None:
    rows = *LIMITS, *CLUSTER_ROWS, *MACHINE_ROWS
    problems = {finding.rule_id for finding in examples() if finding.kind is not Kind.SUMMARY}
    assert problems == {*SEARCHES, *(row.id for row in rows)}


def test_every_problem_with_a_known_fix_has_a_recommendation() -> None:
    problems = (finding for finding in examples() if finding.severity is not Severity.INFO)
    without = [finding.rule_id for finding in problems if not finding.recommendation]
    # A holder that sleeps and a hot function are only places, and the others are over.
    # That a collector or a node is busy does not say why. The overload is the hot function's.
    assert without == [
        "stuck",
        "garbage-collection",
        "new-leader",
        "node-restarted",
        "node-restarted",
        "cluster-hotspot",
        "overloaded",
        "node-busy",
    ]


@given(st.text(min_size=1, max_size=400), st.text())
def test_any_names_give_printable_texts(headline: str, text: str) -> None:
    finding = make_finding("stuck", Kind.HANG, headline, text, text)

    assert len(finding.headline) <= MAX_HEADLINE_LENGTH
    assert f"{finding.headline}{finding.detail}{finding.recommendation}".isprintable()
