"""Without a screen: what is asked for counts from the first data, and no data is no success."""

from __future__ import annotations

import json
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.collectors.helpers import needs_perf, processes
from tests.faults.helpers import put_before_perf

pytestmark = [pytest.mark.e2e, needs_perf]

LATE = 3
LATE_PERF = f"""
import os, sys, time
if sys.argv[1] == "record":
    time.sleep({LATE})
os.execv(REAL, ["perf", *sys.argv[1:]])
"""

BROKEN = """
import os, sys
if sys.argv[1] == "record":
    sys.exit("Error: the moon is in the wrong phase")
os.execv(REAL, ["perf", *sys.argv[1:]])
"""

SPEECHLESS = """
import os, sys
if sys.argv[1] == "script":
    sys.exit("Error: the moon has no symbols")
os.execv(REAL, ["perf", *sys.argv[1:]])
"""

PERF_WITHOUT_SAMPLES = """
import os, sys
if sys.argv[1] == "record":
    others = [one for one in sys.argv[2:] if one not in ("-e", "cpu-clock:I")]
    sys.argv[2:] = ["-e", "dummy:u", *others]
os.execv(REAL, ["perf", *sys.argv[1:]])
"""

HEADLESS = (
    ("--once", "--duration", "1", "--json"),
    ("--json", "-n", "1", "--refresh", "1"),
    ("run", "--duration", "1", "--json"),
)


@pytest.fixture(scope="module")
def busy() -> Iterator[int]:
    """For a Python program, the Python sampler would have data."""
    with processes(("sh", "-c", "while :; do :; done")) as (program,):
        yield program.pid


def start(*arguments: str) -> subprocess.Popen[str]:
    command = [sys.executable, "-m", "kvtop", *arguments]
    return subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)


def end(running: subprocess.Popen[str]) -> tuple[int, dict[str, Any], str]:
    """Exit code, the report, and what was said on standard error."""
    out, error = running.communicate(timeout=120)
    return running.returncode, json.loads(out), error


def test_durations_count_from_the_first_data(
    busy: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    put_before_perf(tmp_path, LATE_PERF, monkeypatch)
    for running in [start(*options, "--attach", str(busy)) for options in HEADLESS]:
        code, report, error = end(running)
        assert (code, error) == (0, "")
        profile = report["profile"]
        assert profile["samples"] > 0 and profile["no_samples"] is None
        assert profile["seconds"] >= 1, "all of what was asked for"
        assert report["collectors"]["perf_record"]["health"] == "ok"


@pytest.mark.parametrize(
    ("perf", "reason"),
    [
        (BROKEN, "the moon is in the wrong phase"),
        (SPEECHLESS, "the moon has no symbols"),
        (PERF_WITHOUT_SAMPLES, "although the targets ran"),
    ],
)
def test_no_data_is_a_failure_with_its_reason(
    busy: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, perf: str, reason: str
) -> None:
    put_before_perf(tmp_path, perf, monkeypatch)
    for running in [start(*options, "--attach", str(busy)) for options in HEADLESS]:
        code, report, error = end(running)
        assert code == 1
        assert error.startswith("kvtop: no samples: ") and reason in error
        assert error.count("\n") == 1
        assert report["profile"]["samples"] == 0 and reason in report["profile"]["no_samples"]
        assert report["collectors"]["perf_record"]["health"] != "ok"


def test_one_that_sleeps_is_idle_and_has_not_exited() -> None:
    sleep = shutil.which("sleep") or "sleep"
    with processes((sleep, "1000")) as (program,):
        options = [*HEADLESS, ("--once", "--duration", "1")]
        *reports, text = [start(*one, "--attach", str(program.pid)) for one in options]
        for running in reports:
            code, report, error = end(running)
            assert (code, error) == (0, "")
            assert report["profile"]["no_samples"] == "idle, no CPU was used"
            assert report["profile"]["seconds"] >= 1
            assert "exited" not in json.dumps(report["collectors"])
            assert report["collectors"]["perf_record"]["health"] == "starting", "no data came yet"
        out, error = text.communicate(timeout=120)
        assert (text.returncode, error) == (0, "")
        assert "s: idle, no CPU was used" in out and "0 samples" not in out


def test_work_in_the_kernel_is_not_said_to_be_missed() -> None:
    """An ordinary user's perf leaves it out by itself."""
    in_kernel = "dd", "if=/dev/zero", "of=/dev/null", "bs=256M"
    code, report, error = end(
        start("--once", "--json", "--duration", "1", "-e", "cpu-clock:u", "--", *in_kernel)
    )
    assert code == 1
    assert "ran only in the kernel, which cpu-clock:u excludes: " in error
    assert report["profile"]["no_samples"] in error


def test_a_command_is_counted_to_its_end() -> None:
    """Less than a whole interval of perf stat is in the totals."""
    work = "from time import process_time as t\nbegun = t()\nwhile t() - begun < 0.5: pass\n"
    code, report, _ = end(start("run", "--json", "--", sys.executable, "-c", work))
    assert code == 0
    assert report["collectors"]["perf_record"] == {"health": "ok", "reason": ""}
    (clock,) = [total for total in report["totals"] if total["event"] == "task-clock"]
    assert clock["value"] >= 500


def test_a_program_that_ended_at_once_brought_no_data() -> None:
    code, _, error = end(start("--once", "--json", "--", "false"))
    assert code == 1
    assert "the program ended too soon" in error and "exited with code 1" in error


def test_without_perf_the_function_comes_from_the_python_sampler(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    put_before_perf(tmp_path, BROKEN, monkeypatch)
    program = "def hash_keys(): return sum(range(9999))\nwhile True: hash_keys()"
    with processes((sys.executable, "-c", program)) as (python,):
        code, report, error = end(
            start("--attach", str(python.pid), "--once", "--json", "--duration", "6")
        )
    assert (code, error) == (0, "")
    assert "wrong phase" in report["profile"]["no_samples"]
    assert "hash_keys" in {one["symbol"] for one in report["profile"]["functions"]}
    assert any("hash_keys" in one["text"] for one in report["findings"])
