"""Secrets of a target reach no screen, event or file, unless the user asks for them."""

from __future__ import annotations

import gzip
import re
import shlex
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from kvtop.collectors.proc.machine_collector import MachineCollector
from kvtop.config.crash_log import report_crash
from kvtop.model.events import Event
from kvtop.session.cluster.supervisor import SupervisorProcess
from kvtop.targets.attach import target_of
from kvtop.workload.supervisor import protocol
from tests.collectors.helpers import KVTOP, kvtop, processes, running, until
from tests.e2e.terminal import Terminal
from tests.environment import needs_perf

SECRET = "FAKE_0a1b2c3d4e5f"
URL = f"postgres://app:{SECRET}@db/shop"
ARGUMENTS = [f"--password={SECRET}", URL, "--port", "5432"]
SHOWN = " --password=*** *** --port ***"
PRINT_SECRETS = """
import sys
print("connecting to", sys.argv[2], "with", sys.argv[1].partition("=")[2], flush=True)
"""
PROGRAM = f"{PRINT_SECRETS}while True:\n    pass\n"


@pytest.fixture
def command(tmp_path_factory: pytest.TempPathFactory) -> list[str]:
    """Provide the command line of a busy program that prints its secrets."""
    script = tmp_path_factory.mktemp("app") / "app.py"
    script.write_text(PROGRAM)
    return [sys.executable, str(script), *ARGUMENTS]


@pytest.fixture
def pid(command: list[str]) -> Iterator[int]:
    """Provide that program, started by short names so that no display cuts its arguments off."""
    python, script, *arguments = command
    start = f'cd "$1"; shift; exec -a python {shlex.quote(python)} app.py "$@"'
    with processes(["bash", "-c", start, "bash", str(Path(script).parent), *arguments]) as (app,):
        assert app.stdout is not None and app.stdout.readline()
        yield app.pid


def record(directory: Path, *arguments: str) -> dict[str, str]:
    """Record a run and convert it to every text format; return all output by its name."""
    options = (
        "--once",
        "--json",
        "--full",
        "--duration",
        "2",
        "--record",
        "run.kvtop",
        "--debug",
        "debug.log",
    )
    run = kvtop(*options, *arguments, cwd=directory, check=True)
    for name in ("report.html", "report.md"):
        kvtop("report", "run.kvtop", "-o", name, cwd=directory, check=True)
    kvtop("flame", "run.kvtop", "-o", "out.svg", cwd=directory, check=True)
    names = "report.html", "report.md", "out.svg", "debug.log"
    return {
        "stdout": run.stdout,
        "stderr": run.stderr,
        "recording": gzip.decompress((directory / "run.kvtop").read_bytes()).decode(),
        **{name: (directory / name).read_text() for name in names},
    }


def leaks(outputs: dict[str, str]) -> list[str]:
    return [name for name, text in outputs.items() if SECRET in text]


@pytest.mark.slow
@pytest.mark.live
@needs_perf
def test_command_line_of_an_attached_process_is_redacted(tmp_path: Path, pid: int) -> None:
    outputs = record(tmp_path, str(pid))

    assert leaks(outputs) == []
    assert SHOWN in outputs["recording"]


@pytest.mark.slow
@pytest.mark.live
@needs_perf
def test_arguments_of_a_started_command_are_redacted(tmp_path: Path, command: list[str]) -> None:
    # Without the UI, the command would print its secrets straight to kvtop's standard error.
    outputs = record(tmp_path, "--command-log", "/dev/null", "--", *command)

    assert leaks(outputs) == []
    assert "--password=***" in outputs["recording"]


@pytest.mark.slow
@pytest.mark.live
@needs_perf
def test_an_ordinary_word_is_hidden_in_the_arguments_of_a_command_and_its_child(
    tmp_path: Path,
) -> None:
    (tmp_path / "app.py").write_text("while True: pass")
    (tmp_path / "app.sh").write_text(f'{sys.executable} app.py "$@"; true')

    outputs = record(tmp_path, "--", "sh", "app.sh", "sunshine", "--code=48211")

    assert [name for name, text in outputs.items() if re.search("sunshine|=48211", text)] == []
    assert "app.py *** --code=***" in outputs["recording"]


@pytest.mark.slow
@pytest.mark.live
@needs_perf
def test_only_the_machine_screen_has_the_ordinary_arguments_of_a_service(tmp_path: Path) -> None:
    (tmp_path / "app.py").write_text("while True: pass")
    start = f"exec -a python {shlex.quote(sys.executable)} app.py sunshine"
    with processes(["bash", "-c", start], cwd=tmp_path):
        outputs = record(tmp_path, "-a")
        with Terminal([*KVTOP, "-a", "-o", "live.kvtop"], 200, 40, tmp_path) as terminal:
            terminal.wait_for("app.py sunshine")
            terminal.keys("q")
            terminal.wait_exit()
    outputs["live"] = gzip.decompress((tmp_path / "live.kvtop").read_bytes()).decode()

    assert [name for name, text in outputs.items() if "sunshine" in text] == []
    assert "app.py ***" in outputs["live"]


@pytest.mark.slow
@pytest.mark.live
@needs_perf
def test_name_of_a_child_is_redacted(tmp_path: Path) -> None:
    short_secret = SECRET[:9]  # A name has at most 15 characters.
    script = f"(printf token={short_secret} >/proc/self/comm; while :; do :; done) & wait"
    (tmp_path / "app.sh").write_text(script)

    outputs = record(tmp_path, "--", "sh", "app.sh")

    assert [name for name, text in outputs.items() if short_secret in text] == []
    assert "token=***" in outputs["recording"]


@pytest.mark.live
@needs_perf
def test_captured_output_of_a_command_is_redacted(tmp_path: Path) -> None:
    # The dashboard shows a command's output once the command has exited.
    (tmp_path / "app.py").write_text(PRINT_SECRETS)
    command = [sys.executable, "app.py", *ARGUMENTS]
    redacted = "connecting to postgres://app:***@db/shop with ***"
    with Terminal([*KVTOP, "-o", "run.kvtop", "--", *command], 200, 40, tmp_path) as terminal:
        terminal.wait_for(re.escape(redacted))
        terminal.keys("q")
        terminal.wait_exit()
        screen = terminal.text()
    recording = gzip.decompress((tmp_path / "run.kvtop").read_bytes()).decode()

    assert leaks({"screen": screen, "recording": recording}) == []
    assert "connecting to postgres" not in recording


@pytest.mark.slow
@pytest.mark.live
@needs_perf
def test_no_redact_keeps_the_command_line(tmp_path: Path, pid: int) -> None:
    assert " ".join(ARGUMENTS) in record(tmp_path, "--no-redact", str(pid))["recording"]


@pytest.mark.slow
@pytest.mark.live
@needs_perf
def test_screen_and_saved_files_hold_no_secret(tmp_path: Path, command: list[str]) -> None:
    with Terminal([*KVTOP, "--", *command], 200, 40, tmp_path) as terminal:
        terminal.wait_for(r"app\.py:\d")
        screen = terminal.text()
        terminal.keys("S")
        terminal.wait_for("Saved")
    (saved,) = tmp_path.glob("kvtop-*")
    header = subprocess.check_output(["perf", "report", "--header-only"], cwd=saved, text=True)
    svg = (saved / "perf.svg").read_text()

    assert leaks({"screen": screen, "header": header, "svg": svg}) == []
    assert "--password=***" in svg


@pytest.mark.live
async def test_secret_is_hidden_before_the_command_line_is_shortened() -> None:
    url = f"postgres://app:{SECRET * 20}@db"
    with processes(["bash", "-c", 'echo; exec cat - "$0"', url]) as (process,):
        assert process.stdout is not None and process.stdout.readline()

        await until(lambda: target_of(process.pid).command.startswith("cat"))

        assert target_of(process.pid).command.endswith("postgres://app:***…")


@pytest.mark.live
async def test_the_services_of_the_whole_machine_are_redacted(pid: int) -> None:
    events: list[Event] = []

    async with running(MachineCollector(), events.append):
        await until(lambda: bool(events))

    assert str(pid) in repr(events) and SECRET not in repr(events)


@pytest.mark.parametrize(
    "message", [protocol.Log(0.0, "node0", "error", URL), protocol.Error(0.0, URL)]
)
def test_output_of_a_node_is_redacted(message: protocol.Event) -> None:
    events: list[Event] = []

    SupervisorProcess(events.append, lambda member: None)._handle(message)

    assert "app:***@db" in repr(events)


@pytest.mark.live
def test_command_line_in_the_header_of_a_perf_profile_is_redacted() -> None:
    profile = (
        f"# cmdline : /usr/bin/perf record -- app {' '.join(ARGUMENTS)}\n"
        "app 7 1.000000: 1 cpu-clock:\n\t1000 main+0x1 (/bin/app)\n\n"
    )

    result = kvtop("flame", stdin=None, input=profile, check=True)

    assert SHOWN in result.stdout


@pytest.mark.live
def test_endpoint_with_a_password_is_refused_without_repeating_it() -> None:
    result = kvtop("--once", "--endpoints", f"http://root:{SECRET}@127.0.0.1:2379")

    assert result.returncode == 2
    assert "without a user or password" in result.stderr
    assert SECRET not in result.stderr


def test_crash_log_is_redacted(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))

    message = report_crash(ValueError(URL))

    assert leaks({"message": message, "log": (tmp_path / "kvtop/crash.log").read_text()}) == []
