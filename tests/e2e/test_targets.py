"""Targets of every kind on the command line: a command, the machine, and bad ones."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

import psutil
import pytest

from kvtop.cli.main import main
from tests.collectors.helpers import KVTOP, compiled, kvtop, needs_all_cpus, processes
from tests.e2e.leftovers import Footprint
from tests.e2e.terminal import Terminal

pytestmark = pytest.mark.e2e


@pytest.fixture(scope="module")
def spin(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A C program that keeps a CPU busy."""
    return compiled(tmp_path_factory.mktemp("c"), "spin.c", "-g", "-pthread", name="spinner")


def test_a_command_is_profiled_from_its_start_and_ended(spin: Path, tmp_path: Path) -> None:
    command = ["sh", "-c", f"echo hello; {spin}; exit 3"]
    with Terminal([*KVTOP, "--", *command], 120, 40, tmp_path) as terminal:
        terminal.wait_for("leaf")
        # The child of the shell has a row of its own, and what it prints is told under time.
        terminal.wait_for(r"spinner\([0-9]+\)")
        terminal.keys("t")
        terminal.wait_for(r"sh.*: hello")
        children = psutil.Process(terminal.shell_pid).children(recursive=True)
        terminal.keys("q")
        terminal.wait_for("quit, and end it as well")
        terminal.keys("y")
        assert terminal.wait_exit() == 0
        terminal.wait_for(r"kvtop: sh\([0-9]+\) was stopped when kvtop exited\.")
        Footprint(tuple(children)).assert_gone()


def test_the_code_of_a_command_is_told() -> None:
    done = kvtop("--json", "--refresh", "0.5", "--", "sh", "-c", "echo un''seen; exit 7")
    assert done.returncode == 1, "it ended before there were data"
    assert "exited with code 7." in done.stderr
    assert "unseen" not in done.stdout and "unseen\n" in done.stderr


def test_the_last_words_of_a_command_are_on_the_first_screen_and_in_the_terminal(
    tmp_path: Path,
) -> None:
    crash = "echo before; echo the disk is full; exit 1"
    with Terminal([*KVTOP, "--", "sh", "-c", crash], 80, 24, tmp_path) as terminal:
        terminal.wait_for(r"(exited with code 1[\s\S]*){2}before *\n *the disk is full")
        terminal.keys("q")
        assert terminal.wait_exit() == 0
        terminal.wait_for(r"before\nthe disk is full\nkvtop: .* exited with code 1\.")


def test_a_command_does_not_inherit_the_priority_of_kvtop(tmp_path: Path) -> None:
    log = tmp_path / "log"
    code = """if True:
        import os
        for pid in 0, os.getppid():
            print(os.getpriority(os.PRIO_PROCESS, pid), os.sched_getscheduler(pid))"""
    command = [*KVTOP, "--once", "--duration", "0.2", "--command-log", str(log)]
    subprocess.run([*command, "--", sys.executable, "-c", code], stdout=subprocess.PIPE, timeout=60)
    nice, policy, _, kvtop_policy = map(int, log.read_text().split())
    assert (nice, policy) == (os.getpriority(os.PRIO_PROCESS, 0), os.SCHED_OTHER)
    assert kvtop_policy == os.SCHED_BATCH


@needs_all_cpus
def test_the_whole_machine(spin: Path) -> None:
    with processes([spin]) as (process,):
        done = kvtop("--json", "-a", "-n", "8", "--refresh", "1", check=True)
    report = json.loads(done.stdout.splitlines()[-1])
    assert {reading["label"] for reading in report["counters"]} == {"machine"}
    assert process.pid in {usage["pid"] for usage in report["usage"]}
    assert "leaf" in " ".join(spot["symbol"] for spot in report["profile"]["hot_symbols"])


@pytest.mark.parametrize(
    ("argv", "sentence"),
    [
        (["--attach-name", "kvtop-no-such-program-[0-9]$"], "no process has a name"),
        (["--attach-name", "("], "must be a regular expression"),
        (["-a", "--attach", "1"], "--all and --attach are mutually exclusive"),
        (["--command-log", "x"], "--command-log needs a command"),
        (["--"], "after -- comes the command"),
        (["--", "kvtop-no-such-program"], "there is no such command in PATH"),
        (["--attach", "1", "--", "true"], "-- COMMAND and --attach are mutually exclusive"),
    ],
)
def test_a_bad_target_is_one_sentence(
    argv: list[str], sentence: str, capfd: pytest.CaptureFixture[str]
) -> None:
    assert main(["--batch", *argv]) == 2
    out, error = capfd.readouterr()
    assert sentence in error
    assert error.count("\n") == 1
    assert out == ""
