"""Targets on the command line: a command to start, the whole machine, and invalid ones."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

import psutil
import pytest

from kvtop.cli.main import main
from tests.collectors.helpers import KVTOP, compiled, kvtop, processes
from tests.e2e.leftovers import Footprint
from tests.e2e.terminal import Terminal
from tests.environment import ALL_CPUS, needs, needs_perf

pytestmark = pytest.mark.live


@pytest.fixture(scope="module")
def spin(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Compile a C program that keeps a CPU busy."""
    return compiled(tmp_path_factory.mktemp("c"), "spin.c", "-g", "-pthread", name="spinner")


@pytest.mark.slow
@needs_perf
def test_a_command_is_profiled_with_its_children_and_terminated_on_quit(
    spin: Path, tmp_path: Path
) -> None:
    command = ["sh", "-c", f"echo hello; {spin}; exit 3"]
    with Terminal([*KVTOP, "--", *command], 120, 40, tmp_path) as terminal:
        terminal.wait_for("leaf")
        # The shell's child has a row of its own, and the output appears on the timeline.
        terminal.wait_for(r"spinner\([0-9]+\)")
        terminal.keys("t")
        terminal.wait_for(r"sh.*: hello")
        children = psutil.Process(terminal.shell_pid).children(recursive=True)
        terminal.keys("q")
        terminal.wait_for("Quit and terminate sh")
        terminal.keys("y")
        assert terminal.wait_exit() == 0
        terminal.wait_for(r"kvtop: sh\([0-9]+\) was terminated when kvtop exited\.")
        Footprint(tuple(children)).assert_gone()


def test_the_exit_code_and_output_of_a_command_go_to_stderr() -> None:
    # The quotes keep the word out of the command line, which the report repeats.
    result = kvtop("--json", "--refresh", "0.5", "--", "sh", "-c", "echo un''seen; exit 7")

    assert result.returncode == 7
    assert "exited with code 7." in result.stderr
    assert "unseen" not in result.stdout
    assert "unseen\n" in result.stderr


def test_the_last_output_of_a_command_is_shown_on_the_dashboard_and_after_quitting(
    tmp_path: Path,
) -> None:
    crash = "echo before; echo the disk is full; exit 1"
    with Terminal([*KVTOP, "--", "sh", "-c", crash], 80, 24, tmp_path) as terminal:
        terminal.wait_for(r"exited with code 1[\s\S]*Output.*\n│ before +│\n│ the disk is full")
        terminal.keys("q")
        assert terminal.wait_exit() == 0
        terminal.wait_for(r"before\nthe disk is full\nkvtop: .* exited with code 1\.")


def test_a_command_does_not_inherit_the_priority_of_kvtop(tmp_path: Path) -> None:
    log = tmp_path / "log"
    code = """if True:
        import os
        parent = lambda pid: int(open(f"/proc/{pid}/stat").read().rpartition(")")[2].split()[1])
        for pid in 0, parent(parent(os.getppid())):  # above the reaper and the keeper
            print(os.getpriority(os.PRIO_PROCESS, pid), os.sched_getscheduler(pid))"""
    command = [*KVTOP, "--once", "--duration", "0.2", "--command-log", str(log)]
    subprocess.run([*command, "--", sys.executable, "-c", code], stdout=subprocess.PIPE, timeout=60)

    nice, policy, _, kvtop_policy = map(int, log.read_text().split())
    assert (nice, policy) == (os.getpriority(os.PRIO_PROCESS, 0), os.SCHED_OTHER)
    assert kvtop_policy == os.SCHED_BATCH


@pytest.mark.slow
@needs(ALL_CPUS)
def test_all_profiles_the_whole_machine(spin: Path) -> None:
    with processes([spin]) as (process,):
        result = kvtop("--json", "--full", "-a", "-n", "8", "--refresh", "1", check=True)

    report = json.loads(result.stdout.splitlines()[-1])
    assert {reading["label"] for reading in report["counters"]} == {"machine"}
    assert process.pid in {usage["pid"] for usage in report["usage"]}
    assert "leaf" in " ".join(row["symbol"] for row in report["profile"]["hot_symbols"])


@pytest.mark.parametrize(
    ("argv", "message"),
    [
        (["--attach-name", "kvtop-no-such-program-[0-9]$"], "no process has a name"),
        (["--attach-name", "("], "must be a regular expression"),
        (["-a", "--attach", "1"], "--all and --attach are mutually exclusive"),
        (["--command-log", "x"], "--command-log needs a command"),
        (["--"], "expected a command after --"),
        (["--", "kvtop-no-such-program"], "there is no such command in PATH"),
        (["--attach", "1", "--", "true"], "-- COMMAND and --attach are mutually exclusive"),
    ],
)
def test_an_invalid_target_is_reported_in_one_line(
    argv: list[str], message: str, capfd: pytest.CaptureFixture[str]
) -> None:
    assert main(["--batch", *argv]) == 2
    out, error = capfd.readouterr()
    assert message in error
    assert error.count("\n") == 1
    assert out == ""
