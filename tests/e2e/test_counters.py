"""kvtop gives the same answers with any hardware counters or none, and with many CPUs."""

from __future__ import annotations

import json
import os
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from kvtop.collectors.perf.errors import probe
from kvtop.collectors.perf.stat import ALL_TARGETS, PerfStat
from kvtop.model.events import CounterReading, Event, Role, Target
from kvtop.report.schemas import REPORT, STAT
from tests.collectors.helpers import (
    SPIN,
    compiled,
    kvtop,
    of_kind,
    processes,
    running,
    sampled_name,
    until,
)
from tests.counters import Counters, imitate, list_topdown, needs_imitated_counters
from tests.e2e.reports import Report, reports_until
from tests.environment import needs_perf
from tests.schemas import parse_valid

pytestmark = [pytest.mark.live, needs_perf, needs_imitated_counters]

HOT_LINE = "on_first_cpu (changing_cores.c:10)"
SHARES = {"on_first_cpu": pytest.approx(80, abs=12), "on_second_cpu": pytest.approx(20, abs=12)}
HARDWARE_EVENTS = {
    *("cycles", "instructions", "cache-references", "cache-misses", "branches", "branch-misses")
}
ENOUGH_SAMPLES = 200


@pytest.fixture(params=Counters)
def counters(
    request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> Iterator[Counters]:
    """Imitate a processor, and keep all programs on the two CPUs that it has."""
    imitate(request.param, tmp_path, monkeypatch)
    cpus = os.sched_getaffinity(0)
    os.sched_setaffinity(0, {0, 1})
    yield request.param
    os.sched_setaffinity(0, cpus)


@pytest.fixture(scope="module")
def program(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return compiled(tmp_path_factory.mktemp("program"), "changing_cores.c", "-g")


def report_of(*argv: str | Path) -> Report:
    result = kvtop(*argv)
    assert result.returncode == 0, result.stderr
    report: Report = parse_valid(REPORT, result.stdout)
    return report


def shares(report: Report) -> dict[str, float]:
    functions = report["profile"]["functions"]
    return {
        function["symbol"]: function["self_percent"]
        for function in functions
        if function["symbol"] in SHARES
    }


def has_enough_samples(reports: list[Report]) -> bool:
    return bool(reports[-1]["profile"]["samples"] >= ENOUGH_SAMPLES)


@pytest.mark.slow
def test_an_attached_program_has_its_hot_line_and_all_samples(
    counters: Counters, program: Path
) -> None:
    def is_diagnosed(reports: list[Report]) -> bool:
        headlines = [finding["headline"] for finding in reports[-1]["findings"]]
        return has_enough_samples(reports) and any(HOT_LINE in headline for headline in headlines)

    with processes((str(program), "300")) as (process,):
        report = reports_until(is_diagnosed, "--attach", str(process.pid))[-1]

    assert list(report["profile"]["events"]) == [sampled_name("cpu-clock")]
    assert shares(report) == SHARES


@pytest.mark.parametrize(
    "counters",
    [Counters.NONE, Counters.ORDINARY, Counters.HYBRID],
    indirect=True,
)
def test_a_command_has_its_hot_line_and_all_samples(counters: Counters, program: Path) -> None:
    report = report_of("--once", "--json", "--full", "--", program, "3")

    assert list(report["profile"]["events"]) == [sampled_name("cpu-clock")]
    assert shares(report) == SHARES
    assert any(HOT_LINE in finding["text"] for finding in report["findings"])


@pytest.mark.slow
@pytest.mark.parametrize("counters", [Counters.ORDINARY, Counters.HYBRID], indirect=True)
def test_cycles_are_sampled_on_request(counters: Counters, program: Path) -> None:
    report = report_of("--once", "--json", "--full", "-e", "cycles", "--", program, "3")

    assert list(report["profile"]["events"]) == [sampled_name("cycles")]
    assert shares(report) == SHARES


@pytest.mark.parametrize("counters", [Counters.ORDINARY], indirect=True)
def test_stat_prints_the_ratios(counters: Counters, program: Path) -> None:
    result = kvtop("stat", "--", program, "1")

    rows = re.findall(
        r"([\d.]+)%? +(IPC|cache-miss rate|branch-miss rate)", result.stdout + result.stderr
    )
    assert {name: float(value) for value, name in rows} == pytest.approx(
        {"IPC": 1, "cache-miss rate": 100, "branch-miss rate": 100}, rel=0.05
    )


@pytest.mark.parametrize("counters", [Counters.NONE], indirect=True)
def test_the_guides_events_are_accepted_without_counters(counters: Counters) -> None:
    assert kvtop("stat", "-e", "cycles,cache-misses,branch-misses", "--", "true").returncode == 0


@pytest.mark.parametrize(
    ("counters", "has_topdown"),
    [(Counters.NONE, False), (Counters.ORDINARY, True)],
    indirect=["counters"],
)
async def test_the_listed_topdown_events_are_used_only_if_they_can_be_counted(
    counters: Counters, has_topdown: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvtop.collectors.perf.errors._TOPDOWN_IN_SYSFS", list_topdown(tmp_path))

    assert (await probe()).has_topdown is has_topdown


@pytest.fixture
def sixteen_cpus(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "sitecustomize.py").write_text("import os\nos.cpu_count = lambda: 16\n")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)


def counted(report: Report, event: str) -> set[str]:
    """Return the labels for which an event has occurred."""
    readings = (reading for reading in report["counters"] if reading["event"] == event)
    return {reading["label"] for reading in readings if reading["value"]}


@pytest.mark.slow
@pytest.mark.usefixtures("sixteen_cpus")
@pytest.mark.parametrize("counters", [Counters.ORDINARY], indirect=True)
def test_a_large_machine_only_adds_rows_to_an_attached_program(
    counters: Counters, program: Path
) -> None:
    def is_complete(reports: list[Report]) -> bool:
        return has_enough_samples(reports) and bool(counted(reports[-1], "cycles"))

    with processes((str(program), "300")) as (process,):
        report = reports_until(is_complete, "--attach", str(process.pid))[-1]

    assert list(report["profile"]["events"]) == [sampled_name("cpu-clock")]
    assert report["profile"]["stream"]["call_graph"] == "dwarf"
    assert shares(report) == SHARES
    assert counted(report, "task-clock") == counted(report, "cycles")


@pytest.mark.slow
@pytest.mark.usefixtures("sixteen_cpus")
@pytest.mark.parametrize("counters", [Counters.ORDINARY], indirect=True)
def test_a_large_machine_only_adds_rows_to_the_demo(counters: Counters) -> None:
    def is_complete(reports: list[Report]) -> bool:
        labels = counted(reports[-1], "cycles") & counted(reports[-1], "context-switches")
        return bool(reports[-1]["profile"]["samples"]) and {"node0", "node1", "node2"} <= labels

    report = reports_until(is_complete)[-1]

    assert list(report["profile"]["events"]) == [sampled_name("cpu-clock")]


@pytest.mark.parametrize("counters", [Counters.ORDINARY], indirect=True)
async def test_many_workers_share_one_perf_stat(counters: Counters) -> None:
    with processes(SPIN, *[("sleep", "60")] * 7) as workers:
        targets = [Target(f"worker{worker.pid}", worker.pid, Role.OTHER) for worker in workers]
        stat, events = PerfStat(targets, interval=0.1, is_attached=True), list[Event]()

        def labels_with(event: str) -> set[str]:
            readings = of_kind(events, CounterReading)
            return {
                each.label for each in readings if each.event == event and each.value is not None
            }

        async with running(stat, events.append):
            await until(lambda: labels_with("cycles") and len(labels_with("task-clock")) == 8)

            assert len(stat.child_pids) == 1
    assert labels_with("cycles") == {ALL_TARGETS}


@pytest.mark.slow
@pytest.mark.parametrize("counters", [Counters.ORDINARY, Counters.HYBRID], indirect=True)
def test_stat_counts_each_event_once(counters: Counters, program: Path) -> None:
    report = parse_valid(STAT, kvtop("stat", "--json", "--", program, "2").stdout)

    totals = {total["event"]: total["value"] for total in report["totals"]}
    nanoseconds = pytest.approx(totals["task-clock"] * 1e6, rel=0.05)
    assert {event: totals[event] for event in HARDWARE_EVENTS} == dict.fromkeys(
        HARDWARE_EVENTS, nanoseconds
    )


@pytest.mark.parametrize("counters", [Counters.NONE], indirect=True)
def test_stat_without_counters_has_only_the_software_events(
    counters: Counters, program: Path
) -> None:
    report = parse_valid(STAT, kvtop("stat", "--json", "--", program, "1").stdout)

    events = {total["event"] for total in report["totals"]}
    assert "task-clock" in events and events.isdisjoint(HARDWARE_EVENTS)


@pytest.mark.slow
def test_the_demo_is_sampled_and_counted(counters: Counters) -> None:
    def is_complete(reports: list[Report]) -> bool:
        labels = counted(reports[-1], "task-clock")
        return has_enough_samples(reports) and {"node0", "node1", "node2"} <= labels

    report = reports_until(is_complete)[-1]

    assert list(report["profile"]["events"]) == [sampled_name("cpu-clock")]
    events = {counter["event"] for counter in report["counters"] if counter["value"]}
    assert events & HARDWARE_EVENTS == (set() if counters is Counters.NONE else HARDWARE_EVENTS)


@pytest.mark.slow
def test_doctor_names_the_missing_counters(counters: Counters) -> None:
    checks = json.loads(kvtop("doctor", "--json").stdout)["checks"]

    (detail,) = (check["detail"] for check in checks if check["name"] == "hardware")
    missing = "not supported by this machine: cycles, cache-misses, branch-misses"
    assert detail == missing if counters is Counters.NONE else "not supported" not in detail
