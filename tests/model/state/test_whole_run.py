"""The state of a report covers the whole run, in bounded memory."""

from __future__ import annotations

from collections import Counter
from math import inf

import pytest
from msgspec.structs import replace

from kvtop.analysis.rates import cpu_cores
from kvtop.analysis.requests.routes import served_traffic
from kvtop.analysis.run_metrics import client_totals
from kvtop.model.events import (
    CpuActivity,
    KernelState,
    MachineActivity,
    Precision,
    ProcessActivity,
    ProcessUsage,
    Role,
    ServedRequests,
    StackSample,
    Target,
    TargetsChanged,
    ThreadActivity,
    ThreadInterval,
    ThreadObservations,
)
from kvtop.model.profile.ring import SampleRing
from kvtop.model.profile.stacks import StackTable
from kvtop.model.state import coarsening
from kvtop.model.state.coarsening import whole_run_state
from kvtop.model.state.history import ObservedRequests
from kvtop.model.state.run_state import RunState
from kvtop.model.state.threads import ThreadHistory
from tests.factories.observed import InState, observed
from tests.factories.run import START, make_state
from tests.factories.server import route

PID, SECONDS, STEPS = 7, 1000, 50


@pytest.fixture
def state(monkeypatch) -> RunState:
    """A run whose first tenth is busy, slow and failing, and was traced half of the time."""
    monkeypatch.setattr(coarsening, "MAX_STEPS", STEPS)
    state = whole_run_state(make_state(has_cluster=False).info, StackTable())
    state.apply(TargetsChanged(START, (Target("shop", PID, Role.OTHER),)))
    state.apply(ProcessUsage(START, "shop", PID, None, 1, 1, ""))
    for second in range(1, SECONDS + 1):
        time, is_early = START + second, second <= SECONDS // 10
        cores = 1.0 if is_early else 0.0
        threads = (ThreadActivity(PID + second % 3, "shop", cores, 0.0, 1),)
        early = replace(route("GET /early", 10, 0.5), errors=2, abandoned=1)
        routes = (early,) if is_early else (route("GET /late", 10, 0.001),)
        state.apply(ProcessUsage(time, "shop", PID, 100 * cores, 999 if second == 3 else 1, 1, ""))
        state.apply(ProcessActivity(time, 1.0, "shop", PID, threads, cpu=CpuActivity(cores)))
        state.apply(MachineActivity(time, 1.0, cores, 2))
        state.apply(ServedRequests(time, 1.0, 0.5 if is_early else 1.0, routes))
    return state


def test_the_number_of_readings_stays_bounded(state):
    histories = [
        state.activity.processes[PID],
        state.activity.machine,
        state.requests.served.items,
        state.throughput.intervals,
        state.throughput.p99,
    ]

    assert max(map(len, histories)) <= 2 * STEPS


def test_requests_keep_their_counts_outcomes_and_latencies(state):
    traffic = served_traffic(state)

    assert traffic.total.count == 10_000
    assert traffic.total.rate == client_totals(state).rate == pytest.approx(11)
    assert traffic.total.estimated_outcomes.failed == client_totals(state).errors == 600
    assert traffic.route("GET /early").p50 == pytest.approx(0.5, rel=0.02)


def test_cpu_time_and_the_peak_of_memory_are_kept(state):
    readings = state.activity.processes[PID]

    assert cpu_cores(state) == pytest.approx(0.1)
    assert sum(reading.cpu.user_seconds for reading in readings) == 100
    assert sum(thread.cpu_seconds for reading in readings for thread in reading.threads) == 100
    assert sum(one.busy_cores * one.interval for one in state.activity.machine) == pytest.approx(
        100
    )
    assert state.processes.usage_over_time["shop"].rss.highest == 999


def test_a_full_ring_keeps_the_time_of_early_and_late_functions():
    table = StackTable()
    early, late = (table.stack_id([table.frame_id(name, "/bin/a")]) for name in ("early", "late"))
    ring = SampleRing(table, inf, max_samples=4000)
    for n in range(20_000):
        stack = early if n < 5000 else late
        ring.append(
            StackSample(START + n / 99, PID, PID, "a", "cpu-clock", 10, stack), "a", Role.OTHER
        )

    assert len(ring) == sum(ring.origins.values()) <= 4000
    assert ring.stack_counts(weight="period") == pytest.approx({early: 50_000, late: 150_000}, 0.1)


def test_too_many_thread_intervals_are_summed_up_instead_of_dropped():
    history = ThreadHistory(inf, max_intervals=100)
    for n in range(2000):
        wait = KernelState.SYNC if n < 500 else KernelState.FUTEX
        start, state = START + n / 4, wait if n % 2 else KernelState.RUNNING
        interval = ThreadInterval(PID, PID, start, start + 0.25, 0.25, state, Precision.TRACED)
        history.add(ThreadObservations(interval.end, (interval,)))

    intervals, seconds = history.by_tid[PID].overlapping(Precision.TRACED, -inf, inf), Counter()
    for interval in intervals:
        seconds[interval.state] += interval.seconds
    assert len(intervals) <= 100
    assert seconds == {KernelState.RUNNING: 250, KernelState.SYNC: 62.5, KernelState.FUTEX: 187.5}


def test_examined_requests_of_a_fast_start_survive_a_slow_end(monkeypatch):
    monkeypatch.setattr(ObservedRequests, "MAX_SIZE", 100)
    requests = ObservedRequests(inf)
    for second in range(1000):
        work = InState(KernelState.RUNNING, 0.01 if second < 500 else 0.5)
        requests.add(observed("GET /", [work], START + second, time=START + second + 1))

    early = [batch for batch in requests.items if batch.time <= START + 500]
    assert len(requests.items) <= 100 and len(early) >= len(requests.items) / 4
