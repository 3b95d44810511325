"""Every script in benchmarks/ still runs, with its smallest settings. No result is checked."""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import pytest

from tests.environment import BPF, TRACEPOINTS, Feature

ROOT = Path(__file__).parents[4]
TIMEOUT_SECONDS = 500
LIBRARY_MODULES = {"cpu_clock", "tables", "targets", "terminal_run"}
PERF = ("perf",)
REDIS = ("redis-server", "redis-cli", "redis-benchmark")
BRIEFLY = "--settle 2 --seconds 1 --turn 0.5 --rounds 1"


class Invocation(NamedTuple):
    script: str
    arguments: str
    needs: tuple[str, ...] = ()
    traces_requests: bool = False
    needs_root: bool = False
    needs_free_cpu: bool = False
    """Whether its target has to get some work done within a fixed time."""


INVOCATIONS = [
    Invocation(
        "attach_cost",
        f"--rounds 1 --seconds 4 {Path(sys.executable).with_name('kvtop')}",
        PERF,
        traces_requests=True,
        needs_free_cpu=True,
    ),
    Invocation(
        "busy_server",
        f"--settle 3 --seconds 2 {Path(sys.executable).with_name('kvtop')}",
        (*PERF, "g++"),
        needs_root=True,
    ),
    Invocation("command_cost", "--rounds 1", PERF),
    Invocation("first_paint", "--stacks 100 --rounds 1"),
    Invocation("large_hosts", "--settle 3 --seconds 1", (*PERF, "cc", "nginx"), needs_root=True),
    Invocation("micro", "--list"),
    Invocation(
        "dashboard_cost",
        f"--rounds 1 --settle 3 --seconds 2 {Path(sys.executable).with_name('kvtop')}",
        (*PERF, "g++"),
        needs_root=True,
    ),
    Invocation("peers", f"{BRIEFLY} c python idle demo", (*PERF, "cc"), needs_root=True),
    Invocation("peers", f"{BRIEFLY} redis", PERF + REDIS, needs_root=True),
    Invocation(
        "peers",
        f"{BRIEFLY} c-command python-command",
        (*PERF, "cc"),
        needs_root=True,
        needs_free_cpu=True,
    ),
    Invocation("peers", f"{BRIEFLY} store", ("etcd",)),
    Invocation("peers", f"{BRIEFLY} --keys 2000 help kv", (*PERF, "etcd", "etcdctl")),
    Invocation("peers", f"{BRIEFLY} recording diff"),
    Invocation("peers", f"{BRIEFLY} --samples 2000 files", (*PERF, "etcd", "flamegraph", "go")),
    Invocation(
        "peers", f"{BRIEFLY} datasette", (*PERF, "wrk"), needs_root=True, needs_free_cpu=True
    ),
    Invocation("cluster_cost", "--rounds 1 --seconds 1", ("etcd",)),
    Invocation("request_tracing", "accuracy --seconds 3", traces_requests=True),
    Invocation("request_tracing", "cost --rounds 2", REDIS, traces_requests=True),
    Invocation("profile_without_root", "--seconds 4", PERF),
    Invocation("screen_latency", "--presses 1 --settle 1", PERF),
    Invocation(
        "target_latency",
        "--rounds 1 --start-seconds 4 --seconds 1",
        PERF + REDIS,
        traces_requests=True,
        needs_free_cpu=True,
    ),
    Invocation(
        "target_throughput",
        "--rounds 1 --start-seconds 4 --seconds 1 50",
        PERF + REDIS,
        traces_requests=True,
        needs_free_cpu=True,
    ),
]


def run(invocation: Invocation, *extra_arguments: str) -> str:
    """Run a script and return its output. Whatever it leaves in its process group is killed."""
    # wrk and etcdctl fail on --version, and flamegraph is installed beside Python.
    path = os.pathsep.join((os.environ["PATH"], str(Path(sys.executable).parent)))
    for program in invocation.needs:
        Feature(program, lambda name=program: bool(shutil.which(name, path=path))).require()
    if invocation.needs_root:
        TRACEPOINTS.require()
    if invocation.traces_requests:
        BPF.require()
    module = f"benchmarks.{invocation.script}"
    command = [sys.executable, "-m", module, *invocation.arguments.split(), *extra_arguments]
    pipe = subprocess.PIPE
    with subprocess.Popen(
        command, cwd=ROOT, stdout=pipe, stderr=pipe, text=True, process_group=0
    ) as process:
        try:
            output, errors = process.communicate(timeout=TIMEOUT_SECONDS)
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
    assert "Traceback" not in errors, errors
    assert process.returncode == 0, errors
    return output


def test_every_script_has_an_invocation() -> None:
    directory = ROOT / "benchmarks"
    modules = {path.stem for path in directory.glob("*.py")}
    packages = {path.parent.name for path in directory.glob("*/__main__.py")}
    tested = {invocation.script for invocation in INVOCATIONS}

    assert (modules | packages) - LIBRARY_MODULES == tested


@pytest.mark.release
@pytest.mark.timeout(TIMEOUT_SECONDS + 10)
@pytest.mark.parametrize(
    "invocation",
    [
        pytest.param(case, marks=pytest.mark.alone if case.needs_free_cpu else ())
        for case in INVOCATIONS
    ],
    ids=lambda invocation: invocation.script,
)
def test_script_runs_and_prints_a_result(invocation: Invocation) -> None:
    assert run(invocation).strip()
