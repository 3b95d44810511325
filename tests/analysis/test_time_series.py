"""Metrics over time, added up over processes."""

from __future__ import annotations

from kvtop.analysis.time_series import (
    activity_rate,
    cpu_cores,
    fdatasync_rate,
    latest,
    own_cpu_cores,
    resident_bytes,
    sum_points,
)
from kvtop.model.events import (
    CounterReading,
    NodeState,
    NodeStatus,
    ProcessActivity,
    ProcessUsage,
    Role,
    Target,
    TargetsChanged,
)
from kvtop.model.state.run_state import RunState
from tests.factories.run import START, make_state


def count_cpu(state: RunState, label: str, cores: float) -> None:
    state.apply(CounterReading(START + 1, 1.0, label, "task-clock", 1000 * cores, "msec"))


def read_proc(state: RunState, label: str, pid: int, cores: float) -> None:
    state.apply(ProcessUsage(START + 1, label, pid, 100 * cores, 0, 1, "running"))


def test_readings_of_one_round_make_one_point() -> None:
    first, second = [(1.0, 10.0), (2.0, 20.0)], [(1.01, 1.0), (2.01, 2.0)]

    assert sum_points([first, second]) == [(1.01, 11.0), (2.01, 22.0)]


def test_a_process_that_stopped_reporting_is_not_added() -> None:
    assert sum_points([[(1.0, 10.0)], [(9.0, 1.0)]])[-1] == (9.0, 1.0)


def test_a_sum_of_missing_values_is_missing() -> None:
    assert sum_points([[(1.0, None)], [(1.0, None)]]) == [(1.0, None)]


def test_an_old_value_is_not_the_current_one() -> None:
    assert latest([(1.0, 87.0)], now=10.0) is None


def test_the_stress_clients_do_not_count_as_the_clusters_cpu() -> None:
    state = make_state(has_cluster=True)
    targets = Target("node0", 1, Role.LEADER), Target("client0", 2, Role.CLIENT)
    state.apply(TargetsChanged(START, targets))
    count_cpu(state, "node0", 0.25)
    count_cpu(state, "client0", 0.5)

    assert cpu_cores(state, START) == [(START + 1, 0.25)]


def test_cpu_usage_comes_from_proc_without_perf_stat() -> None:
    state = make_state(has_cluster=False)
    read_proc(state, "app", 1, 0.5)

    assert cpu_cores(state, START) == [(START + 1, 0.5)]


def test_a_single_process_has_the_same_cpu_usage_as_the_whole_target() -> None:
    state = make_state(has_cluster=False)
    state.apply(TargetsChanged(START, (Target("app", 1, Role.OTHER),)))
    count_cpu(state, "app", 0.5)
    read_proc(state, "app", 1, 0.53)

    assert own_cpu_cores(state, START, "app") == cpu_cores(state, START)


def test_a_process_that_has_called_exec_is_not_added_to_itself() -> None:
    state = make_state(has_cluster=False)
    for second, label in enumerate(("sh", "xz"), 1):
        state.apply(TargetsChanged(START + second - 1, (Target(label, 1, Role.OTHER),)))
        state.apply(CounterReading(START + second, 1.0, label, "task-clock", 1000.0, "msec"))

    assert max(cores or 0 for _, cores in cpu_cores(state, START)) == 1


def test_a_parent_is_not_charged_for_the_cpu_of_its_children() -> None:
    state = make_state(has_cluster=False)
    targets = Target("master", 1, Role.OTHER), Target("worker", 2, Role.OTHER, parent=1)
    state.apply(TargetsChanged(START, targets))
    count_cpu(state, "master", 1.0)
    read_proc(state, "master", 1, 0.0)

    assert own_cpu_cores(state, START, "master") == [(START + 1, 0.0)]


def test_readings_that_were_slowed_down_stay_valid_until_the_next_one() -> None:
    slow, fast = [(0.0, 10.0), (4.0, 10.0), (8.0, 10.0)], [(7.0, 1.0), (11.0, 1.0)]

    assert latest(slow, now=11.5) == 10.0
    assert sum_points([slow, fast])[-1] == (11.0, 11.0)


def test_a_sum_of_processes_that_take_turns_is_complete_from_its_start() -> None:
    state = make_state(has_cluster=False)
    for second in range(30):
        label = f"worker{second % 5}"
        state.apply(CounterReading(START + second, 5.0, label, "task-clock", 5000.0, "msec"))

    assert cpu_cores(state, START + 20) == [(START + second, 5.0) for second in range(20, 30)]


def test_the_last_syncs_of_a_paused_node_do_not_go_on() -> None:
    state = make_state(has_cluster=True)
    for second in range(5):
        state.apply(NodeStatus(START + second, "busy", 1, NodeState.UP, fdatasyncs=100 * second))
        state.apply(NodeStatus(START + second, "idle", 2, NodeState.UP, fdatasyncs=0))
    state.apply(NodeStatus(START + 4.1, "busy", 1, NodeState.PAUSED))
    state.apply(NodeStatus(START + 5, "idle", 2, NodeState.UP, fdatasyncs=0))

    assert fdatasync_rate(state, START)[-1] == (START + 5, 0)


def test_the_memory_of_an_exited_child_is_not_added_to_that_of_the_next() -> None:
    state = make_state(has_cluster=False)
    for pid in 1, 2, 3:
        child = Target(f"cc({pid})", pid, Role.OTHER)
        state.apply(TargetsChanged(START + pid, (child,)))
        state.apply(ProcessUsage(START + pid, child.label, pid, 0.0, 6000, 1, "running"))

    assert [size for _, size in resident_bytes(state, START)] == [6000, 6000, 6000]


def test_a_rare_reading_counts_for_the_time_before_it() -> None:
    state = make_state(has_cluster=False)
    for second in range(1, 11):
        state.apply(ProcessActivity(START + second, 1.0, "busy", 1))
    state.apply(ProcessActivity(START + 10, 10.0, "quiet", 2))

    points = activity_rate(state, lambda reading: 1.0, START)

    assert points == [(START, None), *((START + second, 2.0) for second in range(1, 11))]
