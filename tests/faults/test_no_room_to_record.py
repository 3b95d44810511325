"""``--record`` with a file on a disk that is full before the run starts."""

from __future__ import annotations

import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.collectors.helpers import KVTOP, kvtop
from tests.corpus.selection import RUNS
from tests.e2e.terminal import Terminal
from tests.environment import MOUNTS, needs
from tests.machine import leave_room

pytestmark = [
    pytest.mark.live,
    needs(MOUNTS),
]
COMMAND = "--", "touch", "ran"


@pytest.fixture
def disk(tmp_path: Path) -> Iterator[Path]:
    path = tmp_path / "disk"
    path.mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=8m", "none", path], check=True)
    yield path
    subprocess.run(["umount", "--lazy", path], check=True)


def refusal(file: str) -> str:
    fix = "free some space, or choose a file on another disk"
    return f"kvtop: --record: cannot write {file}: No space left on device; {fix}.\n"


def contents(directory: Path) -> dict[Path, bytes | None]:
    return {path: path.read_bytes() if path.is_file() else None for path in directory.rglob("*")}


@pytest.mark.parametrize(
    ("room", "file", "arguments"),
    [
        pytest.param(0, "disk/a.kvtop", ("--once", *COMMAND), id="once"),
        pytest.param(0, "disk/a.kvtop", ("--batch", *COMMAND), id="batch"),
        pytest.param(0, "disk/a.kvtop", ("--once", "--dir", "data"), id="cluster"),
        pytest.param(0, "disk/a.kvtop", ("--once", "--report", "report", *COMMAND), id="report"),
        pytest.param(0, "disk/new/a.kvtop", ("--once", *COMMAND), id="new directory"),
        pytest.param(8192, "disk/a.kvtop", ("--once", *COMMAND), id="room for the header"),
    ],
)
def test_the_run_is_refused_before_anything_starts(
    disk: Path, tmp_path: Path, room: int, file: str, arguments: tuple[str, ...]
) -> None:
    leave_room(disk, room)
    before = contents(tmp_path)

    result = kvtop("--record", file, *arguments, cwd=tmp_path)

    assert (result.returncode, result.stdout, result.stderr) == (2, "", refusal(file))
    assert contents(tmp_path) == before


def test_earlier_recordings_keep_their_names(disk: Path, tmp_path: Path) -> None:
    shutil.copy(RUNS["cpp"], disk / "a.kvtop")
    shutil.copy(RUNS["cpp"], disk / "a.kvtop.old")
    leave_room(disk, 0)
    before = contents(tmp_path)

    result = kvtop("--record", "disk/a.kvtop", "--once", *COMMAND, cwd=tmp_path)

    assert result.returncode == 2
    assert contents(tmp_path) == before


@pytest.mark.parametrize("target", [COMMAND, ()], ids=["command", "cluster"])
def test_the_dashboard_shows_only_the_refusal(
    disk: Path, tmp_path: Path, target: tuple[str, ...]
) -> None:
    leave_room(disk, 0)

    with Terminal([*KVTOP, "--record", "disk/a.kvtop", *target], 160, 40, tmp_path) as terminal:
        assert terminal.wait_exit() == 2
        assert terminal.text().strip() == refusal("disk/a.kvtop").strip()
    assert not (tmp_path / "ran").exists()


def test_a_disk_with_room_gets_only_the_recording(disk: Path, tmp_path: Path) -> None:
    kvtop("--record", "disk/new/a.kvtop", "--once", *COMMAND, cwd=tmp_path, check=True)

    assert set(contents(disk)) == {disk / "new", disk / "new" / "a.kvtop"}
