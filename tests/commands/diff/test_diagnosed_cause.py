"""The first line of a comparison names the same cause as the diagnosis of its slower side."""

from __future__ import annotations

from collections.abc import Sequence

import pytest
from msgspec.structs import replace

from kvtop.analysis.functions.app_frames import AppFunction
from kvtop.commands.diff.comparison import Comparison, compare
from kvtop.commands.diff.findings import diff_findings
from kvtop.commands.diff.headline import headline
from kvtop.commands.diff.model import Pair
from kvtop.commands.diff.text import comparison_blocks
from kvtop.diagnosis.model import Finding, Kind, OutlineRow, Severity
from kvtop.model.profile.frames import managed_frame
from kvtop.model.profile.stacks import StackTable
from kvtop.report.text import write_text
from tests.commands.diff.runs import Service

FAST = Service(latency=0.010)
SLOW = Service(latency=0.050, cpu={"parse": 0.002, "render": 0.012})
THROTTLED = Finding("cpu-throttled", Kind.CPU_LIMIT, Severity.WARNING, "CPU throttled at 0.5 cores")


def finding_in(name: str) -> Finding:
    function = AppFunction(managed_frame(name, "/srv/shop.py", 0), "/srv/shop.py", 7)
    cause = f"GET /: 80% in {name} (shop.py:7)"
    title = "GET / takes 50 ms"
    return Finding("lock", Kind.LOCK, Severity.WARNING, title, function=function, cause=cause)


def compared(
    before: Service, old_findings: Sequence[Finding], after: Service, new: Sequence[Finding]
) -> Comparison:
    table = StackTable()
    old_run = replace(before.run(table), findings=old_findings)
    return compare(Pair([old_run], [replace(after.run(table), findings=new)], table))


def test_a_cure_names_the_cause_that_the_old_run_had() -> None:
    line = headline(compared(SLOW, [finding_in("save")], FAST, []))

    assert line.endswith("; cause in the old run: GET /: 80% in save (shop.py:7)")


def test_the_diagnosis_does_not_displace_what_the_tables_show_was_saved() -> None:
    line = headline(compared(SLOW, [finding_in("save")], FAST, []))

    assert "; render (shop.py) saved 10 ms of CPU per request; cause in the old run" in line


def test_a_little_cpu_time_does_not_explain_a_long_wait() -> None:
    waiting = Service(2, latency=0.400, cpu={"parse": 0.002, "render": 0.012})

    assert "render" not in headline(compared(waiting, [], Service(2), []))


def test_a_regression_names_a_limit_that_only_the_new_run_reaches() -> None:
    line = headline(compared(FAST, [], SLOW, [THROTTLED]))

    assert line.endswith("; cause in the new run: CPU throttled at 0.5 cores")


def test_the_finding_about_a_regression_has_the_diagnosed_function() -> None:
    *_, finding = diff_findings(compared(FAST, [], SLOW, [finding_in("save")]))

    assert finding.function is not None and finding.function.symbol == "save"


@pytest.mark.parametrize(("new_seconds", "expected"), [(0.005, True), (0.04, False)])
def test_without_any_other_cause_a_common_one_is_named_if_it_has_shrunk(
    new_seconds: float, expected: bool
) -> None:
    def taking(seconds: float) -> Finding:
        row = OutlineRow("", "", ("save (shop.py:7)",), seconds=seconds)
        return replace(finding_in("save"), outline=(row,))

    line = headline(compared(Service(latency=0.050), [taking(0.04)], FAST, [taking(new_seconds)]))

    assert ("cause in the old run" in line) is expected


def test_a_cause_that_both_runs_have_does_not_explain_their_difference() -> None:
    line = headline(compared(SLOW, [finding_in("parse")], FAST, [finding_in("parse")]))

    assert "render" in line and "parse" not in line


def test_a_function_on_which_both_agree_keeps_its_measured_change() -> None:
    line = headline(compared(SLOW, [THROTTLED, finding_in("render")], FAST, []))

    assert line.endswith("render (shop.py) saved 10 ms of CPU per request")


def test_the_explanation_of_the_measured_function_is_added_although_both_runs_name_it() -> None:
    faults = replace(finding_in("render"), cause="GET /: 80% in render (shop.py:7); page faults")

    line = headline(compared(SLOW, [THROTTLED, faults], FAST, [finding_in("render")]))

    assert line.endswith("saved 10 ms of CPU per request; cause in the old run: page faults")


def test_a_busy_host_is_not_the_cause_of_what_a_function_saved() -> None:
    saturated = Finding("host-busy", Kind.CPU_WAIT, Severity.WARNING, "Host CPUs are saturated")

    assert "saturated" not in headline(compared(SLOW, [saturated], FAST, []))


def test_a_cause_is_named_although_the_functions_cannot_be_compared() -> None:
    pair = compared(SLOW, [finding_in("save")], FAST, []).pair

    assert "in save" in headline(compare(replace(pair, unsymbolized=(0.0, 0.5))))


def test_a_small_change_is_not_blamed_on_the_largest_cost() -> None:
    slightly_slower = Service(latency=0.013, cpu={"parse": 0.002, "render": 0.004})

    line = headline(compared(FAST, [], slightly_slower, [finding_in("save")]))

    assert line.startswith("Worse") and "render" in line and "save" not in line


def test_an_unknown_cause_is_not_given_as_the_cause() -> None:
    unknown = Finding("cluster-slow", Kind.CLUSTER, Severity.WARNING, "The cause is unknown")

    assert "unknown" not in headline(compared(FAST, [], SLOW, [unknown]))


@pytest.mark.parametrize(
    "cause",
    [
        pytest.param("GET /: 60% waiting; the worker is in render → step", id="the same function"),
        pytest.param("GET /: 60% in " + " → ".join(["Catalog.count_facets"] * 5), id="too long"),
    ],
)
def test_a_diagnosis_that_would_crowd_the_first_line_gets_its_own(cause: str) -> None:
    comparison = compared(SLOW, [replace(finding_in("save"), cause=cause)], FAST, [])

    first, second, *_ = write_text(comparison_blocks(comparison, 10, False), 200).splitlines()

    assert first.endswith("; render (shop.py) saved 10 ms of CPU per request.")
    assert second == f"The cause in the old run: {cause}."
