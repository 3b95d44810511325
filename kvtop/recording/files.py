"""Manages the directory of ``kvtop watch``, deleting the oldest recordings to bound its size."""

from __future__ import annotations

import os
import time
from collections import deque
from contextlib import suppress
from math import inf
from pathlib import Path

from kvtop.linux.output_files import prepare_data_directory, remove_file, unused_path

_INCIDENT_PREFIX = "incident-"
_TIMESTAMPED = "[0-9][0-9][0-9][0-9]-??-??_??-??-??*.kvtop"
"""Matches only names that `RecordingFiles` generates: no other file may be deleted."""
_FILES_PER_DIRECTORY = 20
"""Deleting one full file frees this fraction of the directory."""
_FILES_IN_PROGRESS = 3
"""Room is reserved for the current segment, an incident and the incident's report."""
_MAX_INCIDENT_SHARE = 0.5

# kvtop leaves 1% of the disk free for other programs, or 1 GB if that is less.
_RESERVED_DISK_SHARE = 0.01
_MAX_RESERVED_BYTES = 1e9


class RecordingFiles:
    """A continuous recording split into segments, plus one recording per incident."""

    def __init__(self, directory: Path, size: float, keep: float) -> None:
        """Adopt the recordings in a directory, creating it if necessary.

        ``size`` limits the bytes of all files, and incidents may use half of that. Segments, but
        not incidents, also expire after ``keep`` seconds.

        Raises OSError if the directory cannot be created, or is not safe for root to write to.
        """
        prepare_data_directory(directory, hand_over=True)
        self.directory = directory
        self.max_file_size = size / _FILES_PER_DIRECTORY
        self._max_bytes = size
        self._max_age = keep
        # The order is tracked here, because names and times go backwards if the clock is reset.
        self._segments = deque(_oldest_first(directory, _TIMESTAMPED))
        self._incidents = deque(_oldest_first(directory, _INCIDENT_PREFIX + _TIMESTAMPED))

    def next_path(self, wall: float) -> Path:
        """Make room for a new segment, and return a path named after the Unix time ``wall``."""
        while self._segments and _age(self._segments[0]) > self._max_age:
            _remove(self._segments.popleft())
        self._segments.append(self._new_path("", wall))
        self._enforce_size_limit()
        return self._segments[-1]

    def next_incident_path(self, wall: float) -> Path:
        """Make room for a new incident, and return a path named after the Unix time ``wall``."""
        self._incidents.append(self._new_path(_INCIDENT_PREFIX, wall))
        self._enforce_size_limit()
        return self._incidents[-1]

    def has_room(self, times: int = 1) -> bool:
        """Delete old segments until the disk's reserve is free, and return whether it is.

        ``times`` multiplies the reserve, so that a paused recording does not resume too early.
        """
        while not self._is_reserve_free(times):
            if len(self._segments) <= 1:
                return False
            _remove(self._segments.popleft())
        return True

    def _is_reserve_free(self, times: int) -> bool:
        disk = os.statvfs(self.directory)
        reserve = min(_RESERVED_DISK_SHARE * disk.f_blocks * disk.f_frsize, _MAX_RESERVED_BYTES)
        return disk.f_bavail * disk.f_frsize > times * reserve

    def _new_path(self, prefix: str, wall: float) -> Path:
        timestamp = time.strftime("%Y-%m-%d_%H-%M-%S", time.localtime(wall))
        return unused_path(self.directory / (prefix + timestamp), ".kvtop")

    def _enforce_size_limit(self) -> None:
        incident_limit = _MAX_INCIDENT_SHARE * self._max_bytes - self.max_file_size
        incident_bytes = _trim(self._incidents, incident_limit)
        total_limit = self._max_bytes - _FILES_IN_PROGRESS * self.max_file_size
        _trim(self._segments, total_limit - incident_bytes)


def recordings_in(directory: Path) -> list[Path]:
    """Return the segments in a directory, oldest first. Incidents are not included."""
    return _oldest_first(directory, "[0-9]*.kvtop")


def _trim(paths: deque[Path], max_bytes: float) -> int:
    """Delete the oldest recordings, but never the newest, to fit a limit. Return the size left."""
    total = sum(map(_size, paths))
    while len(paths) > 1 and total > max_bytes:
        total -= _size(paths[0])
        _remove(paths.popleft())
    return total


def _oldest_first(directory: Path, pattern: str) -> list[Path]:
    return sorted(directory.glob(pattern), key=lambda path: path.lstat().st_mtime)


def _age(path: Path) -> float:
    try:
        return time.time() - path.stat().st_mtime
    except OSError:
        return inf


def _with_report(recording: Path) -> tuple[Path, Path]:
    return recording, recording.with_suffix(".html")


def _size(recording: Path) -> int:
    size = 0
    for path in _with_report(recording):
        with suppress(OSError):
            size += path.stat().st_size
    return size


def _remove(recording: Path) -> None:
    for path in _with_report(recording):
        remove_file(path)
