"""The latency of a request is divided among its causes."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import pairwise

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvtop.collectors.requests.attribution import MAX_HOPS, MAX_STEPS, Attributor
from kvtop.collectors.requests.records import Exchange
from kvtop.events import (
    Hop,
    KernelState,
    Step,
    StepState,
    ThreadState,
)
from tests.collectors.requests.synthetic import (
    DATABASE,
    DATABASE_ENDPOINT,
    SERVER,
    call,
    index_of,
    recent_of,
    request,
)
from tests.collectors.scheduler.synthetic import WAITS, raw_slice, running, waiting

WORKER = 101
NAMES = {SERVER: "server", WORKER: "worker", DATABASE: "postgres"}


def explain(
    served: Exchange, slices: Sequence[bytes], others: Sequence[Exchange] = ()
) -> list[Step]:
    """Return the steps of a request, without those that come from rounding to nanoseconds."""
    index = index_of([served, *others])
    attributor = Attributor(index, recent_of(slices), lambda pid, tid: NAMES.get(tid, ""))
    return [step for step in attributor.steps(served) if step.seconds > 1e-9]


def seconds_in(steps: Sequence[Step], activity: StepState) -> float:
    return sum(step.seconds for step in steps if step.activity is activity)


def test_the_steps_are_what_the_serving_thread_did() -> None:
    steps = explain(request(1, 7), [raw_slice(SERVER, (1, 2, 4, 7), KernelState.DISK)])

    assert [step.activity for step in steps] == [
        ThreadState.RUNNABLE,
        ThreadState.ON_CPU,
        ThreadState.DISK,
    ]
    assert [step.seconds for step in steps] == pytest.approx([1, 2, 3])


def test_queueing_names_the_request_in_front() -> None:
    slices = [running(SERVER, 1, 4)]

    queued, served = explain(request(2, 4, read=3), slices, [request(1, 3, "GET /report")])

    assert (queued.queued_at, queued.behind, queued.seconds) == ("server", "GET /report", 1)
    assert (served.queued_at, served.behind) == ("", "")


def test_a_wait_for_a_lock_is_charged_to_the_thread_that_released_it() -> None:
    slices = [
        waiting(SERVER, 1, 2, KernelState.FUTEX, WORKER),
        waiting(WORKER, 1, 2, KernelState.DISK),
    ]

    [step] = explain(request(1, 2), slices)

    assert (step.activity, step.thread, step.other_thread) == (ThreadState.DISK, WORKER, "worker")


def test_attempts_that_timed_out_are_charged_to_the_final_waker() -> None:
    attempts = [
        waiting(SERVER, 1, 2, KernelState.FUTEX),
        waiting(SERVER, 2, 3, KernelState.FUTEX, WORKER),
    ]

    steps = explain(request(1, 3), [*attempts, running(WORKER, 1, 3)])

    assert seconds_in(steps, ThreadState.ON_CPU) == pytest.approx(2)


def test_a_timed_wait_that_nobody_ends_is_not_a_lock() -> None:
    [step] = explain(request(1, 2), [waiting(SERVER, 1, 2, KernelState.FUTEX)])

    assert step.activity is ThreadState.IDLE


def test_threads_that_wake_each_other_are_followed_only_once() -> None:
    slices = [
        waiting(SERVER, 1, 2, KernelState.FUTEX, WORKER),
        waiting(WORKER, 1, 2, KernelState.FUTEX, SERVER),
    ]

    [step] = explain(request(1, 2), slices)

    assert (step.activity, step.thread) == (ThreadState.LOCK, WORKER)


@pytest.mark.parametrize(
    "wait", [KernelState.PEER, KernelState.EVENTS], ids=["blocking", "event loop"]
)
def test_a_call_to_a_local_server_is_explained_by_that_server(wait: KernelState) -> None:
    exchanges = [call(1, 4, message_id=7), request(2, 4, pid=DATABASE, hop=1, message_id=7)]
    slices = [waiting(SERVER, 1, 4, wait), running(DATABASE, 2, 4)]

    *steps, _ = explain(request(1, 4.001), slices, exchanges)

    assert [step.activity for step in steps] == [ThreadState.UPSTREAM, ThreadState.ON_CPU]
    assert {step.hops for step in steps} == {(Hop("postgres", DATABASE, "SELECT ?"),)}


def test_a_call_to_another_machine_is_named_by_its_address() -> None:
    [step] = explain(request(1, 2), [waiting(SERVER, 1, 2, KernelState.PEER)], [call(1, 2)])

    assert step.activity is ThreadState.UPSTREAM
    assert step.hops == (Hop(DATABASE_ENDPOINT, 0, "SELECT ?"),)


def test_a_server_that_calls_itself_is_followed_for_a_limited_number_of_hops() -> None:
    exchanges = [call(1, 2, message_id=7), request(1, 2, hop=1, message_id=7)]

    [step] = explain(request(1, 2), [waiting(SERVER, 1, 2, KernelState.PEER)], exchanges)

    assert len(step.hops) == MAX_HOPS + 1


def test_what_a_mostly_idle_event_loop_does_meanwhile_is_not_charged() -> None:
    slices = [
        waiting(SERVER, 1, 2, KernelState.EVENTS),
        raw_slice(SERVER, (2, 2, 3, 4), KernelState.EVENTS),
    ]

    [step] = explain(request(1, 4), slices)

    assert step.activity is ThreadState.IDLE


def test_many_short_steps_are_summarized_with_the_same_totals() -> None:
    times = ((time, time, time + 1, time + 4) for time in range(1, 401, 4))

    steps = explain(request(1, 401), [raw_slice(SERVER, four, KernelState.DISK) for four in times])

    assert len(steps) <= MAX_STEPS
    assert seconds_in(steps, ThreadState.ON_CPU) == pytest.approx(100)
    assert seconds_in(steps, ThreadState.DISK) == pytest.approx(300)


THREADS = st.sampled_from(list(NAMES))
TIMES = st.integers(1, 9)
WAITING = st.builds(waiting, THREADS, TIMES, TIMES, st.sampled_from(list(WAITS)), THREADS)
EXCHANGES = st.builds(
    request,
    st.integers(1, 5),
    st.integers(5, 9),
    read=TIMES,
    pid=THREADS,
    last_thread=THREADS,
    hop=st.integers(0, 1),
    is_call=st.booleans(),
    is_unanswered=st.booleans(),
)


@given(st.lists(WAITING, max_size=8), st.lists(EXCHANGES, max_size=8), THREADS)
def test_steps_cover_the_request_whatever_the_records_say(
    slices: list[bytes], exchanges: list[Exchange], last_thread: int
) -> None:
    steps = explain(request(2, 8, read=3, last_thread=last_thread), slices, exchanges)

    assert (steps[0].began, steps[-1].ended) == pytest.approx((2, 8))
    assert all(earlier.ended == pytest.approx(later.began) for earlier, later in pairwise(steps))
