"""A verdict stands until there is a reason to run the rules again."""

from __future__ import annotations

from typing import Any

import pytest
from msgspec.structs import replace

from kvtop.diagnosis.diagnoser import Diagnoser
from kvtop.diagnosis.rhythm import Rhythm
from kvtop.model.events import (
    KernelState,
    RouteStats,
    SampleBatch,
    ServedRequests,
    StackSample,
    StressStats,
)
from kvtop.model.profile.scope import Scope
from kvtop.util import scheduler
from kvtop.util.histogram import Histogram
from tests.diagnosis.scenario import IN_EPOLL, PID, RUNNING, SERVER, Scenario
from tests.diagnosis.stacks import app
from tests.util.test_scheduler import Clocks

WINDOW = Scope(30.0)
SETTLED_SECONDS = 70
"""By then, the start of the run is no reason any more."""
FAST = (0.001,) * 200
"""The latencies of one second of a healthy server."""


class Run:
    """A program that has done the same for long, and has just been diagnosed."""

    def __init__(self, has_cluster: bool = False, age: int = SETTLED_SECONDS, **usual: Any) -> None:
        self.scenario = Scenario(0, has_cluster)
        self._usual = usual
        self.go_on(age)
        self.diagnoser = Diagnoser(self.scenario.state)
        self.diagnoser.diagnosis(WINDOW)

    def go_on(self, seconds: int, **changed: Any) -> None:
        for _ in range(seconds):
            self._add_second(**self._usual | changed)

    def rules_run_after(self, seconds: int, **changed: Any) -> bool:
        before = self.diagnoser.diagnosis(WINDOW).breakdown
        self.go_on(seconds, **changed)
        diagnosis = self.diagnoser.diagnosis(WINDOW)
        assert not diagnosis.pending
        return diagnosis.breakdown is not before

    def _add_second(
        self,
        thread: dict[KernelState, int] = IN_EPOLL,
        function: str = "parse",
        samples: int = 0,
        latencies: tuple[float, ...] = (),
        errors: int = 0,
        stress_rate: int = 0,
        host: dict[str, Any] | None = None,
        **fields: Any,
    ) -> None:
        scenario = self.scenario.extend(1, thread, **fields)
        now, state = float(scenario.seconds), scenario.state
        state.activity.machine[-1] = replace(state.activity.machine[-1], **host or {})
        stack = state.table.stack_id([state.table.intern(app(function))])
        sample = StackSample(now, PID, PID, "shop", "cpu-clock", 1, stack)
        scenario.event(SampleBatch((sample,) * samples))
        if latencies:
            histogram = Histogram()
            for seconds in latencies:
                histogram.add(seconds)
            buckets = tuple(histogram.buckets.items())
            route = RouteStats("GET /", buckets, max(latencies), errors=errors)
            scenario.event(ServedRequests(now, 1.0, 1.0, (route,)))
        if stress_rate:
            latency = 0.001, 0.002, 0.003
            counts = stress_rate, 0, stress_rate, 0
            scenario.event(StressStats(now, 1.0, *counts, *latency, 4, 0, 0, target_rate=1000))


def busy(samples: int = 30) -> Run:
    return Run(thread=RUNNING, cpu=1.0, samples=samples)


@pytest.mark.parametrize(("seconds", "expected"), [(29, False), (30, True)])
def test_a_verdict_on_a_steady_program_stands_for_thirty_seconds(
    seconds: int, expected: bool
) -> None:
    assert busy().rules_run_after(seconds) is expected


@pytest.mark.parametrize(("age", "expected"), [(7, True), (8, False)])
def test_a_verdict_on_the_first_seconds_does_not_stand(age: int, expected: bool) -> None:
    assert Run(age=age, thread=RUNNING, cpu=1.0, samples=30).rules_run_after(20) is expected


def test_another_hot_function_at_the_same_load_is_a_reason() -> None:
    assert busy().rules_run_after(5, function="render")


def test_a_row_that_may_have_moved_by_chance_is_no_reason() -> None:
    assert not busy(samples=1).rules_run_after(5, function="render")


def test_the_rules_keep_running_while_the_window_fills_with_a_move() -> None:
    run = busy()
    run.rules_run_after(5, function="render")
    assert run.rules_run_after(5)  # No share moves any further.


def test_a_thread_that_begins_to_block_is_a_reason() -> None:
    assert Run().rules_run_after(5, thread={KernelState.DISK: 20})


@pytest.mark.parametrize(
    "symptom",
    [
        {"rss": 100 << 20},
        {"open_files": 100},
        {"thread_count": 100},
        {"max_open_files": 4},
        {"throttled_seconds": 0.1},
        {"reached_limit": 1 << 30, "major_faults": 300},
        {"dropped_connections": 1},
        {"slow_clients": 1},
        {"polls_with_backlog": 5},
        {"nagle_delays": 1},
        {"host": {"steal_cores": 1.0}},
        {"host": {"swap_in_rate": 1000.0}},
        {"host": {"retransmit_rate": 100.0}},
        {},
    ],
    ids=str,
)
def test_a_symptom_is_a_reason(symptom: dict[str, Any]) -> None:
    assert Run(**SERVER).rules_run_after(5, **symptom) is bool(symptom)


@pytest.mark.parametrize(
    "changed",
    [
        pytest.param({"latencies": (*FAST, 0.1)}, id="a slow request"),
        pytest.param({"errors": 1}, id="an error"),
        pytest.param({"latencies": FAST[:160]}, id="a lower rate"),
        pytest.param({"latencies": (0.0014,) * 200}, id="a higher latency"),
        pytest.param({}, id="the same"),
    ],
)
def test_other_requests_than_the_summary_describes_are_a_reason(changed: dict[str, Any]) -> None:
    assert Run(latencies=FAST).rules_run_after(20, **changed) is bool(changed)


def test_a_problem_that_perf_top_cannot_follow_is_checked_by_its_rule() -> None:
    assert Run(thread={KernelState.DISK: 20}).rules_run_after(5)


@pytest.mark.parametrize(("rate", "expected"), [(1000, False), (800, True)])
def test_a_cluster_is_searched_for_causes_only_if_its_clients_suffer(
    rate: int, expected: bool
) -> None:
    run = Run(has_cluster=True, thread=RUNNING, cpu=0.3, samples=30, stress_rate=1000)
    assert run.rules_run_after(20, function="render", stress_rate=rate) is expected


def test_slow_requests_on_the_screen_are_kept_fresh() -> None:
    run = busy()
    run.diagnoser.keep_details_fresh(WINDOW)
    assert run.rules_run_after(5)


def test_expensive_rules_answer_a_new_reason_as_soon_but_repeat_less_often(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    clocks, scenario = Clocks(), Scenario(SETTLED_SECONDS).process(RUNNING, cpu=1.0)
    monkeypatch.setattr(scheduler, "time", clocks)
    rhythm, ran_at = Rhythm(scenario.state, is_live=True, changed_at=0.0), []

    for second in range(25):
        if rhythm.is_due(is_first=False, has_reason=lambda: True):
            ran_at.append(second)
            with rhythm.analyzing():
                clocks.cpu_seconds += 1.0
        scenario.extend(1, RUNNING, cpu=1.0)

    assert ran_at == [0, 5, 20]
