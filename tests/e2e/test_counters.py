"""kvtop gives the same answers without hardware counters, with ordinary and with hybrid ones."""

from __future__ import annotations

import json
import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from kvtop.report.schemas import REPORT
from tests.collectors.helpers import compiled, kvtop, processes, sampled_name
from tests.counters import Counters, imitate, needs_imitated_counters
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


def sampled_event(counters: Counters) -> str:
    return sampled_name("cpu-clock" if counters is Counters.NONE else "cycles")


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

    assert list(report["profile"]["events"]) == [sampled_event(counters)]
    assert shares(report) == SHARES


@pytest.mark.parametrize(
    "counters",
    [Counters.NONE, Counters.ORDINARY, Counters.HYBRID],
    indirect=True,
)
def test_a_command_has_its_hot_line_and_all_samples(counters: Counters, program: Path) -> None:
    report = report_of("--once", "--json", "--full", "--", program, "3")

    assert list(report["profile"]["events"]) == [sampled_event(counters)]
    assert shares(report) == SHARES
    assert any(HOT_LINE in finding["text"] for finding in report["findings"])


@pytest.mark.parametrize("counters", [Counters.ORDINARY, Counters.HYBRID], indirect=True)
def test_stat_counts_each_event_once(counters: Counters, program: Path) -> None:
    report = report_of("stat", "--json", "--full", "--", program, "2")

    totals = {total["event"]: total["value"] for total in report["totals"]}
    nanoseconds = pytest.approx(totals["task-clock"] * 1e6, rel=0.05)
    assert {event: totals[event] for event in HARDWARE_EVENTS} == dict.fromkeys(
        HARDWARE_EVENTS, nanoseconds
    )


@pytest.mark.parametrize("counters", [Counters.NONE], indirect=True)
def test_stat_without_counters_has_only_the_software_events(
    counters: Counters, program: Path
) -> None:
    report = report_of("stat", "--json", "--full", "--", program, "1")

    events = {total["event"] for total in report["totals"]}
    assert "task-clock" in events and events.isdisjoint(HARDWARE_EVENTS)


@pytest.mark.slow
def test_the_demo_is_sampled_and_counted(counters: Counters) -> None:
    def is_complete(reports: list[Report]) -> bool:
        counted = {counter["label"] for counter in reports[-1]["counters"] if counter["value"]}
        return has_enough_samples(reports) and {"node0", "node1", "node2"} <= counted

    report = reports_until(is_complete)[-1]

    assert list(report["profile"]["events"]) == [sampled_event(counters)]
    counted = {counter["event"] for counter in report["counters"] if counter["value"]}
    assert counted & HARDWARE_EVENTS == (set() if counters is Counters.NONE else HARDWARE_EVENTS)


@pytest.mark.slow
def test_doctor_names_the_missing_counters(counters: Counters) -> None:
    checks = json.loads(kvtop("doctor", "--json").stdout)["checks"]

    (detail,) = (check["detail"] for check in checks if check["name"] == "hardware")
    missing = "not supported by this machine: cycles, cache-misses, branch-misses"
    assert detail == missing if counters is Counters.NONE else "not supported" not in detail
