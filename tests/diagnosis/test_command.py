"""Tests the breakdown of a command's run time, and the findings that follow from it."""

import dataclasses

import pytest
from msgspec.structs import replace

from kvtop.diagnosis.model import Kind
from kvtop.model.events import (
    KernelState,
    Marker,
    MarkerKind,
    OnFile,
    OnTimer,
    Role,
    Target,
    TargetsChanged,
    ThreadObservations,
    ThreadRename,
)
from kvtop.model.profile.frames import UNSAMPLED_KERNEL, Frame, FrameKind, make_frame
from kvtop.report.sections.command import children_blocks
from kvtop.report.text import write_text
from tests.diagnosis.command_run import ROOT, CommandRun
from tests.diagnosis.stacks import app, stdlib

CHILD, FUTEX, SLEEP = KernelState.CHILD, KernelState.FUTEX, KernelState.SLEEP
WORK, WORK_ROW = app("work", 5), "work (shop.py:5)"
COMPILER_PASS = make_frame("execute_one_pass", "/opt/gcc/cc1plus")
with_and_without_wakers = pytest.mark.parametrize("knows_wakers", [True, False])


def suite() -> CommandRun:
    run = CommandRun("/bin/pytest -q")
    return run.waits(1.5, SLEEP, app("test_retry", 9), app("backoff", 3)).runs(1.0, WORK)


def build(knows_wakers: bool = True) -> CommandRun:
    run = CommandRun("make -j2", knows_wakers)
    run.waits(1, CHILD, waker=20).waits(1, CHILD, waker=21).waits(3, CHILD, waker=30)
    run.process(20, "g++ -c a.cpp").runs(1).process(21, "g++ -c b.cpp", at=1).runs(1)
    run.process(30, "g++ -c parser.cpp").waits(5, CHILD, waker=31)
    return run.process(31, "/opt/gcc/cc1plus parser.cpp", parent=30).runs(5, COMPILER_PASS)


def printed(run: CommandRun) -> list[str]:
    account = run.diagnose().account
    assert account is not None
    return write_text(children_blocks(account)).splitlines()


def test_sleep_and_computation_are_listed_with_their_lines() -> None:
    assert list(suite().parts().items()) == [
        ("sleeping in test_retry → backoff (shop.py:3)", 1.5),
        (f"on CPU in {WORK_ROW}", 1),
    ]


def test_the_first_finding_and_the_summary_have_the_same_headline() -> None:
    diagnosis = suite().diagnose()
    assert diagnosis.summary is not None
    assert diagnosis.summary.headline == (
        "pytest took 2.5 s: 1.5 s sleeping in test_retry → backoff (shop.py:3)"
    )
    assert diagnosis.findings[0].headline == diagnosis.summary.headline
    assert [finding.kind for finding in diagnosis.findings] == [Kind.SLEEP]


def test_a_command_that_was_stopped_has_no_account() -> None:
    assert suite().diagnose(signal="SIGINT").account is None


def test_time_that_nothing_observed_is_a_row() -> None:
    run = CommandRun("app").runs(1, WORK).waits(2, KernelState.UNOBSERVED)
    assert run.parts() == {"not observed": 2, WORK_ROW: 1}


@with_and_without_wakers
def test_a_build_waits_for_its_slow_file_from_that_files_start_on(knows_wakers: bool) -> None:
    assert build(knows_wakers).parts() == {"g++ -c parser.cpp": 5}
    assert printed(build(knows_wakers)) == [
        "WHEN IT RAN",
        "░░░░░░░░············  2 commands like g++ -c a.cpp, in parallel",
        "████████████████████  g++ -c parser.cpp",
    ]


def test_the_summary_of_a_build_names_its_slow_command() -> None:
    summary = build().diagnose().summary
    assert summary is not None
    assert summary.headline.startswith("make took 5 s: 5 s in g++ -c parser.cpp")


def test_the_outline_goes_on_into_a_child_that_computes_in_one_place() -> None:
    summary = build().diagnose().summary
    assert summary is not None
    assert summary.headline.endswith("; 5 s of that is in execute_one_pass")
    assert summary.outline[1].text == "on CPU in execute_one_pass"


def test_a_library_that_has_most_of_a_childs_cpu_time_is_named_whoever_calls_it() -> None:
    main, spin = make_frame("main", "ocr"), make_frame("barrier_wait", "libthreads.so.1")
    run = CommandRun("sh all.sh").waits(10, CHILD).process(20, "ocr page.png")
    for name, seconds in ("recognize", 4), ("segment", 3):
        step = main, make_frame(name, "ocr")
        run.runs(seconds / 2, *step).runs(seconds / 2, *step, spin)
    summary = run.runs(3, spin).diagnose().summary
    assert summary is not None
    assert summary.headline.endswith("; most of its CPU time is in libthreads")


def test_a_function_in_a_child_is_quoted_with_its_own_time() -> None:
    run = CommandRun("sh all.sh").waits(10, CHILD).process(20, "ocr page.png")
    for name, seconds in ("recognize", 4), ("segment", 3):
        run.runs(seconds, make_frame("main", "ocr"), make_frame(name, "ocr"))
    summary = run.runs(3, make_frame("worker", "ocr")).diagnose().summary
    assert summary is not None
    assert summary.headline.endswith("; 4 s of that is in recognize")


def test_a_nested_build_is_explained_by_its_commands() -> None:
    run = CommandRun("sh ci.sh").waits(3, CHILD).process(20, "make").waits(3, CHILD)
    run.process(21, "cc a.c", parent=20).runs(1).process(22, "cc b.c", at=1, parent=20).runs(2)
    assert run.parts() == {"cc b.c": 2, "cc a.c": 1}


def test_a_script_that_ends_with_an_exec_keeps_its_time() -> None:
    run = CommandRun("make").waits(2, CHILD).process(20, "sh wrap.sh").runs(1.99)
    assert run.executes("echo done").runs(0.01).parts() == {"sh wrap.sh": 2}


def test_a_brief_wrapper_is_named_after_what_it_executes() -> None:
    run = CommandRun("make").waits(2, CHILD).process(20, "nice xz").runs(0.01)
    assert run.executes("xz").runs(1.99).parts() == {"xz": 2}


def test_runs_of_one_command_share_a_row_whatever_their_lengths() -> None:
    run = CommandRun("sh loop.sh").waits(10, CHILD)
    for pid, at, seconds in (20, 0, 4), (21, 4, 4), (22, 8, 1), (23, 9, 1):
        run.process(pid, "sort words", at=at).runs(seconds)
    assert run.parts() == {"4 commands like sort words": 10}


def test_many_tiny_children_share_a_row() -> None:
    run = CommandRun("sh loop.sh").waits(1, CHILD)
    for index in range(500):
        run.process(100 + index, "date", at=index / 500).runs(1 / 500)
    assert run.parts() == {"500 commands like date": 1}


@with_and_without_wakers
def test_a_pipeline_is_explained_by_its_slow_stage(knows_wakers: bool) -> None:
    run = CommandRun("sh pipe.sh", knows_wakers).waits(2.01, CHILD, waker=21)
    run.process(20, "xz").runs(2).process(21, "wc").waits(2, KernelState.OTHER, waker=20).runs(0.01)
    assert run.parts() == {"xz": 2}


@with_and_without_wakers
def test_a_producer_that_keeps_ahead_of_its_consumer_gets_no_time(knows_wakers: bool) -> None:
    run = CommandRun("sh pipe.sh", knows_wakers).waits(2, CHILD, waker=20).waits(0.01, CHILD)
    run.process(20, "seq").runs(1).waits(1, KernelState.PIPE, waker=21).process(21, "xz").runs(2.01)
    assert run.parts() == {"xz": 2}


def test_a_command_that_is_over_at_once_is_not_blamed_for_anything() -> None:
    diagnosis = CommandRun("true").runs(0.01, WORK).diagnose()
    assert diagnosis.summary is not None
    assert (diagnosis.summary.headline, diagnosis.findings) == ("true took 10 ms", ())


def test_a_wait_for_a_signal_counts_for_the_child_whose_exit_ends_it() -> None:
    run = CommandRun("timeout 9 sleep 2").waits(2, KernelState.OTHER)
    assert run.process(20, "sleep 2").waits(2, SLEEP).parts() == {"sleep 2": 2}


def test_a_wrapped_program_with_source_lines_gets_its_functions() -> None:
    run = CommandRun("sh start.sh").waits(2, CHILD).process(20, "python3 shop.py").runs(2, WORK)
    assert run.parts() == {WORK_ROW: 2}


def test_workers_that_run_the_same_interpreter_get_their_functions() -> None:
    run = CommandRun("python3 shop.py").waits(2, CHILD)
    run.process(20, "python3 -c spawn").runs(1, WORK)
    run.process(21, "python3 -c spawn", at=1).runs(1, WORK)
    assert run.parts() == {WORK_ROW: 2}


@with_and_without_wakers
def test_a_join_counts_for_the_thread_that_ends_last(knows_wakers: bool) -> None:
    run = CommandRun("app", knows_wakers).waits(2, FUTEX, waker=12).runs(0.01)
    run.thread(11).runs(1, WORK).thread(12).waits(2, SLEEP, app("retry", 2))
    assert run.parts() == {"sleeping in retry (shop.py:2)": 2}


@with_and_without_wakers
def test_forty_idle_threads_change_nothing(knows_wakers: bool) -> None:
    run = CommandRun("app", knows_wakers).waits(2, FUTEX, waker=99).runs(0.02)
    for tid in range(20, 60):
        run.thread(tid).waits(2.005, FUTEX, waker=ROOT)
    run.thread(99).runs(2, WORK).waits(0.01, FUTEX, waker=ROOT)
    assert run.parts() == {WORK_ROW: 2}


def test_a_background_thread_that_is_joined_at_the_end_gets_only_that_wait() -> None:
    run = CommandRun("app").runs(2, WORK).waits(0.4, FUTEX, waker=11).runs(0.01)
    run.thread(11).waits(2.4, SLEEP, app("heartbeat", 2))
    assert run.parts() == {f"on CPU in {WORK_ROW}": 2, "sleeping in heartbeat (shop.py:2)": 0.4}


def napping() -> CommandRun:
    run = CommandRun("app")
    for _ in range(20):
        run.waits(0.1, SLEEP, app("nap", 2), on=OnTimer(0.1))
    return run


def test_short_sleeps_count_for_a_child_that_finishes_meanwhile() -> None:
    run = napping().process(20, "helper").runs(1.9)
    assert run.parts() == {"helper": 1.9}


def test_short_sleeps_do_not_count_for_a_process_that_outlives_the_command() -> None:
    assert napping().process(20, "daemon").runs(3).parts() == {"sleeping in nap (shop.py:2)": 2}


def test_short_sleeps_do_not_count_for_a_child_that_is_killed() -> None:
    assert napping().process(20, "helper").runs(1.99).is_killed().parts() == {
        "sleeping in nap (shop.py:2)": 2
    }


def test_short_sleeps_do_not_count_for_a_thread_that_still_computes_at_the_exit() -> None:
    assert napping().thread(11).runs(2, WORK).parts() == {"sleeping in nap (shop.py:2)": 2}


def test_a_thread_that_leaves_the_exit_to_another_has_finished_its_work() -> None:
    run = CommandRun("java").waits(2, KernelState.FUTEX, waker=12)
    run.thread(11).runs(1.999, WORK).waits(0.001, KernelState.FUTEX, waker=12)
    run.thread(12).waits(2, KernelState.FUTEX_TIMED)
    assert run.parts() == {WORK_ROW: 2}


def test_a_command_that_reads_a_pipe_waits_for_input() -> None:
    run = CommandRun("app").waits(2, KernelState.OTHER, app("ask", 2), on=OnFile("pipe"))
    assert run.parts() == {"waiting for input in ask (shop.py:2)": 2}


def test_a_wait_for_an_idle_thread_stays_with_the_call_that_is_held_up() -> None:
    shutdown = (
        stdlib("BaseServer.shutdown", "socketserver.py"),
        stdlib("Event.wait", "threading.py"),
    )
    run = (
        CommandRun("app")
        .runs(0.02)
        .waits(2, KernelState.FUTEX, app("stop", 7), *shutdown, waker=11)
    )

    [part] = run.thread(11).waits(2, KernelState.POLL).parts()

    assert part.startswith("waiting for another thread in stop (shop.py:7)")


def test_a_wait_on_a_pipe_that_a_stranger_ends_does_not_count_for_a_child() -> None:
    run = CommandRun("app").waits(2, CHILD, app("ask", 2), waker=999, on=OnFile("pipe"))
    assert run.process(20, "helper").runs(1.99).parts() == {
        "waiting for input in ask (shop.py:2)": 2
    }


def test_a_wait_for_a_signal_counts_for_a_child_that_runs_into_its_time_limit() -> None:
    run = CommandRun("timeout 2 xz").waits(2, KernelState.OTHER)
    assert run.process(20, "xz").runs(1.99).is_killed().parts() == {"xz": 2}


def test_waiting_for_a_cpu_behind_its_own_threads_counts_for_their_function() -> None:
    run = CommandRun("app").waits(1, KernelState.RUNNABLE).runs(1, WORK)
    run.thread(11).runs(2, WORK).thread(12).runs(1, WORK)
    assert run.parts() == {WORK_ROW: 2}


def test_waiting_for_a_cpu_on_a_busy_host_comes_after_the_cause() -> None:
    run = CommandRun("app").waits(3, KernelState.RUNNABLE).runs(1, WORK)
    assert run.parts() == {"waiting for a CPU": 3, WORK_ROW: 1}
    headline = run.diagnose().findings[0].headline
    assert headline == f"app took 4 s: 1 s in {WORK_ROW}, 3 s without a CPU"


def test_a_long_command_line_loses_its_options_and_directories() -> None:
    command = "cc1plus -quiet -O2 -fasynchronous-unwind-tables src/parser.cpp -dumpdir build/ a.s"
    run = CommandRun("make").waits(5, CHILD, waker=20).process(20, command).runs(5)
    assert run.diagnose().findings[0].headline == "make took 5 s: 5 s in cc1plus … parser.cpp a.s"


def with_crashed_child(label: str) -> CommandRun:
    """Return a run whose child python3 aborts after 1 s, which a poll notices 0.5 s later."""
    run = CommandRun("sh job.sh").waits(1, CHILD).waits(2, SLEEP).process(20, "python3").runs(1)
    run.state.apply(
        TargetsChanged(0.1, (*run.state.targets.values(), Target(label, 20, Role.OTHER)))
    )
    run.state.apply(
        Marker(1.5, MarkerKind.EXIT, f"{label} was killed by SIGABRT", label, "SIGABRT")
    )
    return run


def test_a_crash_is_dated_by_its_exit_from_the_start_of_the_command() -> None:
    run = with_crashed_child("python3(20)")
    run.state.info = replace(run.state.info, started=-2.0)
    assert run.diagnose().findings[0].detail == "That was seen 1 s into the run."


def test_a_crash_has_the_name_of_the_program_that_the_process_ran_last() -> None:
    run = with_crashed_child("bash(20)")
    execve = ThreadRename(0.9, 20, 20, "python3", "python3 job.py")
    run.state.apply(ThreadObservations(0.9, life_events=(execve,)))
    assert run.diagnose().findings[0].headline == "python3(20) crashed with SIGABRT"


def test_a_wait_that_outlasts_the_only_child_is_not_a_wait_for_a_child() -> None:
    run = CommandRun("python3 shop.py").waits(3, CHILD, app("collect", 7))
    run.process(20, "python3 shop.py").runs(0.5, WORK)
    summary = run.diagnose().summary
    assert summary is not None
    assert summary.headline == "python3 took 3 s: 2.5 s waiting for input in collect (shop.py:7)"


def shell_that_execs(command: str, *stack: Frame) -> CommandRun:
    run = CommandRun("bash job.sh").waits(1, CHILD).waits(0.5, SLEEP, *stack)
    execve = ThreadRename(1.0, ROOT, ROOT, command.split()[0], command)
    run.state.apply(ThreadObservations(1.0, life_events=(execve,)))
    return run.process(20, "sleep 1").waits(1, SLEEP)


def test_the_last_command_of_a_shell_is_listed_although_it_replaces_the_shell() -> None:
    assert shell_that_execs("sleep .5").parts() == {"sleep 1": 1, "sleep .5": 0.5}


def test_a_last_command_with_source_lines_is_explained_by_its_functions() -> None:
    assert shell_that_execs("python3 shop.py", WORK).parts() == {
        "sleep 1": 1,
        f"sleeping in {WORK_ROW}": 0.5,
    }


def test_an_earlier_run_of_the_last_command_is_no_fork_of_the_shell() -> None:
    summary = shell_that_execs("sleep 1").diagnose().summary
    assert summary is not None
    assert [row.text for row in summary.outline] == ["sleep 1", "sleep 1"]


def test_a_short_thread_without_a_sample_gets_the_functions_of_its_population() -> None:
    run, tids = CommandRun("server"), range(20, 60)
    for tid in tids:
        run.waits(0.05, FUTEX, waker=tid)
    for index, tid in enumerate(tids):
        run.thread(tid, at=0.05 * index).runs(0.05, *([WORK] if index % 2 else []))

    assert run.parts() == {WORK_ROW: 2.0}


def test_a_run_that_mostly_waited_for_a_cpu_is_not_called_spread_out() -> None:
    run = CommandRun("app").waits(3, KernelState.RUNNABLE)
    for index in range(20):
        run.runs(0.05, app(f"step{index}"))

    summary = run.diagnose().summary

    assert summary is not None and summary.headline == "app took 4 s: 3 s without a CPU"


def test_a_single_sample_names_no_function() -> None:
    run = CommandRun("true").runs(0.01, WORK).waits(0.02, KernelState.UNOBSERVED)
    assert set(run.parts()) == {"not observed", "on CPU"}


BY_KVTOP = "waiting for a CPU that kvtop used (an estimate)"


def test_a_delay_by_kvtop_is_shown_as_such_and_is_no_finding() -> None:
    run = CommandRun("app").waits(3, KernelState.RUNNABLE).runs(1, WORK)
    run.kvtop_seconds = 6
    assert run.parts() == {BY_KVTOP: 3, WORK_ROW: 1}
    assert [finding.headline for finding in run.diagnose().findings] == [
        f"app took 4 s: 1 s in {WORK_ROW}"
    ]


@pytest.mark.parametrize(("own", "others"), [(2, 4), (1, 0)], ids=["busy host", "CPU quota"])
def test_kvtop_takes_the_blame_only_for_its_share_of_a_delay(own: float, others: float) -> None:
    run = CommandRun("app").waits(3, KernelState.RUNNABLE).runs(1, WORK)
    run.kvtop_seconds, run.seconds_of_others = own, others
    assert run.parts() == {"waiting for a CPU": 2, BY_KVTOP: 1, WORK_ROW: 1}


def test_a_finding_about_something_else_does_not_hide_where_the_time_went() -> None:
    diagnosis = suite().diagnose()
    about_host = replace(diagnosis.findings[0], headline="Host CPUs are saturated", outline=())
    assert diagnosis.summary in dataclasses.replace(diagnosis, findings=(about_host,)).shown


def test_a_command_that_hashes_one_password_is_not_told_to_do_it_once() -> None:
    run = CommandRun("htpasswd").runs(1, WORK, make_frame("crypt_r", "libcrypt.so.1"))
    [finding] = run.diagnose().findings
    assert finding.headline.endswith("hashing passwords")
    assert not finding.recommendation


def test_a_shell_whose_command_line_is_seen_again_is_not_its_own_last_command() -> None:
    assert shell_that_execs("bash job.sh").parts() == {"sleep 1": 1, "sleeping": 0.5}


def test_time_in_the_kernel_that_was_not_sampled_reads_as_a_place() -> None:
    run = CommandRun("dd").runs(2, UNSAMPLED_KERNEL).waits(1, SLEEP)
    assert run.parts() == {"on CPU in the kernel (sudo shows where)": 2, "sleeping": 1}


@pytest.mark.parametrize("seconds", [0.01, 2], ids=["summary", "finding"])
@pytest.mark.parametrize(
    ("signal", "status", "words"), [("", 2, "Exit status 2"), ("SIGXCPU", 152, "Killed by SIGXCPU")]
)
def test_the_first_headline_begins_with_how_a_command_failed(
    seconds: float, signal: str, status: int, words: str
) -> None:
    diagnosis = CommandRun("ls").runs(seconds, WORK).diagnose(signal, status)
    assert diagnosis.shown[0].headline.startswith(f"{words}. ls took")


def test_a_very_brief_command_has_no_outline() -> None:
    assert CommandRun("true").runs(0.004).waits(0.002, SLEEP).parts() == {}


@pytest.mark.parametrize(("samples", "has_row"), [(4, True), (2, False)])
def test_a_function_with_two_samples_has_no_row(samples: int, has_row: bool) -> None:
    run = CommandRun("shop").runs(0.08, app("load")).runs(samples / 100, WORK)
    assert (WORK_ROW in run.parts()) is has_row


def test_a_function_does_not_get_the_time_of_the_row_around_it() -> None:
    sell, load, parse = app("sell"), app("load"), app("parse")
    run = CommandRun("shop").runs(7, sell, load, parse).runs(5, load, parse)
    run.runs(6, sell, load).runs(7, sell, WORK).runs(1, app("tidy"))
    headline = run.waits(5, SLEEP).diagnose().shown[0].headline
    assert headline == "shop took 31 s: 12 s in load → parse (shop.py:1)"


def test_a_childs_code_without_symbols_is_quoted_with_the_time_of_its_row() -> None:
    unnamed = Frame("[unknown 0x10]", "sort", FrameKind.UNKNOWN)
    run = CommandRun("sh all.sh").waits(10, CHILD).process(20, "sort -n")
    summary = run.runs(8.3, unnamed).runs(0.7, UNSAMPLED_KERNEL).waits(1, SLEEP).diagnose().summary
    assert summary is not None
    assert summary.outline[1].seconds == pytest.approx(9)
    assert summary.headline.endswith("; 9 s of that is in code without symbols in sort")


def test_a_go_command_that_waits_on_a_channel_has_its_goroutines_function() -> None:
    names = "runtime.main", "main.saveUser", "runtime.chanrecv1", "runtime.gopark"
    run = CommandRun("importer").waits(5, KernelState.EVENTS)
    run.has_task_in(*(make_frame(name, "importer") for name in names))
    assert run.parts() == {
        "waiting for a timer or another task in main.saveUser → runtime.chanrecv1": 5
    }
