"""Tells a node's own log from a copy of it, which may be outdated.

Each segment of the log holds its own fingerprint, made of what no copy can preserve:

- the segment's inode number and birth time, which differ in every new file;
- the change time of an empty file beside it, the stamp. The node never touches the stamp, so its
  time changes if a copy is written over the existing files.

A fingerprint survives restarts, reboots and renaming the directory. A false alarm, as after
``chown -R``, only makes the node unproven until it has caught up. A rollback of the whole file
system keeps the fingerprint, and so goes unnoticed here.
"""

from __future__ import annotations

import ctypes
import os
import struct
from pathlib import Path

from kvtop.workload.storage.directory import sync_directory

_STAMP = "stamp"
_FINGERPRINT = struct.Struct("<Qqq")

# See statx(2). Pythons that were built for old systems, such as conda-forge's, lack os.statx.
_AT_FDCWD = -100
_STATX_BTIME = 0x800
_STATX = struct.Struct("=I76xqI164x")
"""The fields stx_mask, stx_btime.tv_sec and stx_btime.tv_nsec of a struct statx."""
_statx = getattr(ctypes.CDLL(None), "statx", None)  # musl has it only since 1.2.5


def fingerprint(segment: Path) -> bytes:
    """Return the fingerprint of a segment. Raises OSError."""
    stamped_at = segment.with_name(_STAMP).stat().st_ctime_ns
    return _FINGERPRINT.pack(segment.stat().st_ino, _birth_time_ns(segment), stamped_at)


def create_stamp(directory: Path) -> None:
    """Durably create a log directory's stamp, unless it exists. Raises OSError."""
    if not (directory / _STAMP).exists():
        with (directory / _STAMP).open("xb") as file:
            os.fsync(file.fileno())
        sync_directory(directory)


def is_unstamped_original(directory: Path) -> bool:
    """Return whether a log from before fingerprints shows no sign of being a copy.

    A copy may have been written into a stamped directory, or its segments were born after their
    last modification, as after ``cp -a``. Raises OSError.
    """
    if (directory / _STAMP).exists():
        return False
    return all(_birth_time_ns(path) <= path.stat().st_mtime_ns for path in directory.glob("*.wal"))


def _birth_time_ns(path: Path) -> int:
    """Return when a file was created, or 0 if the system does not say."""
    result = ctypes.create_string_buffer(_STATX.size)
    if _statx is None or _statx(_AT_FDCWD, os.fsencode(path), 0, _STATX_BTIME, result):
        return 0
    mask, seconds, nanoseconds = _STATX.unpack(result.raw)
    return int(seconds * 10**9 + nanoseconds) if mask & _STATX_BTIME else 0
