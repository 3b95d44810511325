"""Programs that use musl, which has no unwind tables, few symbols, and futexes of its own."""

from __future__ import annotations

import re
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from kvtop.linux.blocked_call import BlockedCall, read_blocked_call
from kvtop.linux.procfs import Memory, threads_of
from kvtop.runtimes.pthreads import MuslConditions
from tests.collectors.helpers import kvtop, processes, read_line
from tests.environment import needs_perf, needs_tool

pytestmark = [
    pytest.mark.live,
    needs_tool("musl-gcc"),
]
SOURCE = Path(__file__).parents[1] / "fixtures/libc_waits.c"


@pytest.fixture(scope="module", params=["-pie", "-static"])
def program(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> str:
    path = tmp_path_factory.mktemp("musl") / "waits"
    subprocess.run(["musl-gcc", "-O2", "-g", request.param, "-o", path, SOURCE], check=True)
    return str(path)


@contextmanager
def blocked(program: str, function: str) -> Iterator[tuple[int, BlockedCall]]:
    """Yield the PID and the function's call, once both threads wait."""
    with processes((program, function)) as (process,):
        assert read_line(process)
        main = call = None
        while not (main and main.name == "futex" and call):
            main, call = (read_blocked_call(process.pid, tid) for tid in threads_of(process.pid))
        yield process.pid, call


def dump_of(program: str, function: str) -> str:
    with blocked(program, function) as (pid, _):
        return " ".join(kvtop("dump", str(pid)).stdout.split())


def report_of(*command: str, seconds: int = 4) -> str:
    with processes(command) as (process,):
        assert read_line(process)
        return " ".join(kvtop("--once", f"--duration={seconds}", str(process.pid)).stdout.split())


@pytest.mark.parametrize(
    ("function", "line", "wait"),
    [
        ("take_mutex", 18, "waits for a lock pthread_mutex_timedlock"),
        ("take_checked", 19, "waits for a lock held by .* pthread_mutex_timedlock"),
        ("take_rwlock", 20, "waits for a lock pthread_rwlock_timedrdlock"),
        ("await_job", 21, "is idle pthread_cond_timedwait"),
        ("await_post", 22, "is idle sem_timedwait"),
        ("await_word", 23, "waits on a futex, for a lock or for work syscall"),
        ("nap", 24, "sleeps sleep"),
        ("read_pipe", 25, "is idle read"),
    ],
)
def test_a_dump_has_the_wait_and_its_line(
    program: str, function: str, line: int, wait: str
) -> None:
    assert re.search(rf"{wait} \S+ {function} libc_waits.c:{line} ", dump_of(program, function))


def test_a_join_waits_for_its_thread(program: str) -> None:
    assert re.search(r"waits for thread \d+ pthread_timedjoin_np \S+ main", dump_of(program, "nap"))


@pytest.mark.slow
@needs_perf
def test_a_mutex_that_is_never_released_is_reported_with_its_line(program: str) -> None:
    report = report_of(program, "take_mutex", seconds=8)
    assert "Stuck: take_mutex (libc_waits.c:18) waits for a lock" in report


@pytest.mark.slow
@needs_perf
def test_a_contended_mutex_is_reported_without_the_internals_of_musl(program: str) -> None:
    report = report_of(program, *["contend"] * 4)
    assert "contend waits for a lock libc_waits.c:29" in report
    assert "memset" not in report and "→" not in report


@pytest.mark.slow
@needs_perf
def test_a_pool_that_waits_for_jobs_is_idle(program: str) -> None:
    report = report_of(program, "await_job", "await_job", "feed")
    assert " sleeps" in report and "CPU " in report and "waits for a lock" not in report


@pytest.mark.slow
@needs_perf
def test_cpu_time_in_musl_has_the_line_that_called_it(program: str) -> None:
    assert "clear (libc_waits.c:26) → memset uses" in report_of(program, "clear")


@pytest.mark.parametrize("program", ["-static"], indirect=True)
@pytest.mark.parametrize(("variable", "expected"), [("has_job", True), ("queue", False)])
def test_a_futex_leads_to_its_condition_variable_as_the_gil_needs(
    program: str, variable: str, expected: bool
) -> None:
    symbols = subprocess.check_output(["nm", program], text=True)
    address = int(re.findall(rf"(\w+) b {variable}\n", symbols)[0], 16)
    with blocked(program, "await_job") as (pid, call), Memory(pid) as memory:
        found = MuslConditions().is_within(memory, call.arguments[0], range(address, address + 8))
    assert found is expected
