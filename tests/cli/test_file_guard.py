"""No option overwrites an input, a file of the command, another output or a protected file."""

from __future__ import annotations

import gzip
import os
import shlex
import shutil
import subprocess
from collections.abc import Callable
from pathlib import Path

import pytest

from kvtop.cli.file_guard import OutputFile, ProtectedKind, check_outputs, check_run
from kvtop.cli.main import main
from kvtop.cli.streams import OutputError, open_stdout_substitute
from kvtop.config.settings import Config, UsageError
from kvtop.workload.storage.backup import write_backup
from kvtop.workload.storage.directory import Identity, lock_directory, save_identity
from tests.collectors.helpers import KVTOP
from tests.corpus.selection import RUNS
from tests.factories.perf_data import perf_data
from tests.machine import leave_room, on_machine


@pytest.fixture(autouse=True)
def user_files(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("sub").mkdir()
    Path("a.folded").write_text("main;work 3\n")
    Path("b.folded").write_text("main;work 5\n")
    Path("link.folded").symlink_to("a.folded")
    Path("here").symlink_to(".")
    Path("hard.folded").hardlink_to("a.folded")
    Path("my notes.txt").write_text("notes\n")
    Path("app.py").write_text("print(1)\n")
    Path("tool").write_text("#!/bin/sh\n")
    Path("tool").chmod(0o755)
    Path("perf.data").write_bytes(perf_data())
    Path("perf.data.gz").write_bytes(gzip.compress(perf_data()))
    shutil.copy(RUNS["cpp"], "run.kvtop")
    with Path("store.bak").open("wb") as file:
        write_backup(file, [b"data"])


def contents() -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in Path().iterdir() if path.is_file()}


@pytest.mark.parametrize(
    ("command_line", "reason"),
    [
        ("flame a.folded -o a.folded", "also an input"),
        ("flame a.folded -o sub/../a.folded", "also an input"),
        ("flame a.folded -o here/a.folded", "also an input"),
        ("flame a.folded -o link.folded", "also an input"),
        ("flame link.folded -o a.folded", "also an input"),
        ("flame a.folded -o hard.folded", "also an input"),
        ("flame a.folded -o new.svg -o here/new.svg", "same file"),
        ("flame a.folded --format svg -o run.kvtop", "is a recording"),
        ("flame a.folded --format pprof -o perf.data.gz", "is a perf.data"),
        ("report a.folded --format html -o a.folded", "also an input"),
        ("report a.folded --format html -o perf.data", "is a perf.data"),
        ("diff a.folded b.folded --format text -o b.folded", "also an input"),
        ("diff a.folded b.folded --format text -o store.bak", "is a backup"),
        ("diff a.folded,./a.folded b.folded", "lists a file twice"),
        ("diff b.folded a.folded,link.folded", "lists a file twice"),
        ("bench --baseline a.json cluster.write.8 -- --append a.json", "also an input"),
    ],
)
@pytest.mark.live
def test_commands_refuse_to_destroy_a_file(
    command_line: str, reason: str, capsys: pytest.CaptureFixture[str]
) -> None:
    Path("a.json").write_text(
        '{"version": "1.0", "metadata": {"name": "a"}, "benchmarks": [{"runs": [{"values": [1]}]}]}'
    )
    before = contents()

    assert main(command_line.split()) == 2

    assert reason in capsys.readouterr().err
    assert contents() == before


@pytest.mark.parametrize("option", ["report", "debug", "command_log"])
@pytest.mark.parametrize(
    ("path", "command", "reason"),
    [
        ("run.kvtop", "true", "is a recording"),
        ("perf.data", "true", "is a perf.data"),
        ("app.py", "python3 -m app", "is a program"),
        ("tool", "true", "is a program"),
        ("a.folded", "cat link.folded", "profiled command"),
        ("a.folded", "grep -fa.folded", "profiled command"),
        ("a.folded", "java -cp b.folded:a.folded @a.folded", "profiled command"),
        ("a.folded", "sh -c 'sort <a.folded|wc'", "profiled command"),
        ("my notes.txt", "app '--input=my notes.txt'", "profiled command"),
        ("my notes.txt", """sh -c 'wc "my notes.txt"'""", "profiled command"),
        ("new.txt", "sort -o here/new.txt", "profiled command"),
        ("new.txt", "dd of=new.txt", "profiled command"),
    ],
)
def test_a_run_refuses_to_destroy_a_file(option: str, path: str, command: str, reason: str) -> None:
    config = Config(**{option: Path(path)}, command=tuple(shlex.split(command)))
    with pytest.raises(UsageError, match=reason):
        check_run(config)


@pytest.mark.parametrize(
    "config",
    [
        Config(report=Path("new.kvtop"), record=Path("here/new.kvtop")),
        Config(debug=Path("log"), command_log=Path("sub/../log")),
        Config(report=Path("run.kvtop.old"), record=Path("run.kvtop")),
    ],
)
def test_two_outputs_of_a_run_cannot_share_a_file(config: Config) -> None:
    with pytest.raises(UsageError, match="give each its own file"):
        check_run(config)


def test_a_run_does_not_write_to_its_own_inputs() -> None:
    with pytest.raises(UsageError, match="also an input"):
        check_run(Config(report=Path("a.folded"), key=Path("link.folded")))


@pytest.mark.live
@pytest.mark.parametrize(
    ("arguments", "reason"),
    [
        ("flame -o a.folded < a.folded", "also an input"),
        ("--report a.folded -- echo more >> a.folded", "profiled command"),
        ("--report app.py -- python3 app.py", "profiled command"),
        ("watch --debug run.kvtop --output-dir sub --duration 1 -- true", "is a recording"),
    ],
)
def test_the_installed_command_refuses_too(arguments: str, reason: str) -> None:
    before = contents()
    result = subprocess.run(
        ["sh", "-c", f"{shlex.join(KVTOP)} {arguments}"], capture_output=True, text=True, timeout=60
    )
    assert (result.returncode, contents()) == (2, before)
    assert reason in result.stderr


@pytest.mark.parametrize(
    "check",
    [
        lambda: check_run(Config(record=Path("run.kvtop"), report=Path("my notes.txt"))),
        lambda: check_run(Config(report=Path("log"), command=("sh", "-c", "git log | wc"))),
        lambda: check_run(Config(report=Path(os.devnull), command=("cat", os.devnull))),
        lambda: check_run(Config(report=Path("/dev/stdout"), debug=Path("/dev/stdout"))),
        lambda: check_outputs([OutputFile("backup", Path("store.bak"), ProtectedKind.BACKUP)]),
    ],
)
def test_ordinary_outputs_are_accepted(check: Callable[[], None]) -> None:
    before = contents()
    check()
    assert contents() == before


def test_a_report_replaces_its_file_only_when_it_is_complete() -> None:
    path = Path("my notes.txt")
    with open_stdout_substitute(path):
        pass
    with open_stdout_substitute(path) as file:
        file.write("x" * 100_000)
        assert path.read_text() == "notes\n"
        file.flush()
        print("next", file=file, flush=True)
        assert path.read_text() == "x" * 100_000 + "next\n"


@pytest.mark.live
def test_a_report_that_does_not_fit_leaves_the_earlier_one() -> None:
    def write() -> dict[str, str]:
        path = Path("/mnt/report.txt")
        path.write_text("yesterday")
        leave_room(path.parent, 8192)
        with pytest.raises(OutputError, match="No space"), open_stdout_substitute(path) as file:
            file.write("x" * 100_000)
        return {path.name: path.read_text() for path in path.parent.glob("[.r]*")}

    assert on_machine({"/mnt": None}, write) == {"report.txt": "yesterday"}


@pytest.mark.parametrize("name", ["identity.json", "lock", "log/stamp", "snapshots/1.snap"])
def test_not_even_a_backup_replaces_a_file_of_a_node(name: str) -> None:
    node = Path("data/node0")
    lock_directory(node).close()
    save_identity(node, Identity(0, 7, (0,)))
    for directory in "log", "snapshots":
        (node / directory).mkdir()
    (node / "log/stamp").touch()
    shutil.copy("store.bak", node / "snapshots/1.snap")
    shutil.copy("store.bak", "data/store.bak")

    with pytest.raises(UsageError, match="a node's data directory"):
        check_outputs([OutputFile("backup", node / name, ProtectedKind.BACKUP)])
    check_outputs([OutputFile("backup", Path("data/store.bak"), ProtectedKind.BACKUP)])


@pytest.mark.live
@pytest.mark.parametrize(("output", "status"), [("hard.folded", 2), ("b.folded", 0)])
def test_standard_output_is_not_appended_to_the_input(output: str, status: int) -> None:
    with Path(output).open("ab") as file:
        command = [*KVTOP, "flame", "a.folded", "--format", "folded"]
        assert subprocess.run(command, stdout=file, timeout=60).returncode == status

    assert Path("a.folded").read_text() == "main;work 3\n"


@pytest.mark.live
def test_a_read_only_file_is_not_replaced(tmp_path: Path) -> None:
    tmp_path.chmod(0o777)
    Path("my notes.txt").chmod(0o444)

    def refusal() -> str:
        with pytest.raises(UsageError) as raised:
            check_outputs([OutputFile("-o", Path("my notes.txt"))])
        return str(raised.value)

    assert "is read-only" in on_machine({}, refusal, user=0 if os.geteuid() else 65534)
