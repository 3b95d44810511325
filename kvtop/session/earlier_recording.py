"""Keeps the recording that is in the way of ``--record FILE``.

As in ``perf record``, FILE is always the newest recording and FILE.old the one before. But FILE.old
is replaced only after the new run has succeeded, so that failed runs cannot push out a good
recording. Until then, the earlier FILE waits under an unused name, such as FILE.old_2.
"""

from __future__ import annotations

import os
from pathlib import Path

from kvtop.formats.recording.meta import RecordingError
from kvtop.linux.output_files import open_own_file, rename_file, unused_path
from kvtop.util.sanitize import safe_text
lazy from kvtop.formats.detect import HEAD_SIZE, is_recording


def check_can_back_up(path: Path) -> None:
    """Raise RecordingError if FILE exists, and it or FILE.old is not a recording."""
    if os.path.lexists(path):
        _check_is_recording(path)
        if os.path.lexists(old := _old(path)):
            _check_is_recording(old)


def back_up_existing(path: Path) -> Path | None:
    """Move an existing recording to an unused name, and return that. Raises RecordingError."""
    check_can_back_up(path)
    if not os.path.lexists(path):
        return None
    backup = unused_path(_old(path), "")
    try:
        rename_file(path, backup.name)
    except OSError as error:
        raise RecordingError(f"cannot rename {safe_text(str(path))}: {error.strerror}") from error
    return backup


def replace_old(path: Path, backup: Path) -> Path:
    """Rename the result of `back_up_existing` to FILE.old if possible, and return where it is."""
    try:
        _check_is_recording(_old(path))
        rename_file(backup, _old(path).name)
    except OSError, RecordingError:
        return backup
    return _old(path)


def _old(path: Path) -> Path:
    return path.with_name(f"{path.name}.old")


def _check_is_recording(path: Path) -> None:
    name = safe_text(str(path))
    refusal = f"{name} exists and is not a recording: choose another name"
    try:
        with open_own_file(path) as file:
            is_empty = os.fstat(file.fileno()).st_size == 0
            if not is_empty and not is_recording(file.read(HEAD_SIZE)):
                raise RecordingError(refusal)
    except PermissionError as error:
        raise RecordingError(f"cannot replace {name}: {error.strerror}") from error
    except OSError as error:
        raise RecordingError(refusal) from error
