"""Findings about requests whose waits coincide with a timer, or with some other work."""

from __future__ import annotations

import random

import pytest

from kvtop.model.events import (
    WALL_CLOCK,
    KernelState,
    OnFile,
    RouteStats,
    RuntimeSampleBatch,
    SampleBatch,
    ServedRequests,
    StackSample,
)
from kvtop.model.profile.frames import Frame, make_frame
from kvtop.util.histogram import Histogram
from tests.diagnosis.scenario import IN_EPOLL, PARKED, PID, SERVER, Scenario
from tests.diagnosis.served import SLOW_ROUTE, light_server, serve
from tests.diagnosis.stacks import app, java, java_native
from tests.factories.observed import InState, WaitingFor, observed

BACKGROUND = PID + 1


def answered_at(replies: list[float], latencies: list[float], scenario=None, **fields) -> Scenario:
    """Return a server whose requests wait for a thread that is itself in epoll."""
    scenario = scenario or light_server()
    for second in range(1, scenario.seconds + 1):
        histogram = Histogram()
        for reply, latency in zip(replies, latencies, strict=False):
            if second - 1 < reply <= second:
                histogram.add(latency)
                wait = WaitingFor("raft", InState(KernelState.EVENTS, latency))
                scenario.event(observed(SLOW_ROUTE, [wait], reply - latency, time=second))
        stats = RouteStats(SLOW_ROUTE, tuple(histogram.buckets.items()), max(latencies))
        scenario.event(ServedRequests(second, 1.0, 1.0, (stats,), **fields))
    return scenario


def between(low: float, high: float) -> list[float]:
    chance = random.Random(1)
    return [chance.uniform(low, high) for _ in range(290)]


TICKS = [0.5 + 0.1 * tick for tick in range(290)]


def test_replies_at_the_ticks_of_a_timer_name_its_period() -> None:
    finding = answered_at(TICKS, between(0.05, 0.15)).first

    assert finding.headline.endswith("; a timer releases the replies every 100 ms")
    assert "batch interval" in finding.recommendation


def test_rounds_that_no_request_is_faster_than_are_not_called_a_timer() -> None:
    finding = answered_at(TICKS, between(0.1, 0.2)).first

    assert finding.headline.endswith("; replies go out in batches every 100 ms")
    assert not finding.recommendation


def test_batches_that_leave_some_requests_waiting_are_not_called_a_timer() -> None:
    finding = answered_at(TICKS, between(0.05, 0.25)).first

    assert finding.headline.endswith("; replies go out in batches every 100 ms")
    assert not finding.recommendation


@pytest.mark.parametrize(
    ("replies", "latencies"),
    [(TICKS, [0.08] * 290), (sorted(between(0.5, 29.5))[::-1], between(0.05, 0.15)[::-1])],
    ids=["a periodic client", "replies at any time"],
)
def test_other_latencies_have_no_period(replies: list[float], latencies: list[float]) -> None:
    assert "every" not in answered_at(replies, latencies).headline


@pytest.mark.parametrize(
    ("follower", "is_said"), [(IN_EPOLL, True), ({KernelState.SYNC: 20}, False)]
)
def test_a_store_whose_members_all_idle_during_its_requests_says_so(follower, is_said) -> None:
    store = light_server().process(follower, pid=20, label="follower", **SERVER)

    headline = answered_at(TICKS, [0.1] * 290, store, from_peers=20.0).headline

    assert ("all members are idle meanwhile" in headline) is is_said


def stalls(*parts) -> Scenario:
    """Return a server with a slow request in the first 200 ms of each second."""
    scenario = Scenario().process(IN_EPOLL, PARKED, cpu=0.3, **SERVER)
    return serve(scenario, *(parts or [InState(KernelState.EVENTS, 0.2)]), fast=100)


def sample(scenario, since: float, until: float, *stack: Frame | str, event="cpu-clock") -> None:
    """Sample the background thread every 10 ms, in a part of each second."""
    frames = [make_frame(frame, "shop") if isinstance(frame, str) else frame for frame in stack]
    table = scenario.state.table
    stack_id = table.stack_id(list(map(table.intern, frames)))
    steps = range(round(100 * since) + 1, round(100 * until))
    times = (second + step / 100 for second in range(scenario.seconds) for step in steps)
    samples = (StackSample(time, PID, BACKGROUND, "shop", event, 10**7, stack_id) for time in times)
    scenario.event((RuntimeSampleBatch if event == WALL_CLOCK else SampleBatch)(tuple(samples)))


@pytest.mark.parametrize(
    ("since", "until", "is_named"), [(0, 0.2, True), (0, 1, False), (0.5, 0.7, False)]
)
def test_work_is_named_if_it_runs_only_during_the_slow_requests(since, until, is_named) -> None:
    scenario = stalls()
    sample(scenario, since, until, "main", "take_snapshot")

    assert ("; meanwhile the server runs take_snapshot" in scenario.headline) is is_named


def test_only_a_file_that_is_synced_during_the_slow_requests_is_named() -> None:
    scenario = stalls()
    scenario.traced(0.0, 0.1, KernelState.SYNC, BACKGROUND, waits_on=OnFile("wal"))
    scenario.traced(0.11, 0.19, KernelState.SYNC, BACKGROUND, waits_on=OnFile("snapshot.db"))
    for since in 0.4, 0.7:
        scenario.traced(since, since + 0.01, KernelState.SYNC, BACKGROUND, waits_on=OnFile("wal"))

    assert scenario.headline.endswith("; writing snapshot.db")


def test_the_caller_that_forces_a_collection_is_named() -> None:
    scenario = stalls(WaitingFor("GC Thread#0", InState(KernelState.RUNNING, 0.2)))
    forcing = app("tidy_up", 20), java("System.gc"), java_native("Runtime.gc")
    sample(scenario, 0, 0.2, *forcing, event=WALL_CLOCK)

    assert "; tidy_up (shop.py:20) forces it" in scenario.headline


def test_batches_of_a_store_whose_members_all_idle_are_a_timers() -> None:
    store = light_server().process(IN_EPOLL, pid=20, label="follower", **SERVER)

    headline = answered_at(TICKS, between(0.1, 0.2), store, from_peers=20.0).headline

    assert headline.endswith("; a timer releases the replies every 100 ms")
