"""Job control in a real shell: Ctrl-Z, bg, fg, kill %1, and SIGSTOP from outside."""

from __future__ import annotations

import os
import shlex
import signal
import sys
import termios
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import psutil
import pytest

from tests.collectors.helpers import KVTOP, kvtop, processes, until
from tests.e2e.leftovers import Footprint
from tests.e2e.terminal import Terminal
from tests.environment import Feature, needs, needs_perf, needs_tool, succeeds

pytestmark = pytest.mark.live
DASHBOARD = "2 perf top"
BASH = "env", "HISTFILE=/dev/null", "bash", "--norc", "-i"
ZSH = "zsh", "-f", "-i"
SHELLS = [pytest.param(BASH, id="bash"), pytest.param(ZSH, id="zsh", marks=needs_tool("zsh"))]
SUDO = Feature("sudo without a password", lambda: succeeds("sudo", "-n", "true"))
LIGHT_LOAD = "import time\nwhile True: sum(range(200_000)); time.sleep(0.02)"


class Shell(Terminal):
    """An interactive shell with one job."""

    job: psutil.Process

    async def start(self, line: str) -> None:
        self.keys(f"{line} & echo $! > job", "Enter")
        path = self.exit_file.with_name("job")
        self.job = psutil.Process(int(await until(lambda: path.exists() and path.read_text())))

    def run(self, line: str) -> None:
        """Run a command, and wait until the shell has finished it."""
        token = os.urandom(4).hex()
        self.keys(f"{line}; echo done-''{token}", "Enter")
        self.wait_for(f"done-{token}")

    def foreground(self, shows: str = DASHBOARD) -> None:
        self.keys("fg", "Enter")
        self.wait_for(shows)

    async def until_stopped(self) -> None:
        await until(lambda: self.job.status() == psutil.STATUS_STOPPED)
        self.wait_for("Stopped|suspended")

    async def suspend(self) -> None:
        self.keys("C-z")
        await self.until_stopped()

    async def until_job_has_ended(self) -> None:
        await until(lambda: not Footprint((self.job,)).alive())

    async def assert_terminal_is_sane(self) -> None:
        """Check the modes that the shell's next command gets."""
        self.run("stty -g > modes")
        local_modes = int(self.exit_file.with_name("modes").read_text().split(":")[3], 16)
        expected = termios.ECHO | termios.ICANON | termios.ISIG
        assert local_modes & expected == expected
        assert not self.reports_mouse
        assert DASHBOARD not in self.text()


@contextmanager
def open_shell(command: tuple[str, ...], directory: Path) -> Iterator[Shell]:
    shell = Shell(command, 100, 30, directory)
    try:
        yield shell
    finally:
        with suppress(AttributeError, psutil.NoSuchProcess):
            shell.job.kill()
        shell.close()


@pytest.fixture
def attach() -> Iterator[str]:
    with processes((sys.executable, "-c", LIGHT_LOAD)) as (target,):
        yield shlex.join([*KVTOP, "--attach", str(target.pid)])


@pytest.mark.parametrize("command", SHELLS)
async def test_the_dashboard_returns_after_each_bg_and_fg(
    command: tuple[str, ...], attach: str, tmp_path: Path
) -> None:
    with open_shell(command, tmp_path) as shell:
        await shell.start(attach)
        shell.foreground()
        for _ in range(2):
            shell.keys("C-z")
            await shell.until_stopped()
            shell.run("bg; clear")
            await shell.assert_terminal_is_sane()
            shell.foreground()

        shell.keys("q")

        await shell.until_job_has_ended()
        await shell.assert_terminal_is_sane()


@needs(SUDO)
async def test_the_dashboard_returns_after_bg_under_sudo(attach: str, tmp_path: Path) -> None:
    with open_shell(BASH, tmp_path) as shell:
        await shell.start(f"sudo {attach}")
        shell.foreground()
        await shell.suspend()
        shell.run("bg; clear")

        shell.foreground()

        shell.keys("q")
        await shell.until_job_has_ended()


async def test_two_quick_presses_of_ctrl_z_suspend_only_once(tmp_path: Path) -> None:
    (tmp_path / "x.folded").write_text("main;compute 3\n")
    with open_shell(BASH, tmp_path) as shell:
        await shell.start(shlex.join([*KVTOP, "x.folded"]))
        shell.foreground("compute")
        shell.keys("\x1a\x1a")
        await shell.until_stopped()

        shell.foreground("compute")
        shell.keys("q")

        await shell.until_job_has_ended()


async def test_a_viewer_returns_after_bg_and_fg(tmp_path: Path) -> None:
    (tmp_path / "x.folded").write_text("main;compute 3\n")
    with open_shell(BASH, tmp_path) as shell:
        await shell.start(shlex.join([*KVTOP, "x.folded"]))
        shell.foreground("compute")
        await shell.suspend()
        shell.run("bg; clear")

        shell.foreground("compute")


@pytest.mark.slow
@needs_perf
async def test_a_dashboard_in_the_background_runs_without_writing(tmp_path: Path) -> None:
    with open_shell(BASH, tmp_path) as shell:
        shell.run("stty tostop")  # Any write would now stop the job.
        await shell.start(shlex.join([*KVTOP, "--", "sh", "-c", ": > started; sleep 600"]))

        await until((tmp_path / "started").exists)

        await shell.assert_terminal_is_sane()


@needs_perf
@pytest.mark.alone  # On a loaded machine, the grace period after the signal may be too short.
@pytest.mark.parametrize("by_key", [True, False], ids=["Ctrl-Z", "SIGSTOP"])
async def test_kill_ends_a_stopped_kvtop_cleanly(by_key: bool, attach: str, tmp_path: Path) -> None:
    with open_shell(BASH, tmp_path) as shell:
        await shell.start(f"{attach} --record run.kvtop")
        shell.foreground(r"\d+% █")  # There are samples.
        if by_key:
            shell.keys("C-z")
        else:
            shell.job.send_signal(signal.SIGSTOP)
        await shell.until_stopped()
        footprint = Footprint.of(shell.job.pid)

        shell.keys("kill %1", "Enter")

        footprint.assert_gone()
        await shell.assert_terminal_is_sane()
    replay = kvtop(tmp_path / "run.kvtop", "--once")
    assert (replay.returncode, replay.stderr) == (0, "")


async def test_ctrl_z_also_stops_the_program_that_started_kvtop(tmp_path: Path) -> None:
    (tmp_path / "x.folded").write_text("main;compute 3\n")
    with open_shell(BASH, tmp_path) as shell:
        await shell.start(shlex.join(["sh", "-c", shlex.join([*KVTOP, "x.folded"]) + "; true"]))
        shell.foreground("compute")

        await shell.suspend()

        shell.foreground("compute")
        shell.keys("q")
        await shell.until_job_has_ended()


@needs_perf
async def test_a_command_can_print_while_the_dashboard_is_suspended(tmp_path: Path) -> None:
    script = ": > started; until [ -e go ]; do sleep 0.1; done; head -c 9000000 /dev/zero; : > done"
    with open_shell(BASH, tmp_path) as shell:
        await shell.start(shlex.join([*KVTOP, "--", "sh", "-c", script]))
        shell.foreground()
        await until((tmp_path / "started").exists)
        await shell.suspend()

        (tmp_path / "go").touch()

        await until((tmp_path / "done").exists)
