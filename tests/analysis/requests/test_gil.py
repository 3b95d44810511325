"""A timed-out attempt to get the GIL is not a wait for a timer. Times are in ms."""

from __future__ import annotations

from math import inf

import pytest

from kvtop.analysis.requests.measured import measured_requests
from kvtop.model.events import (
    KernelState,
    ObservedExchange,
    OnFutex,
    Precision,
    RequestObservations,
    ThreadInterval,
    ThreadObservations,
    ThreadState,
)
from kvtop.model.profile.frames import Frame, FrameKind
from tests.diagnosis.scenario import PID, Scenario
from tests.diagnosis.stacks import app

GIL, EVENT = 0x1000, 0x2000
WAITER, HOLDER = PID + 1, PID + 2


def interval(tid, start, end, state, futex=None, waker=0, precision=Precision.TRACED):
    times = 1 + start / 1e3, 1 + end / 1e3, (end - start) / 1e3
    return ThreadInterval(PID, tid, *times, state, precision, futex and OnFutex(futex), waker)


def attempts(tid, until, futex=GIL, waker=0):
    return [
        interval(tid, end - 5, end, KernelState.FUTEX_TIMED, futex, waker if end == until else 0)
        for end in range(5, until + 1, 5)
    ]


def states(*intervals, function=None):
    """Return the states that explain a request of 10 ms."""
    scenario = Scenario().process({}).wall_samples(10, function or app("crunch"))
    seen = interval(HOLDER, 900, 950, KernelState.GIL, GIL + 4, precision=Precision.SAMPLED)
    request = ObservedExchange(1, False, PID, PID, PID, 1, 1, 1.01, 1.01, "port 80", "GET /")
    end = interval(PID, 10, 11, KernelState.RUNNING)
    scenario.event(ThreadObservations(2, (seen,)))
    scenario.event(RequestObservations(2, (1,), (request,), (*intervals, end), ()))
    [measured] = measured_requests(scenario.state, -inf, inf)
    return {stage.work.state for stage in measured.stages}


@pytest.mark.parametrize(
    ("futex", "state"), [(GIL, ThreadState.GIL), (EVENT, ThreadState.TIMER)], ids=["GIL", "Event"]
)
def test_the_futex_tells_the_gil_from_a_timer(futex, state):
    assert states(*attempts(PID, 10, futex)) == {state}


def test_a_ruby_thread_also_sleeps_on_the_futex_of_its_interpreter_lock():
    nap = Frame("Object#nap", "[ruby]", FrameKind.MANAGED, "shop.rb")

    assert states(*attempts(PID, 10), function=nap) == {ThreadState.TIMER}


def test_a_wait_behind_another_waiter_is_charged_to_the_holder():
    waits = *attempts(PID, 10, waker=WAITER), *attempts(WAITER, 15, waker=HOLDER)

    assert states(*waits, interval(HOLDER, 0, 15, KernelState.RUNNING)) == {ThreadState.ON_CPU}
