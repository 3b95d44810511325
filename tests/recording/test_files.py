"""The directory of `kvtop watch` stays within its limits on size and age."""

from __future__ import annotations

import os
import time
from itertools import count
from pathlib import Path

from kvtop.recording.files import RecordingFiles, recordings_in
from tests.machine import leave_room, on_machine

SIZE = 20_000
next_wall_time = count(10**9, -1).__next__
"""A clock that runs backwards, so that the order of file names is misleading."""


def fill(path: Path, size: int = SIZE // 20) -> Path:
    path.write_bytes(bytes(size))
    return path


def directory_size(directory: Path) -> int:
    return sum(path.stat().st_size for path in directory.iterdir())


def test_the_oldest_segments_are_deleted_first_even_if_the_clock_goes_back(tmp_path: Path) -> None:
    files = RecordingFiles(tmp_path, SIZE, 1e9)
    paths = []
    for _ in range(50):
        paths.append(fill(files.next_path(next_wall_time())))
        assert directory_size(tmp_path) <= SIZE
    remaining = [path for path in paths if path.exists()]
    assert remaining == paths[-len(remaining) :]
    assert len(remaining) > 10


def test_incidents_outlive_segments_but_use_at_most_half_of_the_space(tmp_path: Path) -> None:
    files = RecordingFiles(tmp_path, SIZE, 1e9)
    incidents = []
    for number in range(60):
        fill(files.next_path(next_wall_time()))
        if number % 2:
            incidents.append(fill(files.next_incident_path(next_wall_time()), SIZE // 40))
            fill(incidents[-1].with_suffix(".html"), SIZE // 40)
        assert directory_size(tmp_path) <= SIZE
    remaining = [path for path in incidents if path.exists()]
    assert remaining == incidents[-len(remaining) :]
    assert SIZE / 4 < sum(2 * path.stat().st_size for path in remaining) <= SIZE / 2
    assert sorted(tmp_path.glob("*.html")) == sorted(
        path.with_suffix(".html") for path in remaining
    )


def test_segments_expire_but_incidents_do_not(tmp_path: Path) -> None:
    files = RecordingFiles(tmp_path, SIZE, keep=3600)
    old, incident, new = (
        fill(files.next_path(next_wall_time())),
        fill(files.next_incident_path(0)),
        fill(files.next_path(next_wall_time())),
    )
    for path in (old, incident):
        os.utime(path, (time.time() - 7200,) * 2)
    files = RecordingFiles(tmp_path, SIZE, keep=3600)
    files.next_path(next_wall_time())
    assert (old.exists(), incident.exists(), new.exists()) == (False, True, True)


def test_segments_of_the_same_second_get_distinct_names(tmp_path: Path) -> None:
    files = RecordingFiles(tmp_path, SIZE, 1e9)
    assert len({fill(files.next_path(0)) for _ in range(9)}) == 9


def test_unrelated_files_are_never_deleted(tmp_path: Path) -> None:
    thesis = fill(tmp_path / "thesis.kvtop", 2 * SIZE)
    files = RecordingFiles(tmp_path, SIZE, 0)
    fill(files.next_path(next_wall_time()))
    files.next_path(next_wall_time())
    assert thesis.exists() and thesis not in recordings_in(tmp_path)


def test_old_segments_are_deleted_when_the_disk_fills_up() -> None:
    disk = Path("/mnt")

    def record() -> None:
        disk.chmod(0o755)  # root refuses a directory that others can write to
        files = RecordingFiles(disk, 1e9, 1e9)
        paths = [fill(files.next_path(next_wall_time()), 80_000) for _ in range(9)]
        assert files.has_room() and paths[0].exists()
        leave_room(disk, 4096)
        assert files.has_room()
        assert [path for path in paths if path.exists()] == paths[1:]
        for path in paths[1:-1]:
            path.unlink()
        leave_room(disk, 4096)
        assert not files.has_room()
        assert recordings_in(disk) == paths[-1:]

    on_machine({"/mnt": None}, record)
