"""The command line as a whole: help, error messages, exit codes and lazy imports."""

from __future__ import annotations

import errno
import os
import re
import shlex
import signal
import subprocess
import sys
from contextlib import nullcontext
from pathlib import Path
from typing import NoReturn

import pytest

from kvtop.cli.command_table import COMMANDS, PERF_COMMANDS, SHORT_HELP
from kvtop.cli.main import build_parser, main
from kvtop.config.settings import OPTIONS
from tests.collectors.helpers import KVTOP, kvtop


@pytest.mark.live
@pytest.mark.parametrize("argv", [["--help"], ["--version"], ["-V"], ["help", "watch"]])
def test_help_and_version_go_to_stdout(argv: list[str]) -> None:
    result = kvtop(*argv)
    assert result.returncode == 0
    assert "kvtop" in result.stdout
    assert result.stderr == ""


@pytest.mark.live
def test_help_fits_on_one_screen_and_names_every_command() -> None:
    text = kvtop("--help").stdout
    assert len(text.splitlines()) < 24
    assert max(map(len, text.splitlines())) <= 80
    assert set(COMMANDS) <= set(text.partition("commands:")[2].replace(",", " ").split())


def test_help_shows_how_to_attach_and_how_to_start_a_command() -> None:
    assert "kvtop --attach TARGET" in SHORT_HELP and "kvtop -- COMMAND" in SHORT_HELP


def test_each_line_of_commands_in_the_help_begins_with_a_command() -> None:
    lines = SHORT_HELP.partition("commands:\n")[2].splitlines()
    assert [line.split()[0] for line in lines if line[:1] == " "] == list(COMMANDS)


@pytest.mark.parametrize("name", [*PERF_COMMANDS, "stat"])
def test_a_command_of_perf_has_its_own_help(name: str, capfd: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit):
        main(["help", name])
    assert capfd.readouterr().out.startswith(f"usage: kvtop {name} ")


@pytest.mark.parametrize(("name", "exit_code"), [("record", 0), ("top", 2)])
def test_a_bad_theme_stops_only_a_command_that_draws(
    name: str, exit_code: int, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("KVTOP_THEME", "plaid")
    monkeypatch.setattr("kvtop.cli.main._beside_a_target", nullcontext)
    monkeypatch.setattr("kvtop.cli.start.run", lambda config: 0)

    assert main([name, "-a"]) == exit_code
    assert ("KVTOP_THEME" in capsys.readouterr().err) is bool(exit_code)


def test_the_short_help_has_only_options_that_exist() -> None:
    flags = set(re.findall(r"(?<![\w-])--?[A-Za-z][a-z-]*", SHORT_HELP))
    assert flags <= set(build_parser()._option_string_actions)


def test_help_for_an_unknown_command_is_an_error(capfd: pytest.CaptureFixture[str]) -> None:
    assert main(["help", "nope"]) == 2
    assert "there is no command nope" in capfd.readouterr().err


def test_help_all_has_every_option(capfd: pytest.CaptureFixture[str]) -> None:
    assert main(["help", "all"]) == 0
    text = capfd.readouterr().out
    assert [option.flag for option in OPTIONS if option.flag not in text] == []


@pytest.mark.live
def test_without_a_terminal_it_suggests_batch_mode() -> None:
    result = kvtop()
    assert result.returncode == 2
    assert "--batch" in result.stderr
    assert result.stderr.count("\n") == 1


@pytest.mark.live
@pytest.mark.parametrize(
    ("argv", "message"),
    [
        (["--mix", "1"], "READ:WRITE"),
        (["--color"], "unrecognized arguments: --color"),
        (["--onec"], "did you mean --once?"),
        (["watch", "--lsit"], "did you mean --list?"),
        (["watch", "--dir", "x"], "--dir; see kvtop watch --help"),
        (["frobnicate"], "no running program, container or unit is called frobnicate"),
        (["report", "x.kvtop", "-o", "x.pdf"], "must end in .html, .md, or add"),
        (
            ["diff", "a.kvtop", "b.kvtop", "-o", "x.sgv"],
            "must end in .html, .json, .md, .svg, .txt",
        ),
        (["flame", "x.kvtop", "-o", "x.sgv"], ".pb.gz, or add --format"),
        (["--once", "-a", "--trace", "syscalls"], "only --trace disk applies"),
        (["kv", "get", "a", "--target", "http://127.0.0.1:7000"], "is not HOST:PORT"),
        (["reprot", "x.kvtop"], "did you mean report?"),
        (["python3", "a b.py"], "kvtop -- python3 'a b.py'"),
        (
            ["flame", "--split", "x"],
            "'x' must be one of command, process, thread, role, none",
        ),
        (["--batch", "--attach", "999999999"], "999999999"),
        (["--batch", "--attach", "4194304,1"], "4194304"),
    ],
)
@pytest.mark.usefixtures("advice_for_host")
def test_bad_input_gets_one_line_and_exit_code_2(
    argv: list[str], message: str, capfd: pytest.CaptureFixture[str]
) -> None:
    assert main(argv) == 2
    error = capfd.readouterr().err
    assert message in error
    assert error.count("\n") == 1
    assert "Traceback" not in error


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("kv_stress_test --threads 0", "--threads: must be from 1 to"),
        ("kv_stress_test --keys none", "--keys: must be a number"),
        ("raft_server --config /nonexistent.conf", "/nonexistent.conf"),
    ],
)
def test_a_program_of_the_store_reports_bad_input_in_one_line(
    line: str, message: str, capfd: pytest.CaptureFixture[str]
) -> None:
    program, *argv = line.split()
    assert main(argv, program) == 2
    (error,) = capfd.readouterr().err.splitlines()
    assert message in error


@pytest.mark.parametrize(
    "line", ["record --no-mouse", "stat --no-mouse", "top --hotspot", "watch --hotspot"]
)
def test_a_command_refuses_an_option_that_is_not_for_it(
    line: str, capfd: pytest.CaptureFixture[str]
) -> None:
    assert main(line.split()) == 2
    assert "unrecognized arguments" in capfd.readouterr().err


def through_shell(line: str) -> subprocess.CompletedProcess[str]:
    """Run a shell command in which $KVTOP stands for the program."""
    return subprocess.run(
        ["bash", "-o", "pipefail", "-c", line.replace("$KVTOP", shlex.join(KVTOP))],
        capture_output=True,
        text=True,
        timeout=60,
    )


@pytest.mark.live
@pytest.mark.parametrize(
    ("redirection", "reason"),
    [(">/dev/full", "No space left on device"), (">&-", "Bad file descriptor")],
)
@pytest.mark.parametrize("arguments", ["--help", "completion bash"])
def test_a_failed_write_to_stdout_is_reported(
    arguments: str, redirection: str, reason: str
) -> None:
    result = through_shell(f"$KVTOP {arguments} {redirection}")
    assert result.stderr == f"kvtop: cannot write standard output: {reason}.\n"
    assert result.returncode == 2


@pytest.mark.live
def test_a_broken_pipe_is_silent() -> None:
    reader, writer = os.pipe()
    os.close(reader)
    with os.fdopen(writer, "wb") as output:
        argv = [sys.executable, "-m", "kvtop", "--help"]
        result = subprocess.run(argv, stdout=output, stderr=subprocess.PIPE, timeout=60)
    assert result.stderr == b""
    assert result.returncode == 1


@pytest.mark.live
def test_closed_standard_descriptors_are_not_reused(tmp_path: Path) -> None:
    """A file opened while 0, 1 or 2 is closed would get what is meant for the terminal."""
    profile = tmp_path / "a.folded"
    profile.write_text("main;work 3\n")
    result = through_shell(f"$KVTOP flame {profile} -o {tmp_path}/a.svg <&- >&- 2>&-")
    assert result.returncode == 0
    assert (tmp_path / "a.svg").read_text().rstrip().endswith("</svg>")
    result = through_shell("$KVTOP flame <&-")
    assert result.returncode == 2
    assert "standard input is empty" in result.stderr


@pytest.mark.live
def test_headless_commands_do_not_import_textual() -> None:
    code = (
        "import sys, kvtop.cli.start, kvtop.cli.headless.printing; print('textual' in sys.modules)"
    )
    result = subprocess.run(
        [sys.executable, "-c", code], capture_output=True, text=True, timeout=60
    )
    assert result.stdout.strip() == "False", result.stderr


@pytest.mark.live
@pytest.mark.parametrize(
    ("arguments", "printed", "unneeded"),
    [
        ("--version", "kvtop ", "argparse"),
        ("--help", SHORT_HELP, "argparse"),
        ("kv get --help", "usage: kvtop kv get", "kvtop.config.settings"),
        ("kv put --help", "usage: kvtop kv put", "kvtop.report"),
    ],
)
def test_a_short_command_imports_only_what_it_needs(
    arguments: str, printed: str, unneeded: str
) -> None:
    command = [sys.executable, "-X", "importtime", "-m", "kvtop", *arguments.split()]

    result = subprocess.run(command, capture_output=True, text=True, timeout=60, check=True)

    assert result.stdout.startswith(printed)
    assert " kvtop.cli\n" in result.stderr
    assert f" {unneeded}\n" not in result.stderr


@pytest.mark.live
def test_an_interrupt_while_modules_load_shows_no_traceback() -> None:
    command = [sys.executable, "-X", "importtime", "-m", "kvtop"]
    with subprocess.Popen(command, stderr=subprocess.PIPE, text=True) as loading:
        assert loading.stderr is not None
        while not loading.stderr.readline().endswith(" argparse\n"):
            assert loading.poll() is None
        loading.send_signal(signal.SIGINT)
        assert "Traceback" not in loading.stderr.read()
    assert loading.returncode in (-signal.SIGINT, 128 + signal.SIGINT)


@pytest.mark.parametrize("name", [*COMMANDS, "FILE"])
def test_every_command_has_help(name: str, capfd: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit) as end:
        main([name, "--help"])
    assert end.value.code == 0
    assert f"kvtop {name}" in capfd.readouterr().out


@pytest.mark.live
def test_an_unwritable_stderr_does_not_change_the_exit_code() -> None:
    """Writes to a closed terminal fail in the same way."""
    with Path("/dev/full").open("wb") as full:
        command = [sys.executable, "-m", "kvtop", "nosuch"]
        assert subprocess.run(command, stderr=full, timeout=60).returncode == 2


@pytest.mark.parametrize(
    "argv",
    [
        ["kvtop", "--output-dir", "\x1b[2J"],
        ["kvtop", "--\x1b[2J"],
        ["raft_server", "--config", "\x1b[2J"],
    ],
)
def test_error_messages_escape_terminal_sequences(
    argv: list[str], capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(argv[1:], argv[0]) == 2
    assert "\\x1b[2J" in (error := capsys.readouterr().err) and "\x1b" not in error


class Failing(list[str]):
    """A command line that raises an error as it is read."""

    def __init__(self, error: Exception) -> None:
        self.error = error

    def __getitem__(self, at: object) -> NoReturn:
        raise self.error


def test_a_permission_error_is_not_reported_as_a_crash(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(Failing(PermissionError(errno.EACCES, "Permission denied", "/root/\x1b"))) == 2
    assert capsys.readouterr().err == "kvtop: cannot use /root/\\x1b: Permission denied.\n"


def test_a_crash_prints_one_line_and_writes_a_log(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    assert main(Failing(ZeroDivisionError("\x1b[31mhalves of nothing"))) == 1
    error = capsys.readouterr().err
    log = tmp_path / "kvtop" / "crash.log"
    assert error.count("\n") == 1 and "\x1b" not in error
    assert "ZeroDivisionError" in error and str(log) in error
    assert "in __getitem__" in log.read_text()


@pytest.mark.live
@pytest.mark.parametrize(
    "module", ["kvtop.cli.start", "kvtop.commands.watch.command", "kvtop.app.app"]
)
def test_profiling_does_not_import_the_library_of_reports(module: str) -> None:
    code = f"import sys, {module}; print({{'jinja2'}} & set(sys.modules))"
    result = subprocess.run(
        [sys.executable, "-c", code], capture_output=True, text=True, timeout=60
    )
    assert result.stdout.strip() == "set()", result.stderr


def test_the_options_of_perf_record_are_accepted() -> None:
    arguments = build_parser().parse_args(["-F", "99", "-g", "-p", "4211"])

    assert (arguments.frequency, arguments.attach) == ("99", "4211")
