"""Tests explaining a replicated request's idle time by the work of the node's other threads.

The request takes 24 ms, and a peer has answered after 1 ms. Times are in milliseconds.
"""

from __future__ import annotations

from collections import Counter

import pytest
from msgspec.structs import replace

from kvtop.analysis.requests.attribution import Attributor
from kvtop.analysis.requests.replication import AwaitedPeers
from kvtop.analysis.requests.stages import Phase, Request
from kvtop.model.events import (
    KernelState,
    ObservedExchange,
    OnTimer,
    Precision,
    RequestObservations,
    ThreadInterval,
    ThreadState,
    WaitObject,
)
from tests.factories.observed import PID, InState, observed

PEERS = {PID: AwaitedPeers(("a", "b"), are_called_by_timer=False, are_called_at_once=True)}
PARKED = observed("SET", [InState(KernelState.FUTEX, 0.024)], 0.0)


def other_thread(
    tid: int, start: int, end: int, state: KernelState, waits_on: WaitObject | None = None
) -> ThreadInterval:
    times = start / 1e3, end / 1e3, (end - start) / 1e3
    return ThreadInterval(PID, tid, *times, state, Precision.TRACED, waits_on)


def states_after_commit(request: Request) -> dict[ThreadState, int]:
    sums = Counter[ThreadState]()
    for stage in request.stages:
        if stage.phase is Phase.APPLY:
            sums[stage.work.state] += round(1e3 * stage.seconds)
    return +sums


def explained(
    *intervals: ThreadInterval, own: RequestObservations = PARKED
) -> dict[ThreadState, int]:
    calls = [
        ObservedExchange(number, True, PID, 20, 20, 0.0, 0.001, 0.001, 0.001, peer, "")
        for number, peer in enumerate("ab", 10)
    ]
    batch = replace(own, exchanges=(*own.exchanges, *calls), intervals=(*own.intervals, *intervals))
    [request] = Attributor(batch, {PID: False}, peers=PEERS).requests()
    return states_after_commit(request)


def test_a_sync_goes_before_cpu_time() -> None:
    threads = (
        other_thread(21, 1, 11, KernelState.SYNC),
        other_thread(21, 11, 24, KernelState.RUNNING),
        other_thread(22, 1, 24, KernelState.RUNNING),
    )

    assert explained(*threads) == {ThreadState.DISK: 10, ThreadState.ON_CPU: 13}


def test_work_that_is_handed_from_thread_to_thread_is_the_requests() -> None:
    sync = other_thread(21, 1, 11, KernelState.SYNC)

    states = explained(sync, other_thread(22, 11, 24, KernelState.RUNNING))

    assert states == {ThreadState.DISK: 10, ThreadState.ON_CPU: 13}


@pytest.mark.parametrize("state", [KernelState.RUNNING, KernelState.SYNC])
@pytest.mark.parametrize(("start", "end"), [(-9, 40), (-9, 24), (1, 40), (1, 15), (8, 24), (8, 15)])
def test_work_that_does_not_begin_and_end_with_the_wait_is_not_charged(
    state: KernelState, start: int, end: int
) -> None:
    assert explained(other_thread(21, start, end, state)) == {ThreadState.WAITING: 23}


def test_what_the_replying_thread_ran_in_the_meantime_is_not_charged() -> None:
    idle, busy = InState(KernelState.FUTEX, 0.008), InState(KernelState.RUNNING, 0.008)

    assert explained(own=observed("SET", [idle, busy, idle], 0.0)) == {ThreadState.WAITING: 23}


def test_the_timer_of_background_work_is_not_the_requests() -> None:
    timeout = other_thread(21, 1, 15, KernelState.EVENTS, OnTimer(0.014))

    states = explained(timeout, other_thread(21, 15, 40, KernelState.RUNNING))

    assert states == {ThreadState.WAITING: 23}


def test_a_timeout_just_before_the_reply_shows_a_timer() -> None:
    timeout = other_thread(21, 1, 23, KernelState.EVENTS, OnTimer(0.022))

    states = explained(timeout, other_thread(21, 23, 24, KernelState.RUNNING))

    assert states == {ThreadState.TIMER: 22, ThreadState.WAITING: 1}


def test_a_timeout_after_which_the_request_goes_on_waiting_shows_nothing() -> None:
    timeout = other_thread(21, 1, 10, KernelState.EVENTS, OnTimer(0.009))

    assert ThreadState.TIMER not in explained(
        timeout, other_thread(21, 10, 11, KernelState.RUNNING)
    )


def test_replies_on_a_grid_wait_for_a_timer_even_without_traced_calls() -> None:
    [request] = Attributor(PARKED, {PID: False}, periods={PID: 0.025}).requests()

    assert states_after_commit(request) == {ThreadState.TIMER: 24}


def test_a_grid_does_not_explain_a_wait_that_is_longer_than_its_period() -> None:
    [request] = Attributor(PARKED, {PID: False}, periods={PID: 0.01}).requests()

    assert states_after_commit(request) == {}
