"""The rules for event loops, worker pools and timers."""

from __future__ import annotations

from typing import Any

import pytest

from kvtop.diagnosis.context import Wait
from kvtop.diagnosis.rules.disk import FsyncWait
from kvtop.diagnosis.rules.event_loop import (
    EventLoopBlocked,
    SleepWait,
    SlowClientBlocksServer,
    TaskWait,
    WorkersBusy,
)
from kvtop.diagnosis.rules.network import (
    UpstreamWait,
)
from kvtop.model.events import (
    KernelState,
    ThreadState,
)
from tests.diagnosis.scenario import (
    IN_EPOLL,
    READING,
    SERVER,
    SLOW_CLIENTS,
    Scenario,
    blocked,
)
from tests.diagnosis.stacks import (
    CELERY_WORKER,
    COMMUNICATE,
    EVENT_LOOP,
    HTTP_POST,
    SELECT,
    app,
    package,
)


def test_a_sleep_in_a_library_names_the_call_that_was_written() -> None:
    backoff = package("Retry._sleep_backoff", "urllib3/util/retry.py")
    scenario = blocked(KernelState.SLEEP, HTTP_POST, backoff)
    assert scenario.rule_ids == [SleepWait.id]
    assert "Session.post" in scenario.text


def test_an_idle_loop_with_slow_clients_waits_for_a_task() -> None:
    scenario = Scenario().process(
        {**IN_EPOLL, KernelState.MUTEX: 1}, packets_received=5, **SLOW_CLIENTS
    )
    assert scenario.cpu_samples(9).rule_ids == [TaskWait.id]


def test_a_nodes_idle_loop_with_slow_clients_waits_for_the_other_nodes() -> None:
    scenario = Scenario(has_cluster=True).process(
        {**IN_EPOLL, KernelState.MUTEX: 1}, packets_received=5, **SLOW_CLIENTS
    )
    assert TaskWait.id not in scenario.cpu_samples(9).rule_ids


def test_a_server_that_reads_from_one_client_while_others_queue() -> None:
    scenario = Scenario().process(
        {KernelState.OTHER: 20}, polls=5, polls_with_backlog=3, packets_received=2
    )
    assert scenario.rule_ids == [SlowClientBlocksServer.id]


def test_the_name_of_a_process_does_not_explain_a_wait() -> None:
    scenario = Scenario().process(IN_EPOLL, packets_received=5, **SLOW_CLIENTS, label="nginx")
    assert scenario.rule_ids == [TaskWait.id]


@pytest.mark.parametrize("fields", [SLOW_CLIENTS, SERVER], ids=["clients wait", "nobody waits yet"])
def test_a_blocking_call_stalls_the_event_loop(fields: dict[str, Any]) -> None:
    scenario = Scenario().process({KernelState.PEER: 14, KernelState.EVENTS: 6}, cpu=0.05, **fields)
    scenario.wall_samples(700, *EVENT_LOOP, app("handle", 8), app("charge_card", 4))
    [finding] = scenario.wall_samples(300, *EVENT_LOOP, SELECT).diagnose().findings
    assert finding.evidence == EventLoopBlocked()
    assert finding.function is not None and finding.function.symbol == "charge_card"


def test_a_wait_for_a_child_process_stalls_the_event_loop() -> None:
    scenario = Scenario().process({KernelState.CHILD: 20})
    scenario.wall_samples(9, *EVENT_LOOP, app("save", 4), COMMUNICATE)
    assert scenario.rule_ids == [EventLoopBlocked.id]
    assert scenario.context.wait == Wait(ThreadState.CHILD)


def test_gevent_is_an_event_loop() -> None:
    gevent = package("_handle_and_close_when_done", "gevent/baseserver.py")
    scenario = (
        Scenario()
        .process(READING, cpu=0.001, **SLOW_CLIENTS)
        .wall_samples(9, gevent, app("sell", 4))
    )
    assert scenario.rule_ids == [EventLoopBlocked.id]


def test_a_blocked_event_loop_is_reported_with_its_cause() -> None:
    scenario = (
        Scenario()
        .process({KernelState.SYNC: 20}, cpu=0.001)
        .wall_samples(9, *EVENT_LOOP, app("save", 4))
    )
    assert (scenario.detection.evidence.id, scenario.detection.cause) == (
        EventLoopBlocked.id,
        FsyncWait(),
    )


def test_low_concurrency_is_an_effect_of_a_blocked_event_loop_and_not_its_cause() -> None:
    scenario = Scenario().process(
        READING, cpu=0.001, **SLOW_CLIENTS, upstream="10.0.0.5:80", pending_calls=1
    )
    detection = scenario.wall_samples(9, *EVENT_LOOP, app("sell", 4)).detection
    assert (detection.evidence.id, detection.cause) == (EventLoopBlocked.id, None)


def test_a_blocking_call_in_an_ordinary_thread_stalls_no_event_loop() -> None:
    assert not blocked(KernelState.PEER).matches(EventLoopBlocked)


def test_busy_workers_are_counted_with_their_queue() -> None:
    evidence = blocked(KernelState.PEER, threads=3, **SLOW_CLIENTS).first.evidence
    assert evidence == WorkersBusy(workers=3, queued_requests=11)


def test_the_worker_of_a_job_queue_is_assumed_to_have_a_backlog() -> None:
    scenario = (
        Scenario()
        .process(READING, cpu=0.001)
        .wall_samples(90, CELERY_WORKER, app("sell", 4), HTTP_POST)
    )
    assert scenario.first.evidence == WorkersBusy(workers=1, queued_requests=0)


def test_a_server_that_reads_every_request_at_once_has_free_workers() -> None:
    scenario = Scenario().process(READING, **SLOW_CLIENTS | {"slow_clients": 1})
    assert not scenario.wall_samples(90, CELERY_WORKER, app("sell"), HTTP_POST).matches(WorkersBusy)


@pytest.mark.parametrize(("cpu", "expected"), [(0.19, True), (0.21, False)])
def test_busy_workers_must_be_blocked_most_of_the_time(cpu: float, expected: bool) -> None:
    assert blocked(KernelState.PEER, cpu=cpu, **SLOW_CLIENTS).matches(WorkersBusy) is expected


@pytest.mark.parametrize(("clients", "expected"), [(3, True), (2, False)])
def test_a_queue_for_one_worker_needs_two_more_requests(clients: int, expected: bool) -> None:
    assert (
        blocked(KernelState.PEER, **SLOW_CLIENTS | {"slow_clients": clients}).matches(WorkersBusy)
        is expected
    )


@pytest.mark.parametrize(("clients", "expected"), [(12, True), (11, False)])
def test_a_queue_for_a_large_pool_needs_half_as_many_requests_again(
    clients: int, expected: bool
) -> None:
    scenario = blocked(KernelState.PEER, threads=8, **SLOW_CLIENTS | {"slow_clients": clients})
    assert scenario.matches(WorkersBusy) is expected


@pytest.mark.parametrize(("unread", "expected"), [(81, True), (79, False)])
def test_unread_requests_show_a_backlog_if_most_polls_find_some(
    unread: int, expected: bool
) -> None:
    fields = SLOW_CLIENTS | {
        "slow_clients": 1,
        "polls": 100,
        "polls_with_backlog": unread,
        "packets_received": 12,
    }
    evidence = WorkersBusy(workers=1, queued_requests=0) if expected else UpstreamWait()
    assert blocked(KernelState.PEER, **fields).first.evidence == evidence
