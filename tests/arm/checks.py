"""kvtop on an emulated AArch64 machine. ``make test-arm`` builds the machine and runs these.

They check names, lines and counts. Emulation distorts shares and durations.
"""

from __future__ import annotations

import os
import shutil
import subprocess
from pathlib import Path

import pytest

from kvtop.formats.recording.reader import Recording
from kvtop.model.events import RuntimeSampleBatch, SampleBatch, WaitBatch
from kvtop.report.schemas import REPORT
from tests.arm.emulator import PLAIN_CPU, SIGNING_CPU, run_emulated
from tests.e2e.reports import Report
from tests.schemas import parse_valid

pytestmark = pytest.mark.timeout(900)
PROGRAMS = Path(__file__).with_name("programs")
CALLERS = Path(__file__).parents[1] / "collectors/requests/callers.py"
SECONDS = 3
"""On the emulated clock, on which the speed of the program does not depend on the host."""


@pytest.fixture
def work(tmp_path: Path) -> Path:
    """A directory with the programs."""
    directory = shutil.copytree(PROGRAMS, tmp_path / "work")
    shutil.copy(CALLERS, directory)
    return directory


def start(name: str, command: str) -> str:
    """Return shell code that starts a program, and sets $NAME_pid and $NAME, its first line."""
    return f"""
        mkfifo /tmp/{name}
        {command} >/tmp/{name} &
        {name}_pid=$!
        read -r {name} </tmp/{name}
    """


def profile(work: Path, script: str, cpu: str = PLAIN_CPU, requests: bool = False) -> Report:
    """Run a script, and profile the program that it has started as "target"."""
    options = f"--once --json --full --duration {SECONDS} -o out/run.kvtop"
    if not requests:
        options += " --no-requests"  # The kernel takes long to verify that part of the program.
    script += f"""
        # Whatever the target did while kvtop starts would have to be emulated too.
        kill -STOP $target_pid
        (until [ -e out/run.kvtop ]; do sleep 0.2; done; kill -CONT $target_pid) &
        kvtop {options} --attach $target_pid >out/report.json
    """
    run_emulated(work, script, cpu)
    return parse_valid(REPORT, (work / "out/report.json").read_text())


def build_go(work: Path, source: Path) -> None:
    environment = os.environ | {"GOARCH": "arm64"}
    subprocess.run(["go", "build", "-o", work / source.stem, source], env=environment, check=True)


def stacks(work: Path, batch_type: type[SampleBatch | RuntimeSampleBatch | WaitBatch]) -> str:
    """Return the recorded stacks of one kind, a line for each, as in ";main;work;"."""
    recording = Recording.open(work / "out/run.kvtop")
    batches = [event for event in recording.events() if isinstance(event, batch_type)]
    table = recording.table
    return "\n".join(
        "".join(f";{table.frame(frame).symbol}" for frame in table.frames(stack)) + ";"
        for stack in {sample.stack for batch in batches for sample in batch.samples}
    )


def line_with(source: str, comment: str) -> int:
    lines = (PROGRAMS / source).read_text().splitlines()
    [number] = (n for n, line in enumerate(lines, 1) if line.rstrip(" */").endswith(f" {comment}"))
    return number


def places(rows: list[Report]) -> set[tuple[str, int]]:
    return {(row["function"], row["line"]) for row in rows}


def calls_by_route(report: Report) -> dict[str, float]:
    return {table["route"]: table["calls"] for table in report["requests"]["tables"]}


def serving(server: str, *paths: str) -> str:
    """Return shell code that starts a server of callers.py with its upstream and a client."""
    return (
        start("upstream", "python3 callers.py upstream")
        + start("target", f'{server} "$(echo "${{upstream##* }}" | tr -d ")")"')
        + start("client", f'python3 client.py "$target" {" ".join(paths)}')
    )


def test_native_code_with_signed_return_addresses_has_stacks_and_lines(work: Path) -> None:
    options = "-g", "-O2", "-mbranch-protection=standard", "-o", "native", "native.c"
    subprocess.run(["aarch64-linux-gnu-gcc", *options], cwd=work, check=True)

    report = profile(work, start("target", "./native"), SIGNING_CPU)

    assert ";main;work;compute;" in stacks(work, SampleBatch)
    assert ";main;work;rest;usleep;" in stacks(work, WaitBatch)
    assert ";contend;lock;" in stacks(work, WaitBatch)
    assert report["profile"]["stream"]["truncated"] == 0
    assert places(report["findings"]) >= {
        ("compute", line_with("native.c", "computes")),
        ("rest", line_with("native.c", "rests")),
        ("lock", line_with("native.c", "locks")),
    }


def test_python_has_functions_and_lines(work: Path) -> None:
    report = profile(work, start("target", "python3 program.py"))

    assert ";work;compute;" in stacks(work, RuntimeSampleBatch)
    assert ";work;compute;" in stacks(work, SampleBatch)  # BPF has read them.
    assert ("compute", line_with("program.py", "computes")) in places(report["wall_time"])
    assert ("rest", line_with("program.py", "rests")) in places(report["wall_time"])


def test_java_has_methods_and_lines(work: Path) -> None:
    subprocess.run(["javac", "Program.java"], cwd=work, check=True)
    # With one CPU, the JVM leaves out the loop's safepoint, and with it the line.
    exact = "-XX:+UnlockDiagnosticVMOptions -XX:+DebugNonSafepoints"

    report = profile(work, start("target", f"java {exact} Program"))

    assert ";Program.main;Program.work;Program.compute;" in stacks(work, RuntimeSampleBatch)
    assert ("Program.compute", line_with("Program.java", "computes")) in places(report["wall_time"])
    assert ("Program.rest", line_with("Program.java", "rests")) in places(report["wall_time"])


def test_node_has_functions_and_lines(work: Path) -> None:
    report = profile(work, start("target", "node program.js"))

    assert ";work;compute;" in stacks(work, RuntimeSampleBatch)
    assert ("compute", line_with("program.js", "computes")) in places(report["wall_time"])


def test_go_has_whole_stacks(work: Path) -> None:
    build_go(work, PROGRAMS / "program.go")

    profile(work, start("target", "./program"))

    assert ";main.main;main.work;main.compute;" in stacks(work, SampleBatch)
    assert ";main.main;main.work;main.rest;syscall.Nanosleep;" in stacks(work, WaitBatch)


def test_requests_have_their_calls_counted(work: Path) -> None:
    report = profile(work, serving("python3 callers.py threads", "/calls/3"), requests=True)

    assert list(calls_by_route(report).values()) == pytest.approx([3])


def test_requests_in_go_have_the_calls_of_their_goroutines(work: Path) -> None:
    build_go(work, CALLERS.with_suffix(".go"))

    report = profile(work, serving("./callers", "/calls/2/few", "/calls/5/many"), requests=True)

    assert sorted(calls_by_route(report).values()) == pytest.approx([2, 5])
