"""After Ctrl-C, kvtop dies from SIGINT, so that the shell stops its loop."""

from __future__ import annotations

import os
import shlex
import signal
import subprocess
import sys

import pytest

from tests.collectors.helpers import KVTOP, kvtop

pytestmark = pytest.mark.live

WAITS = "sh", "-c", "echo started; exec sleep 60"


@pytest.mark.parametrize(
    "arguments",
    [("--once", "--", *WAITS), ("stat", "--", *WAITS), ("bench", "cluster.write.1")],
    ids=lambda arguments: arguments[0],
)
def test_ctrl_c_stops_a_loop_of_the_shell(arguments: tuple[str, ...]) -> None:
    loop = f"for i in 1; do {shlex.join([*KVTOP, *arguments])}; echo next round; done"
    with subprocess.Popen(
        ["bash", "-c", loop],
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        start_new_session=True,
    ) as shell:
        assert shell.stdout is not None and shell.stdout.readline()
        if "bench" in arguments:
            shell.stdout.read(1)  # pyperf prints a dot after its first worker.
        os.killpg(shell.pid, signal.SIGINT)
        output, errors = shell.communicate(timeout=60)

    assert shell.returncode == -signal.SIGINT
    assert b"next round" not in output and b"Traceback" not in errors


@pytest.mark.parametrize("command", ["--once", "stat"])
def test_the_exit_code_130_of_a_command_is_only_passed_on(command: str) -> None:
    assert kvtop(command, "--", "sh", "-c", "exit 130").returncode == 130


def test_a_stuck_kvtop_dies_from_sigint_after_its_grace_period() -> None:
    code = """if True:
        import asyncio, signal, time
        from kvtop.cli import shutdown
        async def hang():
            shutdown._SIGNAL_GRACE_SECONDS = 0.1
            shutdown.Shutdown()
            signal.raise_signal(signal.SIGINT)
            time.sleep(60)
        asyncio.run(hang())"""

    assert subprocess.run([sys.executable, "-c", code], check=False).returncode == -signal.SIGINT


def test_a_later_signal_ends_a_stuck_report_but_an_immediate_one_does_not() -> None:
    code = """if True:
        import asyncio, signal, time
        from kvtop.cli import shutdown
        async def hang():
            shutdown.Shutdown(reports_at_end=True)
            signal.raise_signal(signal.SIGTERM)
            signal.raise_signal(signal.SIGTERM)
            print("still reporting", flush=True)
            shutdown._SIGNAL_GRACE_SECONDS = 0.0
            signal.raise_signal(signal.SIGTERM)
            print("not ended", flush=True)
        asyncio.run(hang())"""

    ended = subprocess.run([sys.executable, "-c", code], capture_output=True, check=False)

    assert (ended.returncode, ended.stdout) == (128 + signal.SIGTERM, b"still reporting\n")


def test_an_interrupted_run_reports_even_if_that_outlasts_the_usual_grace_period() -> None:
    code = """if True:
        import sys
        from kvtop import __main__
        from kvtop.cli import shutdown
        shutdown._SIGNAL_GRACE_SECONDS = 0.0
        sys.exit(__main__.main())"""
    program = "sh", "-c", "sleep 2; echo started; exec sleep 60"
    command = [sys.executable, "-c", code, "--once", "--", *program]
    pipe = subprocess.PIPE
    with subprocess.Popen(command, stdout=pipe, stderr=pipe, text=True) as running:
        assert running.stdout is not None and running.stdout.readline() == "started\n"
        running.terminate()
        _, report = running.communicate(timeout=60)

    assert "interrupted after" in report
