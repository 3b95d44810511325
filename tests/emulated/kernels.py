"""Tests kvtop on Debian's kernels, with cgroup v2. CONTRIBUTING.md says how to run these tests.

They check only the text that a user reads, because emulation distorts shares and durations.
"""

from __future__ import annotations

import re
import subprocess
from functools import partial
from pathlib import Path

import pytest

from tests.emulated.emulator import Machine, attach, line_with, run_emulated, start

pytestmark = [pytest.mark.release, pytest.mark.timeout(900)]
pc = partial(Machine, "x86_64", "Nehalem")
WITHOUT_TRACING = [pytest.param(pc("5.10"), id="bullseye")]
WITH_TRACING = [pytest.param(pc("6.1"), id="bookworm"), pytest.param(pc("6.12"), id="trixie")]
KERNELS = WITHOUT_TRACING + WITH_TRACING
SLOW = [pytest.param(pc("6.1", ns_per_instruction=16), id="16x")]
"""A machine that is 16 times slower, on which perf and the BPF verifier each take far longer to
start than a measurement lasts."""

WARNINGS_OF_ANY_KERNEL = {"hardware", "debug symbols"}
SERVER = start("target", "python3 server.py")
CLIENT = start("client", 'python3 client.py "$target" /stock /ping')
COUNT_STOCK = f"count_stock (server.py:{line_with('server.py', 'rests')})"
COMPUTE = f"compute (busy.c:{line_with('busy.c', 'computes')})"


def run(machine: Machine, work: Path, script: str) -> str:
    output = run_emulated(machine, work, script)
    print(output)
    return output


def build(work: Path, name: str) -> None:
    command = "x86_64-linux-gnu-gcc", "-g", "-O2", "-o", name, f"{name}.c"
    subprocess.run(command, cwd=work, check=True)


def limit(file: str, value: str) -> str:
    """Return shell code that makes a cgroup, in which ``sh limited.sh COMMAND`` then runs."""
    return f"""
        # A cgroup that is charged for Python's files can thrash on them and never be killed.
        cat /usr/bin/python3 >/dev/null && python3 -c 'import time'
        echo +cpu +memory >/sys/fs/cgroup/cgroup.subtree_control
        mkdir /sys/fs/cgroup/limited
        echo {value} >/sys/fs/cgroup/limited/{file}
        echo 'echo $$ >/sys/fs/cgroup/limited/cgroup.procs && exec "$@"' >limited.sh
    """


def headline(report: str) -> str:
    """Return a report's headline, which follows the line with the time and the target."""
    return re.split(r"^\d\d:\d\d:\d\d  .*\n", report, flags=re.MULTILINE)[1].splitlines()[0]


def unwrapped(text: str) -> str:
    return " ".join(text.split())


def warnings(output: str) -> dict[str, str]:
    return dict(re.findall(r"Warning \((.*?)\): (.*?) - ", unwrapped(output)))


@pytest.mark.parametrize("machine", WITH_TRACING)
def test_doctor_misses_nothing_in_the_kernel(machine: Machine, work: Path) -> None:
    output = run(machine, work, "kvtop doctor")

    assert output.startswith("Ready")
    assert warnings(output).keys() == WARNINGS_OF_ANY_KERNEL


@pytest.mark.parametrize("machine", WITHOUT_TRACING)
def test_doctor_names_the_kernel_that_each_feature_needs(machine: Machine, work: Path) -> None:
    output = run(machine, work, "kvtop doctor")

    assert output.startswith("Ready")
    assert warnings(output).keys() == WARNINGS_OF_ANY_KERNEL | {"requests", "frames"}
    assert warnings(output)["requests"].endswith("Linux 5.15")
    assert warnings(output)["frames"].endswith("Linux 5.17")


@pytest.mark.parametrize("machine", SLOW)
def test_doctor_does_not_take_a_slow_machine_for_a_bug(machine: Machine, work: Path) -> None:
    output = run(machine, work, "kvtop doctor")

    assert output.startswith("Ready")
    others = {name for name, text in warnings(output).items() if "could not keep up" not in text}
    assert others == WARNINGS_OF_ANY_KERNEL


@pytest.mark.parametrize("machine", WITH_TRACING + SLOW)
def test_a_slow_route_is_named_with_its_line(machine: Machine, work: Path) -> None:
    report = run(machine, work, SERVER + CLIENT + attach("--duration 3"))

    assert headline(report).startswith("GET /stock takes")
    assert COUNT_STOCK in headline(report)


@pytest.mark.parametrize("machine", WITHOUT_TRACING)
def test_a_slow_route_has_its_line_without_tracing(machine: Machine, work: Path) -> None:
    # About one poll a second counts, and only two in five find that the client has waited 100 ms.
    report = run(machine, work, SERVER + CLIENT + attach("--duration 15"))

    assert COUNT_STOCK in headline(report)
    assert re.search(r"Requests are not measured: [^.]* Linux 5\.15", unwrapped(report))


@pytest.mark.parametrize("machine", KERNELS + SLOW)
def test_native_code_has_its_line(machine: Machine, work: Path) -> None:
    build(work, "busy")

    report = run(machine, work, start("target", "./busy") + attach("--duration 3"))

    assert headline(report).startswith(COMPUTE)


@pytest.mark.parametrize("machine", KERNELS + SLOW)
def test_a_deadlock_is_found_by_a_report_and_by_a_dump(machine: Machine, work: Path) -> None:
    build(work, "deadlock")
    place = f"deadlock.c:{line_with('deadlock.c', 'locks')}"
    script = """
        kvtop --once --duration 6 -o out/run.kvtop $target_pid
        kvtop dump $target_pid >out/dump
    """

    report = run(machine, work, start("target", "./deadlock") + script)

    assert headline(report).startswith("Deadlock: 2 threads")
    assert f"transfer ({place})" in report
    dump = unwrapped((work / "out/dump").read_text())
    assert dump.startswith("Deadlock.")
    assert f"transfer {place}" in dump


@pytest.mark.parametrize("machine", KERNELS)
def test_a_cpu_quota_is_the_headline(machine: Machine, work: Path) -> None:
    build(work, "busy")
    script = limit("cpu.max", "20000 100000") + start("target", "sh limited.sh ./busy")

    report = run(machine, work, script + attach("--duration 6"))

    assert "CPU throttled at a limit of 0.2 cores" in headline(report)
    assert COMPUTE in report


@pytest.mark.parametrize("machine", KERNELS)
def test_the_oom_kill_of_a_process_is_the_headline(machine: Machine, work: Path) -> None:
    script = limit("memory.max", "100M") + start("target", "sh limited.sh python3 grow.py")

    report = run(machine, work, script + attach("--duration 60"))

    assert "killed at its memory limit" in headline(report)


@pytest.mark.parametrize("machine", KERNELS)
def test_the_oom_kill_of_a_command_is_the_headline(machine: Machine, work: Path) -> None:
    script = "kvtop --once -o out/run.kvtop -- sh limited.sh python3 grow.py 2>&1 || test $? = 137"

    report = run(machine, work, limit("memory.max", "100M") + script)

    # The short report on a command has no line with the time. It follows the command's own output.
    assert "killed at its memory limit" in report.removeprefix("ready\n").splitlines()[0]
