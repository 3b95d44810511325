"""A 30 ms request is not charged with a call that it does not wait for. Times are in ms."""

from __future__ import annotations

from collections import Counter

import pytest

from kvtop.analysis.requests.attribution import Attributor
from kvtop.analysis.requests.replication import AwaitedPeers
from kvtop.analysis.requests.stages import Phase
from kvtop.model.events import (
    KernelState,
    ObservedExchange,
    OnTimer,
    Precision,
    RequestObservations,
    ThreadInterval,
    ThreadState,
)

PID, SENDER, OTHER_HANDLER = 7, 20, 21
PEERS = {PID: AwaitedPeers(("a:1", "b:1"), are_called_by_timer=False, are_called_at_once=True)}


def wait(start, end, state, tid=PID, **fields):
    times = start / 1e3, end / 1e3, (end - start) / 1e3
    return ThreadInterval(PID, tid, *times, state, Precision.TRACED, **fields)


def timeout(start, end):
    return wait(start, end, KernelState.EVENTS, waits_on=OnTimer((end - start) / 1e3))


def served(number, tid, end):
    return ObservedExchange(number, False, PID, tid, tid, 0, 0, end / 1e3, end / 1e3, "", "SET")


def phases(*intervals, sender=SENDER, peers=PEERS, others=()):
    """The request has both peers called, which answer after 25 ms."""
    calls = (
        ObservedExchange(
            2 + n, True, PID, sender, sender, 0, 0.025, 0.025, 0.025, peer, "", parent=int(not n)
        )
        for n, peer in enumerate(PEERS[PID].addresses)
    )
    batch = RequestObservations(1.0, (1,), (served(1, PID, 30), *calls, *others), intervals, ())
    [request] = Attributor(batch, peers=peers).requests()
    sums = Counter()
    for stage in request.stages:
        sums[stage.phase] += round(1e3 * stage.seconds)
    return +sums


@pytest.mark.parametrize("peers", [PEERS, {}], ids=["peers", "other servers"])
@pytest.mark.parametrize(
    "own",
    [
        [wait(0, 30, KernelState.SLEEP)],
        [wait(0, 15, KernelState.SLEEP), wait(15, 30, KernelState.SLEEP)],
        [wait(0, 30, KernelState.FUTEX_TIMED)],
        [wait(0, 30, KernelState.RUNNING)],
        [wait(0, 30, KernelState.SYNC)],
    ],
    ids=["sleep", "two sleeps", "timed wait", "computing", "fsync"],
)
def test_the_requests_own_time_is_not_charged_to_a_background_threads_call(own, peers):
    assert phases(*own, peers=peers) == {Phase.WORKING: 30}


def test_a_wait_behind_another_requests_sleep_is_not_replication():
    lock = wait(0, 30, KernelState.FUTEX, waker=OTHER_HANDLER)
    holder = wait(0, 30, KernelState.SLEEP, OTHER_HANDLER)

    assert phases(lock, holder, others=[served(9, OTHER_HANDLER, 30)]) == {Phase.BLOCKED: 30}


def test_a_request_that_polls_for_the_commit_waits_for_its_peers():
    polls = (wait(start, start + 5, KernelState.SLEEP) for start in range(0, 30, 5))

    assert phases(*polls)[Phase.WORKING] == 5


def test_a_request_that_the_sender_wakes_waits_for_replication():
    assert phases(wait(0, 30, KernelState.FUTEX_TIMED, waker=SENDER))[Phase.REPLICATION] == 25


def test_a_task_that_a_timeout_resumes_is_not_said_to_wait_for_replication():
    loop = wait(0, 25, KernelState.EVENTS), timeout(25, 30), wait(30, 31, KernelState.RUNNING)

    assert phases(*loop, sender=PID) == {Phase.WORKING: 30}


def test_a_task_that_polls_for_the_commit_waits_for_its_peers():
    polls = (timeout(start, start + 5) for start in range(0, 30, 5))

    assert phases(*polls, sender=PID)[Phase.REPLICATION] == 25


@pytest.mark.parametrize(("waker", "is_timer"), [(0, True), (SENDER, False)])
def test_a_timer_does_not_get_the_time_of_a_wait_that_a_worker_has_ended(waker, is_timer):
    first = wait(0, 24, KernelState.EVENTS, waker=waker)
    running = KernelState.RUNNING
    intervals = first, wait(24, 25, running), timeout(25, 29), wait(29, 30, running)
    batch = RequestObservations(1.0, (1,), (served(1, PID, 30),), intervals, ())

    [request] = Attributor(batch).requests()

    assert any(stage.work.state is ThreadState.TIMER for stage in request.stages) == is_timer
