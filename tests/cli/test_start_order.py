"""Tests that a command starts before the analysis is imported, with only the samplers it needs."""

from __future__ import annotations

import asyncio
import json
import os
import re
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest

from kvtop.collectors.bpf.program import EXCHANGE_LISTING, UNANSWERED_CHECK, request_hooks
from kvtop.collectors.bpf.tracer import Tracer
from kvtop.collectors.perf.errors import probe
from kvtop.targets.program import may_run_runtime
from tests.collectors.helpers import kvtop
from tests.environment import needs_bpf, needs_perf, needs_tool

needs_cc = needs_tool("cc")

LISTS_MODULES_AT_START = """
import sys
from kvtop.__main__ import main
from kvtop.collectors.command import Command

async def start_program(self, original=Command.start_program):
    print(*sys.modules, file=sys.__stdout__, flush=True)
    await original(self)

Command.start_program = start_program
sys.exit(main())
"""
NEEDED_ONLY_LATER = (
    *("kvtop.analysis", "kvtop.diagnosis", "kvtop.formats", "kvtop.report", "kvtop.widgets"),
    *("kvtop.workload.status", "textual", "rich", "pygments", "google.protobuf", "http."),
    "psutil",
)
NEEDED_AT_ONCE = re.compile(r"kvtop\.(formats(\.recording.*)?|report(\.once(\.missing_samples)?)?)")
"""The parts of those packages that record the run, or say why it has no samples."""
STARTS_PYTHON_UNSEEN = """
#include <sys/syscall.h>
#include <unistd.h>
int main(int count, char **arguments, char **environment) {
    return syscall(SYS_execve, arguments[1], arguments + 1, environment);
}
"""
KILLS_FIRST_PERF = r"""
kill -9 $(sed -n 's/.*PID \([0-9]*\) started: perf [r]ecord.*/\1/p' "$0/log")
until [ $(grep -c 'started: perf [r]ecord' "$0/log") -gt 1 ]; do sleep 0.1; done
"""
RUNS_UNTIL_SAMPLED = """
import sys
def wait_for_sampler():
    while "python: ok" not in open(sys.argv[1] + "/log").read():
        sum(range(10**5))
    sum(range(10**7))
wait_for_sampler()
"""


def compiled(directory: Path, source: str, *options: str) -> Path:
    program = directory / "program"
    command = ["cc", "-w", "-o", str(program), "-x", "c", "-", *options]
    subprocess.run(command, input=source, text=True, check=True)
    return program


@pytest.mark.live
@needs_cc
@pytest.mark.parametrize(
    ("call", "expected"),
    [
        ('puts("")', False),
        ('system("")', True),
        ('execl("", "", NULL)', True),
        ('dlopen("", RTLD_NOW)', True),
    ],
)
def test_only_a_program_that_runs_other_code_may_lead_to_a_runtime(
    call: str, expected: bool, tmp_path: Path
) -> None:
    headers = "".join(f"#include <{name}.h>\n" for name in ("dlfcn", "stdio", "stdlib", "unistd"))
    program = compiled(tmp_path, f"{headers}int main() {{ {call}; }}", "-ldl")

    assert may_run_runtime(str(program)) is expected


@pytest.mark.live
@needs_cc
def test_a_library_may_be_a_runtime(tmp_path: Path) -> None:
    library = compiled(tmp_path, "void run() {}", "-shared").rename(tmp_path / "libinterpreter.so")
    program = compiled(tmp_path, "void run(); int main() { run(); }", "-x", "none", str(library))

    assert may_run_runtime(str(program))


def test_a_script_may_lead_to_a_runtime(tmp_path: Path) -> None:
    script = tmp_path / "script"
    script.write_text("#!/bin/sh\n")
    script.chmod(0o755)

    assert may_run_runtime(str(script))


@needs_perf
@pytest.mark.live
def test_the_command_starts_before_the_analysis_is_imported() -> None:
    command = [sys.executable, "-c", LISTS_MODULES_AT_START, "--once", "--", "true"]

    result = subprocess.run(command, capture_output=True, text=True, timeout=120, check=True)

    modules = result.stdout.split()
    assert "kvtop.collectors.perf.record" in modules
    early = [name for name in modules if name.startswith(NEEDED_ONLY_LATER)]
    assert [name for name in early if not NEEDED_AT_ONCE.fullmatch(name)] == []
    assert "true took" in result.stderr


@needs_cc
@needs_perf
@pytest.mark.live
def test_a_c_program_gets_no_sampler_process(tmp_path: Path) -> None:
    log = tmp_path / "log"

    kvtop("--once", "--debug", log, "--", compiled(tmp_path, "int main() {}"))

    assert "started: perf record" in log.read_text()
    assert "runtime_sampler" not in log.read_text()


@needs_perf
@pytest.mark.live
def test_only_the_first_perf_of_a_command_skips_existing_mappings(tmp_path: Path) -> None:
    if not asyncio.run(probe()).has_synth_option:
        pytest.skip("needs perf 5.16")
    log = tmp_path / "log"

    kvtop("--once", "--debug", log, "--", "sh", "-c", KILLS_FIRST_PERF, tmp_path)

    first, second = re.findall(r"started: perf record.*", log.read_text())[:2]
    assert "--synth=task" in first
    assert "--synth" not in second


@needs_perf
@pytest.mark.live
def test_python_gets_one_sampler_which_starts_before_perf(tmp_path: Path) -> None:
    log = tmp_path / "log"

    kvtop("--once", "--debug", log, "--", sys.executable, "-c", "pass")

    before_perf, _, after = log.read_text().partition("started: perf")
    assert "runtime_sampler.sampler" in before_perf
    assert "runtime_sampler.sampler" not in after


@needs_cc
@needs_perf
@pytest.mark.live
def test_a_runtime_that_appears_unexpectedly_is_sampled_too(tmp_path: Path) -> None:
    log, program = tmp_path / "log", compiled(tmp_path, STARTS_PYTHON_UNSEEN)
    (script := tmp_path / "script.py").write_text(RUNS_UNTIL_SAMPLED)
    command = program, sys.executable, script, tmp_path
    assert not may_run_runtime(str(program))

    result = kvtop("--once", "--json", "--full", "--debug", log, "--", *command)

    functions = json.loads(result.stdout)["profile"]["functions"]
    assert "wait_for_sampler" in [function["symbol"] for function in functions]


@needs_bpf
@pytest.mark.live
def test_the_hooks_for_requests_are_loaded_only_to_measure_requests() -> None:
    def loaded_programs() -> int:
        with os.scandir("/proc/self/fd") as descriptors:
            return [Path(descriptor).readlink().name for descriptor in descriptors].count(
                "anon_inode:bpf-prog"
            )

    before = loaded_programs()
    with closing(Tracer()) as tracer:
        tracer.resume(requests=False)
        for_threads = loaded_programs()
        tracer.resume(requests=True)
        for_requests = *request_hooks(), EXCHANGE_LISTING, UNANSWERED_CHECK
        assert loaded_programs() == for_threads + len(for_requests)

    assert loaded_programs() == before
