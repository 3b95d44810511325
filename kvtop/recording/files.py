"""A directory of recordings that never grows beyond its size: the oldest make room."""

from __future__ import annotations

import os
import time
from collections import deque
from contextlib import suppress
from math import inf
from pathlib import Path

from kvtop.linux.output_files import prepare_data_directory, remove_file, unused_path

_INCIDENT = "incident-"
_TIMESTAMPED = "[0-9][0-9][0-9][0-9]-??-??_??-??-??*.kvtop"
"""Matches only names that `RecordingFiles` generates: no other file may be deleted."""


class RecordingFiles:
    """The files of `kvtop watch`: the latest run in pieces, and one for each incident.

    Together they have ``size`` bytes. After ``keep`` seconds a file is deleted, but no incident.
    Incidents have half of the room at most.
    """

    def __init__(self, directory: Path, size: float, keep: float) -> None:
        """Raises OSError if the directory cannot be made, or root must not record into it."""
        prepare_data_directory(directory, hand_over=True)
        self.directory = directory
        self.max_file_size = size / 20
        self._size = size
        self._keep = keep
        # Their order is kept here, as clocks may be set back.
        self._ring = deque(_oldest_first(directory, _TIMESTAMPED))
        self._incidents = deque(_oldest_first(directory, _INCIDENT + _TIMESTAMPED))

    def next_path(self, wall: float) -> Path:
        """Return the path of the next file; make room for it and an incident."""
        while self._ring and _age(self._ring[0]) > self._keep:
            _remove(self._ring.popleft())
        self._ring.append(self._path("", wall))
        self._make_room()
        return self._ring[-1]

    def next_incident_path(self, wall: float) -> Path:
        self._incidents.append(self._path(_INCIDENT, wall))
        self._make_room()
        return self._incidents[-1]

    def _path(self, prefix: str, wall: float) -> Path:
        stamp = time.strftime("%Y-%m-%d_%H-%M-%S", time.localtime(wall))
        return unused_path(self.directory / (prefix + stamp), ".kvtop")

    def _make_room(self) -> None:
        """Leave room for what is being written: the next file, an incident and its report."""
        size = sum(map(_size, self._incidents))
        while len(self._incidents) > 1 and size > self._size / 2 - self.max_file_size:
            size -= _size(self._incidents[0])
            _remove(self._incidents.popleft())
        size += sum(map(_size, self._ring))
        while len(self._ring) > 1 and size > self._size - 3 * self.max_file_size:
            size -= _size(self._ring[0])
            _remove(self._ring.popleft())

    def has_room(self, times: int = 1) -> bool:
        """Delete the oldest recordings until enough is free for others; return whether it is.

        Enough is 1% of the disk, but 1 GB at most, taken ``times`` times.
        """
        while not (has_room := self._is_free(times)) and len(self._ring) > 1:
            _remove(self._ring.popleft())
        return has_room

    def _is_free(self, times: int) -> bool:
        disk = os.statvfs(self.directory)
        room_for_others = min(0.01 * disk.f_blocks * disk.f_frsize, 1e9)
        return disk.f_bavail * disk.f_frsize > times * room_for_others


def recordings_in(directory: Path) -> list[Path]:
    """All but those of incidents, the oldest first."""
    return _oldest_first(directory, "[0-9]*.kvtop")


def _oldest_first(directory: Path, pattern: str) -> list[Path]:
    return sorted(directory.glob(pattern), key=lambda path: path.lstat().st_mtime)


def _age(path: Path) -> float:
    try:
        return time.time() - path.stat().st_mtime
    except OSError:
        return inf


def _size(path: Path) -> int:
    """The size of a recording and of the report beside it."""
    size = 0
    for file in (path, path.with_suffix(".html")):
        with suppress(OSError):
            size += file.stat().st_size
    return size


def _remove(path: Path) -> None:
    for file in (path, path.with_suffix(".html")):
        remove_file(file)
