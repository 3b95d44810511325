"""A removed spelling names the new one, and does not hide a target of the same name."""

from __future__ import annotations

from contextlib import nullcontext
from pathlib import Path

import pytest

from kvtop.cli import targets
from kvtop.cli.main import main

Capture = pytest.CaptureFixture[str]


@pytest.fixture(autouse=True)
def running(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """The names of the running programs. The current directory is empty."""
    names: list[str] = []
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(targets, "_running", lambda name: name in names)
    return names


@pytest.mark.parametrize(
    ("line", "advice"),
    [
        ("view perf.data", "kvtop FILE"),
        ("help view", "kvtop FILE"),
        ("replay a.kvtop", "kvtop FILE --start 0"),
        ("query a.kvtop", "--once"),
        ("server --config=test.conf", "raft_server"),
        ("stress", "kv_stress_test"),
        ("simple-stress", "simple_stress_test"),
        ("man", "man kvtop"),
        ("schema report", "share/kvtop/schemas"),
        ("a.kvtop --replay", "--start 0"),
        ("record --once true", "leave it out"),
        ("report a.kvtop -o a.trace.json", "Perfetto"),
        ("report a.kvtop --inverted", "kvtop flame"),
    ],
)
def test_the_error_names_the_new_spelling(line: str, advice: str, capsys: Capture) -> None:
    assert main(line.split()) == 2
    (error,) = capsys.readouterr().err.splitlines()
    assert "was removed" in error and advice in error


def test_a_file_of_that_name_is_opened(capsys: Capture) -> None:
    Path("server").write_text("main;work 3\n")

    assert main(["server", "--once"]) == 0
    assert "work" in capsys.readouterr().out


def test_a_process_of_that_name_is_profiled(
    running: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    running.append("server")
    monkeypatch.setattr("kvtop.cli.main._beside_a_target", nullcontext)
    monkeypatch.setattr("kvtop.cli.main._profile", lambda arguments, perf_command: 0)

    assert main(["server", "--duration", "5"]) == 0


def test_an_old_command_line_is_recognized_beside_such_a_process(
    running: list[str], capsys: Capture
) -> None:
    running.append("server")

    assert main(["server", "--config", "test.conf"]) == 2
    assert "raft_server" in capsys.readouterr().err


def test_an_executable_profile_is_opened_as_view_did(capsys: Capture) -> None:
    Path("a.folded").write_text("main;work 3\n")
    Path("a.folded").chmod(0o755)

    assert main(["--once", "./a.folded"]) == 0
    assert "work" in capsys.readouterr().out


def test_a_missing_profile_is_not_blamed_on_its_options(capsys: Capture) -> None:
    assert main(["perf.data", "--only", "x", "--once"]) == 2
    assert "perf.data" in capsys.readouterr().err
