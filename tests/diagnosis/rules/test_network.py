"""The rules for programs that talk to other servers."""

from __future__ import annotations

from typing import Any

import pytest

from kvtop.diagnosis.calls import CallCount
from kvtop.diagnosis.context import Calls, Wait
from kvtop.diagnosis.model import Kind
from kvtop.diagnosis.rules.cpu import (
    CpuHotspot,
)
from kvtop.diagnosis.rules.event_loop import (
    WorkersBusy,
)
from kvtop.diagnosis.rules.network import (
    ConnectionChurn,
    FixedConcurrency,
    LargeResult,
    NagleOnRequests,
    NPlusOneQueries,
    SequentialCalls,
    SlowDns,
    TooFewConnections,
    UpstreamTimeout,
    UpstreamWait,
)
from kvtop.events import (
    KernelState,
    ThreadState,
)
from tests.diagnosis.scenario import (
    CALLS_UPSTREAM,
    IN_EPOLL,
    PEER,
    READING,
    SLOW_CLIENTS,
    UPSTREAM,
    Scenario,
    blocked,
    cpu_bound,
    proxy,
)
from tests.diagnosis.stacks import (
    CELERY_WORKER,
    DB_CONNECT,
    HTTP_POST,
    NATIVE_READ,
    app,
)


def test_a_wait_for_a_server_names_the_server_and_the_call() -> None:
    scenario = blocked(KernelState.PEER, HTTP_POST)
    assert scenario.rule_ids == [UpstreamWait.id]
    assert scenario.context.wait == Wait(ThreadState.UPSTREAM, PEER)
    assert scenario.context.calls == Calls(("requests.Session.post",))


@pytest.mark.parametrize(("delayed_polls", "expected"), [(10, True), (9, False)])
def test_nagle_must_delay_half_of_the_requests(delayed_polls: int, expected: bool) -> None:
    scenario = blocked(KernelState.PEER, nagle_delays=delayed_polls)
    assert (scenario.first.rule_id == NagleOnRequests.id) is expected


def test_a_wait_for_port_53_is_slow_dns() -> None:
    assert blocked(KernelState.PEER, peer="10.0.0.2:53").first.evidence == SlowDns("10.0.0.2:53")


def test_a_worker_that_goes_on_after_timeouts_is_held_up_by_them() -> None:
    scenario = blocked(
        KernelState.PEER, HTTP_POST, cpu=0, unresponsive_server=PEER, bytes_received=99
    )
    assert scenario.first.evidence == UpstreamTimeout(PEER, cannot_connect=False)


def test_a_server_that_accepts_no_connection() -> None:
    scenario = blocked(KernelState.PEER, DB_CONNECT, unresponsive_server=PEER, cannot_connect=True)
    assert scenario.first.evidence == UpstreamTimeout(PEER, cannot_connect=True)


@pytest.mark.parametrize(("timeouts", "expected"), [(2, True), (1, False)])
def test_a_single_timeout_is_not_reported(timeouts: int, expected: bool) -> None:
    scenario = Scenario().process(READING, cpu=0.05, unresponsive_server=PEER, until=timeouts)
    scenario.process(READING, cpu=0.05, since=timeouts).wall_samples(90, app("sell"), HTTP_POST)
    assert scenario.matches(UpstreamTimeout) is expected


def test_n_plus_one_counts_calls_per_request() -> None:
    evidence = NPlusOneQueries(CallCount(UPSTREAM, "", 40, is_per_request=True, is_estimate=True))
    assert proxy(packets_received=5, packets_sent=200).first.evidence == evidence


def test_n_plus_one_counts_calls_per_second_if_clients_use_short_connections() -> None:
    evidence = proxy(packets_received=5, packets_sent=200, closed_connections=4).first.evidence
    assert isinstance(evidence, NPlusOneQueries)
    assert (evidence.count.calls, evidence.count.is_per_request) == (200, False)


def test_one_call_for_each_short_connection_is_no_n_plus_one_at_any_rate() -> None:
    scenario = proxy(packets_received=200, packets_sent=200, closed_connections=100)
    assert not scenario.matches(NPlusOneQueries)


def test_the_size_of_a_result_is_unknown_if_clients_use_short_connections() -> None:
    scenario = cpu_bound(packets_received=2, bytes_received=4_000_000, closed_connections=2)
    assert scenario.cpu_samples(900, *NATIVE_READ).first.evidence == CpuHotspot()


def test_n_plus_one_counts_calls_per_second_in_a_batch_job() -> None:
    scenario = blocked(KernelState.PEER, **CALLS_UPSTREAM, packets_sent=300, query="select 1")
    evidence = scenario.first.evidence
    assert isinstance(evidence, NPlusOneQueries)
    count = evidence.count
    assert (count.server, count.query, count.calls) == (UPSTREAM, "select 1", 300)
    assert not (count.is_per_request or count.connection_limit or count.reconnects)


@pytest.mark.parametrize(("calls", "expected"), [(50, True), (49, False)])
def test_n_plus_one_needs_ten_calls_per_request(calls: int, expected: bool) -> None:
    assert proxy(packets_received=5, packets_sent=calls).matches(NPlusOneQueries) is expected


@pytest.mark.parametrize(("calls", "expected"), [(100, True), (99, False)])
def test_n_plus_one_needs_a_high_rate_in_a_batch_job(calls: int, expected: bool) -> None:
    assert (
        blocked(KernelState.PEER, **CALLS_UPSTREAM, packets_sent=calls).matches(NPlusOneQueries)
        is expected
    )


@pytest.mark.parametrize(("calls", "expected"), [(310, True), (290, False)])
def test_a_few_calls_do_not_explain_much_cpu_time(calls: int, expected: bool) -> None:
    scenario = cpu_bound(
        0.9, **SLOW_CLIENTS, **CALLS_UPSTREAM, packets_received=2, packets_sent=calls
    )
    assert (scenario.cpu_samples(900, app("draw")).first.rule_id == NPlusOneQueries.id) is expected


@pytest.mark.parametrize(("seconds", "expected"), [(5, True), (4, False)])
def test_upstream_calls_must_be_seen_in_several_intervals(seconds: int, expected: bool) -> None:
    scenario = proxy(packets_received=5, packets_sent=200, until=seconds)
    scenario.process(IN_EPOLL, **SLOW_CLIENTS, packets_received=5, packets_sent=200, since=seconds)
    scenario.wall_samples(90, app("sell"), HTTP_POST).process(READING, pid=9, cpu=0.05)
    assert scenario.matches(NPlusOneQueries) is expected


@pytest.mark.parametrize(("seconds", "expected"), [(16, True), (14, False)])
def test_an_event_loop_is_limited_by_its_pool_if_that_is_mostly_full(
    seconds: int, expected: bool
) -> None:
    calls: dict[str, Any] = {
        **SLOW_CLIENTS,
        "upstream": UPSTREAM,
        "pending_calls": 9,
        "packets_received": 5,
        "packets_sent": 100,
    }
    scenario = Scenario().process(IN_EPOLL, **calls, until=seconds)
    evidence = scenario.process(
        IN_EPOLL, **calls | {"slow_clients": 9}, since=seconds
    ).first.evidence
    assert isinstance(evidence, NPlusOneQueries)
    assert (evidence.count.calls, evidence.count.connection_limit) == (20, 9 if expected else 0)


@pytest.mark.parametrize(("connections", "expected"), [(21, True), (19, False)])
def test_calls_reconnect_if_most_of_them_open_a_connection(
    connections: int, expected: bool
) -> None:
    scenario = blocked(
        KernelState.PEER,
        cpu=0.2,
        **SLOW_CLIENTS,
        **CALLS_UPSTREAM,
        packets_received=5,
        packets_sent=40,
        new_connections=connections,
    )
    count = CallCount(UPSTREAM, "", 8, is_per_request=True, is_estimate=True, reconnects=expected)
    assert scenario.first.evidence == SequentialCalls(count)


def test_another_processs_calls_do_not_explain_a_wait() -> None:
    scenario = (
        Scenario().process(READING).process(IN_EPOLL, pid=9, packets_sent=300, **CALLS_UPSTREAM)
    )
    scenario.wall_samples(90, CELERY_WORKER, app("sell", 4), HTTP_POST)
    scenario.wall_samples(90, CELERY_WORKER, pid=9)
    assert scenario.first.rule_id == WorkersBusy.id
    assert scenario.context.wait == Wait(ThreadState.UPSTREAM, PEER)


@pytest.mark.parametrize(("calls", "expected"), [(20, True), (19, False)])
def test_sequential_calls_need_four_per_request(calls: int, expected: bool) -> None:
    assert (
        proxy(packets_received=5, packets_sent=calls).first.rule_id == SequentialCalls.id
    ) is expected


@pytest.mark.parametrize(("calls", "expected"), [(40, True), (39, False)])
def test_sequential_calls_need_a_high_rate_if_requests_are_not_counted(
    calls: int, expected: bool
) -> None:
    assert proxy(packets_sent=calls).matches(SequentialCalls) is expected


@pytest.mark.parametrize(("in_flight", "expected"), [(14, True), (15, False)])
def test_more_calls_than_clients_are_not_sequential(in_flight: int, expected: bool) -> None:
    assert (
        proxy(packets_received=5, packets_sent=40, pending_calls=in_flight).matches(SequentialCalls)
        is expected
    )


@pytest.mark.parametrize(("size", "expected"), [(1_010_000, True), (990_000, False)])
def test_a_large_result_has_a_megabyte_per_request(size: int, expected: bool) -> None:
    scenario = cpu_bound(packets_received=2, bytes_received=2 * size, query="select 1").cpu_samples(
        900, *NATIVE_READ
    )
    assert scenario.first.evidence == (
        LargeResult(PEER, "select 1", size) if expected else CpuHotspot()
    )


@pytest.mark.parametrize(("rate", "expected"), [(0.51, True), (0.49, False)])
def test_a_wait_in_connect_is_churn_if_connections_are_opened_often(
    rate: float, expected: bool
) -> None:
    finding = blocked(KernelState.PEER, DB_CONNECT, new_connections=rate).first
    assert finding.rule_id == (ConnectionChurn.id if expected else UpstreamWait.id)
    assert finding.kind is Kind.NETWORK


def test_cpu_time_in_connect_is_churn_at_any_rate() -> None:
    finding = cpu_bound().cpu_samples(900, app("sell"), DB_CONNECT).first
    assert (finding.rule_id, finding.kind) == (ConnectionChurn.id, Kind.CPU)


def test_too_few_connections_counts_calls_and_clients() -> None:
    assert proxy(pending_calls=2).first.evidence == TooFewConnections(
        concurrency=2, waiting_clients=14
    )


@pytest.mark.parametrize(("clients", "expected"), [(3, True), (2, False)])
def test_too_few_connections_needs_three_waiting_clients(clients: int, expected: bool) -> None:
    assert proxy(pending_calls=1, slow_clients=clients).matches(TooFewConnections) is expected


@pytest.mark.parametrize(("in_flight", "expected"), [(7, True), (8, False)])
def test_too_few_connections_needs_twice_as_many_clients_as_calls(
    in_flight: int, expected: bool
) -> None:
    assert proxy(pending_calls=in_flight).matches(TooFewConnections) is expected


def test_a_batch_job_that_makes_one_call_at_a_time() -> None:
    assert blocked(
        KernelState.PEER, upstream=UPSTREAM, pending_calls=1
    ).first.evidence == FixedConcurrency(1)


@pytest.mark.parametrize(("seconds", "expected"), [(23, True), (22, False)])
def test_fixed_concurrency_must_be_steady(seconds: int, expected: bool) -> None:
    scenario = Scenario().process(
        READING, cpu=0.05, upstream=UPSTREAM, pending_calls=4, until=seconds
    )
    scenario.process(READING, cpu=0.05, upstream=UPSTREAM, pending_calls=2, since=seconds)
    assert scenario.wall_samples(90, app("sell"), HTTP_POST).matches(FixedConcurrency) is expected


def test_concurrency_is_not_fixed_by_a_server_whose_clients_set_it() -> None:
    assert proxy().rule_ids == [UpstreamWait.id]
