"""Without the UI, ``kvtop -- COMMAND`` treats its command as time(1) does."""

from __future__ import annotations

import json
import os
import re
import shlex
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from corpus.case import GROUPS
from kvtop.cli.report_input import open_input
from kvtop.collectors.perf.sampling.short_run import FAST_FREQUENCY
from kvtop.formats.recording.reader import Recording
from kvtop.linux.procfs import process_exists
from tests.collectors.helpers import KVTOP, kvtop
from tests.e2e.terminal import Terminal
from tests.environment import needs_perf, needs_tool

pytestmark = [pytest.mark.live, needs_perf]

NUMBERS = "".join(f"{number}\n" for number in range(5000))
ASKS_AND_HANDLES_CTRL_C = """
import sys, time
try:
    print("hello", input("name? "), flush=True)
    while True:
        time.sleep(0.1)
except KeyboardInterrupt:
    sys.exit(len(input("why? ")))
"""


def test_the_command_keeps_its_streams_and_its_exit_status() -> None:
    result = kvtop("--once", "--", "sh", "-c", "cat; exit 3", stdin=None, input=NUMBERS)

    assert (result.returncode, result.stdout) == (3, NUMBERS)
    assert re.search(r"^ran [\d.]+ .?s, exit status 3; CPU time: ", result.stderr, re.MULTILINE)


def test_json_is_alone_on_stdout_and_has_the_times_of_the_recording(tmp_path: Path) -> None:
    file = tmp_path / "run.kvtop"

    result = kvtop("--once", "--json", "-o", file, "--", "sh", "-c", "seq 0 4999; kill -TERM $$")

    command = json.loads(result.stdout)["command"]
    recorded = Recording.open(file).load_state().command_exit
    assert result.stderr.startswith(NUMBERS)
    assert result.returncode == command["exit_status"] == 128 + signal.SIGTERM
    assert command["signal"] == "SIGTERM"
    assert recorded is not None
    assert recorded.wall_seconds == command["wall_seconds"]


def test_a_report_file_leaves_stdout_to_the_command(tmp_path: Path) -> None:
    file = tmp_path / "report.json"
    file.write_text("an earlier report")

    result = kvtop("--once", "--json", "--report", file, "--", "seq", "0", "4999")

    assert (result.returncode, result.stdout) == (0, NUMBERS)
    assert json.loads(file.read_text())["command"]["exit_status"] == 0


def test_an_unwritable_report_file_is_refused_before_the_command_runs(tmp_path: Path) -> None:
    result = kvtop("--report", tmp_path / "nowhere" / "report", "--", "echo", "started")

    assert (result.returncode, result.stdout) == (2, "")
    assert result.stderr.startswith("kvtop: --report ")


def test_the_command_inherits_further_descriptors() -> None:
    line = f"{shlex.join(KVTOP)} --once -- cat <(echo substituted)"

    output = subprocess.check_output(["bash", "-c", line], text=True, timeout=120)

    assert output == "substituted\n"


def test_the_command_has_the_session_and_priority_that_kvtop_was_given() -> None:
    code = "import os; print(os.getsid(0), os.nice(0), os.sched_getscheduler(0))"

    result = kvtop("--once", "--", sys.executable, "-c", code)

    expected = os.getsid(0), os.nice(0), os.sched_getscheduler(0)
    assert tuple(map(int, result.stdout.split())) == expected


def test_the_run_ends_with_the_command_and_leaves_its_daemon_alone() -> None:
    result = kvtop("--once", "--", "sh", "-c", "sleep 300 >/dev/null 2>&1 & echo $!")

    daemon = int(result.stdout)
    assert process_exists(daemon)
    os.kill(daemon, signal.SIGKILL)


def test_sigterm_stops_the_command_and_a_report_still_follows() -> None:
    command = [*KVTOP, "--once", "--json", "--", "sh", "-c", "sleep 2; echo $$; exec sleep 300"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as process:
        assert process.stderr is not None
        pid = int(process.stderr.readline())
        process.terminate()
        output, _ = process.communicate(timeout=60)

    assert process.returncode == 128 + signal.SIGTERM
    assert json.loads(output)["command"] is None
    assert not process_exists(pid)


def test_the_command_reads_the_terminal_and_decides_what_ctrl_c_means(tmp_path: Path) -> None:
    (tmp_path / "ask.py").write_text(ASKS_AND_HANDLES_CTRL_C)
    with Terminal(["env", "PS1=ready> ", "sh", "-i"], 120, 60, tmp_path) as terminal:
        terminal.wait_for("ready>")
        line = shlex.join([*KVTOP, "--once", "--", sys.executable, "ask.py"])
        terminal.keys(f"{line}; echo status=$?", "Enter")
        terminal.wait_for(r"name\?")
        terminal.keys("world", "Enter")
        terminal.wait_for("hello world")
        terminal.keys("C-c")
        terminal.wait_for(r"why\?")
        terminal.keys("bored", "Enter")
        terminal.wait_for(r"exit status 5[\s\S]*status=5")


def test_a_duration_ends_the_descendants_of_a_command_on_a_terminal(tmp_path: Path) -> None:
    script = "sleep 300 & echo child=$!; wait"
    command = [*KVTOP, "--once", "--duration", "2", "--", "sh", "-c", script]
    with Terminal(command, 120, 60, tmp_path) as terminal:
        child = int(terminal.wait_for(r"child=(\d+)\n")[1])

        assert terminal.wait_exit() == 0
        assert not process_exists(child)


@pytest.mark.alone
@needs_tool("g++")
def test_a_quarter_of_a_second_is_enough_for_an_inlined_function_and_its_line(
    tmp_path: Path,
) -> None:
    source, program = GROUPS / "timeline" / "stress.cpp", tmp_path / "stress"
    subprocess.run(["g++", "-g", "-O2", "-pthread", "-o", program, source], check=True)

    report = json.loads(kvtop("--once", "--json", "--full", "--", program, "500").stdout)

    first, command = report["findings"][0], report["command"]
    assert (first["function"], first["line"]) == ("SimpleStressTester::SortBlock", 39)
    assert report["profile"]["stream"]["frequency"] == pytest.approx(FAST_FREQUENCY, rel=0.05)
    row = first["outline"][0]
    assert row["seconds"] == pytest.approx(row["share"] * command["wall_seconds"], abs=1e-5)


STARTS_WITHOUT_A_NAME = """
#include <stdlib.h>
#include <time.h>
#define SPIN(ms) while (clock() < 1000 * (ms)) for (volatile int i = 0; i < 1000000; i++)
static void stripped(int ms) { SPIN(ms); }
int main(int argc, char **argv) { int ms = atoi(argv[1]); stripped(ms / 3); SPIN(ms); }
"""


@pytest.mark.slow
@needs_tool("gcc")
@pytest.mark.parametrize("milliseconds", ["300", "2400"])
def test_stack_issues_are_counted_in_the_samples_that_are_kept(
    tmp_path: Path, milliseconds: str
) -> None:
    program, path = tmp_path / "program", tmp_path / "run.kvtop"
    build = ["gcc", "-xc", "-", "-s", "-rdynamic", "-o", str(program)]
    subprocess.run(build, input=STARTS_WITHOUT_A_NAME, text=True, check=True)

    kvtop("--once", "--record", path, "--", program, milliseconds)

    source = open_input(str(path))
    counts, has_no_name = source.native.counts, source.table.has_unsymbolized_leaf
    assert source.recorded is not None and (stats := source.recorded.state.pipeline) is not None
    assert stats.samples == sum(counts.values())
    assert 0 < stats.unsymbolized == sum(counts[stack] for stack in filter(has_no_name, counts))


@pytest.mark.parametrize(("options", "has_tables"), [((), False), (("--full",), True)])
def test_the_tables_of_functions_are_one_option_away(
    options: tuple[str, ...], has_tables: bool
) -> None:
    result = kvtop("--once", *options, "--", sys.executable, "-c", "sum(range(10**7))")

    assert " took " in result.stderr
    assert ("SELF" in result.stderr) is has_tables
