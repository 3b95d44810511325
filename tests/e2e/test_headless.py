"""Headless runs: durations start at the first sample, and a run without samples fails."""

from __future__ import annotations

import json
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from kvtop.report.schemas import REPORT
from tests.collectors.helpers import kvtop, processes
from tests.e2e.reports import Report
from tests.environment import needs_perf
from tests.faults.helpers import put_before_perf
from tests.schemas import parse_valid

pytestmark = [pytest.mark.live, needs_perf]

PERF_THAT_STARTS_LATE = """
import os, sys, time
if sys.argv[1] == "record":
    time.sleep(3)
os.execv(REAL, ["perf", *sys.argv[1:]])
"""

PERF_RECORD_FAILS = """
import os, sys
if sys.argv[1] == "record":
    sys.exit("Error: the moon is in the wrong phase")
os.execv(REAL, ["perf", *sys.argv[1:]])
"""

PERF_SCRIPT_FAILS = """
import os, sys
if "script" in sys.argv[1:4]:
    sys.exit("Error: the moon has no symbols")
os.execv(REAL, ["perf", *sys.argv[1:]])
"""

PERF_WITHOUT_SAMPLES = """
import os, sys
if sys.argv[1] == "record":
    others = [arg for arg in sys.argv[2:] if arg not in ("-e", "cpu-clock:I")]
    sys.argv[2:] = ["-e", "dummy:u", *others]
os.execv(REAL, ["perf", *sys.argv[1:]])
"""

in_every_headless_mode = pytest.mark.parametrize(
    "mode",
    [
        pytest.param(("--once", "--duration", "1", "--json"), id="once"),
        pytest.param(("--json", "-n", "1", "--refresh", "1"), id="batch"),
    ],
)


@pytest.fixture
def busy_pid() -> Iterator[str]:
    """Provide a busy shell. A Python program would still get samples from the Python sampler."""
    with processes(("sh", "-c", "while :; do :; done")) as (program,):
        yield str(program.pid)


@pytest.fixture
def idle_pid() -> Iterator[str]:
    with processes(("sleep", "1000")) as (program,):
        yield str(program.pid)


def run_kvtop(*arguments: str) -> tuple[int, Report, str]:
    """Run kvtop, and return its exit code, its JSON report and its standard error."""
    result = kvtop(*arguments)
    return result.returncode, parse_valid(REPORT, result.stdout), result.stderr


@pytest.mark.slow
@in_every_headless_mode
def test_the_duration_starts_at_the_first_sample(
    busy_pid: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, mode: tuple[str, ...]
) -> None:
    put_before_perf(tmp_path, PERF_THAT_STARTS_LATE, monkeypatch)

    code, report, error = run_kvtop(*mode, "--attach", busy_pid)

    assert (code, error) == (0, "")
    assert report["profile"]["samples"] > 0
    assert report["profile"]["no_samples"] is None
    assert report["profile"]["seconds"] >= 1
    assert report["collectors"]["perf_record"]["health"] == "ok"


@pytest.mark.slow
@in_every_headless_mode
@pytest.mark.parametrize(
    ("perf", "reason"),
    [
        pytest.param(PERF_RECORD_FAILS, "the moon is in the wrong phase", id="record fails"),
        pytest.param(PERF_SCRIPT_FAILS, "the moon has no symbols", id="script fails"),
        pytest.param(PERF_WITHOUT_SAMPLES, "although the targets ran", id="no samples"),
    ],
)
def test_a_run_without_samples_fails_and_gives_the_reason(
    busy_pid: str,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    mode: tuple[str, ...],
    perf: str,
    reason: str,
) -> None:
    put_before_perf(tmp_path, perf, monkeypatch)

    code, report, error = run_kvtop(*mode, "--attach", busy_pid)

    assert code == 1
    assert error.startswith("kvtop: no samples: ")
    assert reason in error
    assert error.count("\n") == 1
    assert report["profile"]["samples"] == 0
    assert reason in report["profile"]["no_samples"]
    assert report["collectors"]["perf_record"]["health"] != "ok"


@in_every_headless_mode
def test_a_sleeping_program_is_reported_as_idle(idle_pid: str, mode: tuple[str, ...]) -> None:
    code, report, error = run_kvtop(*mode, "--attach", idle_pid)

    assert (code, error) == (0, "")
    assert report["profile"]["no_samples"] == "no CPU was used"
    assert report["profile"]["seconds"] >= 1
    assert "exited" not in json.dumps(report["collectors"])
    assert report["collectors"]["perf_record"]["health"] == "starting", "no sample has arrived"


def test_the_text_report_says_no_cpu_time_instead_of_zero_samples(idle_pid: str) -> None:
    result = kvtop("--once", "--duration", "1", "--attach", idle_pid)

    assert (result.returncode, result.stderr) == (0, "")
    assert "s: no CPU was used" in result.stdout
    assert "0 samples" not in result.stdout


def test_a_user_space_event_is_blamed_if_the_program_runs_only_in_the_kernel() -> None:
    """For an unprivileged user, perf adds ``:u`` by itself."""
    kernel_work = "dd", "if=/dev/zero", "of=/dev/null", "bs=256M"
    # The delay skips the start of dd, which runs in user space and could get a sample.
    options = "--once", "--json", "--duration", "1", "--delay", "300", "-e", "cpu-clock:u"

    code, report, error = run_kvtop(*options, "--", *kernel_work)

    assert code == 1
    assert "cpu-clock:u misses brief threads and the kernel; to sample the kernel, " in error
    assert report["profile"]["no_samples"] in error


def test_the_totals_include_the_last_partial_interval_of_perf_stat() -> None:
    burn_500_ms = "from time import process_time as t\nstart = t()\nwhile t() - start < 0.5: pass\n"

    code, report, _ = run_kvtop(
        "--once", "--json", "--full", "--", sys.executable, "-c", burn_500_ms
    )

    assert code == 0
    assert report["collectors"]["perf_record"] == {"health": "ok", "reason": ""}
    (task_clock,) = [total for total in report["totals"] if total["event"] == "task-clock"]
    assert task_clock["value"] >= 500


def test_a_command_that_is_too_short_to_be_sampled_is_not_a_failure() -> None:
    code, _, error = run_kvtop("--once", "--json", "--", "true")

    assert code == 0
    assert "the program ended too soon" in error
    assert "exited with code 0" in error


@pytest.mark.slow
def test_a_command_that_only_sleeps_is_not_called_too_short() -> None:
    code, _, error = run_kvtop("--once", "--json", "--", "sleep", "1")

    assert code == 0
    assert "ended too soon" not in error


@pytest.mark.slow
def test_a_program_that_exits_immediately_is_not_called_idle_by_a_late_report() -> None:
    code, _, error = run_kvtop("--json", "--refresh", "4", "--", "false")

    assert code == 1
    assert "the program ended too soon" in error


@pytest.mark.alone
def test_the_python_sampler_finds_the_hot_function_if_perf_fails(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    put_before_perf(tmp_path, PERF_RECORD_FAILS, monkeypatch)
    program = "def hash_keys(): return sum(range(9999))\nwhile True: hash_keys()"

    with processes((sys.executable, "-c", program)) as (python,):
        code, report, error = run_kvtop(
            "--attach", str(python.pid), "--once", "--json", "--full", "--duration", "6"
        )

    assert (code, error) == (0, "")
    assert "wrong phase" in report["profile"]["no_samples"]
    assert "hash_keys" in {function["symbol"] for function in report["profile"]["functions"]}
    assert any("hash_keys" in finding["text"] for finding in report["findings"])


def test_the_exit_status_of_a_command_is_given_once() -> None:
    result = kvtop("--once", "--", "sh", "-c", "exit 7")

    assert "exit status 7" in result.stderr
    assert "exited with" not in result.stderr
