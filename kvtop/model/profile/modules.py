"""Derives the names of modules and installed packages from the paths of their source files."""

from __future__ import annotations

import re

from kvtop.model.profile.frames import Frame
from kvtop.model.profile.labels import strip_arguments
from kvtop.model.profile.languages import language_of

_PYTHON_ROOT = re.compile(r".*/(?:(?:site|dist)-packages|python3[\d.]*)/")


def installed_package(frame: Frame) -> str:
    """Return the package that a frame's file belongs to, or "" if there is none."""
    language = language_of(frame)
    match = re.match(language.package_name, frame.file)
    return match[1] if match and frame in language.packages else ""


def module_name(frame: Frame) -> str:
    """Return the name under which the module with this top-level frame is imported.

    The search path is unknown, so a module of the application gets no package prefix.
    """
    if not frame.file:
        return strip_arguments(frame.symbol).removesuffix(".<module>")
    if not frame.file.endswith(".py"):
        return installed_package(frame) or frame.file.rpartition("/")[2]
    path = frame.file.removesuffix(".py").removesuffix("/__init__")
    root = _PYTHON_ROOT.match(path)
    return path[root.end() :].replace("/", ".") if root else path.rpartition("/")[2]
