"""Tests that kvtop's memory stops growing after ten minutes on a thread-per-request server."""

from __future__ import annotations

import gc
import sys
import tracemalloc
import weakref
from collections.abc import Iterator

import pytest

from kvtop.analysis.requests.measured import measured_requests
from kvtop.analysis.requests.routes import measure_traffic
from kvtop.analysis.timeline import timeline_of
from kvtop.model.events import (
    Event,
    KernelState,
    OnFutex,
    Precision,
    RequestObservations,
    SampleBatch,
    ServedRequests,
    StackSample,
    ThreadExit,
    ThreadInterval,
    ThreadObservations,
    ThreadStart,
)
from kvtop.model.profile.ring import SampleFilter
from kvtop.model.state.history import ObservedRequests
from kvtop.model.state.run_state import RunState
from kvtop.model.state.threads import ThreadHistory
from tests.factories.observed import InState, observed
from tests.factories.run import START, make_state
from tests.factories.server import route
from tests.factories.stacks import stack

PID = 7
WINDOW_SECONDS = 30


@pytest.fixture
def traced_allocations() -> Iterator[None]:
    tracemalloc.start()
    yield
    tracemalloc.stop()


def collect_all_garbage() -> None:
    """One pass frees a run's state, but only the next what weak dictionaries have held for it."""
    while gc.collect():
        pass


def retained_bytes() -> int:
    collect_all_garbage()
    return tracemalloc.get_traced_memory()[0]


def retained_objects() -> int:
    collect_all_garbage()
    return sys.getallocatedblocks()


def waits(tid: int, start: float, count: int) -> tuple[ThreadInterval, ...]:
    """Return consecutive waits of a millisecond, each with its own objects, as a collector does."""
    how = KernelState.MUTEX, Precision.TRACED
    return tuple(
        ThreadInterval(PID, tid, start + n / 1e3, start + (n + 1) / 1e3, 1e-3, *how, OnFutex(64))
        for n in range(count)
    )


def report_at(time: float, steps: int = 1) -> RequestObservations:
    parts = [InState(KernelState.RUNNING, 0.001), InState(KernelState.SLEEP, 0.004)] * steps
    return observed("GET /", parts, time - 0.5, time=time)


def one_request(state: RunState, second: int) -> Iterator[Event]:
    time, tid = START + second, 1000 + second
    life = ThreadStart(time, PID, tid, "worker", PID), ThreadExit(time + 0.003, PID, tid)
    yield ThreadObservations(time + 1, waits(tid, time, 3), life)
    frames = stack(state.table, "main", "handle")
    yield SampleBatch((StackSample(time, PID, tid, "worker", "cpu-clock", 10**7, frames),))
    yield ServedRequests(time + 1, 1.0, 1.0, (route("GET /", 1, 0.005),))
    yield report_at(time + 1)


def serve_and_watch(state: RunState, seconds: range) -> None:
    for second in seconds:
        for event in one_request(state, second):
            state.apply(event)
        if second % 60 == 59:
            start, end = state.newest - WINDOW_SECONDS, state.newest
            traffic = measure_traffic(state, start, end)
            assert traffic is not None and traffic.total.table.rows
            assert timeline_of(state).slices(SampleFilter(start, end))


def test_a_run_that_has_ended_is_not_counted_as_retained() -> None:
    state = make_state(has_cluster=False)
    serve_and_watch(state, range(60))
    timeline = weakref.ref(timeline_of(state))
    session: list[object] = [state]
    session.append(session)  # Only the garbage collector can free it.
    del state, session

    retained_objects()

    assert timeline() is None


@pytest.mark.live
def test_no_more_objects_are_retained_after_thirty_minutes_than_after_twelve(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    # With so few events, the log of changes and the charts would take longer to fill.
    monkeypatch.setattr("kvtop.model.state.threads._MAX_REMEMBERED_CHANGES", 1000)
    empty = make_state(has_cluster=False)
    state = RunState(empty.info, empty.ring, points=600)
    before = retained_objects()
    serve_and_watch(state, range(12 * 60))
    after_twelve = retained_objects() - before
    serve_and_watch(state, range(12 * 60, 30 * 60))
    assert retained_objects() - before < 1.05 * after_twelve


@pytest.mark.usefixtures("traced_allocations")
def test_an_interval_is_kept_in_a_few_bytes() -> None:
    history, count = ThreadHistory(600), 5000
    before = retained_bytes()
    history.add(ThreadObservations(START, waits(PID, START, count)))
    assert retained_bytes() - before < 60 * count
    kept = history.by_tid[PID].overlapping(Precision.TRACED, START, START + count)
    assert tuple(kept) == waits(PID, START, count)


@pytest.mark.usefixtures("traced_allocations")
def test_old_reports_shrink_and_lose_nothing() -> None:
    requests, before = ObservedRequests(600), retained_bytes()
    requests.add(report_at(START, steps=500))
    while_recent = retained_bytes() - before
    requests.add(report_at(START + 2 * ObservedRequests.RECENT_SECONDS))
    assert retained_bytes() - before < while_recent / 4
    assert requests.items[0].whole() == report_at(START, steps=500)


def test_requests_stay_explained_only_while_they_are_asked_for() -> None:
    state = make_state(has_cluster=False)
    serve_and_watch(state, range(1))
    first = weakref.ref(measured_requests(state, START, START + 1)[0])
    assert measured_requests(state, START, START + 1)[0] is first()
    stages = measured_requests(state, START, START + 1)[0].stages
    serve_and_watch(state, range(1, 60))
    gc.collect()
    assert first() is None
    assert measured_requests(state, START, START + 1)[0].stages == stages
