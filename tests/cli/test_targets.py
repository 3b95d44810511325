"""What the X in ``kvtop X`` means, with real processes."""

from __future__ import annotations

import gzip
import os
import shlex
import shutil
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import pytest

from kvtop.cli import targets
from kvtop.cli.command_table import FILE
from kvtop.cli.main import build_parser, command_parser, main
from kvtop.config.settings import Config, UsageError, load
from kvtop.targets.lookup import services_called
from tests.collectors.helpers import processes, read_line
from tests.environment import NOBODY
from tests.machine import on_machine
from tests.targets.test_services import SERVER


class Server(NamedTuple):
    """A running script with one forked worker."""

    name: str
    pid: int
    port: int


@pytest.fixture(autouse=True)
def files(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("prog").touch(mode=0o755)
    Path("prog").write_text("#!/bin/sh\n")
    for name in ("a.folded", "run.kvtop", "idle.py"):
        Path(name).write_text("main;work 3\n")


@pytest.fixture
def server() -> Iterator[Server]:
    name = f"server_of_test_{os.getpid()}_main.py"
    Path(name).write_text(SERVER)
    with processes([sys.executable, name]) as (process,):
        yield Server(name, process.pid, int(read_line(process)))


def config_of(line: str) -> Config:
    arguments = targets.parse_with_target(build_parser(), shlex.split(line))
    return targets.require_services(load(arguments, {}), arguments)


def refusal(line: str) -> str:
    with pytest.raises(UsageError) as refused:
        config_of(line)
    return str(refused.value)


@pytest.mark.live
@pytest.mark.parametrize(
    "line",
    ["{name}", "--once {name}", "{name} -F 49", "-p {name}", ":{port}", "localhost:{port} --once"],
)
def test_a_name_or_port_selects_the_main_process(server: Server, line: str) -> None:
    assert config_of(line.format(**server._asdict())).attach == (server.pid,)


@pytest.mark.live
@pytest.mark.parametrize("start", ["--once", "watch"])
def test_an_ambiguous_name_lists_a_command_for_each_service(
    server: Server, start: str, capsys: pytest.CaptureFixture[str]
) -> None:
    with processes([sys.executable, server.name]) as (second,):
        read_line(second)
        assert main([start, server.name]) == 2
    lines = capsys.readouterr().err.splitlines()[1:]
    commands = {line.partition("#")[0].strip() for line in lines}
    assert commands == {f"kvtop {start} {pid}" for pid in (server.pid, second.pid)}


@pytest.mark.live
def test_a_part_of_a_name_is_only_suggested(server: Server) -> None:
    assert f"kvtop {server.pid}  # " in refusal(server.name.removesuffix("_main.py") + "_")


@pytest.mark.live
def test_the_port_of_another_user_needs_root(server: Server) -> None:
    Path().chmod(0o755)
    refusal(":1")  # The other user may be unable to import modules.
    message = on_machine({}, lambda: refusal(f":{server.port}"), user=NOBODY)
    assert f"which process of user root listens on port {server.port}" in message


@pytest.mark.live
def test_a_port_on_another_machine_is_refused() -> None:
    assert "203.0.113.9 is not this machine: run kvtop there" in refusal("203.0.113.9:80")


@pytest.mark.parametrize(
    ("line", "command"),
    [
        ("./prog", "kvtop -- ./prog"),
        ("--once ./prog -l --json", "kvtop --once -- ./prog -l --json"),
        ("-F 49 ./prog -- x", "kvtop -F 49 -- ./prog -- x"),
        ("--debug ./prog", "kvtop --debug -- ./prog"),
        ("record --debug ./prog", "kvtop record --debug -- ./prog"),
        ("top ./prog -l", "kvtop top -- ./prog -l"),
        ("watch ./prog -l", "kvtop watch -- ./prog -l"),
    ],
)
def test_the_path_of_a_program_gets_the_line_that_starts_it(
    line: str, command: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(line.split()) == 2
    error = f"kvtop: ./prog is a program, not a profile; to start it, run: {command}\n"
    assert capsys.readouterr() == ("", error)


def test_dump_does_not_offer_to_start_a_path(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["dump", "./prog"]) == 2
    assert "name a running program: kvtop dump PID" in capsys.readouterr().err


@pytest.mark.live
@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("--once perf.data", "there is no file perf.data, and no running program"),
        ("--once case/out.perf", "there is no file case/out.perf."),
        ("out.perf --function main", "cannot read out.perf: No such file"),
    ],
)
def test_a_missing_file_is_called_missing(
    line: str, message: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(line.split()) == 2
    assert message in capsys.readouterr().err


@pytest.mark.live
@pytest.mark.parametrize(
    ("line", "command"),
    [
        ("--once ls -l", "kvtop --once -- ls -l"),
        ("ls -a", "kvtop -- ls -a"),
        ("sleep 5", "kvtop -- sleep 5"),
        ("prog --once", "kvtop --once -- ./prog"),
        ("-p prog", "kvtop -- ./prog"),
        ("idle.py", "kvtop -- python3 idle.py"),
        ("./idle.py x", "kvtop -- python3 ./idle.py x"),
    ],
)
def test_a_guess_is_offered_as_a_command_instead_of_being_run(line: str, command: str) -> None:
    assert command in refusal(line)


@pytest.mark.live
@pytest.mark.parametrize(
    ("line", "is_file"),
    [
        ("run.kvtop --start 5", True),
        ("--once run.kvtop", True),
        ("--theme light a.folded", True),
        ("--once clickhouse://db1/kvtop?service=shop", True),
        ("-o run.kvtop ./prog a.folded", False),
        ("idle.py", False),
    ],
)
def test_a_recording_or_profile_is_opened(line: str, is_file: bool) -> None:
    assert targets.names_file(build_parser(), line.split()) is is_file


@pytest.mark.parametrize(
    ("content", "is_file"),
    [
        pytest.param(b"main;work 3\n", True, id="folded stacks"),
        pytest.param(b"PERFILE2" + bytes(100), True, id="perf.data"),
        pytest.param(gzip.compress(b"{}", mtime=0), True, id="gzip, as of a recording"),
        pytest.param(b"#!/bin/sh\ncd /;sleep 3\n", False, id="script"),
        pytest.param(b"\x7fELF;text 3\n", False, id="ELF"),
        pytest.param(b"exec ./server\n", True, id="any other text"),
    ],
)
def test_the_content_of_an_executable_file_decides_whether_it_is_opened(
    content: bytes, is_file: bool
) -> None:
    Path("prog").write_bytes(content)

    assert targets.names_file(build_parser(), ["./prog"]) is is_file


@pytest.mark.parametrize("word", ["empty", "./empty"])
def test_a_time_in_an_empty_directory_blames_the_directory(
    word: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(targets, "_running", lambda name: [])
    Path("empty").mkdir()

    assert main([word, "--at", "03:12"]) == 2
    assert f"{word} contains no recordings" in capsys.readouterr().err


@pytest.mark.parametrize("flag", command_parser(FILE)._option_string_actions)
def test_every_option_of_a_file_may_precede_it(flag: str) -> None:
    has_value = command_parser(FILE)._option_string_actions[flag].nargs != 0
    option = [flag, "5"] if has_value else [flag]

    assert targets.names_file(build_parser(), [*option, "run.kvtop"])


def test_once_prints_a_profile_as_plain_text(capfd: pytest.CaptureFixture[str]) -> None:
    assert main(["--once", "./a.folded"]) == 0
    text = capfd.readouterr().out
    assert "Hot functions:" in text and "##" not in text and "| " not in text


@pytest.mark.live
def test_once_prints_the_report_of_a_file(capfd: pytest.CaptureFixture[str]) -> None:
    assert main(["--once", "a.folded"]) == 0
    assert "work" in capfd.readouterr().out


@pytest.mark.parametrize(
    ("perf", "kvtop"),
    [
        ("record -g ls -l", "--once -o perf.kvtop -g -- ls -l"),
        ("record -o a.kvtop -p 7 -- sleep 30", "--once -o a.kvtop -p 7 --duration 30"),
        ("top", "-a"),
        ("top -p 7", "-p 7"),
    ],
)
def test_the_commands_of_perf_are_translated(perf: str, kvtop: str) -> None:
    name, *argv = perf.split()
    assert targets.from_perf_command(command_parser(name), name, argv) == kvtop.split()


@pytest.mark.live
def test_a_pasted_choice_runs_nothing_of_a_process_even_without_comments() -> None:
    attack = "$(touch a) `touch b`; touch c"
    Path("x-hostile.py").write_text("print(flush=True); __import__('time').sleep(60)")
    with processes(["setsid", "python3", "x-hostile.py", attack]) as (process,):
        read_line(process)
        (line,) = (line for line in refusal("x-hosti").splitlines() if "touch" in line)

    subprocess.run(["sh", "-c", "true " + line.replace("#", "")], check=True)

    assert not any(Path(name).exists() for name in "abc")


@pytest.mark.live
def test_the_url_of_a_local_server_means_its_port(server: Server) -> None:
    line = f"--once --duration 1 http://127.0.0.1:{server.port}/"
    assert not targets.names_file(build_parser(), line.split())
    assert config_of(line).attach == (server.pid,)


def test_an_option_for_live_targets_is_refused_for_a_file(
    capsys: pytest.CaptureFixture[str],
) -> None:
    assert main(["--once", "--duration", "1", "run.kvtop"]) == 2
    assert "--duration does not apply to a file" in capsys.readouterr().err


@pytest.mark.live
def test_a_misspelled_name_suggests_the_running_program() -> None:
    Path("quokka-server").symlink_to("/bin/sleep")
    with processes(["setsid", "./quokka-server", "60"]):
        while not services_called("quokka-server"):
            time.sleep(0.05)
        assert refusal("qoukka").endswith("did you mean quokka-server?")


def test_the_machine_with_a_name_is_refused_in_the_words_that_were_typed() -> None:
    assert refusal("-a redis").startswith("the whole machine (-a) and the target redis")


@pytest.mark.live
@pytest.mark.parametrize(
    ("line", "command", "keys"),
    [
        ("trace", "kvtop -p PID", '"perf trace"'),
        ("trace -p 123", "kvtop -p 123", '"perf trace"'),
        ("trace -p123", "kvtop -p 123", '"perf trace"'),
        ("attach --pid=123", "kvtop -p 123", ""),
        ("trace -s ls -l", "kvtop -- ls -l", '"perf trace"'),
        ("lock record", "kvtop -p PID", '"perf lock"'),
        ("lock record -p 123 -- sleep 3", "kvtop -p 123", '"perf lock"'),
        ("mem record -- ./prog x", "kvtop -- ./prog x", '"perf mem"'),
        ("annotate build_csv", "kvtop -p PID", "in perf top"),
        ("attach 123", "kvtop -p 123", ""),
        ("attach nginx --once", "kvtop -p nginx --once", ""),
    ],
)
def test_a_command_of_another_profiler_gets_the_way_to_its_view(
    line: str, command: str, keys: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(line.split()) == 2

    first_line, _, second_line = capsys.readouterr().err.partition("\n")
    assert first_line.endswith(f", run: {command}")
    assert keys in second_line


@pytest.mark.live
def test_a_running_program_called_trace_is_a_target() -> None:
    Path("trace").symlink_to(shutil.which("sleep") or "sleep")
    with processes(["./trace", "60"]):
        Path("trace").unlink()

        targets.reject_other_commands(build_parser(), ["trace", "--once"])


@pytest.mark.live
def test_a_profile_called_trace_is_opened(capsys: pytest.CaptureFixture[str]) -> None:
    Path("a.folded").rename("trace")

    assert main(["trace", "--once"]) == 0
    assert "work" in capsys.readouterr().out
