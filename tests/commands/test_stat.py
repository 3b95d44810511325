"""``kvtop stat`` prints the counts that perf has, and leaves the command as it is."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from msgspec.structs import replace

from kvtop.cli.main import main
from kvtop.commands.stat.model import Count, Measurement
from kvtop.commands.stat.output import format_table
from kvtop.linux.permissions import read_paranoid
from kvtop.report.schemas import STAT
from tests.collectors.helpers import KVTOP, SPIN, kvtop, processes
from tests.environment import ALL_CPUS, KERNEL_SAMPLES, SYS_ADMIN, needs, needs_perf, needs_tool
from tests.schemas import parse_valid

FAULTS_IN_KERNEL = 5000
READ_INTO_NEW_PAGES = (
    *(sys.executable, "-I", "-S", "-c"),
    f"import mmap; m = mmap.mmap(-1, {FAULTS_IN_KERNEL} * mmap.PAGESIZE); "
    "m.madvise(mmap.MADV_NOHUGEPAGE); open('/dev/zero', 'rb', 0).readinto(m)",
)


def totals_in(result):
    assert result.returncode == 0, result.stderr
    return {total["event"]: total["value"] for total in parse_valid(STAT, result.stdout)["totals"]}


def stat_totals(*argv, **options):
    return totals_in(kvtop("stat", "--json", *argv, **options))


def run_of(counts, seconds=2.0):
    return Measurement(counts, seconds, 0.75, 0.25, exit_status=0, is_interrupted=False, note="")


def table_rows(*runs):
    return [" ".join(line.split()) for line in format_table("'app'", runs, False).splitlines()]


def test_the_table_has_the_rates_and_ratios_of_perf_stat():
    counts = {
        "task-clock": Count(1000.0, "msec"),
        "context-switches": Count(2500.0, is_lower_bound=True),
        "cycles:u": Count(3e9, running=0.5),
        "instructions:u": Count(6e9),
        "branches": Count(None, is_supported=False),
    }

    assert table_rows(run_of(counts))[3:12] == [
        "1,000.00 ms task-clock # 0.500 CPUs utilized",
        "≥2,500 context-switches # 2.500 K/sec",
        "3,000,000,000 cycles:u # 3.000 GHz (50.00%)",
        "6,000,000,000 instructions:u # 2 IPC:u",
        "<not supported> branches",
        "",
        "2.000000 seconds time elapsed",
        "0.750000 seconds user",
        "0.250000 seconds sys",
    ]


def test_repeated_runs_have_their_mean_and_its_standard_error():
    runs = [run_of({"page-faults": Count(value)}, value / 100) for value in (90.0, 100.0, 110.0)]

    rows = table_rows(*runs)

    assert "100 page-faults ( +- 5.77% )" in rows
    assert "1.000000 seconds time elapsed ( +- 5.77% )" in rows


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("-r 0 true", "-r '0'"),
        ("-r 2 -a", "-r needs a command"),
        ("--", "expected a command"),
        ("no-such-program", "no such command"),
        ("-o run.kvtop true", "kvtop record"),
        ("-e , true", "name is empty"),
    ],
)
def test_bad_usage_gets_one_error(line, message, capsys):
    assert main(["stat", *line.split()]) == 2
    (error,) = capsys.readouterr().err.splitlines()
    assert message in error


@pytest.mark.live
@needs(KERNEL_SAMPLES)
@pytest.mark.parametrize("user_faults", ["page-faults:u", "{faults,minor-faults}:u"])
def test_user_space_and_the_kernel_are_counted_apart(user_faults):
    events = f"page-faults,{user_faults},page-faults:k"

    totals = stat_totals("-e", events, *READ_INTO_NEW_PAGES)

    assert totals["page-faults:k"] == pytest.approx(FAULTS_IN_KERNEL, rel=0.02)
    assert totals["page-faults:u"] + totals["page-faults:k"] == totals["page-faults"]


@pytest.mark.live
@needs_perf
@needs(SYS_ADMIN)
@needs_tool("setpriv")
@pytest.mark.skipif(read_paranoid() != 2, reason="needs kernel.perf_event_paranoid = 2")
def test_without_privileges_a_partial_count_is_named_so():
    unprivileged = "setpriv", "--bounding-set=-perfmon,-sys_admin", "--inh-caps=-all"
    command = *unprivileged, *KVTOP, "stat", "--json", *READ_INTO_NEW_PAGES

    totals = totals_in(subprocess.run(command, capture_output=True, text=True))

    assert "page-faults" not in totals and totals["page-faults:u"] < FAULTS_IN_KERNEL
    assert totals["task-clock"] > 0 and totals["context-switches"] > 0


@pytest.mark.live
def test_without_perf_the_kernel_counts(tmp_path):
    result = kvtop("stat", *READ_INTO_NEW_PAGES, env={**os.environ, "PATH": str(tmp_path)})

    faults = re.search(r"([\d,]+)  page-faults ", result.stderr)
    assert int(faults[1].replace(",", "")) > FAULTS_IN_KERNEL
    assert "<not counted>  cycles" in result.stderr and "perf is not installed" in result.stderr


@pytest.mark.live
@pytest.mark.parametrize("has_perf", [True, False])
def test_a_running_process_is_counted_while_the_command_runs(has_perf, tmp_path):
    environment = os.environ if has_perf else {**os.environ, "PATH": str(tmp_path)}
    with processes(SPIN) as (spinner,):
        totals = stat_totals("-p", str(spinner.pid), "--", "/bin/sleep", "0.5", env=environment)

    assert totals["task-clock"] > 10


@pytest.mark.live
@needs(ALL_CPUS)
def test_without_a_target_the_machine_is_counted():
    document = parse_valid(STAT, kvtop("stat", "--json", "--duration", "0.2").stdout)

    assert document["target"] == "the whole machine"
    assert {"task-clock", "context-switches"} <= {total["event"] for total in document["totals"]}


@pytest.mark.live
def test_each_repeat_runs_the_command(tmp_path):
    result = kvtop("stat", "-r", "3", "--json", "--full", "sh", "-c", "echo run")

    assert len(parse_valid(STAT, result.stdout)["runs"]) == 3
    assert result.stderr == "run\n" * 3


@pytest.mark.live
@pytest.mark.parametrize(("script", "status"), [("exit 3", 3), ("kill -9 $$", 137)])
def test_the_exit_status_is_passed_on(script, status):
    result = kvtop("stat", "sh", "-c", script)

    assert result.returncode == status and "task-clock" in result.stderr


@pytest.mark.live
@pytest.mark.parametrize("command", [("env",), ("grep", "^Sig[IB]", "/proc/self/status")])
def test_the_command_starts_as_it_would_without_kvtop(command):
    environment = {"PATH": os.environ["PATH"]}

    alone = subprocess.run(command, capture_output=True, text=True, env=environment)

    assert kvtop("stat", *command, env=environment).stdout == alone.stdout


@pytest.mark.live
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_a_signal_ends_the_command_and_the_repeats_but_keeps_the_counts(number):
    command = *KVTOP, "stat", "-r", "5", "sh", "-c", "(echo started; exec sleep 600); true"
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as process:
        process.stdout.readline()
        process.send_signal(number)
        later_output, table = process.communicate(timeout=60)

    expected = -number if number is signal.SIGINT else 128 + number
    assert (process.returncode, later_output) == (expected, b"")
    assert b"task-clock" in table


@pytest.mark.live
def test_the_signal_that_killed_the_command_is_named():
    killed, exited = (kvtop("stat", "sh", "-c", script) for script in ("kill -9 $$", "exit 137"))

    assert killed.returncode == exited.returncode == 137
    assert "killed by SIGKILL" in killed.stderr
    assert "killed" not in exited.stderr


@pytest.mark.live
def test_a_command_is_ended_at_the_time_limit():
    assert "task-clock" in stat_totals("--duration", "0.1", "sleep", "600")


@pytest.mark.live
def test_a_file_gets_the_table_and_the_command_keeps_its_output(tmp_path: Path):
    result = kvtop("stat", "-o", tmp_path / "counts.txt", "echo", "hello")

    assert (result.stdout, result.stderr) == ("hello\n", "")
    assert "task-clock" in (tmp_path / "counts.txt").read_text()


def test_the_output_does_not_replace_a_file_of_the_command(tmp_path: Path):
    notes = tmp_path / "notes.txt"
    notes.write_text("mine")

    assert main(["stat", "-o", str(notes), "cat", str(notes)]) == 2
    assert notes.read_text() == "mine"


@pytest.mark.live
@needs_perf
def test_an_unknown_event_is_refused_before_the_command_runs():
    result = kvtop("stat", "-e", "page-fautls", "echo", "ran")

    assert (result.returncode, result.stdout) == (2, "")
    assert "did you mean page-faults?" in result.stderr


def test_means_that_include_a_failed_run_say_so():
    good = run_of({"task-clock": Count(1000.0, "msec")})

    assert "These means include 1 failed run." in table_rows(good, replace(good, exit_status=3))
    assert "failed" not in " ".join(table_rows(good, good))


@pytest.mark.live
def test_the_delay_takes_a_unit_of_time():
    assert kvtop("stat", "-D", "0.01s", "--duration", "0.1", "sleep", "60").returncode == 0


@pytest.mark.live
def test_the_kernel_counts_if_perf_may_not_be_executed(tmp_path):
    (tmp_path / "perf").touch(0o644)

    assert stat_totals("/bin/true", env={**os.environ, "PATH": str(tmp_path)})["page-faults"] > 0
