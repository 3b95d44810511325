"""The category of a frame, which decides its color in the terminal and in SVG files."""

from __future__ import annotations

from enum import IntEnum
from functools import lru_cache
from zlib import crc32

from kvtop.model.profile.code_origin import (
    CodeOrigin,
    code_origin,
    is_application_event_loop,
    is_in_c_library,
)
from kvtop.model.profile.frames import Frame, FrameKind
from kvtop.model.profile.labels import object_name
from kvtop.model.profile.packages import installed_package

SHADES = 12
"""The number of shades of each category's color."""


class Category(IntEnum):
    """The color group of a frame. SVG files store these numbers."""

    APPLICATION = 0
    """The program's functions, in any language."""
    LIBRARY = 1
    """Packages, standard and system libraries, and the language runtime."""
    KERNEL = 2
    INTERPRETER = 3
    """CPython's call machinery between two Python frames."""
    UNSYMBOLIZED = 4
    GROUP = 5
    """A pseudo frame: the root, or the process, thread or role that stacks are grouped by."""


LEGEND = Category.APPLICATION, Category.LIBRARY, Category.KERNEL, Category.UNSYMBOLIZED
_CATEGORY_OF_KIND = {
    FrameKind.KERNEL: Category.KERNEL,
    FrameKind.INTERPRETER: Category.INTERPRETER,
    FrameKind.UNKNOWN: Category.UNSYMBOLIZED,
    FrameKind.GROUP: Category.GROUP,
}


@lru_cache(maxsize=16384)
def category(frame: Frame) -> Category:
    """Classify a frame by its kind, and by its file or object if it is user-space code."""
    if frame.kind in _CATEGORY_OF_KIND:
        return _CATEGORY_OF_KIND[frame.kind]
    if code_origin(frame) >= CodeOrigin.ENTRY_POINT or is_application_event_loop(frame):
        return Category.APPLICATION
    return Category.LIBRARY


@lru_cache(maxsize=16384)
def shade_of(frame: Frame) -> int:
    """Return the index of a frame's shade within its category, which is the same in every run.

    The functions of a library share a shade. The middle one is kept for the standard library of the
    program's language and for libc. Other functions get their shades by name, so that neighbors
    differ.
    """
    if category(frame) is not Category.LIBRARY:
        return _hash(frame.symbol) % SHADES
    is_other_binary = frame.is_compiled and not is_in_c_library(frame)
    library = installed_package(frame) or (object_name(frame.object) if is_other_binary else "")
    return (SHADES // 2 + (1 + _hash(library) % (SHADES - 1) if library else 0)) % SHADES


def _hash(name: str) -> int:
    return crc32(name.encode("utf-8", "replace"))
