"""What the diagnosis says about Go's runtime, and about the C code that a Go program calls."""

from __future__ import annotations

from kvtop.model.events import KernelState
from kvtop.model.profile.frames import Frame, FrameKind, make_frame
from tests.diagnosis.command_run import ROOT, CommandRun
from tests.diagnosis.scenario import PID, RUNNING, Scenario

SYSMON = tuple(
    make_frame(f"runtime.{name}", "shop") for name in ("mstart", "mstart1", "sysmon", "usleep")
)
C_FUNCTION = "sqlite3VdbeExec libsqlite3.so.0"
MISSING = "The Go callers of this C code are missing"


def test_a_command_does_not_wait_for_the_sleep_of_the_system_monitor() -> None:
    run = CommandRun("shop").waits(5, KernelState.FUTEX, make_frame("runtime.futex", "shop"))
    run.thread(ROOT + 1).waits(4.9, KernelState.SLEEP, *SYSMON)
    assert not any("sleep" in row for row in run.parts())


def test_the_cpu_time_of_the_system_monitor_is_not_named_after_its_sleep() -> None:
    text = Scenario().process(RUNNING, cpu=1).cpu_samples(900, *SYSMON).text
    assert "runtime.sysmon" in text and "usleep" not in text


def go_program() -> Scenario:
    scenario = Scenario().process(RUNNING, {}, cpu=0.5)
    return scenario.waits(1, KernelState.SLEEP, *SYSMON, tid=PID + 1)


def test_c_code_without_its_go_callers_says_so() -> None:
    assert MISSING in go_program().cpu_samples(900, C_FUNCTION).text


def test_c_code_with_its_go_callers_has_no_note() -> None:
    stack = "runtime.goexit shop", "main.query shop", C_FUNCTION
    assert MISSING not in go_program().cpu_samples(900, *stack).text


def test_a_c_program_has_no_go_callers_to_miss() -> None:
    assert MISSING not in Scenario().process(RUNNING, cpu=1).cpu_samples(900, C_FUNCTION).text


def test_c_code_in_the_preamble_of_a_go_file_is_no_go_caller() -> None:
    in_preamble = Frame("sort_rows", "shop", FrameKind.NATIVE, "/srv/shop.go", 14, language="go")
    assert MISSING in go_program().cpu_samples(900, in_preamble).text


def test_the_caller_of_a_cgo_stub_is_named_instead_of_the_stub() -> None:
    caller = Frame("main.rank", "shop", FrameKind.NATIVE, "/srv/main.go", 20)
    stub = Frame("main._Cfunc_score", "shop", FrameKind.NATIVE, "_cgo_gotypes.go", 46)
    scenario = Scenario().process(RUNNING, cpu=1).cpu_samples(900, caller, stub, "sin libm.so.6")
    function = scenario.diagnose().shown[0].function
    assert function is not None and function.symbol == "main.rank"
    assert "_Cfunc_score" in scenario.diagnose().shown[0].headline


def test_a_function_has_its_total_of_perf_top_although_the_scheduler_ran_on_its_stack() -> None:
    stack = "runtime.goexit shop", "main.relay shop"
    scheduler = (f"runtime.{name} shop" for name in ("selectgo", "mcall", "schedule", "futex"))
    scenario = Scenario().process(RUNNING, cpu=1).cpu_samples(600, *stack)
    scenario.cpu_samples(80, *stack, *scheduler)
    finding = scenario.cpu_samples(320, "runtime.goexit shop", "main.parse shop").first

    assert finding.headline == "main.relay uses 68% of CPU time"
    assert finding.outline[1].amount == "68%"
