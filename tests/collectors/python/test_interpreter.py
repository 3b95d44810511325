"""Running Python programs that are asked for their tasks, or told to name their functions."""

from __future__ import annotations

import asyncio
import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from kvtop.collectors.python import interpreter
from kvtop.collectors.python.interpreter import InterpreterError, InterpreterRequest, ask
from kvtop.linux.procfs import process_exists
from tests.collectors.helpers import fake_python, until
from tests.machine import NOBODY, on_machine

PYTHON = next(filter(None, map(shutil.which, ("python3.14", "python3.15", "python3.16"))), None)
needs_new_python = pytest.mark.skipif(PYTHON is None, reason="needs Python 3.14 or newer in PATH")
BUSY = """
import time
def inner(): return sum(range(100))
def outer():
    while True: inner(); time.sleep(0.001)
print(1, flush=True)
outer()
"""
Run = Callable[..., int]


@pytest.fixture
def run() -> Iterator[Run]:
    """Starts a program, waits for its first line where it prints one, and gives its PID."""
    running: list[subprocess.Popen[bytes]] = []

    def start(*args: str, user: int | None = None, **environ: str) -> int:
        process = subprocess.Popen(
            args, stdout=subprocess.PIPE, env={**os.environ, **environ}, user=user
        )
        running.append(process)
        if "-c" in args:
            assert process.stdout is not None and process.stdout.readline()
        return process.pid

    yield start
    for process in running:
        process.kill()
        process.communicate()
        Path(f"/tmp/jit-{process.pid}.dump").unlink(missing_ok=True)


def names(pid: int) -> bytes:
    return Path(f"/tmp/jit-{pid}.dump").read_bytes()


def has_jit() -> bool:
    code = "import sys; print(sys._jit.is_available())"
    return b"True" in subprocess.run([str(PYTHON), "-c", code], capture_output=True).stdout


async def refusal(pid: int, request: InterpreterRequest, timeout: float = 10.0) -> str:
    with pytest.raises(InterpreterError) as caught:
        await ask(pid, request, timeout)
    return str(caught.value)


async def test_what_is_no_python_is_not_run(run: Run) -> None:
    assert "no Python interpreter" in await refusal(run("sleep", "60"), InterpreterRequest.CHECK)


@pytest.mark.skipif(sys.version_info >= (3, 14), reason="this Python can do it")
async def test_an_older_python_is_told_what_to_do(run: Run) -> None:
    pid = run(sys.executable, "-c", BUSY)
    assert "restart it with python -X perf_jit" in await refusal(pid, InterpreterRequest.CHECK)


@pytest.mark.parametrize(
    ("told", "reason"),
    [
        ("Python 3.14.8 (main)", "may crash when it names its functions: update it to 3.14.9"),
        ("Python 3.15.2 free-threading build (main)", "A free-threaded Python may crash"),
        ("Python 3.14.9 (main)", ""),
        ("Python 3.15.0 (main)", ""),
    ],
)
async def test_a_python_that_would_crash_is_left_alone(
    told: str, reason: str, tmp_path: Path
) -> None:
    with fake_python(tmp_path, "") as pid:
        (tmp_path / "python3.14").write_text(f"#!/bin/sh\necho '{told}'")
        if reason:
            assert reason in await refusal(pid, InterpreterRequest.CHECK)
        else:
            assert await ask(pid, InterpreterRequest.CHECK) == ""


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can run programs as others")
def test_root_runs_no_interpreter_that_others_can_change(run: Run, tmp_path: Path) -> None:
    pid = run("sleep", "60", user=65534)
    changeable = tmp_path / "python3.14"
    changeable.touch()
    assert interpreter._user_to_run_as(pid, str(changeable)) == (65534, os.getegid())
    assert interpreter._user_to_run_as(pid, "/usr/bin/env") is None
    assert interpreter._user_to_run_as(run("sleep", "60"), str(changeable)) is None


@pytest.mark.parametrize(("mode", "safe"), [(0o1777, True), (0o755, False)])
def test_root_puts_no_file_where_others_cannot(mode: int, safe: bool, tmp_path: Path) -> None:
    def write() -> None:
        with subprocess.Popen(["sleep", "60"], user=NOBODY) as program:
            if safe:
                with interpreter._script(program.pid, True) as (path, _):
                    assert Path(path).stat().st_uid == NOBODY
            else:
                with pytest.raises(InterpreterError, match="not open to all"):
                    interpreter._script(program.pid, True).__enter__()
            program.kill()

    tmp_path.chmod(mode)
    on_machine({"/tmp": tmp_path}, write)
    assert not list(tmp_path.iterdir())


async def test_a_file_put_in_place_of_the_answer_is_not_read(tmp_path: Path) -> None:
    with fake_python(tmp_path, 'test "$6" = /dev/null || { rm "$6"; mkfifo "$6"; }') as pid:
        assert "Nothing was changed" in await refusal(pid, InterpreterRequest.NAME, 0.1)


async def test_one_that_nobody_waits_for_looks_for_no_script_later(tmp_path: Path) -> None:
    told = tmp_path / "told"
    told.touch()
    with fake_python(tmp_path, f'echo "$6" >> {told}') as pid:
        switching = asyncio.create_task(ask(pid, InterpreterRequest.NAME))
        await until(told.read_text)
        switching.cancel()
        with pytest.raises(asyncio.CancelledError):
            await switching
    path, last = told.read_text().split()
    assert last == os.devnull
    assert not os.access(path, os.F_OK)


async def test_a_program_that_has_exited_is_said_to_have(run: Run) -> None:
    pid = run("sleep", "60")
    os.kill(pid, signal.SIGKILL)
    await until(lambda: not process_exists(pid))
    for request in InterpreterRequest:
        assert await refusal(pid, request) == "The program has exited."


@needs_new_python
@pytest.mark.e2e
async def test_a_running_python_names_its_functions_until_it_is_told_to_stop(run: Run) -> None:
    assert PYTHON is not None
    pid = run(PYTHON, "-c", BUSY)
    assert await ask(pid, InterpreterRequest.NAME) == ""
    await until(lambda: b"py::inner" in names(pid), 30)
    assert b"py::outer" not in names(pid), "it runs already"
    assert await ask(pid, InterpreterRequest.NAME) == "", "once more changes nothing"
    assert await ask(pid, InterpreterRequest.END_NAMES) == ""
    assert "stopped naming its functions before" in await refusal(pid, InterpreterRequest.NAME)


@needs_new_python
@pytest.mark.e2e
@pytest.mark.parametrize(
    ("variable", "reason"),
    [("PYTHON_JIT", "Python's JIT is on"), ("PYTHON_DISABLE_REMOTE_DEBUG", "was started with")],
)
async def test_why_a_python_does_not_name_its_functions(
    variable: str, reason: str, run: Run
) -> None:
    assert PYTHON is not None
    if variable == "PYTHON_JIT" and not has_jit():
        pytest.skip("this Python was built without the JIT")
    pid = run(PYTHON, "-c", BUSY, **{variable: "1"})
    assert reason in await refusal(pid, InterpreterRequest.NAME)


@needs_new_python
@pytest.mark.e2e
async def test_a_main_thread_that_waits_is_left_as_it_was(run: Run) -> None:
    assert PYTHON is not None
    pid = run(PYTHON, "-c", "import signal; print(1, flush=True); signal.pause()")
    assert "Nothing was changed" in await refusal(pid, InterpreterRequest.NAME, 0.2)
