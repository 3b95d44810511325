"""Manages the directory of ``kvtop watch``, deleting the oldest recordings to bound its size.

Only the limits on size and age delete anything. A full disk does not, because whatever filled it
would take the freed space too, and the recordings are needed to explain what happened.

The directory may also hold the user's files. A file of an earlier run counts as ``kvtop watch``'s
own only if it has exactly a generated name, and its content says that ``kvtop watch`` wrote it.
"""

from __future__ import annotations

import os
import re
import time
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from math import inf
from pathlib import Path

from kvtop.config.fault_isolation import Safeguard
from kvtop.formats.recording.meta import RecordingError
from kvtop.formats.recording.reader import Recording
from kvtop.linux.output_files import prepare_data_directory, read_start, remove_file, unused_path

_INCIDENT_PREFIX = "incident-"
_GENERATED_NAME = re.compile(r"(incident-)?\d{4}-\d\d-\d\d_\d\d-\d\d-\d\d(_\d+)?\.kvtop")
_TITLE_OF_INCIDENT = re.compile(rb"<title>\d\d:\d\d:\d\d .* kvtop report</title>")
"""Matches the title of an incident's report. ``kvtop report`` does not start one with a time."""
_BYTES_TO_TITLE = 16 << 10
_FILES_PER_DIRECTORY = 20
"""The number of full-size recordings that fit within the directory's size limit. This determines
the size limit of each file.
"""
_FILES_IN_PROGRESS = 3
"""The number of files to reserve space for: the current segment, an incident and its report."""
_MAX_INCIDENT_SHARE = 0.5

# kvtop leaves 1% of the disk free for other programs, or 1 GB if that is less.
_RESERVED_DISK_SHARE = 0.01
_MAX_RESERVED_BYTES = 1e9


class RecordingFiles:
    """The files of ``kvtop watch``: a continuous recording in segments, plus one per incident."""

    def __init__(
        self, directory: Path, size: float, keep: float, notify: Callable[[str], None] = print
    ) -> None:
        """Manage the recordings in a directory, which is created if necessary.

        ``size`` limits the total bytes of all files, and incident recordings may use half of that.
        Segments of the continuous recording, but not incidents, also expire after ``keep`` seconds.
        ``notify`` is called with a message for each deletion.

        Raises OSError if the directory cannot be created, or is not safe for root to write to.
        """
        prepare_data_directory(directory, hand_over=True)
        self.directory = directory
        self.max_file_size = size / _FILES_PER_DIRECTORY
        self._max_bytes = size
        self._max_age = keep
        self._notify = notify
        # The order is tracked here, because names and times go backwards if the clock is reset.
        self._segments = deque(filter(_is_own_recording, recordings_in(directory)))
        incidents = _oldest_first(directory, f"{_INCIDENT_PREFIX}*.kvtop")
        self._incidents = deque(filter(_is_own_recording, incidents))

    def next_path(self, wall: float) -> Path:
        """Make room for a new segment, and return a path named after the Unix time ``wall``."""
        self._enforce_age_limit()
        self._segments.append(self._new_path("", wall))
        self._enforce_size_limit()
        return self._segments[-1]

    def next_incident_path(self, wall: float) -> Path:
        """Make room for a new incident, and return a path named after the Unix time ``wall``."""
        self._incidents.append(self._new_path(_INCIDENT_PREFIX, wall))
        self._enforce_size_limit()
        return self._incidents[-1]

    def enforce_limits(self) -> None:
        """Delete recordings beyond the age or size limit. Call this only between segments."""
        self._enforce_age_limit()
        self._enforce_size_limit()

    def has_room(self) -> bool:
        """Return whether the disk's free space exceeds the reserve for other programs.

        Raises OSError.
        """
        if not self.directory.exists():  # Somebody has deleted it to free space.
            prepare_data_directory(self.directory, hand_over=True)
        disk = os.statvfs(self.directory)
        reserve = min(_RESERVED_DISK_SHARE * disk.f_blocks * disk.f_frsize, _MAX_RESERVED_BYTES)
        return disk.f_bavail * disk.f_frsize > reserve

    def _new_path(self, prefix: str, wall: float) -> Path:
        timestamp = time.strftime("%Y-%m-%d_%H-%M-%S", time.localtime(wall))
        return unused_path(self.directory / (prefix + timestamp), ".kvtop")

    def _enforce_age_limit(self) -> None:
        while self._segments and _age(self._segments[0]) > self._max_age:
            self._delete(self._segments.popleft(), "--keep")

    def _enforce_size_limit(self) -> None:
        incident_limit = _MAX_INCIDENT_SHARE * self._max_bytes - self.max_file_size
        incident_bytes = self._trim(self._incidents, incident_limit)
        total_limit = self._max_bytes - _FILES_IN_PROGRESS * self.max_file_size
        self._trim(self._segments, total_limit - incident_bytes)

    def _trim(self, paths: deque[Path], max_bytes: float) -> int:
        """Delete the oldest files, but never the newest, to fit ``max_bytes``.

        Return the remaining size.
        """
        total = sum(map(_size, paths))
        while len(paths) > 1 and total > max_bytes:
            total -= _size(paths[0])
            self._delete(paths.popleft(), "--max-size")
        return total

    def _delete(self, recording: Path, option: str) -> None:
        for path in filter(os.path.lexists, _with_report(recording)):
            with Safeguard(f"Cannot delete {path}", self._notify):
                remove_file(path)
                self._notify(f"Deleted {path} to stay within {option}.")


def recordings_in(directory: Path) -> list[Path]:
    """Return the segments in a directory, oldest first. Incidents are not included."""
    return _oldest_first(directory, "[0-9]*.kvtop")


def _oldest_first(directory: Path, pattern: str) -> list[Path]:
    return sorted(directory.glob(pattern), key=lambda path: path.lstat().st_mtime)


def _age(path: Path) -> float:
    try:
        return time.time() - path.stat().st_mtime
    except OSError:
        return inf


def _is_own_recording(path: Path) -> bool:
    if not _GENERATED_NAME.fullmatch(path.name) or not _is_regular_file(path):
        return False
    try:
        return Recording.open(path).meta.command[:2] == ("kvtop", "watch")
    except RecordingError:
        return False


def _with_report(recording: Path) -> list[Path]:
    """Return a recording, and its report if ``kvtop watch`` has written one."""
    report = recording.with_suffix(".html")
    if recording.name.startswith(_INCIDENT_PREFIX) and _is_regular_file(report):
        with suppress(OSError):
            if _TITLE_OF_INCIDENT.search(read_start(report, _BYTES_TO_TITLE)):
                return [recording, report]
    return [recording]


def _is_regular_file(path: Path) -> bool:
    return path.is_file() and not path.is_symlink()


def _size(recording: Path) -> int:
    size = 0
    for path in _with_report(recording):
        with suppress(OSError):
            size += path.stat().st_size
    return size
