"""Tests the rules for a process's resource limits and leaks."""

from __future__ import annotations

from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvtop.diagnosis.decision_table import RuleLog
from kvtop.diagnosis.limits import host_limits, process_limits
from kvtop.diagnosis.searches.memory import rise_of_memory
from kvtop.model.profile.scope import Scope, WindowStart
from tests.diagnosis.checked import MB, matches, sentences_of, sleeper, snapshot_of
from tests.diagnosis.scenario import IN_EPOLL, PID, RUNNING, SECONDS, SERVER, SLEEPING, Scenario
from tests.diagnosis.stacks import app


def test_throttling_is_reported_instead_of_host_saturation() -> None:
    scenario = Scenario(busy_cores=2.0).process(
        RUNNING, cpu=0.2, runnable=0.8, throttled_seconds=1.0, quota_cores=0.2
    )
    scenario.cpu_samples(600, app("main"), app("build_csv", 11))
    assert scenario.rule_ids == ["cpu-throttled", "cpu-hotspot"]
    assert scenario.first.headline == "CPU throttled at a limit of 0.2 cores"
    assert "waits for a CPU 80% of the time" in scenario.first.detail
    assert not matches(scenario, "host-cpu-saturated")


@pytest.mark.parametrize(("share", "expected"), [(0.11, True), (0.09, False)])
def test_brief_throttling_is_not_reported(share: float, expected: bool) -> None:
    scenario = sleeper(runnable=0.05, throttled_seconds=share, quota_cores=1)
    assert matches(scenario, "cpu-throttled") is expected


@pytest.mark.parametrize(("runnable", "expected"), [(0.011, True), (0.009, False)])
def test_a_process_is_throttled_only_if_it_waits_itself(runnable: float, expected: bool) -> None:
    scenario = sleeper(runnable=runnable, throttled_seconds=1.0, quota_cores=0.2)
    assert matches(scenario, "cpu-throttled") is expected


@pytest.mark.parametrize(
    ("busy_cores", "cpu", "fields", "expected"),
    [
        pytest.param(1.0, 0.5, {"allowed_cpus": 1}, True, id="another CPU is idle"),
        pytest.param(2.0, 0.9, {"allowed_cpus": 1}, True, id="it fills its CPU"),
        pytest.param(2.0, 0.3, {"allowed_cpus": 1}, False, id="others fill all CPUs"),
        pytest.param(1.0, 0.5, {}, False, id="not confined"),
        pytest.param(1.0, 0.5, {"allowed_cpus": 1, "throttled_seconds": 1}, False, id="a quota"),
    ],
)
def test_a_wait_for_a_cpu_is_blamed_on_the_affinity_if_more_cpus_would_help(
    busy_cores: float, cpu: float, fields: dict[str, Any], expected: bool
) -> None:
    scenario = Scenario(busy_cores=busy_cores).process(RUNNING, cpu=cpu, runnable=0.6, **fields)
    assert ("cpu-confined" in scenario.rule_ids) is expected


def test_a_cgroup_above_memory_high_is_reported_without_major_faults() -> None:
    assert sleeper(exceeded_high=100 * MB).first.headline == "Memory limit of 100 MB exceeded"


def test_a_quota_that_has_been_raised_is_not_the_one_that_throttled() -> None:
    scenario = Scenario(30).process(
        RUNNING, cpu=0.2, runnable=0.8, throttled_seconds=1.0, quota_cores=0.2, until=20
    )
    scenario.process(RUNNING, cpu=1.0, quota_cores=1.9, since=20)

    assert scenario.first.headline == "CPU throttled at a limit of 0.2 cores"


@pytest.mark.parametrize(("delayed_polls", "expected"), [(5, True), (4, False)])
def test_nagle_must_delay_half_of_the_responses(delayed_polls: int, expected: bool) -> None:
    scenario = Scenario().process(IN_EPOLL, polls=10, nagle_delays=delayed_polls)
    assert scenario.rule_ids == (["nagle-responses"] if expected else [])


@pytest.mark.parametrize(("rate", "expected"), [(1.1, True), (0.9, False)])
def test_dropped_connections_need_a_minimum_rate(rate: float, expected: bool) -> None:
    text = sentences_of(
        Scenario().process(IN_EPOLL, dropped_connections=rate), "listen-backlog-full"
    )
    assert "1.1 connections dropped" in text if expected else not text


@pytest.mark.parametrize(("faults", "expected"), [(200, True), (199, False)])
def test_a_full_cgroup_must_cause_major_faults(faults: int, expected: bool) -> None:
    text = sentences_of(sleeper(major_faults=faults, reached_limit=100 * MB), "memory-limit")
    assert "100 MB reached. The process rereads 200 " in text if expected else not text


def test_major_faults_below_the_memory_limit_are_not_reported() -> None:
    assert sleeper(major_faults=6400).rule_ids == []


@pytest.mark.parametrize(("files", "expected"), [(991, True), (989, False)])
def test_the_file_limit_must_be_nearly_reached(files: int, expected: bool) -> None:
    assert sleeper(open_files=files, max_open_files=1000).rule_ids == (
        ["file-limit"] if expected else []
    )


@pytest.mark.parametrize("limit", [-1, None], ids=["unlimited", "unknown"])
def test_open_files_without_a_limit_are_not_reported(limit: int | None) -> None:
    assert sleeper(open_files=100, max_open_files=limit).rule_ids == []


@pytest.mark.parametrize(("rate", "expected"), [(2.1, True), (1.9, False)])
def test_a_thread_leak_needs_a_minimum_rate(rate: float, expected: bool) -> None:
    assert sleeper(growth={"thread_count": rate}).rule_ids == (["thread-leak"] if expected else [])


@pytest.mark.parametrize(("rate", "expected"), [(2.1, True), (1.9, False)])
def test_a_file_leak_needs_a_minimum_rate(rate: float, expected: bool) -> None:
    assert sleeper(growth={"open_files": rate}).rule_ids == (["file-leak"] if expected else [])


@pytest.mark.parametrize(("seconds", "expected"), [(16, True), (15, False)])
def test_a_file_leak_must_outlast_the_warm_up(seconds: int, expected: bool) -> None:
    assert matches(sleeper(seconds, growth={"open_files": 9}), "file-leak") is expected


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
    assert matches(scenario, "file-leak") is expected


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


def php_server(compile_share: float, cpu_per_worker: float) -> Scenario:
    """Return php-fpm with an idle parent and two workers."""
    scenario = Scenario().process(IN_EPOLL, label=f"php-fpm({PID})", **SERVER)
    compiling = round(100 * compile_share)
    for pid in (PID + 1, PID + 2):
        scenario.process(IN_EPOLL, cpu=cpu_per_worker, pid=pid, label=f"php-fpm({pid})", **SERVER)
        scenario.cpu_samples(compiling, "execute_ex php-fpm8.2", "zendparse php-fpm8.2", pid=pid)
        scenario.cpu_samples(100 - compiling, "execute_ex php-fpm8.2", pid=pid)
    return scenario


@pytest.mark.parametrize("cpu_per_worker", [0.1, 0.95], ids=["capacity left", "saturated"])
def test_php_that_keeps_compiling_gets_one_finding_for_all_workers(cpu_per_worker: float) -> None:
    findings = php_server(0.8, cpu_per_worker).diagnose().findings

    assert findings[0].headline == f"php-fpm({PID}): Compiling PHP files uses 80% of CPU time"
    assert [finding.rule_id for finding in findings].count("php-recompiling") == 1


@pytest.mark.parametrize(("share", "expected"), [(0.31, True), (0.29, False)])
def test_compiling_php_needs_a_minimum_share(share: float, expected: bool) -> None:
    assert matches(php_server(share, 0.1), "php-recompiling") is expected


@pytest.mark.parametrize(("cpu_per_worker", "expected"), [(0.03, True), (0.02, False)])
def test_compiling_php_needs_a_minimum_of_cpu_use(cpu_per_worker: float, expected: bool) -> None:
    assert matches(php_server(0.8, cpu_per_worker), "php-recompiling") is expected


def test_processes_that_share_a_limit_get_one_finding_about_the_busiest() -> None:
    throttled: dict[str, Any] = {"runnable": 0.3, "throttled_seconds": 0.5, "quota_cores": 1}
    scenario = sleeper(**throttled).process(RUNNING, cpu=0.5, pid=9, label="worker", **throttled)

    [finding] = process_limits(snapshot_of(scenario), RuleLog())

    assert (finding.headline, finding.pid) == ("worker: CPU throttled at a limit of 1 core", 9)


def test_a_file_leak_that_has_reached_the_limit_is_one_finding() -> None:
    assert sleeper(open_files=0, growth={"open_files": 10}, max_open_files=300).rule_ids == [
        "file-limit"
    ]


def test_a_command_that_ends_before_its_first_reading_has_no_limits() -> None:
    snapshot = snapshot_of(Scenario(busy_cores=2.0))
    assert process_limits(snapshot, RuleLog()) + host_limits(snapshot, RuleLog()) == []
    assert rise_of_memory(snapshot) == ""


def test_growth_is_also_measured_before_the_last_change() -> None:
    since = WindowStart(SECONDS - 5.0, "a restart")
    findings = (
        sleeper(growth={"open_files": 9, "rss": 20 * MB}).diagnose(Scope(since=since)).findings
    )
    assert {finding.rule_id for finding in findings} == {"file-leak", "memory-growth"}
