"""The directory of `kvtop watch` stays within its limits on size and age."""

from __future__ import annotations

import os
import time
from itertools import count
from pathlib import Path

import pytest
from msgspec.structs import replace

from kvtop.formats.recording.files import RecordingFiles, recordings_in
from kvtop.model.profile.stacks import StackTable
from tests.factories.recordings import META, write

SIZE = 20_000
next_wall_time = count(10**9, -1).__next__
"""A clock that runs backwards, so that the order of file names is misleading."""


def fill(path: Path, size: int = SIZE // 20) -> Path:
    path.write_bytes(bytes(size))
    return path


def record(path: Path, subcommand: str) -> Path:
    return write(path, [], StackTable(), replace(META, command=("kvtop", subcommand)))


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
            title = "<title>03:12:00 p99 27 ms · kvtop report</title>".encode()
            incidents[-1].with_suffix(".html").write_bytes(title.ljust(SIZE // 40))
        assert directory_size(tmp_path) <= SIZE
    remaining = [path for path in incidents if path.exists()]
    assert remaining == incidents[-len(remaining) :]
    assert SIZE / 4 < sum(2 * path.stat().st_size for path in remaining) <= SIZE / 2
    assert sorted(tmp_path.glob("*.html")) == sorted(
        path.with_suffix(".html") for path in remaining
    )


def test_segments_expire_but_incidents_do_not(tmp_path: Path) -> None:
    files = RecordingFiles(tmp_path, 1e9, keep=3600)
    old, incident, new = (
        record(files.next_path(next_wall_time()), "watch"),
        record(files.next_incident_path(0), "watch"),
        record(files.next_path(next_wall_time()), "watch"),
    )
    for path in (old, incident):
        os.utime(path, (time.time() - 7200,) * 2)
    files = RecordingFiles(tmp_path, 1e9, keep=3600)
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


def test_files_of_the_user_are_kept_even_if_their_names_look_generated(tmp_path: Path) -> None:
    own = [
        record(tmp_path / f"{prefix}2020-03-01_10-00-00.kvtop", "watch")
        for prefix in ("", "incident-")
    ]
    users = [
        *(fill(path.with_suffix(".html")) for path in own),
        record(tmp_path / "2020-03-01_10-00-00-before-upgrade.kvtop", "watch"),
        record(tmp_path / "2020-03-01_10-00-01.kvtop", "record"),
        record(tmp_path / "incident-2020-03-01_10-00-01.kvtop", "record"),
        fill(tmp_path / "2020-03-01_10-00-02.kvtop"),
        tmp_path / "2020-03-01_10-00-03.kvtop",
    ]
    users[-1].symlink_to(users[2])

    RecordingFiles(tmp_path, size=1, keep=-1).next_incident_path(0)
    RecordingFiles(tmp_path, size=1, keep=-1).next_path(0)

    assert sorted(tmp_path.iterdir()) == sorted(users)


@pytest.mark.parametrize(("size", "keep", "option"), [(1, 1e9, "--max-size"), (SIZE, -1, "--keep")])
def test_each_deletion_is_logged(size: int, keep: float, option: str, tmp_path: Path) -> None:
    lines = list[str]()
    files = RecordingFiles(tmp_path, size, keep, lines.append)

    *deleted, _ = (fill(files.next_path(next_wall_time())) for _ in range(3))

    assert lines == [f"Deleted {path} to stay within {option}." for path in deleted]


def test_a_segment_that_cannot_be_deleted_does_not_prevent_the_next(tmp_path: Path) -> None:
    lines = list[str]()
    files = RecordingFiles(tmp_path, SIZE, -1, lines.append)
    stuck = files.next_path(next_wall_time())
    stuck.mkdir()

    files.next_path(next_wall_time())

    assert lines == [f"Cannot delete {stuck}: Is a directory."]
