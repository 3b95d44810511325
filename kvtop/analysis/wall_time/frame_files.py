"""Interprets the file path of a Python or Java frame."""

from __future__ import annotations

import re
from collections.abc import Callable

from kvtop.profile.frames import Frame

SourceLine = Callable[[Frame], str | None]
"""Returns the source line that a frame was executing, or None if it was not recorded."""

_TOP_LEVEL_PACKAGE = re.compile(
    r"/(?:(?:site|dist)-packages|python3[\d.]*)/(?!(?:site|dist)-packages)([^/.]+)"
)


def is_installed_package(frame: Frame) -> bool:
    """Return whether a frame's file is under ``site-packages`` or ``dist-packages``."""
    return "-packages/" in frame.file


def package_name(frame: Frame) -> str:
    """Return the top-level Python package of a frame, or "" if it is in none.

    That is ``requests`` for ``site-packages/requests/api.py``, and ``json`` for
    ``python3.11/json/decoder.py``.
    """
    match = _TOP_LEVEL_PACKAGE.search(frame.file)
    return match[1] if match else ""


def stdlib_file_name(frame: Frame) -> str:
    """Return the name under which to look a frame's file up in tables of the standard library.

    It is "" for an installed package, whose ``connection.py`` may be something else entirely.
    """
    return "" if is_installed_package(frame) else frame.file.rpartition("/")[2]
