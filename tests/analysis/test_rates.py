"""Tests computing rates from counter readings."""

from __future__ import annotations

import pytest

from kvtop.analysis.rates import combined_rate, cpu_cores, event_rate
from kvtop.analysis.requests.routes import served_traffic
from kvtop.model.events import (
    CounterReading,
    ProcessUsage,
    Role,
    RouteStats,
    ServedRequests,
    Target,
    TargetsChanged,
)
from kvtop.model.profile.series import Cumulative
from kvtop.model.state.run_state import RunState
from kvtop.util.histogram import Histogram
from tests.factories.run import START, make_state


def count(state: RunState, label: str, began: float, ended: float, faults: float | None) -> None:
    state.apply(CounterReading(START + ended, ended - began, label, "page-faults", faults, ""))


def test_cpu_usage_from_proc_ignores_readings_after_the_range() -> None:
    state = make_state(has_cluster=False)
    for second, percent in enumerate((25, 25, 25, 100, 100)):
        state.apply(ProcessUsage(START + second, "app", 1, percent, 0, 1, "running"))

    assert cpu_cores(state, START, START + 2, ["app"]) == pytest.approx(0.25)


def test_cpu_usage_includes_a_target_that_has_exited_before_perf_stat_counted_it() -> None:
    state = make_state(has_cluster=False)
    for second in range(5):
        state.apply(ProcessUsage(START + second, "master", 1, 1, 0, 1, "sleeping"))
        state.apply(CounterReading(START + second, 1, "master", "task-clock", 10, "msec"))
    for second in range(3):
        state.apply(ProcessUsage(START + second, "worker", 2, 100, 0, 1, "running"))

    assert cpu_cores(state, START, START + 4, ["master"]) == pytest.approx(0.01)
    assert cpu_cores(state, START, START + 4, ["master", "worker"]) == pytest.approx(0.51)


@pytest.mark.parametrize(("start", "end"), [(0.5, 5.5), (2.25, 2.75), (-5, 3.5), (7.5, 20)])
def test_a_steady_rate_is_the_same_in_any_range(start: float, end: float) -> None:
    rate, counter = 100, Cumulative()
    for second in range(10):
        counter.add(second, second + 1, rate)

    assert combined_rate(make_state(), {"a": counter}, start, end) == pytest.approx(rate)


def test_a_reading_weighs_as_much_as_the_time_that_it_covers() -> None:
    state = make_state(has_cluster=False)
    count(state, "a", 0, 1, 100)
    count(state, "a", 1, 5, 0)

    assert event_rate(state, "page-faults") == pytest.approx(20)


def test_a_surge_that_is_partly_traced_outweighs_the_quiet_seconds() -> None:
    def served(
        second: int, seconds: float, count: int, traced: float, errors: int
    ) -> ServedRequests:
        latencies = Histogram()
        latencies.add(seconds, count)
        route = RouteStats("GET /", tuple(latencies.buckets.items()), seconds, errors=errors)
        return ServedRequests(START + second, 1.0, traced, (route,))

    state = make_state(has_cluster=False)
    state.apply(served(1, 0.005, 80, traced=1.0, errors=40))
    state.apply(served(2, 40e-6, 2000, traced=0.1, errors=0))

    traffic = served_traffic(state)
    assert traffic is not None
    assert traffic.total.p99 == pytest.approx(40e-6, rel=0.02)
    assert (traffic.total.count, traffic.total.error_share) == (2080, pytest.approx(40 / 20_080))


def test_time_without_a_reading_is_left_out() -> None:
    state = make_state(has_cluster=False)
    count(state, "a", 0, 1, 100)
    count(state, "a", 1, 4, None)
    count(state, "a", 4, 5, 100)

    assert event_rate(state, "page-faults") == pytest.approx(100)


def test_processes_that_run_in_turn_do_not_add_up() -> None:
    state = make_state(has_cluster=False)
    count(state, "a", 0, 2, 200)
    count(state, "b", 2, 4, 200)

    assert event_rate(state, "page-faults") == pytest.approx(100)


def test_a_process_whose_reading_is_next_has_not_been_idle() -> None:
    state = make_state(has_cluster=False)
    state.apply(TargetsChanged(START, (Target("a", 1, Role.OTHER), Target("b", 2, Role.OTHER))))
    count(state, "a", 0, 2, 200)
    count(state, "b", 0, 3, 300)

    assert event_rate(state, "page-faults") == pytest.approx(200)
