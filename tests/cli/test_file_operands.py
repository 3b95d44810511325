"""An operand that names a file is opened as a profile."""

from __future__ import annotations

from pathlib import Path

import pytest

from kvtop.cli import targets
from kvtop.cli.main import main

Capture = pytest.CaptureFixture[str]


@pytest.fixture(autouse=True)
def empty_world(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """No program is running, and the current directory is empty."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(targets, "_running", lambda name: False)


def test_a_file_without_a_suffix_is_opened(capsys: Capture) -> None:
    Path("server").write_text("main;work 3\n")

    assert main(["server", "--once"]) == 0
    assert "work" in capsys.readouterr().out


def test_an_executable_profile_is_opened(capsys: Capture) -> None:
    Path("a.folded").write_text("main;work 3\n")
    Path("a.folded").chmod(0o755)

    assert main(["--once", "./a.folded"]) == 0
    assert "work" in capsys.readouterr().out


def test_a_missing_profile_is_not_blamed_on_its_options(capsys: Capture) -> None:
    assert main(["perf.data", "--only", "x", "--once"]) == 2
    assert "perf.data" in capsys.readouterr().err
