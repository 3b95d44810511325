"""Walks through the commands of the perf flamegraph guide (docs/perf-guide.md)."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import IO

import pytest

from kvtop.workload.node.limits import MAX_SHARED_WRITE_BYTES
from kvtop.workload.supervisor.plan import free_ports
from tests.environment import KERNEL_SAMPLES, needs, needs_perf

pytestmark = [pytest.mark.live, needs_perf]

ROOT = Path(__file__).parents[2]
COMMANDS = {"kvtop", "raft_server", "kv_stress_test", "simple_stress_test"}


class Shell:
    """Runs command lines in the install prefix, without the checkout's virtual environment."""

    def __init__(self, prefix: Path) -> None:
        self.directory = prefix
        path = [entry for entry in os.get_exec_path() if not entry.startswith(sys.prefix)]
        self._environment = {
            name: value
            for name, value in os.environ.items()
            if not name.startswith(("KVTOP_", "PYTHON"))
        }
        self._environment["PATH"] = os.pathsep.join([str(prefix / "bin"), *path])

    def start(self, line: str, output: IO[str] | int) -> subprocess.Popen[str]:
        """Start a command line that writes its standard output and error to ``output``."""
        return subprocess.Popen(
            ["bash", "-c", line],
            cwd=self.directory,
            env=self._environment,
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=subprocess.STDOUT,
            text=True,
            process_group=0,
        )

    def run(self, line: str, expected_exit_code: int = 0) -> str:
        """Run a command line, check its exit code and return its output."""
        # Not a pipe: perf record would write its samples there instead of to perf.data.
        with tempfile.TemporaryFile("w+") as file:
            exit_code = self.start(line, file).wait()
            file.seek(0)
            output = file.read()
        assert exit_code == expected_exit_code, f"{line}\n{output}"
        return output

    @contextmanager
    def background(self, line: str) -> Iterator[subprocess.Popen[str]]:
        """Run a command as if in another terminal, and press Ctrl-C at the end of the block."""
        process = self.start(f"exec {line}", subprocess.PIPE)
        try:
            yield process
        finally:
            if process.poll() is None:
                os.killpg(process.pid, signal.SIGINT)
            process.communicate()

    def read(self, name: str) -> str:
        """Return the text of a file that a command wrote."""
        return (self.directory / name).read_text()


def make(target: str, prefix: Path) -> None:
    """Run a target of the Makefile with an install prefix."""
    variables = f"PREFIX={prefix}", f"PYTHON={sys.executable}"
    subprocess.run(["make", "-s", target, *variables], cwd=ROOT, check=True)


def copy_test_conf(directory: Path) -> None:
    """Copy the shipped test.conf, replacing its ports with free ones."""
    ports = iter(free_ports(3))
    text = re.sub(r"(?<=port=)\d+", lambda _: str(next(ports)), (ROOT / "test.conf").read_text())
    (directory / "test.conf").write_text(text)


def draw_a_flamegraph(shell: Shell) -> None:
    """Part 3, section 3."""
    shell.run("perf record -F 99 -g ./bin/simple_stress_test")
    shell.run("perf script -i perf.data > perf.unfold")
    shell.run("kvtop flame perf.unfold -o perf.folded")
    shell.run("kvtop flame perf.folded -o perf.svg")
    assert "_PyEval_EvalFrameDefault" in shell.read("perf.svg")

    shell.run("kvtop --once -F 99 -g --record simple.kvtop -- simple_stress_test")
    shell.run("kvtop flame simple.kvtop -o simple.svg")
    assert "fill_random_list" in shell.read("simple.svg")


def profile_the_cluster(shell: Shell, operations_per_thread: int) -> None:
    """Part 3, section 5, and perf top of section 6.2."""
    with shell.background("./bin/raft_server --config=test.conf") as server:
        assert server.stdout is not None
        perf_command = next(line for line in server.stdout if "perf record" in line).strip()

        output = shell.run(f"./bin/kv_stress_test --threads=8 --operations={operations_per_thread}")
        assert f"running cluster of {shell.directory / 'test.conf'}" in output
        assert f"{8 * operations_per_thread:,} operations" in output
        assert "key0" in shell.run("kvtop kv scan --limit 1 --config test.conf | cut -c1-13")

        with shell.background("./bin/kv_stress_test --operations=1000000"):
            shell.run(perf_command.replace("sleep 30", "sleep 3"))
            shell.run(f"kvtop --once -F 99 -g -p {server.pid} --duration 5 --record nodes.kvtop")
            shell.run(f"kvtop --batch -n 1 -p {server.pid}")
    assert shell.run("perf script -i perf.data -F pid").strip()
    assert "kvserver.py" in shell.run("kvtop flame nodes.kvtop --format speedscope")


def diagnose_the_stress_test(shell: Shell) -> None:
    """Part 3, sections 6.1 and 6.3. Virtual machines lack the guide's hardware events."""
    shell.run("kvtop --once -e page-faults -g -- simple_stress_test")
    report = shell.run("kvtop stat -e cycles,cache-misses,branch-misses simple_stress_test")
    assert re.search(r"\d m?s  task-clock", report)
    assert all(event in report for event in ("cycles", "cache-misses", "branch-misses"))
    report = shell.run("kvtop --once -- simple_stress_test")
    assert re.search("fill_random_list|multiply_random_numbers", report)
    assert "mostly idle" not in report


def gate_a_regression(shell: Shell) -> None:
    """Part 5, and the analysis report of part 1."""
    # The checksum runs once per log entry, so a cluster evades it by batching small writes. Whether
    # its Puts are then slow, or it misses a fixed rate, depends on the machine, and so does the
    # advice. A value of this size gets its own entry: a Put waits for every client's checksum.
    load = f"--rate 0 --clients 16 --mix 0:100 --keys 10 --value-size {MAX_SHARED_WRITE_BYTES + 1}"
    record = f"kvtop --once --duration 60 {load} --record"
    shell.run(f"{record} clean.kvtop")
    shell.run(f"{record} planted.kvtop --hotspot")
    shell.run("kvtop diff clean.kvtop planted.kvtop --fail-on 'cpu/op>5%'", expected_exit_code=1)

    shell.run("kvtop report planted.kvtop -o analysis.md")
    _, diagnosis, advice, *_ = shell.read("analysis.md").replace("\\", "").split("\n## ")
    assert re.match(r"Diagnosis\n\n.*audit_checksum", diagnosis)
    assert advice.startswith("Recommendations\n\n1. **Make commands cheaper")


@needs(KERNEL_SAMPLES)  # for the guide's perf record -g
def test_the_guide_leads_from_the_stress_tests_to_their_flamegraphs(tmp_path: Path) -> None:
    (tmp_path / "bin").mkdir()
    for command in COMMANDS:
        (tmp_path / "bin" / command).symlink_to(Path(sys.executable).with_name(command))
    copy_test_conf(tmp_path)
    shell = Shell(tmp_path)

    draw_a_flamegraph(shell)
    profile_the_cluster(shell, operations_per_thread=200)


@pytest.mark.release
@pytest.mark.timeout(900)
@needs(KERNEL_SAMPLES)
def test_the_commands_of_the_guide_work_after_make_install(tmp_path: Path) -> None:
    prefix = tmp_path / "install prefix"
    make("install", prefix)
    assert {path.name for path in (prefix / "bin").iterdir()} == COMMANDS
    assert (prefix / "share/man/man1/kvtop.1").is_file()
    assert len(list(prefix.glob("share/kvtop/schemas/*.json"))) == 4
    copy_test_conf(prefix)
    shell = Shell(prefix)

    draw_a_flamegraph(shell)
    profile_the_cluster(shell, operations_per_thread=10_000)
    diagnose_the_stress_test(shell)
    gate_a_regression(shell)

    make("uninstall", prefix)
    assert list((prefix / "bin").iterdir()) == []
