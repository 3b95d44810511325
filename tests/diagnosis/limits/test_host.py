"""A host that lacks a resource."""

from __future__ import annotations

from typing import Any

import pytest

from kvtop.diagnosis.units import percent
from kvtop.model.events import KernelState, MachineActivity, Overhead
from tests.diagnosis.checked import finding_of, matches, sentences_of
from tests.diagnosis.scenario import RUNNING, Scenario
from tests.diagnosis.stacks import app
from tests.factories.activity import PolledThread


def starved(busy: float = 2.0, cpu: float = 0.3, runnable: float = 0.7, **host: Any) -> Scenario:
    """Return a runnable program on a host with ``busy`` of two CPUs in use."""
    return Scenario(busy_cores=busy, **host).process(RUNNING, cpu=cpu, runnable=runnable)


def client(cpu: float = 0.9, **host: Any) -> Scenario:
    """Return a program that uses the CPU and the network."""
    scenario = Scenario(**{"busy_cores": 2.0, "segment_rate": 90.0, **host})
    return scenario.process(
        {KernelState.RUNNING: 1, KernelState.SLEEP: 19}, cpu=cpu, packets_sent=9
    )


def test_saturation_reports_the_run_queue_delay() -> None:
    assert starved().first.sentences.endswith("waits for a CPU 70% of the time")


@pytest.mark.parametrize(("busy", "expected"), [(1.91, True), (1.89, False)])
def test_saturation_needs_all_cpus_to_be_busy(busy: float, expected: bool) -> None:
    assert starved(busy).rule_ids == (["host-cpu-saturated"] if expected else [])


@pytest.mark.parametrize(("children_cpu", "expected"), [(0.69, True), (0.71, False)])
def test_the_programs_own_children_are_not_neighbors(children_cpu: float, expected: bool) -> None:
    scenario = Scenario(busy_cores=2.0).process(
        RUNNING, cpu=0.3, runnable=0.7, child_processes_cpu_seconds=children_cpu
    )
    assert scenario.rule_ids == (["host-cpu-saturated"] if expected else [])


@pytest.mark.parametrize(("own_percent", "expected"), [(80, True), (85, False)])
def test_kvtop_is_not_a_neighbor(own_percent: int, expected: bool) -> None:
    scenario = starved().event(Overhead(5.0, own_percent, rss=0, perf_cpu_percent=0))
    assert matches(scenario, "host-cpu-saturated") is expected


@pytest.mark.parametrize(("runnable", "expected"), [(0.31, True), (0.29, False)])
def test_saturation_needs_a_long_run_queue_delay(runnable: float, expected: bool) -> None:
    assert matches(starved(runnable=runnable), "host-cpu-saturated") is expected


@pytest.mark.parametrize(("cores", "expected"), [(0.42, True), (0.38, False)])
def test_only_a_large_neighbor_is_named(cores: float, expected: bool) -> None:
    finding = finding_of(
        starved(top_program="mysqld", top_program_cores=cores), "host-cpu-saturated"
    )
    assert finding is not None and ("mysqld" in finding.detail) is expected


def test_a_neighbors_share_leaves_out_the_time_before_it_was_looked_for() -> None:
    scenario = starved(top_program="mysqld", top_program_cores=0.9)
    scenario.state.activity.machine.appendleft(MachineActivity(0.5, 15.0, 2.0, 2))
    assert "70% of the time. Another program, mysqld, uses 45% " in scenario.first.sentences


def test_the_delay_of_short_lived_threads_is_not_saturation() -> None:
    short_lived = PolledThread(0, "others", 0.01, 0.09, 9, ((KernelState.RUNNING, 2),), 0.1)
    scenario = Scenario(busy_cores=2.0).process(RUNNING, cpu=0.9, more_threads=(short_lived,))
    assert not matches(scenario.cpu_samples(900, app("build_csv")), "host-cpu-saturated")


@pytest.mark.parametrize(("stolen", "expected"), [(0.21, True), (0.19, False)])
def test_steal_must_be_a_tenth_of_the_cpu_time(stolen: float, expected: bool) -> None:
    text = sentences_of(client(steal_cores=stolen), "cpu-steal")
    assert text.startswith(f"CPU steal time is {percent(stolen / 2)}") if expected else not text


@pytest.mark.parametrize(("stolen", "expected"), [(0.11, True), (0.09, False)])
def test_steal_on_an_idle_host_is_noise(stolen: float, expected: bool) -> None:
    assert matches(client(busy_cores=0.2, steal_cores=stolen), "cpu-steal") is expected


@pytest.mark.parametrize(("cpu", "expected"), [(0.31, True), (0.29, False)])
def test_steal_matters_only_to_a_program_that_computes(cpu: float, expected: bool) -> None:
    assert matches(client(cpu, steal_cores=0.8), "cpu-steal") is expected


@pytest.mark.parametrize(("pages", "expected"), [(100, True), (99, False)])
def test_swapping_needs_a_minimum_rate(pages: int, expected: bool) -> None:
    text = sentences_of(client(swap_in_rate=pages), "swapping")
    assert "100 pages per second" in text if expected else not text


@pytest.mark.parametrize(("retransmits", "expected"), [(3.0, True), (2.9, False)])
def test_packet_loss_needs_a_minimum_rate(retransmits: float, expected: bool) -> None:
    assert matches(client(retransmit_rate=retransmits), "packet-loss") is expected


@pytest.mark.parametrize(("segments", "expected"), [(590, True), (610, False)])
def test_packet_loss_needs_a_minimum_share(segments: int, expected: bool) -> None:
    text = sentences_of(client(retransmit_rate=12, segment_rate=segments), "packet-loss")
    assert "2% of all segments. 12 segments" in text if expected else not text


@pytest.mark.parametrize(("cpu", "expected"), [(0.9, True), (0.02, False)])
@pytest.mark.parametrize(
    ("rule", "host"),
    [
        ("cpu-steal", {"steal_cores": 0.8}),
        ("swapping", {"swap_in_rate": 2836}),
        ("packet-loss", {"retransmit_rate": 12}),
    ],
)
def test_the_host_is_blamed_only_if_somebody_waits_for_the_program(
    rule: str, host: dict[str, float], cpu: float, expected: bool
) -> None:
    assert client(cpu, **host).rule_ids == ([rule] if expected else [])


def test_a_disk_bound_program_needs_neither_cpus_nor_the_network() -> None:
    scenario = Scenario(segment_rate=90, retransmit_rate=12, steal_cores=0.3).process(
        {KernelState.SYNC: 20}, cpu=0.05
    )
    assert scenario.wall_samples(900, app("sell", 4)).rule_ids == ["fsync"]


def test_processes_that_run_in_turn_do_not_saturate_the_host_together() -> None:
    scenario = Scenario(seconds=24, busy_cores=2.0).process({KernelState.CHILD: 20})
    for pid, since in enumerate(range(0, 24, 6), 900):
        scenario.process(
            RUNNING,
            cpu=0.3,
            runnable=0.7,
            since=since,
            until=since + 6,
            pid=pid,
            label=f"cc1({pid})",
        )
    assert matches(scenario, "host-cpu-saturated")


@pytest.mark.parametrize("is_hidden", [False, True])
def test_the_host_is_not_blamed_for_what_a_hidden_quota_may_cause(is_hidden: bool) -> None:
    scenario = Scenario(busy_cores=2.0).process(
        RUNNING, cpu=0.3, runnable=0.7, is_quota_hidden=is_hidden
    )
    assert matches(scenario, "host-cpu-saturated") is not is_hidden
