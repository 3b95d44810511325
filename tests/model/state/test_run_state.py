"""How `RunState` accumulates events, and how it keeps its memory bounded."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from kvtop.model.events import (
    CollectorStatus,
    CounterReading,
    Event,
    Health,
    LogLine,
    Marker,
    MarkerKind,
    NodeState,
    NodeStatus,
    Overhead,
    PipelineStats,
    ProcessUsage,
    Role,
    SampleBatch,
    StackSample,
    StressStats,
    Target,
    TargetsChanged,
)
from kvtop.model.profile.model import Split
from kvtop.model.profile.ring import ALL_SAMPLES, SampleRing
from kvtop.model.profile.stacks import StackTable
from kvtop.model.state.run_state import RunInfo, RunState
from tests.profiles import grouped

INFO = RunInfo("t", "host", "6.1", "6.1", 100.0, 1_000_000.0, has_cluster=True)


@pytest.fixture
def state() -> RunState:
    return RunState(INFO, SampleRing(StackTable()))


def sample(state: RunState, time: float, pid: int, comm: str = "python") -> StackSample:
    stack = state.table.stack_id([state.table.frame_id("main", "/bin/x")])
    return StackSample(time, pid, pid, comm, "cpu-clock", 1, stack)


def status(name: str, role: Role, term: int | None = 1, **overrides: object) -> NodeStatus:
    fields: dict[str, object] = {"time": 1.0, "pid": 10, "state": NodeState.UP} | overrides
    return NodeStatus(name=name, role=role, term=term, **fields)  # type: ignore[arg-type]


def stress(time: float, operations: int, p99: float | None = 0.002) -> StressStats:
    return StressStats(time, 0.5, operations, 0, 0, operations, 0.001, p99, 0.003, 4, 9, 0)


def pipeline(time: float, samples: int) -> PipelineStats:
    return PipelineStats(time, samples, 0, 0, 0, None, "cpu-clock", 99, "fp")


def revisions(state: RunState) -> dict[str, int]:
    return {
        "ring": state.ring.revision,
        "counters": state.counters.revision,
        "stress": state.throughput.revision,
        "cluster": state.cluster.revision,
        "processes": state.processes.revision,
        "markers": state.markers.revision,
        "logs": state.logs.revision,
        "header": state.revision,
    }


@pytest.mark.parametrize(
    ("event", "changed_part"),
    [
        (CounterReading(1.0, 0.5, "node0", "task-clock", 400.0, "ms"), "counters"),
        (stress(1.0, 10), "stress"),
        (status("node0", Role.FOLLOWER), "cluster"),
        (ProcessUsage(1.0, "node0", 10, 5.0, 1, 1, "running"), "processes"),
        (Marker(1.0, MarkerKind.KILL, "killed"), "markers"),
        (LogLine(1.0, "node0", "info", "hello"), "logs"),
        (pipeline(1.0, 10), "header"),
        (Overhead(1.0, 3.0, 1, 1.0), "header"),
        (CollectorStatus(1.0, "perf", Health.OK), "header"),
        (TargetsChanged(1.0, ()), "header"),
    ],
)
def test_an_event_changes_only_the_revision_of_its_own_part(
    state: RunState, event: Event, changed_part: str
) -> None:
    before = revisions(state)
    state.apply(event)
    after = revisions(state)
    assert {name for name in after if after[name] != before[name]} == {changed_part}


def test_counters_are_stored_as_rates_with_gaps_for_missing_values(state: RunState) -> None:
    for time, value in ((1.0, 400.0), (1.5, None), (2.0, 100.0)):
        state.apply(CounterReading(time, 0.5, "node0", "faults", value, ""))
    state.apply(CounterReading(2.0, 0.5, "client0", "cycles", None, "", supported=False))
    series = state.counters.series("node0", "faults")
    assert series.since(0) == [(1.0, 800.0), (1.5, None), (2.0, 200.0)]
    last = state.counters.last("client0", "cycles")
    assert last is not None and not last.supported
    assert state.counters.labels == ["client0", "node0"]
    assert state.counters.events == ["faults", "cycles"]
    assert state.counters.last("node0", "cycles") is None
    assert state.counters.series("node0", "cycles") is None


def test_out_of_order_readings_are_ignored(state: RunState) -> None:
    state.apply(CounterReading(2.0, 0.5, "node0", "faults", 1.0, ""))
    state.apply(CounterReading(1.0, 0.5, "node0", "faults", 9.0, ""))
    last = state.counters.last("node0", "faults")
    assert last is not None and last.value == 1.0
    state.apply(stress(2.0, 5))
    state.apply(stress(1.0, 50))
    assert state.throughput.last is not None and state.throughput.last.operations == 5


def test_a_stress_interval_without_operations_has_no_latency(state: RunState) -> None:
    state.apply(stress(1.0, 10))
    state.apply(stress(1.5, 0, p99=None))
    assert state.throughput.rate.since(0) == [(1.0, 20.0), (1.5, 0.0)]
    assert state.throughput.p99.since(0) == [(1.0, 0.002), (1.5, None)]


def test_samples_get_the_label_and_role_that_their_process_had_at_the_time(state: RunState) -> None:
    state.apply(TargetsChanged(0.0, (Target("node0", 10, Role.UNKNOWN),)))
    state.apply(status("node0", Role.FOLLOWER))
    state.apply(SampleBatch((sample(state, 1.0, 10),)))
    state.apply(status("node0", Role.LEADER))
    state.apply(SampleBatch((sample(state, 2.0, 10), sample(state, 3.0, 99, "zsh"))))
    seen = [(kept.time, label, role) for kept, label, role in state.ring.iter_samples()]
    assert seen == [
        (1.0, "node0", Role.FOLLOWER),
        (2.0, "node0", Role.LEADER),
        (3.0, "zsh(99)", Role.OTHER),
    ]


def test_a_restarted_node_is_recognized_by_its_new_pid(state: RunState) -> None:
    state.apply(status("node0", Role.LEADER, pid=10))
    state.apply(TargetsChanged(2.0, (Target("node0", 11, Role.UNKNOWN),)))
    state.apply(SampleBatch((sample(state, 2.0, 11),)))
    assert list(grouped(state.ring, ALL_SAMPLES, Split.COMMAND)) == ["node0"]
    assert list(grouped(state.ring, ALL_SAMPLES, Split.ROLE)) == ["unknown"]
    assert state.targets["node0"].pid == 11


def test_the_live_leader_with_the_highest_term_leads_and_elections_are_marked(
    state: RunState,
) -> None:
    state.apply(status("node0", Role.LEADER, term=3, pid=10))
    assert state.cluster.leader == "node0"
    state.apply(status("node0", Role.LEADER, term=3, pid=10, time=2.0))
    state.apply(status("node1", Role.LEADER, term=4, pid=11, time=3.0))
    assert state.cluster.leader == "node1"
    state.apply(status("node1", Role.LEADER, term=4, pid=None, state=NodeState.DOWN, time=4.0))
    markers = [
        (marker.time, marker.kind, marker.label, marker.text) for marker in state.markers.items
    ]
    assert markers == [
        (1.0, MarkerKind.ELECTION, "node0", "node0 is leader in term 3"),
        (3.0, MarkerKind.ELECTION, "node1", "node1 elected (term 4) after about 1.0 s"),
    ]
    assert state.cluster.leader == "node0"


def test_the_sample_rate_is_computed_within_one_stream_only(state: RunState) -> None:
    for time, samples in ((1.0, 100), (2.0, 280), (3.0, 50)):
        state.apply(pipeline(time, samples))
    assert state.sample_rate.since(0) == [(2.0, 180.0)]
    assert state.pipeline is not None and state.pipeline.samples == 50


def test_a_collector_is_starting_until_it_reports(state: RunState) -> None:
    assert state.health("perf").health is Health.STARTING
    state.apply(CollectorStatus(1.0, "perf", Health.UNAVAILABLE, "perf is missing"))
    assert state.health("perf").reason == "perf is missing"


def test_logs_and_markers_are_bounded(state: RunState) -> None:
    for n in range(3000):
        state.apply(LogLine(n, "x", "info", str(n)))
        state.apply(Marker(n, MarkerKind.NOTE, str(n)))
    assert len(state.logs.items) <= 2000 and state.logs.items[-1].text == "2999"
    assert len(state.markers.items) <= 500 and state.markers.items[-1].text == "2999"


def test_monotonic_time_converts_to_unix_time(state: RunState) -> None:
    assert state.wall_time(5.0) == 1_000_005.0


def test_the_first_sampled_event_is_shown_unless_the_user_chose_another(
    state: RunState,
) -> None:
    stack = state.table.stack_id([state.table.frame_id("f", "o")])

    def sampled(time: float, *names: str) -> None:
        state.apply(
            SampleBatch(tuple(StackSample(time, 1, 1, "c", name, 1, stack) for name in names))
        )
        known = PipelineStats(time, 1, 0, 0, 0, None, "", 99, "fp", events=tuple(sorted(names)))
        state.apply(known)

    sampled(1, "b")
    assert state.ring.event is None
    sampled(2, "b", "a")
    assert state.ring.event == "a"
    state.ring.show_event("b")
    sampled(3, "a", "b", "c")
    assert state.ring.event == "b"
    sampled(4, "d")
    assert state.ring.event == "d"


def test_sampled_time_excludes_the_gaps_between_streams(state: RunState) -> None:
    for time, sampled in ((10, 0), (11, 1), (12, 2), (20, 0), (21, 1)):
        state.apply(replace(pipeline(time, 0), sampled_seconds=sampled))
    assert state.sampled_spans.first == 10
    assert state.sampled_spans.within(0, 100) == 2 + 1
    assert state.sampled_spans.within(11, 20.5) == 1 + 0.5
    state.apply(SampleBatch((sample(state, 21.5, 7),)))
    assert state.sampled_spans.within(0, 100) == 2 + 1.5, (
        "samples extend the span beyond the statistics"
    )


@pytest.mark.live
def test_usage_and_labels_of_exited_processes_are_bounded(state: RunState) -> None:
    main = Target("db(1)", 1, Role.OTHER)
    for time in range(6000):
        child = Target(f"db({time + 2})", time + 2, Role.OTHER, parent=1)
        state.apply(TargetsChanged(time, (main, child)))
        for target in (main, child):
            state.apply(ProcessUsage(time, target.label, target.pid, 1.0, 1, 1, "running"))
    assert len(state.processes.usage) < 700 and len(state._labels) <= 5000
    state.apply(SampleBatch((sample(state, 6000, 1), sample(state, 6000, 6001))))
    assert set(grouped(state.ring, ALL_SAMPLES, Split.COMMAND)) == {"db(1)", "db(6001)"}


def test_counters_of_processes_that_exited_long_ago_are_dropped(state: RunState) -> None:
    for n in range(300):
        state.apply(TargetsChanged(60.0 * n, (Target(f"worker({n})", n + 1, Role.OTHER),)))
        for second in range(3):
            at = 60.0 * n + second
            state.apply(CounterReading(at, 1.0, f"worker({n})", "task-clock", 5.0, "msec"))
    # The processes of the last ten minutes remain, plus a bounded number of older ones.
    assert 10 < len(state.counters.labels) < 100
    assert state.counters.total("worker(299)", "task-clock") is not None


def test_no_sample_rate_is_computed_during_or_across_a_gap(state: RunState) -> None:
    state.apply(pipeline(1.0, 10))
    state.apply(pipeline(2.0, 30))
    state.apply(Marker(2.5, MarkerKind.GAP, "sampling stopped"))
    state.apply(pipeline(60.0, 40))
    state.apply(pipeline(61.0, 55))

    assert state.sample_rate.since(2.0) == [(2.0, 20), (2.5, None), (61.0, 15)]
