"""Tests the estimates derived from a process's counters, on both sides of their thresholds."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

import pytest
from msgspec.structs import replace

from kvtop.analysis.timeline import timeline_of
from kvtop.analysis.wall_time.client_latency import ClientWaits
from kvtop.analysis.wall_time.process_totals import ProcessTotals
from kvtop.model.events import OTHER_THREADS, KernelState
from kvtop.model.profile.ring import SampleFilter
from tests.diagnosis.scenario import Scenario
from tests.factories.activity import PolledThread, process_activity


def totals(seconds: Iterable[Mapping[str, Any]]) -> ProcessTotals:
    """Add up one interval for each mapping of values."""
    intervals = [
        process_activity(float(time), 1.0, "shop", 7, **values)
        for time, values in enumerate(seconds, start=1)
    ]
    return ProcessTotals("shop", 7, len(intervals), {}, intervals)


def test_a_range_without_intervals_has_no_totals() -> None:
    state = Scenario(seconds=1).process({}).state
    assert timeline_of(state).processes(SampleFilter(2.0, 3.0)) == []


def test_a_poll_that_finds_a_pending_call_does_not_overrule_the_tracer() -> None:
    polled = totals([{"polls": 4, "upstream": "10.0.0.5:80"}] * 10)
    traced = replace(polled, traced_waits=ClientWaits(1.0, upstream_share=0.01))
    assert (polled.clients_upstream_share, traced.clients_upstream_share) == (1.0, 0.01)


def test_each_interval_with_a_slow_response_counts_as_waiting_time() -> None:
    process = totals([{"slow_latency": 0.1}] * 3 + [{}] * 7)
    assert process.slow_request_share == pytest.approx(0.3)


@pytest.mark.parametrize(("upstream", "expected"), [("10.0.0.5:80", 0.5), ("", 0.1)])
def test_a_long_request_counts_in_full_only_behind_an_upstream_call(
    upstream: str, expected: float
) -> None:
    process = totals([{"slow_latency": 5.0, "upstream": upstream}] + [{}] * 9)
    assert process.slow_request_share == pytest.approx(expected)


@pytest.mark.parametrize(("busy_seconds", "expected"), [(8, 0.5), (9, 0.1)])
def test_cpu_time_is_a_stall_only_if_it_comes_and_goes(busy_seconds: int, expected: float) -> None:
    busy = [{"user_seconds": 1.0}] * busy_seconds
    process = totals([*busy, *[{}] * (9 - busy_seconds), {"slow_latency": 5.0}])
    assert process.slow_request_share == pytest.approx(expected)


@pytest.mark.parametrize(
    ("cpu_seconds", "packets", "polls_with_backlog", "expected"),
    [
        pytest.param(0.0, 0, 5, 0.5, id="idle"),
        pytest.param(0.0, 0, 4, 0.0, id="idle, rare backlog"),
        pytest.param(0.5, 0, 9, 0.9, id="busy"),
        pytest.param(0.5, 0, 8, 0.0, id="busy, ordinary backlog"),
        pytest.param(0.0, 10, 10, 0.0, id="requests arrive all the time"),
    ],
)
def test_unread_requests_count_only_if_the_load_does_not_explain_them(
    cpu_seconds: float, packets: int, polls_with_backlog: int, expected: float
) -> None:
    second = {
        "user_seconds": cpu_seconds,
        "packets_received": packets,
        "polls": 10,
        "polls_with_backlog": polls_with_backlog,
    }
    assert totals([second] * 10).unread_request_share == pytest.approx(expected)


@pytest.mark.parametrize(
    ("open_files", "expected"),
    [
        pytest.param([2 * second for second in range(9)], 2.0, id="steady"),
        pytest.param([2 * second for second in range(8)], 0.0, id="too few values"),
        pytest.param([0, 0, 0, 0, 0, 0, 50, 50, 50], 0.0, id="single step"),
        pytest.param([0, 10, 20, 3, 13, 23, 6, 16, 26], 0.0, id="sawtooth"),
        pytest.param([*range(9), None], 0.0, id="gap"),
    ],
)
def test_only_a_steady_rise_is_growth(open_files: list[int | None], expected: float) -> None:
    process = totals({"open_files": count} for count in open_files)
    assert process.growth_rate(lambda interval: interval.io.open_files) == pytest.approx(expected)


def test_the_run_queue_delay_of_exited_threads_is_estimated_from_polls() -> None:
    polls = (KernelState.RUNNING, 15), (KernelState.FUTEX, 5)
    others = PolledThread(OTHER_THREADS, "", 0.25, 0.0, 1, polls)
    state = Scenario().process(more_threads=(others,)).state
    assert timeline_of(state).processes()[0].runnable_threads == pytest.approx(0.5)
