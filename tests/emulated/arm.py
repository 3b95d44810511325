"""Tests kvtop on an emulated AArch64 machine. CONTRIBUTING.md says how to run these tests.

They check only names, lines and counts, because emulation distorts shares and durations.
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
from tests.e2e.reports import Report
from tests.emulated.emulator import PROGRAMS, Machine, attach, line_with, run_emulated, start
from tests.schemas import parse_valid

pytestmark = [pytest.mark.release, pytest.mark.timeout(900)]
PLAIN_CPU = "cortex-a72"
SIGNING_CPU = "max,pauth-impdef=on,sve=off"
"""A QEMU CPU model with pointer authentication, which is slow to emulate."""
CALLERS = Path(__file__).parents[1] / "collectors/requests/callers.py"
SECONDS = 3
"""How long to profile, on the emulated clock. On that clock, the program's speed does not depend on
the host."""


def profile(work: Path, script: str, cpu: str = PLAIN_CPU, requests: bool = False) -> Report:
    """Run a script in the emulator, and return kvtop's report on the program named "target"."""
    options = f"--json --full --duration {SECONDS}"
    if not requests:
        options += " --no-requests"  # The kernel takes long to verify that part of the program.
    output = run_emulated(Machine("aarch64", cpu), work, script + attach(options))
    return parse_valid(REPORT, output)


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


def places(rows: list[Report]) -> set[tuple[str, int]]:
    return {(row["function"], row["line"]) for row in rows}


def calls_by_route(report: Report) -> dict[str, float]:
    return {table["route"]: table["calls"] for table in report["requests"]["tables"]}


def serving(work: Path, server: str, *paths: str) -> str:
    """Return shell code that starts a server of callers.py with its upstream and a client."""
    shutil.copy(CALLERS, work)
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
    assert places(report["findings"][0]["outline"]) >= {
        ("compute", line_with("native.c", "computes")),
        ("rest", line_with("native.c", "rests")),
        ("lock", line_with("native.c", "locks")),
    }


def test_python_has_functions_and_lines(work: Path) -> None:
    report = profile(work, start("target", "python3 program.py"))

    assert ";work;compute;" in stacks(work, RuntimeSampleBatch)
    assert ";work;compute;" in stacks(work, SampleBatch)  # BPF has read the Python frames.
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


def test_libuv_is_not_charged_to_a_finished_timer(work: Path) -> None:
    profile(work, start("target", "cat /dev/zero | node reader.js"))

    outermost = {stack.split(";")[1] for stack in stacks(work, RuntimeSampleBatch).splitlines()}
    assert "onStreamRead" in outermost
    assert not outermost & {"Readable.removeListener", "listOnTimeout", "processTimers", "finished"}


def test_go_has_whole_stacks(work: Path) -> None:
    build_go(work, PROGRAMS / "program.go")

    profile(work, start("target", "./program"))

    assert ";main.main;main.work;main.compute;" in stacks(work, SampleBatch)
    assert ";main.main;main.work;main.rest;syscall.Nanosleep;" in stacks(work, WaitBatch)


def test_requests_have_their_calls_counted(work: Path) -> None:
    report = profile(work, serving(work, "python3 callers.py threads", "/calls/3"), requests=True)

    assert list(calls_by_route(report).values()) == pytest.approx([3])


def test_requests_in_go_have_the_calls_of_their_goroutines(work: Path) -> None:
    build_go(work, CALLERS.with_suffix(".go"))

    report = profile(
        work, serving(work, "./callers", "/calls/2/few", "/calls/5/many"), requests=True
    )

    assert sorted(calls_by_route(report).values()) == pytest.approx([2, 5])


def test_a_processor_with_counters_is_sampled_by_the_clock_and_counts_cycles(work: Path) -> None:
    subprocess.run(
        ["aarch64-linux-gnu-gcc", "-g", "-O2", "-o", "native", "native.c"], cwd=work, check=True
    )
    script = start("target", "./native") + attach(
        f"--json --full --duration {SECONDS} --no-requests"
    )

    output = run_emulated(Machine("aarch64", PLAIN_CPU, has_counters=True), work, script)

    report = parse_valid(REPORT, output)
    assert report["profile"]["event"] == "cpu-clock"
    assert ";main;work;compute;" in stacks(work, SampleBatch)
    totals = {total["event"]: total["value"] for total in report["totals"]}
    assert totals["cycles"] == pytest.approx(totals["task-clock"] * 1e6, rel=0.3)
    assert totals["instructions"] == pytest.approx(totals["cycles"], rel=0.05)
