"""A directory of recordings: bounded by size and age, in the order in which they were made."""

from __future__ import annotations

import os
import time
from itertools import count
from pathlib import Path

from kvtop.recording.files import RecordingFiles, recordings_in
from tests.machine import leave_room, on_machine

SIZE = 20_000


WALL = count(10**9, -1).__next__
"""A clock that is set back again and again."""


def fill(path: Path, size: int = SIZE // 20) -> Path:
    path.write_bytes(bytes(size))
    return path


def total(directory: Path) -> int:
    return sum(path.stat().st_size for path in directory.iterdir())


def test_the_oldest_make_room(tmp_path: Path) -> None:
    """In the order in which they were made: the clock, and so the names, may go back."""
    files = RecordingFiles(tmp_path, SIZE, 1e9)
    made = []
    for _ in range(50):
        made.append(fill(files.next_path(WALL())))
        assert total(tmp_path) <= SIZE
    left = [path for path in made if path.exists()]
    assert left == made[-len(left) :] and len(left) > 10


def test_incidents_stay_longer_but_have_half_of_the_room(tmp_path: Path) -> None:
    files = RecordingFiles(tmp_path, SIZE, 1e9)
    incidents = []
    for number in range(60):
        fill(files.next_path(WALL()))
        if number % 2:
            incidents.append(fill(files.next_incident_path(WALL()), SIZE // 40))
            fill(incidents[-1].with_suffix(".html"), SIZE // 40)
        assert total(tmp_path) <= SIZE
    left = [path for path in incidents if path.exists()]
    assert left == incidents[-len(left) :]
    assert SIZE / 4 < sum(2 * path.stat().st_size for path in left) <= SIZE / 2
    assert sorted(tmp_path.glob("*.html")) == sorted(path.with_suffix(".html") for path in left)


def test_what_is_too_old_goes_incidents_stay(tmp_path: Path) -> None:
    files = RecordingFiles(tmp_path, SIZE, keep=3600)
    old, incident, new = (
        fill(files.next_path(WALL())),
        fill(files.next_incident_path(0)),
        fill(files.next_path(WALL())),
    )
    for path in (old, incident):
        os.utime(path, (time.time() - 7200,) * 2)
    files = RecordingFiles(tmp_path, SIZE, keep=3600)
    files.next_path(WALL())
    assert (old.exists(), incident.exists(), new.exists()) == (False, True, True)


def test_of_one_name_there_is_another_number(tmp_path: Path) -> None:
    files = RecordingFiles(tmp_path, SIZE, 1e9)
    assert len({fill(files.next_path(0)) for _ in range(9)}) == 9


def test_files_of_others_are_left_alone(tmp_path: Path) -> None:
    thesis = fill(tmp_path / "thesis.kvtop", 2 * SIZE)
    files = RecordingFiles(tmp_path, SIZE, 0)
    fill(files.next_path(WALL()))
    files.next_path(WALL())
    assert thesis.exists() and thesis not in recordings_in(tmp_path)


def test_where_the_disk_gets_full_the_oldest_give_way() -> None:
    disk = Path("/mnt")

    def record() -> None:
        disk.chmod(0o755)  # root refuses a directory that others can write to
        files = RecordingFiles(disk, 1e9, 1e9)
        made = [fill(files.next_path(WALL()), 80_000) for _ in range(9)]
        assert files.has_room() and made[0].exists()
        leave_room(disk, 4096)
        assert files.has_room()
        assert [path for path in made if path.exists()] == made[1:]
        for path in made[1:-1]:
            path.unlink()
        leave_room(disk, 4096)
        assert not files.has_room()
        assert recordings_in(disk) == made[-1:]

    on_machine({"/mnt": None}, record)
