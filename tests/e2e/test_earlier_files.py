"""Runs that fail do not destroy the results of earlier runs."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from tests.collectors.helpers import kvtop
from tests.corpus.selection import RUNS
from tests.environment import needs_perf

pytestmark = [pytest.mark.live, needs_perf]


@pytest.fixture(autouse=True)
def in_empty_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize(
    ("name", "arguments", "new_name", "old_survives"),
    [
        ("perf.kvtop", ("true",), "perf.kvtop.old_2", True),
        ("run.kvtop", ("-o", "run.kvtop", "false"), "run.kvtop.old_2", True),
        ("run.kvtop", ("-o", "run.kvtop", "true"), "run.kvtop.old", False),
    ],
)
def test_only_a_good_run_with_a_given_name_replaces_the_old_recording(
    name: str, arguments: tuple[str, ...], new_name: str, old_survives: bool
) -> None:
    shutil.copy(RUNS["cpp"], name)
    oldest = RUNS["cpp"].read_bytes() + b"\0"
    Path(f"{name}.old").write_bytes(oldest)

    result = kvtop("record", *arguments)

    assert f"the earlier recording is now {new_name}." in result.stderr
    assert Path(new_name).read_bytes() == RUNS["cpp"].read_bytes()
    assert (oldest in map(Path.read_bytes, Path().iterdir())) == old_survives
    assert Path(name).exists()


def test_a_command_that_cannot_start_leaves_the_earlier_report() -> None:
    Path("report.txt").write_text("yesterday")
    assert kvtop("--report", "report.txt", "--", "./missing").returncode == 2
    assert Path("report.txt").read_text() == "yesterday"
