"""The diagnosis describes the hot path, also for a command that has run to its end."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from kvtop.diagnosis.context import LibraryCalls
from kvtop.diagnosis.diagnoser import Diagnoser
from kvtop.diagnosis.rules.cpu import CpuHotspot, FlatProfile, SlowImport
from kvtop.diagnosis.rules.host import HostCpuSaturated
from kvtop.model.events import CommandExit, SourceExcerpt, TargetsChanged
from kvtop.model.profile.frames import managed_frame
from tests.diagnosis.command_run import CommandRun
from tests.diagnosis.scenario import RUNNING, SCOPE, Scenario, cpu_bound
from tests.diagnosis.stacks import app, package

FIND = package("find", "schema/rules.py")


def exited(scenario: Scenario) -> Scenario:
    end = float(scenario.seconds)
    return scenario.event(TargetsChanged(end, ())).event(CommandExit(end, 0.0, 0, end, 0.0, cpus=2))


def in_package() -> Scenario:
    return cpu_bound().cpu_samples(700, app("check", 4), FIND).cpu_samples(300, app("check", 5))


def test_the_headline_names_the_packages_function_and_the_evidence_its_caller() -> None:
    finding = in_package().first
    assert "find (rules.py:9)" in finding.headline and "check (shop.py:4)" in finding.detail
    assert [(step.symbol, step.line) for step in finding.hot_path] == [("check", 4), ("find", 9)]


def test_the_function_of_the_headline_is_the_first_row_of_the_table() -> None:
    diagnoser = Diagnoser(in_package().state)
    [finding] = diagnoser.diagnosis(SCOPE).findings
    assert finding.function == diagnoser.cpu_functions(SCOPE).functions[0]


def test_a_function_that_many_modules_call_is_one_finding() -> None:
    scenario = cpu_bound()
    for number in range(10):
        scenario.cpu_samples(100, replace(app("<module>"), file=f"/srv/test_{number}.py"), FIND)
    [finding] = scenario.diagnose().findings
    assert finding.function is not None and finding.function.frame == FIND.function


def test_a_function_whose_name_starts_with_a_bracket_is_named() -> None:
    function = cpu_bound().cpu_samples(900, "JS:*[Symbol.iterator] /srv/a.js:3:1 x").first.function
    assert function is not None and function.symbol == "[Symbol.iterator]"


def test_a_slow_import_is_named_by_its_module_and_its_hot_function() -> None:
    importlib = managed_frame("_call_with_frames_removed", "<frozen importlib._bootstrap>")
    stack = app("<module>"), importlib, package("<module>", "schema/rules.py"), FIND
    finding = cpu_bound().cpu_samples(900, *stack).first
    assert finding.evidence == SlowImport("schema.rules", 1.0, has_hot_function=True)
    assert "import of schema.rules" in finding.headline and "find" in finding.headline


def test_a_command_with_a_flat_profile_gets_its_largest_function() -> None:
    scenario = cpu_bound().cpu_samples(150, app("main"), app("largest"))
    for step in range(10):
        scenario.cpu_samples(85, app("main"), app(f"step_{step}"))
    finding = exited(scenario).first
    assert finding.rule_id == FlatProfile.id and "largest" in finding.headline


def script_with_small_callees(scenario: Scenario) -> Scenario:
    scenario.cpu_samples(250, app("<module>", 17))
    for step in range(6):
        scenario.cpu_samples(125, app("<module>", 19), app(f"step_{step}"))
    return scenario


def test_the_top_level_of_a_script_is_blamed_only_for_its_self_time() -> None:
    finding = script_with_small_callees(cpu_bound()).first
    assert finding.headline == "<module> (shop.py:17) uses 25% of CPU time itself"
    assert "callee" not in finding.detail
    assert finding.cost == pytest.approx(0.25)


def test_host_saturation_outranks_a_top_level_that_mostly_calls_others() -> None:
    scenario = Scenario(busy_cores=2.0).process(RUNNING, cpu=0.3, runnable=0.7)
    assert script_with_small_callees(scenario).first.rule_id == HostCpuSaturated.id


def test_host_saturation_comes_after_the_function_of_a_command() -> None:
    scenario = Scenario(busy_cores=2.0).process(RUNNING, cpu=0.1, runnable=0.9)
    scenario.cpu_samples(900, app("build_csv"))
    assert exited(scenario).rule_ids == [CpuHotspot.id, HostCpuSaturated.id]


def test_a_command_that_exits_before_the_first_poll_is_diagnosed_from_its_samples() -> None:
    finding = (
        CommandRun("app", is_traced=False).runs(0.3, app("check", 4), FIND).diagnose().findings[0]
    )
    assert "find" in finding.headline and "30 samples" in finding.detail


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("yield from child.find()", LibraryCalls()),
        ("pattern.search(text)", LibraryCalls(("pattern.search",))),
    ],
    ids=["recursion", "C function"],
)
def test_the_call_in_the_hot_line_is_named_unless_it_has_frames_itself(
    line: str, expected: LibraryCalls
) -> None:
    scenario = in_package().event(SourceExcerpt(0.0, FIND.file, ((FIND.line, line),), ()))
    assert scenario.context.calls == expected


def test_a_call_that_only_the_source_shows_is_not_said_to_take_the_time() -> None:
    line = "if item not in seen: seen.append(item)"

    finding = in_package().event(SourceExcerpt(0.0, FIND.file, ((FIND.line, line),), ())).first

    assert "Its hottest line calls seen.append." in finding.detail
    assert "Most of that" not in finding.detail


@pytest.mark.parametrize(("samples", "expected"), [(510, True), (490, False)])
def test_an_extensions_function_is_named_if_it_has_most_of_the_time(
    samples: int, expected: bool
) -> None:
    scenario = cpu_bound().cpu_samples(samples, app("check", 4), FIND, "scan _fast.abi3.so")
    finding = scenario.cpu_samples(1000 - samples, app("check", 4), FIND).first
    assert finding.headline.startswith("find ")
    assert ("native function scan (_fast.abi3.so)" in finding.detail) is expected
