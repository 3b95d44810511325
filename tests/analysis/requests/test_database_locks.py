"""A query that stops for another client's lock waits for that transaction, and is not idle."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from kvtop.analysis.requests.attribution import Attributor
from kvtop.model.events import (
    Hop,
    KernelState,
    Precision,
    RequestObservations,
    ThreadInterval,
    ThreadObservations,
    ThreadState,
)
from tests.diagnosis.scenario import Scenario
from tests.factories.observed import OTHER_THREAD, PID, Calling, InState, observed

UPDATE = "UPDATE stock SET n = ?"
DATABASE = 20


def woken_by_other_thread(report: RequestObservations) -> RequestObservations:
    *others, wait = report.intervals
    return replace(report, intervals=(*others, replace(wait, waker=OTHER_THREAD)))


def with_other_thread(name: str, state: KernelState, has_client: bool) -> RequestObservations:
    """Return a request that waits for a second, until a thread that was running wakes it."""
    report = woken_by_other_thread(observed(name, [InState(state, 1.0)], 5.0))
    other = observed(
        "COMMIT", [InState(KernelState.RUNNING, 1.0)], 5.0, server=Hop("", OTHER_THREAD)
    )
    commit = [other.exchanges[0]._replace(id=9)] if has_client else []
    exchanges, intervals = (*report.exchanges, *commit), report.intervals + other.intervals
    return replace(report, exchanges=exchanges, intervals=intervals)


def waits_for_transaction(report: RequestObservations, *blocked_pids: int) -> bool:
    [request] = Attributor(report, blocked_pids=set(blocked_pids)).requests()
    return {stage.work.state for stage in request.stages} == {ThreadState.TRANSACTION}


@pytest.mark.parametrize(
    ("state", "expected"),
    [(KernelState.EVENTS, True), (KernelState.FUTEX_TIMED, True), (KernelState.FUTEX, False)],
    ids=["PostgreSQL", "MySQL", "group commit"],
)
def test_another_session_ends_the_wait_for_a_lock(state: KernelState, expected: bool) -> None:
    assert waits_for_transaction(with_other_thread(UPDATE, state, has_client=True), PID) is expected


def test_a_latch_is_no_lock_unless_the_process_title_has_shown_one() -> None:
    assert not waits_for_transaction(with_other_thread(UPDATE, KernelState.EVENTS, has_client=True))


def test_mysql_needs_no_process_title() -> None:
    assert waits_for_transaction(
        with_other_thread(UPDATE, KernelState.FUTEX_TIMED, has_client=True)
    )


def test_a_wal_sender_holds_no_lock_although_it_answers_its_standby() -> None:
    report = with_other_thread(UPDATE, KernelState.EVENTS, has_client=True)
    *others, answer = report.exchanges
    report = replace(report, exchanges=(*others, answer._replace(name="port 5432")))

    assert not waits_for_transaction(report, PID)


def test_every_step_in_a_locks_queue_is_a_wait_for_that_lock() -> None:
    waits = [InState(KernelState.EVENTS, 1.0), InState(KernelState.EVENTS, 0.5)]
    only_the_last_has_a_waker = woken_by_other_thread(observed(UPDATE, waits, 5.0))
    assert waits_for_transaction(only_the_last_has_a_waker, PID)


def test_a_parallel_worker_holds_no_lock() -> None:
    assert not waits_for_transaction(with_other_thread(UPDATE, KernelState.EVENTS, False), PID)


def test_an_http_request_has_no_transaction() -> None:
    report = with_other_thread("DELETE /cart", KernelState.FUTEX_TIMED, has_client=True)
    assert not waits_for_transaction(report)


@pytest.mark.parametrize(("blocked_pid", "expected"), [(PID, True), (99, False)])
def test_a_followed_server_must_confirm_a_lock_whose_holder_was_not_traced(
    blocked_pid: int, expected: bool
) -> None:
    query = Calling(Hop("postgres", DATABASE, UPDATE), InState(KernelState.EVENTS, 1.0))
    report = woken_by_other_thread(observed("GET /", [query], 5.0))
    assert waits_for_transaction(report, blocked_pid) is expected


@pytest.mark.parametrize("is_unanswered", [True, False])
def test_a_wait_without_a_waker_is_a_timer_unless_it_goes_on(is_unanswered: bool) -> None:
    report = observed(UPDATE, [InState(KernelState.EVENTS, 1.0)], 5.0, is_unanswered=is_unanswered)
    assert waits_for_transaction(report, PID) is is_unanswered


@pytest.mark.parametrize(
    ("name", "polled", "expected"),
    [("port 5432", KernelState.TRANSACTION, True), (UPDATE, KernelState.EVENTS, False)],
    ids=["sent before tracing began", "commit after the lock"],
)
def test_a_poll_during_the_wait_decides(name: str, polled: KernelState, expected: bool) -> None:
    report = observed(name, [InState(KernelState.EVENTS, 1.0)], 5.0, is_unanswered=True)
    poll = ThreadInterval(PID, PID, 5.0, 5.9, 0.9, polled, Precision.SAMPLED)
    threads = Scenario().event(ThreadObservations(6.0, (poll,))).state.threads.by_tid

    [request] = Attributor(report, threads=threads, blocked_pids={PID}).requests()

    assert (request.stages[-1].work.state is ThreadState.TRANSACTION) is expected
