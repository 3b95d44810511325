"""Tests that the Prometheus metrics export what was measured, and nothing else."""

from __future__ import annotations

import asyncio
import re
import time
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from kvtop.config.settings import Config
from kvtop.diagnosis.schedule import SECONDS_BETWEEN_ANALYSES
from kvtop.fleet.prometheus.exporter import STACK_DELAY_SECONDS, Counters, Exporter, SessionReader
from kvtop.fleet.prometheus.exposition import render
from kvtop.fleet.prometheus.raft import MAX_NODES
from kvtop.fleet.prometheus.requests import (
    MAX_ROUTE_LENGTH,
    MAX_ROUTES,
    MAX_UNUSED_SECONDS,
    MIN_INTERVALS_FOR_OWN_SERIES,
    RequestCounters,
)
from kvtop.fleet.prometheus.snapshot import MAX_AGE_SECONDS, MetricsSnapshot
from kvtop.fleet.push_status import PushStatus
from kvtop.model.events import (
    OTHER_ROUTES,
    REQUEST_TRACER,
    CollectorStatus,
    Health,
    NodeState,
    NodeStatus,
    Role,
    RouteStats,
    ServedRequests,
    StressStats,
    TargetsChanged,
)
from kvtop.model.state.run_state import RunState
from tests.collectors.helpers import until
from tests.diagnosis.scenario import IN_EPOLL, RUNNING, Scenario
from tests.docs.pages import ROOT
from tests.factories.cluster import FakeCluster
from tests.factories.server import HTTP2_PORT, ITEMS, LONG_POLL, ORDERS, STUCK, route
from tests.factories.session import FakeSession
from tests.fleet.prometheus.helpers import Scrape, needs_promtool, promtool

REQUESTS = "kvtop_request_duration_seconds"
STRESS = "kvtop_stress_operation_duration_seconds"
THREAD_SECONDS = "kvtop_thread_seconds_total"
PUSH = PushStatus(failures=1, lost_batches=2, spool_bytes=3, spool_limit_bytes=4)
ALWAYS_PRESENT = {"kvtop_build_info", "kvtop_targets"}


class ClockedSession(FakeSession):
    now = 0.0


class Run:
    """A session with a manual clock, and a reader of its metrics."""

    def __init__(self, state: RunState | None = None, counters: Counters | None = None) -> None:
        self.state = state or Scenario(seconds=0).state
        self.session = ClockedSession(Config(), self.state)
        self._reader = SessionReader(self.session, counters or Counters())

    def serve(self, *routes: RouteStats, seconds: int = 1, traced_share: float = 1.0) -> Run:
        for _ in range(seconds):
            self.session.now += 1
            self.state.apply(ServedRequests(self.session.now, 1.0, traced_share, routes))
        return self

    def scrape(self, at: float | None = None, push: PushStatus | None = None) -> Scrape:
        if at is not None:
            self.session.now = at
        return Scrape(render(replace(self._reader.read(), push=push)).decode())


def scrape_cluster(cluster: FakeCluster) -> Scrape:
    return Run(cluster.state).scrape(at=cluster.now)


def stress_interval(now: float, buckets: dict[int, int], errors: int = 0) -> StressStats:
    count = sum(buckets.values())
    stats = StressStats(now, 0.5, count, errors, 0, count, 0.001, 0.001, 0.001, 8, 0, 0)
    return replace(stats, buckets=tuple(buckets.items()), latency_seconds=0.001 * count)


# Requests


def test_each_request_is_counted_once_however_often_it_is_read() -> None:
    run = Run().serve(ORDERS, ITEMS, seconds=4)
    run.scrape()
    run.serve(ORDERS, ITEMS, seconds=6).scrape()

    assert run.scrape().total(f"{REQUESTS}_count") == 10 * (ORDERS.count + ITEMS.count)


def test_a_latency_is_counted_from_the_first_bound_above_it() -> None:
    scrape = Run().serve(ORDERS).scrape()

    for bound, count in scrape.by("le", f"{REQUESTS}_bucket").items():
        assert count == (ORDERS.count if float(bound) > ORDERS.max_seconds else 0)
    seconds = ORDERS.count * ORDERS.max_seconds
    assert scrape.total(f"{REQUESTS}_sum") == pytest.approx(seconds, rel=0.02)


def test_counts_are_extrapolated_over_the_time_that_was_not_traced() -> None:
    scrape = Run().serve(replace(ITEMS, abandoned=2), traced_share=0.25).scrape()

    assert scrape.total(f"{REQUESTS}_count") == 4 * ITEMS.count
    assert scrape.total("kvtop_requests_abandoned_total") == 4 * 2
    assert scrape.total("kvtop_request_traced_ratio") == 0.25


def test_server_errors_are_counted() -> None:
    assert Run().serve(replace(ITEMS, errors=3)).scrape().total("kvtop_request_errors_total") == 3


def test_long_polls_are_not_latencies() -> None:
    assert Run().serve(ITEMS, LONG_POLL).scrape().total(f"{REQUESTS}_count") == ITEMS.count


def test_an_unanswered_request_has_an_age_until_it_ends() -> None:
    run, name = Run(), "kvtop_request_oldest_unanswered_seconds"

    assert run.serve(STUCK).scrape().total(name) == max(STUCK.unanswered_seconds)
    assert run.serve(ITEMS).scrape().total(name) is None


def test_a_server_whose_requests_cannot_be_measured_has_no_request_metrics() -> None:
    run = Run()
    run.state.apply(ServedRequests(0.0, 1.0, 1.0, multiplexed=(HTTP2_PORT,)))

    assert run.scrape().names == ALWAYS_PRESENT


def test_request_metrics_disappear_when_the_tracer_fails() -> None:
    run = Run().serve(ITEMS)
    run.state.apply(CollectorStatus(1.0, REQUEST_TRACER, Health.UNAVAILABLE))

    assert run.scrape().names == ALWAYS_PRESENT


def test_counters_continue_in_the_next_session() -> None:
    counters = Counters()
    Run(counters=counters).serve(ITEMS).scrape()

    scrape = Run(counters=counters).serve(ITEMS).scrape()

    assert scrape.total(f"{REQUESTS}_count") == 2 * ITEMS.count


@pytest.mark.live
@settings(max_examples=20)  # Parsing the scrapes is slow.
@given(
    st.lists(
        st.tuples(st.sampled_from("ab"), st.integers(1, 9), st.floats(0, 100), st.floats(0.1, 1)),
        max_size=8,
    )
)
def test_no_bucket_ever_decreases(intervals: list[tuple[str, int, float, float]]) -> None:
    run, before = Run(), {}
    for name, count, seconds, share in intervals:
        scrape = run.serve(route(name, count, seconds), traced_share=share).scrape()
        samples = scrape.samples(f"{REQUESTS}_bucket")
        after = {(labels["route"], labels["le"]): value for labels, value in samples}

        assert all(after[series] >= value for series, value in before.items())
        before = after


def test_a_scanner_does_not_use_up_the_routes() -> None:
    run = Run()
    for number in range(2 * MAX_ROUTES):
        run.serve(route(f"GET /scan-{number}", 1, 0.001))

    scrape = run.serve(ITEMS, seconds=MIN_INTERVALS_FOR_OWN_SERIES).scrape()

    assert set(scrape.by("route", f"{REQUESTS}_count")) == {ITEMS.name, OTHER_ROUTES}


def test_unused_routes_make_room_for_new_ones() -> None:
    counters = RequestCounters()
    flood = tuple(route(f"GET /page-{number}", 1, 0.001) for number in range(MAX_ROUTES))

    for start, routes in ((0, flood), (2 * MAX_UNUSED_SECONDS, (ITEMS,))):
        for second in range(MIN_INTERVALS_FOR_OWN_SERIES):
            counters.add(ServedRequests(start + second, 1.0, 1.0, routes))

    totals = counters.totals()
    assert totals is not None and set(totals.routes) == {ITEMS.name, OTHER_ROUTES}


def test_routes_beyond_the_limit_are_counted_together() -> None:
    routes = [route(f"GET /page-{number}", 1, 0.001) for number in range(2 * MAX_ROUTES)]

    counts = Run().serve(*routes, seconds=5).scrape().by("route", f"{REQUESTS}_count")

    assert len(counts) == MAX_ROUTES + 1
    assert sum(counts.values()) == 5 * len(routes)


@given(st.text(st.characters(), min_size=1, max_size=200) | st.just('"} 1\nforged{a="\\'))
def test_any_route_name_stays_one_short_printable_label(name: str) -> None:
    scrape = Run().serve(route(name, 1, 0.001), seconds=MIN_INTERVALS_FOR_OWN_SERIES).scrape()

    (label,) = set(scrape.by("route", f"{REQUESTS}_count")) - {OTHER_ROUTES}
    assert label.isprintable()
    assert len(label) <= MAX_ROUTE_LENGTH
    assert all(line.startswith(("# ", "kvtop_")) for line in scrape.text.splitlines())


# Wall time and findings


def test_thread_time_is_divided_by_state() -> None:
    scenario = Scenario().process(RUNNING, cpu=0.25, runnable=0.75)

    scrape = Run(scenario.state).scrape(at=scenario.seconds + STACK_DELAY_SECONDS)

    seconds = scrape.by("state", THREAD_SECONDS)
    assert seconds.pop("on_cpu") == pytest.approx(0.25 * scenario.seconds)
    assert seconds.pop("runnable") == pytest.approx(0.75 * scenario.seconds)
    assert set(seconds.values()) == {0}


def test_each_second_of_a_thread_is_counted_once() -> None:
    scenario = Scenario(seconds=0)
    run = Run(scenario.state)
    for _ in range(4):
        scenario.extend(round(SECONDS_BETWEEN_ANALYSES), RUNNING, IN_EPOLL, cpu=0.5)
        scrape = run.scrape(at=scenario.seconds)

    two_threads = 2 * (scenario.seconds - STACK_DELAY_SECONDS)
    assert scrape.total(THREAD_SECONDS) == pytest.approx(two_threads)


def test_a_finding_is_labeled_with_its_rule_id_and_severity_only() -> None:
    cluster = FakeCluster()
    cluster.kill("node1")
    cluster.kill("node2")
    cluster.run(3)

    scrape = scrape_cluster(cluster)

    labels = {"rule": "no-quorum", "severity": "critical"}
    assert scrape.samples("kvtop_finding_active", rule="no-quorum") == [(labels, 1)]
    assert scrape.total("kvtop_findings") == scrape.total("kvtop_finding_active")


def test_a_healthy_program_has_zero_findings() -> None:
    scenario = Scenario().process(IN_EPOLL)

    scrape = Run(scenario.state).scrape(at=scenario.seconds)

    assert scrape.total("kvtop_findings") == 0
    assert "kvtop_finding_active" not in scrape.names


def test_the_number_of_findings_is_absent_until_there_is_a_diagnosis() -> None:
    scenario = Scenario(seconds=1).process(IN_EPOLL)

    assert "kvtop_findings" not in Run(scenario.state).scrape(at=scenario.seconds).names


def test_all_measurements_disappear_when_the_target_exits() -> None:
    scenario = Scenario().process(RUNNING, cpu=1.0)
    run = Run(scenario.state)
    run.scrape(at=scenario.seconds)
    run.serve(ITEMS).state.apply(TargetsChanged(run.session.now, ()))

    scrape = run.scrape()

    assert scrape.names == ALWAYS_PRESENT
    assert scrape.total("kvtop_targets") == 0


# Raft


def test_roles_and_terms_follow_an_election() -> None:
    cluster = FakeCluster()
    cluster.kill("node0")
    cluster.elect("node2")

    scrape = scrape_cluster(cluster)

    assert scrape.by("node", "kvtop_raft_node_up") == {"node0": 0, "node1": 1, "node2": 1}
    assert scrape.by("node", "kvtop_raft_role", role="leader") == {"node1": 0, "node2": 1}
    assert scrape.by("node", "kvtop_raft_term") == {"node1": cluster.term, "node2": cluster.term}
    assert scrape.total("kvtop_raft_elections_total") == 1


def test_nodes_report_that_they_have_no_leader() -> None:
    cluster = FakeCluster()
    cluster.kill("node0")

    assert scrape_cluster(cluster).by("node", "kvtop_raft_has_leader") == {"node1": 0, "node2": 0}


def test_a_running_node_that_does_not_respond_is_not_up() -> None:
    run = Run()
    run.state.apply(NodeStatus(0.0, "node0", 4211, NodeState.UP, error="timed out"))

    scrape = run.scrape()

    assert scrape.by("node", "kvtop_raft_node_up") == {"node0": 0}
    assert {name for name in scrape.names if "raft" in name} == {"kvtop_raft_node_up"}


def test_fdatasync_totals_continue_after_a_node_restarts() -> None:
    run = Run()
    status = NodeStatus(0.0, "node0", 4211, NodeState.UP, Role.FOLLOWER, term=1)
    run.state.apply(replace(status, fdatasyncs=100, fdatasync_seconds=2.0))
    run.scrape()
    run.state.apply(replace(status, pid=4212, fdatasyncs=5, fdatasync_seconds=0.5))

    scrape = run.scrape()

    assert scrape.total("kvtop_raft_fdatasync_duration_seconds_count") == 100 + 5
    assert scrape.total("kvtop_raft_fdatasync_duration_seconds_sum") == 2.0 + 0.5


def test_the_number_of_nodes_is_bounded() -> None:
    run = Run()
    for number in range(2 * MAX_NODES):
        run.state.apply(NodeStatus(0.0, f"node{number}", None, NodeState.DOWN))

    assert len(run.scrape().samples("kvtop_raft_node_up")) == MAX_NODES


def test_the_stress_clients_have_a_histogram() -> None:
    run = Run()
    run.state.apply(stress_interval(0.5, {9: 90, 16: 4}))
    run.state.apply(stress_interval(1.0, {16: 6}, errors=3))

    scrape = run.scrape(at=1.0)

    counts = {float(le): count for le, count in scrape.by("le", f"{STRESS}_bucket").items()}
    assert [counts[2**exponent / 1e6] for exponent in (9, 10, 16, 17)] == [0, 90, 90, 100]
    assert scrape.total("kvtop_stress_errors_total") == 3


def test_measured_requests_do_not_count_as_stress() -> None:
    assert STRESS not in Run().serve(ITEMS).scrape().names


# All metrics


@pytest.fixture
def full_run() -> Run:
    """Provide a run that has every metric."""
    scenario = Scenario(seconds=10, has_cluster=True).process(RUNNING, cpu=1.0)
    cluster = FakeCluster(state=scenario.state)
    cluster.overrides["node2"] = {"applied": 7, "lag": 2}
    cluster.kill("node1")
    scenario.process(RUNNING, cpu=1.0, since=int(cluster.now) - 10, until=int(cluster.now))
    scenario.event(stress_interval(cluster.now, {9: 1}))
    run = Run(scenario.state)
    run.session.now = cluster.now
    return run.serve(ITEMS, STUCK, seconds=MIN_INTERVALS_FOR_OWN_SERIES)


def test_all_measurements_disappear_when_the_collectors_fall_silent(full_run: Run) -> None:
    full_run.scrape()

    assert full_run.scrape(at=full_run.session.now + MAX_AGE_SECONDS + 1).names == ALWAYS_PRESENT


@pytest.mark.live
@needs_promtool
def test_promtool_accepts_all_metrics(full_run: Run) -> None:
    promtool("check", "metrics", stdin=full_run.scrape(push=PUSH).text)


@pytest.mark.parametrize("path", ["examples/prometheus/alerts.yml", "docs/fleet.md"])
def test_example_queries_use_only_metrics_that_exist(full_run: Run, path: str) -> None:
    used = re.findall(r"\b(kvtop_\w+?)(?:_bucket|_count|_sum)?\b", (ROOT / path).read_text())

    assert set(used) <= full_run.scrape(push=PUSH).names


@pytest.mark.live
async def test_the_metrics_of_a_finished_session_are_withdrawn(full_run: Run) -> None:
    exporter = Exporter()
    following = asyncio.create_task(exporter.follow(full_run.session))
    await until(lambda: exporter.snapshot.requests)

    following.cancel()
    await asyncio.wait([following])

    assert exporter.snapshot == MetricsSnapshot()


@pytest.mark.live
async def test_an_internal_error_fails_scrapes_but_not_the_run(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    monkeypatch.setattr(SessionReader, "read", lambda self: 1 / 0)
    run, exporter = Run(), Exporter()
    following = asyncio.create_task(exporter.follow(run.session))

    (line,) = await until(lambda: run.state.logs.items)

    assert "ZeroDivisionError" in line.text
    assert exporter.snapshot.expires_at < time.monotonic()
    assert following.cancel()


def test_a_route_in_use_displaces_the_paths_that_a_stranger_has_made_up() -> None:
    counters = RequestCounters()
    flood = tuple(route(f"GET /page-{number}", 1, 0.001) for number in range(MAX_ROUTES))

    for second, routes in enumerate([flood] * 4 + [(ITEMS,)] * 5):
        counters.add(ServedRequests(second, 1.0, 1.0, routes))

    totals = counters.totals()
    assert totals is not None and ITEMS.name in totals.routes
    assert len(totals.routes.keys() - {OTHER_ROUTES}) == MAX_ROUTES


def test_every_request_has_one_outcome() -> None:
    scrape = Run().serve(replace(ITEMS, errors=2, abandoned=1, unseen=3)).scrape()

    outcomes = scrape.by("outcome", "kvtop_request_outcomes_total")
    assert outcomes == {"succeeded": ITEMS.count - 6, "failed": 3, "unseen": 3}


def test_a_route_whose_statuses_are_not_seen_has_no_count_of_errors() -> None:
    scrape = Run().serve(replace(ITEMS, unseen=ITEMS.count)).scrape()

    assert not scrape.by("route", "kvtop_request_errors_total")
