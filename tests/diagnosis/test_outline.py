"""The diagnosis says where the time goes, also for a command that has run to its end."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from kvtop.model.events import CommandExit, TargetsChanged
from kvtop.model.profile.frames import javascript_frame, managed_frame, v8_builtin_frame
from tests.diagnosis.command_run import CommandRun
from tests.diagnosis.scenario import RUNNING, Scenario, cpu_bound, rows
from tests.diagnosis.stacks import app, package

FIND = package("find", "schema/rules.py")


def exited(scenario: Scenario) -> Scenario:
    end = float(scenario.seconds)
    return scenario.event(TargetsChanged(end, ())).event(CommandExit(end, 0.0, 0, end, 0.0, cpus=2))


def in_package() -> Scenario:
    return cpu_bound().cpu_samples(700, app("check", 4), FIND).cpu_samples(300, app("check", 5))


def test_the_headline_names_the_caller_of_a_package_and_its_function() -> None:
    finding = in_package().first
    assert finding.headline == "check (shop.py:4) → find uses 70% of CPU time"
    assert rows(finding) == ["100% └ check (shop.py:4)", "70%   └ find (schema/rules.py:9)"]


def test_a_function_that_many_modules_call_is_one_finding() -> None:
    scenario = cpu_bound()
    for number in range(10):
        scenario.cpu_samples(100, replace(app("<module>"), file=f"/srv/test_{number}.py"), FIND)
    [finding] = scenario.diagnose().findings
    assert finding.function is not None and finding.function.frame == FIND.function


def test_a_function_whose_name_starts_with_a_bracket_is_named() -> None:
    function = cpu_bound().cpu_samples(900, "JS:*[Symbol.iterator] /srv/a.js:3:1 x").first.function
    assert function is not None and function.symbol == "[Symbol.iterator]"


def test_a_callback_of_v8_without_a_name_has_no_row() -> None:
    caller = javascript_frame("save", "/srv/shop.js", 3)
    scenario = cpu_bound().cpu_samples(500, caller, v8_builtin_frame("")).cpu_samples(500, caller)
    assert "node:v8" not in scenario.first.text


def test_a_slow_import_is_named_by_its_module_and_its_hot_function() -> None:
    importlib = managed_frame("_call_with_frames_removed", "<frozen importlib._bootstrap>")
    stack = app("<module>"), importlib, package("<module>", "schema/rules.py"), FIND
    finding = cpu_bound().cpu_samples(900, *stack).first
    assert finding.rule_id == "slow-import"
    assert "import schema.rules" in finding.headline and "find" in finding.headline


def test_an_import_that_searches_a_long_path_names_its_system_call() -> None:
    importlib = managed_frame("_call_with_frames_removed", "<frozen importlib._bootstrap>")
    kernel = "do_syscall_64 [kernel.kallsyms]", "__x64_sys_openat [kernel.kallsyms]"
    stack = app("<module>"), importlib, package("<module>", "schema/rules.py"), FIND, *kernel
    finding = cpu_bound().cpu_samples(900, *stack).first
    assert finding.rule_id == "slow-import"
    assert finding.headline.endswith("mostly system calls, above all openat")


def test_a_command_with_a_flat_profile_gets_its_largest_function() -> None:
    scenario = cpu_bound().cpu_samples(150, app("main"), app("largest"))
    for step in range(10):
        scenario.cpu_samples(85, app("main"), app(f"step_{step}"))
    finding = exited(scenario).first
    assert finding.rule_id == "flat-profile" and "No single part" in finding.headline
    assert "largest" in finding.outline[0].text


def script_with_small_callees(scenario: Scenario) -> Scenario:
    scenario.cpu_samples(250, app("<module>", 17))
    for step in range(6):
        scenario.cpu_samples(125, app("<module>", 19), app(f"step_{step}"))
    return scenario


def test_the_top_level_of_a_script_is_blamed_only_for_its_self_time() -> None:
    finding = script_with_small_callees(cpu_bound()).cpu_samples(875, app("<module>", 17)).first
    assert finding.headline == "shop.py:17 uses 60% of CPU time itself"


@pytest.mark.parametrize("own", [3, 150])
def test_an_import_has_its_whole_share_whatever_its_self_time(own: int) -> None:
    importlib = managed_frame("_call_with_frames_removed", "<frozen importlib._bootstrap>")
    worker = package("perform", "jobs/worker.py")
    importing = worker, importlib, managed_frame("<module>", "/srv/invoices.py", 3)
    scenario = cpu_bound().cpu_samples(own, *importing).cpu_samples(100, worker)
    for name in "orm", "http", "templates":
        module = package("<module>", f"{name}/__init__.py")
        scenario.cpu_samples((900 - own) // 3, *importing, importlib, module)

    assert scenario.headline == "import invoices uses 90% of CPU time"


def test_a_top_level_that_mostly_calls_others_is_not_blamed() -> None:
    assert script_with_small_callees(cpu_bound()).rule_ids == []


def test_host_saturation_outranks_a_top_level_that_mostly_calls_others() -> None:
    scenario = Scenario(busy_cores=2.0).process(RUNNING, cpu=0.3, runnable=0.7)
    assert script_with_small_callees(scenario).first.rule_id == "host-cpu-saturated"


def test_host_saturation_comes_after_the_function_of_a_command() -> None:
    scenario = Scenario(busy_cores=2.0).process(RUNNING, cpu=0.1, runnable=0.9)
    scenario.cpu_samples(900, app("build_csv"))
    assert exited(scenario).rule_ids == ["cpu-hotspot", "host-cpu-saturated"]


def test_a_command_that_exits_before_the_first_poll_is_diagnosed_from_its_samples() -> None:
    finding = (
        CommandRun("app", is_traced=False).runs(0.3, app("check", 4), FIND).diagnose().findings[0]
    )
    assert "check" in finding.headline and "few samples" in finding.detail


@pytest.mark.parametrize(("samples", "expected"), [(110, True), (90, False)])
def test_an_extensions_function_is_named_if_it_has_a_tenth_of_the_time(
    samples: int, expected: bool
) -> None:
    scenario = cpu_bound().cpu_samples(samples, app("check", 4), FIND, "scan _fast.abi3.so")
    finding = scenario.cpu_samples(1000 - samples, app("check", 4), FIND).first
    assert finding.headline.startswith("check ")
    assert ("scan (_fast" in finding.text) is expected


def test_a_stripped_program_gets_the_names_of_its_library() -> None:
    scenario = cpu_bound().cpu_samples(900, "[unknown] shop", "price_of libshop.so.2")
    assert scenario.first.headline == "price_of (libshop) uses 100% of CPU time"
