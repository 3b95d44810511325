"""The rules for limits and leaks of a process."""

from __future__ import annotations

from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvtop.diagnosis.rules.cpu import (
    CpuHotspot,
)
from kvtop.diagnosis.rules.host import HostCpuSaturated
from kvtop.diagnosis.rules.resources import (
    CpuThrottled,
    FileLeak,
    FileLimitReached,
    ListenBacklogFull,
    MemoryLimitReached,
    NagleOnResponses,
    ThreadLeak,
)
from tests.diagnosis.scenario import (
    IN_EPOLL,
    RUNNING,
    SECONDS,
    SLEEPING,
    Scenario,
)
from tests.diagnosis.stacks import (
    app,
)

MB = 1_000_000


def sleeper(seconds: int = SECONDS, **fields: Any) -> Scenario:
    return Scenario(seconds).process(SLEEPING, **fields)


def test_throttling_is_reported_instead_of_host_saturation() -> None:
    scenario = Scenario(busy_cores=2.0).process(
        RUNNING, cpu=0.2, runnable=0.8, throttled_seconds=0.8, quota_cores=0.2
    )
    scenario.cpu_samples(600, app("main"), app("build_csv", 11))
    assert scenario.rule_ids == [CpuThrottled.id, CpuHotspot.id]
    assert scenario.first.evidence == CpuThrottled(pytest.approx(0.8), quota_cores=0.2)
    assert not scenario.matches(HostCpuSaturated)


@pytest.mark.parametrize(("share", "expected"), [(0.11, True), (0.09, False)])
def test_brief_throttling_is_not_reported(share: float, expected: bool) -> None:
    assert sleeper(throttled_seconds=share, quota_cores=1).matches(CpuThrottled) is expected


@pytest.mark.parametrize(("delayed_polls", "expected"), [(5, True), (4, False)])
def test_nagle_must_delay_half_of_the_responses(delayed_polls: int, expected: bool) -> None:
    scenario = Scenario().process(IN_EPOLL, polls=10, nagle_delays=delayed_polls)
    assert scenario.rule_ids == ([NagleOnResponses.id] if expected else [])


@pytest.mark.parametrize(("rate", "expected"), [(1.1, True), (0.9, False)])
def test_dropped_connections_need_a_minimum_rate(rate: float, expected: bool) -> None:
    evidence = Scenario().process(IN_EPOLL, dropped_connections=rate).evidence(ListenBacklogFull)
    assert evidence == (ListenBacklogFull(pytest.approx(rate)) if expected else None)


@pytest.mark.parametrize(("faults", "expected"), [(200, True), (199, False)])
def test_a_full_cgroup_must_cause_major_faults(faults: int, expected: bool) -> None:
    evidence = sleeper(major_faults=faults, reached_limit=100 * MB).evidence(MemoryLimitReached)
    assert evidence == (MemoryLimitReached(100 * MB, faults) if expected else None)


def test_major_faults_below_the_memory_limit_are_not_reported() -> None:
    assert sleeper(major_faults=6400).rule_ids == []


@pytest.mark.parametrize(("files", "expected"), [(991, True), (989, False)])
def test_the_file_limit_must_be_nearly_reached(files: int, expected: bool) -> None:
    assert sleeper(open_files=files, max_open_files=1000).rule_ids == (
        [FileLimitReached.id] if expected else []
    )


@pytest.mark.parametrize("limit", [-1, None], ids=["unlimited", "unknown"])
def test_open_files_without_a_limit_are_not_reported(limit: int | None) -> None:
    assert sleeper(open_files=100, max_open_files=limit).rule_ids == []


@pytest.mark.parametrize(("rate", "expected"), [(2.1, True), (1.9, False)])
def test_a_thread_leak_needs_a_minimum_rate(rate: float, expected: bool) -> None:
    assert sleeper(growth={"thread_count": rate}).rule_ids == ([ThreadLeak.id] if expected else [])


@pytest.mark.parametrize(("rate", "expected"), [(2.1, True), (1.9, False)])
def test_a_file_leak_needs_a_minimum_rate(rate: float, expected: bool) -> None:
    assert sleeper(growth={"open_files": rate}).rule_ids == ([FileLeak.id] if expected else [])


@pytest.mark.parametrize(("seconds", "expected"), [(16, True), (15, False)])
def test_a_file_leak_must_outlast_the_warm_up(seconds: int, expected: bool) -> None:
    assert sleeper(seconds, growth={"open_files": 9}).matches(FileLeak) is expected


@pytest.mark.parametrize(("waiting_per_second", "expected"), [(9, False), (5, True)])
def test_the_connections_of_waiting_clients_are_no_file_leak(
    waiting_per_second: int, expected: bool
) -> None:
    scenario = Scenario()
    for second in range(SECONDS):
        files, clients = 20 + 9 * second, waiting_per_second * second
        scenario.process(
            SLEEPING, open_files=files, slow_clients=clients, since=second, until=second + 1
        )
    assert scenario.matches(FileLeak) is expected


@given(st.lists(st.integers(20, 80), min_size=SECONDS, max_size=SECONDS))
def test_open_files_that_return_to_their_minimum_are_no_leak(counts: list[int]) -> None:
    scenario = Scenario()
    for second, files in enumerate(counts):
        is_quiet = second % 10 == 0
        scenario.process(
            SLEEPING, open_files=min(counts) if is_quiet else files, since=second, until=second + 1
        )
    assert scenario.rule_ids == []


def test_files_that_the_garbage_collector_has_closed_once_are_no_leak() -> None:
    scenario = Scenario()
    for second in range(SECONDS):
        files = 10 + 50 * second if second < 3 else 12 + 4 * (second - 3)
        scenario.process(SLEEPING, open_files=files, since=second, until=second + 1)
    assert scenario.rule_ids == []
